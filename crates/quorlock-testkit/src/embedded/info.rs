//! Builds the reply to `INFO`, which reports a node's configuration and any signs that it may have
//! lost keys.

use std::collections::{BTreeMap, BTreeSet};

use super::reply::{Args, lossy};

use super::keyspace::{DATABASES, Keyspace};

/// The values that a node reports in `INFO`. A restart resets the first eight fields and leaves the
/// configuration unchanged.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerInfo {
    pub(crate) run_id: String,
    /// The replication ID, which changes whenever the data may have come from another server.
    pub(crate) replication_id: String,
    /// The previous replication ID of this process.
    pub(crate) second_replication_id: String,
    pub(crate) started_us: i64,
    /// The names of all commands that this process has run (`commandstats`).
    pub(crate) called: BTreeSet<&'static str>,
    /// The number of objects that were freed in the background.
    pub(crate) lazily_freed: u64,
    pub(crate) evicted_keys: u64,
    /// The number of commands that have been executed, including those in scripts.
    pub(crate) executed: u64,
    /// The same commands with their arguments. This is `None` unless a test needs it.
    pub(crate) trace: Option<Vec<String>>,
    pub(crate) version: &'static str,
    pub(crate) port: u16,
    pub(crate) role: Role,
    pub(crate) mode: Mode,
    pub(crate) max_memory: u64,
    pub(crate) used_memory: u64,
    pub(crate) eviction_policy: String,
    pub(crate) is_forbidden_in_scripts: bool,
    /// The fields that a test has replaced, added or (with `None`) removed.
    pub(crate) overrides: BTreeMap<&'static str, Option<&'static str>>,
}

/// The size of a server's tracking table.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TrackingStats {
    /// The number of connections that have tracking turned on.
    pub(crate) clients: usize,
    pub(crate) keys: usize,
    /// The number of (key, connection) pairs, including those of closed connections.
    pub(crate) items: usize,
}

/// The replication role of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// The node accepts writes.
    #[default]
    Master,
    /// The node reports that it is a replica, and rejects writes from clients.
    Replica,
}

/// Whether a node reports that it is part of a Redis Cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// The node reports that it is a standalone server.
    #[default]
    Standalone,
    /// The node reports cluster mode, but still serves all keys.
    Cluster,
}

impl Mode {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Standalone => "standalone",
            Self::Cluster => "cluster",
        }
    }
}

impl ServerInfo {
    /// Records that the server executes a command.
    pub(crate) fn note_command(&mut self, args: &Args) {
        self.executed += 1;
        if let Some(trace) = &mut self.trace {
            trace.push(Vec::from_iter(args.iter().map(|word| lossy(word))).join(" "));
        }
    }

    /// Returns whether the server's settings allow it to evict keys.
    pub(crate) fn may_evict(&self) -> bool {
        self.max_memory > 0 && self.eviction_policy != "noeviction"
    }

    /// Returns the values for a server with the default configuration, in the Redis version that
    /// the node imitates.
    pub(crate) fn of_default_server() -> Self {
        let eviction_policy = "noeviction".to_owned();
        Self { version: "7.0.15", port: 6379, eviction_policy, ..Self::default() }
    }

    /// Returns the `wanted` sections of `INFO`, in the same order as a real server.
    pub(crate) fn sections(
        &self,
        keyspace: &Keyspace,
        now_us: i64,
        tracking: TrackingStats,
        wanted: impl Fn(&str) -> bool,
    ) -> impl Iterator<Item = (&'static str, Vec<String>)> {
        let server = || {
            vec![
                format!("redis_version:{}", self.version),
                format!("redis_mode:{}", self.mode.name()),
                format!("run_id:{}", self.run_id),
                format!("tcp_port:{}", self.port),
                format!("server_time_usec:{now_us}"),
                format!("uptime_in_seconds:{}", (now_us - self.started_us) / 1_000_000),
            ]
        };
        let memory = || {
            vec![
                format!("used_memory:{}", self.used_memory),
                format!("maxmemory:{}", self.max_memory),
                format!("maxmemory_policy:{}", self.eviction_policy),
                "lazyfree_pending_objects:0".to_owned(),
                format!("lazyfreed_objects:{}", self.lazily_freed),
            ]
        };
        let stats = || {
            vec![
                format!("total_commands_processed:{}", self.executed),
                format!("evicted_keys:{}", self.evicted_keys),
                format!("tracking_total_keys:{}", tracking.keys),
                format!("tracking_total_items:{}", tracking.items),
            ]
        };
        let replication = || {
            vec![
                format!("role:{}", if self.role == Role::Master { "master" } else { "slave" }),
                "connected_slaves:0".to_owned(),
                format!("master_replid:{}", self.replication_id),
                format!("master_replid2:{}", self.second_replication_id),
            ]
        };
        let cluster = || vec![format!("cluster_enabled:{}", u8::from(self.mode == Mode::Cluster))];
        let counts = || self.called.iter().map(|name| format!("cmdstat_{name}:calls=1")).collect();
        let clients = || vec![format!("tracking_clients:{}", tracking.clients)];
        // Every acquire asks for one section, so build the others only if an override may belong to them.
        let section = |name, lines: &dyn Fn() -> Vec<String>| {
            (name, if wanted(name) || !self.overrides.is_empty() { lines() } else { Vec::new() })
        };
        let mut sections = [
            section("Server", &server),
            section("Clients", &clients),
            section("Memory", &memory),
            section("Stats", &stats),
            section("Replication", &replication),
            section("Commandstats", &counts),
            section("Cluster", &cluster),
            section("Keyspace", &|| databases(keyspace, now_us / 1000)),
        ];
        for (field, value) in &self.overrides {
            let prefix = format!("{field}:");
            let mut home = if field.starts_with("cmdstat_") { "Commandstats" } else { "Server" };
            for (name, lines) in &mut sections {
                if let Some(index) = lines.iter().position(|line| line.starts_with(&prefix)) {
                    lines.remove(index);
                    home = name;
                }
            }
            let section = sections.iter_mut().find(|(name, _)| *name == home);
            section
                .expect("the section is listed above")
                .1
                .extend(value.map(|value| prefix + value));
        }
        sections.into_iter().filter(move |(name, _)| wanted(name))
    }
}

/// Returns one line for each database that has unexpired keys.
fn databases(keyspace: &Keyspace, now_ms: i64) -> Vec<String> {
    let line = |db| {
        let keys = keyspace.entries(db, now_ms).count();
        let deadlines = keyspace.entries(db, now_ms).filter_map(|(_, entry)| entry.expires_at);
        let left: Vec<i64> = deadlines.map(|at| at - now_ms).collect();
        let expires = left.len();
        let average = left.iter().sum::<i64>().checked_div(expires as i64).unwrap_or_default();
        (keys > 0).then(|| format!("db{db}:keys={keys},expires={expires},avg_ttl={average}"))
    };
    (0..DATABASES).filter_map(line).collect()
}
