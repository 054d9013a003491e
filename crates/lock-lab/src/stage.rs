//! The environment in which one hazard runs against one recipe.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorlock_testkit::{Backend, Cluster, Node};
use redis::FromRedisValue;
use tokio::time::{Instant, sleep};

use crate::actor::{Actor, Store};
use crate::log::{EventLog, Verdict};
use crate::recipe::{Expiration, RecipeInfo, Servers};
use crate::session::{ClientSettings, Clock, Connection, KEY, Session};
use crate::{Error, Result};

/// The timeout for each condition and request that a scenario waits for.
const TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The delay between a waiting client's attempts.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The settings that a hazard needs for its [`Stage`].
#[derive(Debug, Clone, Copy)]
pub struct Needs {
    /// The TTL of the lock. It is short if the scenario has to wait for the lock to expire, and
    /// long otherwise.
    pub ttl: Duration,
    /// The backend that runs the servers. If this is `None`, `QUORLOCK_BACKEND` selects it.
    pub backend: Option<Backend>,
}

/// Settings with a TTL that does not elapse during a scenario, even on a slow host.
pub(crate) const LONG_TTL: Needs = Needs { ttl: Duration::from_secs(20), backend: None };

/// The servers, simulated wall clock, data store and event log of one scenario.
#[derive(Debug)]
pub struct Stage {
    /// The recipe under test.
    pub info: &'static RecipeInfo,
    /// The events so far.
    pub log: EventLog,
    cluster: Cluster,
    store: Store,
    clock: Clock,
    ttl: Duration,
    presence: Arc<()>,
    /// The index of the server that new single-server clients connect to.
    primary: AtomicUsize,
}

impl Stage {
    /// Starts the servers that the recipe needs.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Nodes`] if the servers cannot be started or bootstrapped, and
    /// [`Error::Scene`] if the replica does not synchronize in time.
    pub async fn set(info: &'static RecipeInfo, needs: Needs) -> Result<Self> {
        let size = match info.servers {
            Servers::One => 1,
            Servers::WithReplica => 2,
            Servers::Five => 5,
        };
        let mut builder = Cluster::builder(size);
        if let Some(backend) = needs.backend {
            builder = builder.backend(backend);
        }
        if info.servers == Servers::WithReplica {
            builder = builder.unpooled();
        }
        let stage = Self {
            info,
            log: EventLog::default(),
            cluster: builder.start().await?,
            store: Store::default(),
            clock: Clock::default(),
            ttl: needs.ttl,
            presence: Arc::default(),
            primary: 0.into(),
        };
        match info.servers {
            Servers::One => {}
            Servers::WithReplica => stage.follow().await?,
            Servers::Five => stage.cluster.bootstrap("", stage.ttl).await?,
        }
        Ok(stage)
    }

    /// Makes the second server a replica of the first, and waits until it has synchronized.
    async fn follow(&self) -> Result<()> {
        if self.backend() == Backend::Embedded {
            return Ok(());
        }
        let primary = self.node(0).peer_addr();
        let (host, port) = (primary.ip().to_string(), primary.port().to_string());
        self.node(1).command(&["REPLICAOF", &host, &port]).await?;
        self.until("the replica has the primary's data", async || {
            let info: String = self.query(1, &["INFO", "replication"]).await?;
            Ok(info.contains("master_link_status:up"))
        })
        .await
    }

    /// Promotes the replica, as a failover monitor does when it cannot reach the primary. The old
    /// primary continues to serve its clients.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Nodes`] or [`Error::Server`] if the command fails.
    pub async fn promote(&self) -> Result<()> {
        self.query::<String>(1, &["REPLICAOF", "NO", "ONE"]).await.map(drop)
    }

    /// Returns the backend that runs the servers.
    pub fn backend(&self) -> Backend {
        self.cluster.backend()
    }

    /// Returns the server with the given zero-based index.
    pub fn node(&self, index: usize) -> &Node {
        self.cluster.node(index)
    }

    /// Returns all servers.
    pub fn nodes(&self) -> &[Node] {
        self.cluster.nodes()
    }

    /// Returns the TTL that clients request.
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Sends a command to a server directly, without adding it to the log.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Nodes`] if the command fails, and [`Error::Server`] if the reply cannot be
    /// converted to `T`.
    pub async fn query<T: FromRedisValue>(&self, index: usize, words: &[&str]) -> Result<T> {
        let reply = self.node(index).command(words).await?;
        Ok(redis::from_redis_value(reply).map_err(redis::RedisError::from)?)
    }

    /// Creates a client.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Server`] if the client cannot connect.
    pub async fn client(&self, name: &str) -> Result<Actor> {
        self.client_ahead(name, Duration::ZERO).await
    }

    /// Creates a client and waits until it holds the lock.
    ///
    /// # Errors
    ///
    /// Fails if [`client`](Self::client) or [`until_held`](Self::until_held) fails.
    pub(crate) async fn holder(&self, name: &str) -> Result<Actor> {
        let mut client = self.client(name).await?;
        self.until_held(&mut client).await?;
        Ok(client)
    }

    /// Creates a client whose wall clock is fast by `ahead`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Server`] if the client cannot connect.
    pub(crate) async fn client_ahead(&self, name: &str, ahead: Duration) -> Result<Actor> {
        let connection = match self.info.servers {
            Servers::Five => Connection::Five(self.cluster.urls()),
            Servers::One | Servers::WithReplica => {
                let client = redis::Client::open(self.node(self.primary()).client_url())?;
                // The default timeouts of redis-rs are too short for a busy host.
                let config = redis::AsyncConnectionConfig::new()
                    .set_response_timeout(Some(TIMEOUT))
                    .set_connection_timeout(Some(TIMEOUT));
                let opening = client.get_multiplexed_async_connection_with_config(&config);
                Connection::One(opening.await?)
            }
        };
        let session = Session::new(ClientSettings {
            name: name.to_owned(),
            ttl: self.ttl,
            ahead,
            clock: self.clock.clone(),
            log: self.log.clone(),
            connection,
            _presence: Arc::clone(&self.presence),
        });
        let recipe = (self.info.client)(session.clone());
        Ok(Actor::new(session, self.store.clone(), recipe))
    }

    /// Directs new clients to the replica. Existing clients keep their connections.
    pub fn fail_over(&self) {
        self.primary.store(1, Ordering::SeqCst);
    }

    /// Returns the index of the server that new single-server clients connect to.
    pub fn primary(&self) -> usize {
        self.primary.load(Ordering::SeqCst)
    }

    /// Advances time by `by`, both for the clients' clocks and for key expiry.
    ///
    /// quorlock and its five nodes run in real time, so for them this method sleeps. For a single
    /// server, it shortens the key's TTL instead, which makes the result independent of the host's
    /// speed.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Nodes`] or [`Error::Server`] if the key's TTL cannot be changed.
    pub async fn advance(&self, by: Duration) -> Result<()> {
        self.log.note(format!("time advances by {} s", by.as_secs_f64()));
        self.clock.advance(by);
        match (self.info.servers, self.info.expiration) {
            (Servers::Five, _) => sleep(by).await,
            // These recipes depend only on the clients' clocks.
            (_, Expiration::Timestamp) => {}
            (_, Expiration::KeyTtl) => {
                let left = self.ttl_left().await?;
                let by_ms = i64::try_from(by.as_millis()).unwrap_or(i64::MAX);
                if left >= 0 {
                    // `PEXPIRE` deletes the key if the TTL is zero or negative.
                    let left = left.saturating_sub(by_ms).to_string();
                    let _: i64 = self.query(self.primary(), &["PEXPIRE", KEY, &left]).await?;
                }
            }
        }
        Ok(())
    }

    /// Advances time until the lock has expired. This takes one second more than the TTL, because
    /// timestamps are whole seconds.
    ///
    /// # Errors
    ///
    /// Fails if [`advance`](Self::advance) fails.
    pub async fn advance_past_ttl(&self) -> Result<()> {
        self.advance(self.ttl + Duration::from_secs(1)).await
    }

    /// Makes the simulated wall clock advance in real time.
    pub(crate) fn run_clock(&self) {
        self.clock.run();
    }

    /// Waits until all clients have been dropped and their threads have finished.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Scene`] on timeout.
    pub async fn until_clients_exit(&self) -> Result<()> {
        self.until("all clients have exited", async || Ok(Arc::strong_count(&self.presence) == 1))
            .await
    }

    /// Returns the key's remaining TTL on the primary, in milliseconds. The result is -1 if the key
    /// has no expiry, and -2 if it does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Nodes`] or [`Error::Server`] if the command fails.
    pub async fn ttl_left(&self) -> Result<i64> {
        self.query(self.primary(), &["PTTL", KEY]).await
    }

    /// Polls `condition` until it returns `true`. `what` describes the condition in the error
    /// message.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Scene`] on timeout, or any error from `condition`.
    pub async fn until(
        &self,
        what: &str,
        mut condition: impl AsyncFnMut() -> Result<bool>,
    ) -> Result<()> {
        let end = Instant::now() + TIMEOUT;
        while !condition().await? {
            if Instant::now() > end {
                return Err(Error::Scene(format!("timed out waiting until {what}")));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the first `servers` nodes have the key. quorlock returns as soon as it has a
    /// quorum, so slower nodes may receive the key later. Does nothing for single-server recipes.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Scene`] on timeout, or another error if a node cannot be queried.
    pub async fn until_key_on(&self, servers: usize) -> Result<()> {
        if self.info.servers == Servers::Five {
            for index in 0..servers {
                self.until("the node has the key", || self.has_key(index)).await?;
            }
        }
        Ok(())
    }

    /// Returns whether a server has the lock's key.
    pub(crate) async fn has_key(&self, index: usize) -> Result<bool> {
        Ok(self.query::<u8>(index, &["EXISTS", KEY]).await? == 1)
    }

    /// Sets the lock's key on one server to `owner`, with the stage's TTL.
    pub(crate) async fn set_key(&self, index: usize, owner: &str) -> Result<()> {
        let ttl = self.ttl.as_millis().to_string();
        self.query::<String>(index, &["SET", KEY, owner, "PX", &ttl]).await.map(drop)
    }

    /// Deletes the lock's key on one server.
    pub(crate) async fn delete_key(&self, index: usize) -> Result<()> {
        self.query::<i64>(index, &["DEL", KEY]).await.map(drop)
    }

    /// Retries until `client` acquires the lock.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Scene`] on timeout, or any error from [`Actor::acquire`].
    pub async fn until_held(&self, client: &mut Actor) -> Result<()> {
        self.until("the client acquires the lock", async || {
            let held = client.acquire().await?;
            if !held {
                sleep(RETRY_DELAY).await;
            }
            Ok(held)
        })
        .await
    }

    /// Returns the verdict after `later` has tried to acquire a lock that `earlier` was holding.
    ///
    /// If the attempt was denied, the verdict is safe, with `safe_reason` as the reason. It is also
    /// safe if `earlier` already knows that it lost the lock. Otherwise there are two holders:
    /// `later` writes to the store, then `earlier` does, and the verdict depends on whether the
    /// store rejects that second write.
    pub(crate) fn judge(
        &self,
        earlier: &Actor,
        later: &Actor,
        is_acquired: bool,
        safe_reason: &str,
    ) -> Verdict {
        let (first, second) = (earlier.session().name(), later.session().name());
        if !is_acquired {
            return Verdict::Safe(safe_reason.to_owned());
        }
        if !earlier.holds() {
            let why = format!("{first} was notified of the loss before {second} acquired the lock");
            return Verdict::Safe(why);
        }
        later.write();
        let two = format!("{first} and {second} hold the lock at the same time");
        if earlier.write() {
            Verdict::Unsafe(format!("{two}, and both write"))
        } else {
            Verdict::Fenced(format!("{two}, but the store rejects {first}'s late write"))
        }
    }
}
