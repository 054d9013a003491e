//! Moves the slot of [`PREFIX`](super::PREFIX) from one shard of a cluster to another.

use super::config::{ADMIN_PASSWORD, slot};
use super::{Group, Member, Topology, unavailable};
use crate::error::Error;

/// A limit that no test reaches, for commands that require one.
const MAX_KEYS: &str = "1000000";
const MIGRATE_MILLISECONDS: &str = "5000";

/// A classic slot migration in progress, created by [`Group::begin_migration`].
#[derive(Debug)]
#[must_use = "the slot stays in migration until it is finished or abandoned"]
pub struct Migration<'a> {
    group: &'a Group,
    source: &'a Member,
    target: &'a Member,
}

impl Group {
    /// Returns a running server that is the primary of a different shard than `owner`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::FaultUnavailable`] if there is none.
    pub async fn other_shard(&self, owner: &Member) -> Result<&Member, Error> {
        let is_cluster = self.topology() == Topology::Cluster;
        for server in self.servers().iter().filter(|it| is_cluster && *it != owner) {
            if server.info("role").await.is_ok_and(|role| role == "master") {
                return Ok(server);
            }
        }
        Err(unavailable("migration", "it requires a cluster with a second running shard"))
    }

    /// Moves the slot to `target` key by key, as `redis-cli --cluster reshard` does. Returns once a
    /// majority of the members names the new owner.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Command`] if a server rejects a step, and [`Error::Unsettled`] if the members
    /// do not agree within 90 seconds.
    pub async fn migrate_slot(&self, target: &Member) -> Result<(), Error> {
        let source = self.primary().await?;
        self.begin_migration(source, target).await?.finish().await?;
        self.successor_of(source).await.map(drop)
    }

    /// Like [`migrate_slot`](Self::migrate_slot), but uses atomic slot migration.
    ///
    /// # Errors
    ///
    /// Returns [`Error::FaultUnavailable`] before Redis 8.4 and Valkey 9, and otherwise the same
    /// errors as [`migrate_slot`](Self::migrate_slot).
    pub async fn migrate_slot_atomically(&self, target: &Member) -> Result<(), Error> {
        let (source, slot) = (self.primary().await?, slot().to_string());
        if supports(source, "cluster|migrateslots").await? {
            let id = target.id().await?;
            let order = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", &slot, &slot, "NODE", &id];
            source.command(&order).await?;
        } else if supports(target, "cluster|migration").await? {
            target.command(&["CLUSTER", "MIGRATION", "IMPORT", &slot, &slot]).await?;
        } else {
            return Err(unavailable("atomic migration", "it requires Redis 8.4 or Valkey 9"));
        }
        self.successor_of(source).await.map(drop)
    }

    /// Marks the slot as migrating from `source` to `target`, without moving any keys.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Command`] if a server rejects the migration.
    pub async fn begin_migration<'a>(
        &'a self,
        source: &'a Member,
        target: &'a Member,
    ) -> Result<Migration<'a>, Error> {
        set_slot(target, &["IMPORTING", &source.id().await?]).await?;
        set_slot(source, &["MIGRATING", &target.id().await?]).await?;
        Ok(Migration { group: self, source, target })
    }
}

impl Migration<'_> {
    /// Moves the keys for which `filter` returns `true`, and returns how many there were.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Command`] if a server rejects a command.
    pub async fn move_keys(&self, filter: impl Fn(&str) -> bool) -> Result<usize, Error> {
        let list = ["CLUSTER", "GETKEYSINSLOT", &slot().to_string(), MAX_KEYS];
        let mut keys: Vec<String> = self.source.query(&list).await?;
        keys.retain(|key| filter(key));
        // Bypass the proxies. `MIGRATE` ignores `bind-source-addr`, so they would see a client.
        let target = self.target.addresses().private;
        let (ip, port) = (target.ip().to_string(), target.port().to_string());
        for key in &keys {
            let mut migrate =
                vec!["MIGRATE", &ip, &port, key, "0", MIGRATE_MILLISECONDS, "REPLACE"];
            if self.group.settings.is_restricted {
                migrate.extend(["AUTH", ADMIN_PASSWORD]);
            }
            self.source.command(&migrate).await?;
        }
        Ok(keys.len())
    }

    /// Moves the remaining keys, and assigns the slot to the target.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Command`] if a server rejects a command.
    pub async fn finish(self) -> Result<(), Error> {
        while self.move_keys(|_| true).await? > 0 {}
        let id = self.target.id().await?;
        set_slot(self.target, &["NODE", &id]).await?;
        set_slot(self.source, &["NODE", &id]).await
    }

    /// Leaves the slot with the source. Keys that have already moved become unreachable.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Command`] if a server rejects a command.
    pub async fn abandon(self) -> Result<(), Error> {
        set_slot(self.source, &["STABLE"]).await?;
        set_slot(self.target, &["STABLE"]).await
    }
}

async fn set_slot(member: &Member, state: &[&str]) -> Result<(), Error> {
    let slot = slot().to_string();
    member.command(&[&["CLUSTER", "SETSLOT", &slot], state].concat()).await.map(drop)
}

async fn supports(member: &Member, command: &str) -> Result<bool, Error> {
    let descriptions: Vec<redis::Value> = member.query(&["COMMAND", "INFO", command]).await?;
    Ok(descriptions.iter().any(|it| *it != redis::Value::Nil))
}
