//! Implements the conventional Redis lock, as a control that is expected to fail in a partition.
//!
//! The lock is `SET NX PX` on the current primary, with scripts that compare the value before they
//! renew or delete the key. Like other clients, this one asks a single witness for the primary.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, FromRedisValue, RedisConnectionInfo, cmd};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::{Group, Member, NAME, PREFIX, Side, Topology};
use crate::proxy::wire::lock;

/// The timeout for a connection attempt or a request.
pub(super) const TIMEOUT: Duration = Duration::from_millis(500);
const ASK_EVERY: Duration = Duration::from_millis(500);
const RETRY_RENEWAL_AFTER: Duration = Duration::from_millis(250);

const EXTEND: &str = "return redis.call('GET', KEYS[1]) == ARGV[1] \
    and redis.call('PEXPIRE', KEYS[1], ARGV[2]) or 0";
const RELEASE: &str = "return redis.call('GET', KEYS[1]) == ARGV[1] \
    and redis.call('DEL', KEYS[1]) or 0";

/// A client of the plain lock. Clones share its connection.
#[derive(Debug, Clone)]
pub(super) struct PlainClient {
    ttl: Duration,
    primary: Arc<Mutex<Option<(SocketAddr, MultiplexedConnection)>>>,
}

/// A plain lock that was granted.
#[derive(Debug)]
pub(super) struct PlainGuard {
    client: PlainClient,
    key: String,
    value: u64,
    deadline: Arc<Mutex<Instant>>,
    renewal: JoinSet<()>,
}

impl PlainClient {
    /// Creates a client, and adds the task that follows the primary to `tasks`.
    pub(super) fn start(group: &Group, side: Side, ttl: Duration, tasks: &mut JoinSet<()>) -> Self {
        let client = Self { ttl, primary: Arc::default() };
        let mut seeds: Vec<_> = group.witnesses().iter().map(Member::addr).collect();
        if side == Side::B {
            seeds.reverse();
        }
        tasks.spawn(client.clone().follow_primary(group.topology(), seeds, side));
        client
    }

    pub(super) async fn try_lock(&self, key: String, renews: bool) -> Option<PlainGuard> {
        let (value, sent) = (rand::random::<u64>(), Instant::now());
        let mut set = cmd("SET");
        set.arg(&key).arg(value).arg("NX").arg("PX").arg(self.ttl.as_millis() as u64);
        self.request::<Option<String>>(&set).await??;
        let deadline = Arc::new(Mutex::new(self.deadline(sent)));
        let mut renewal = JoinSet::new();
        if renews {
            renewal.spawn(self.clone().renew(key.clone(), value, Arc::clone(&deadline)));
        }
        Some(PlainGuard { client: self.clone(), key, value, deadline, renewal })
    }

    /// Returns the deadline for a request that was sent at `sent`, allowing 1% for clock drift.
    fn deadline(&self, sent: Instant) -> Instant {
        sent + self.ttl.mul_f64(0.99)
    }

    async fn renew(self, key: String, value: u64, deadline: Arc<Mutex<Instant>>) {
        let mut extend = cmd("EVAL");
        extend.arg(EXTEND).arg(1).arg(key).arg(value).arg(self.ttl.as_millis() as u64);
        let mut delay = self.ttl / 3;
        loop {
            sleep(delay).await;
            let sent = Instant::now();
            let is_kept = self.request::<bool>(&extend).await;
            let mut deadline = lock(&deadline);
            match is_kept {
                _ if Instant::now() >= *deadline => return,
                Some(true) => (*deadline, delay) = (self.deadline(sent), self.ttl / 3),
                Some(false) => return *deadline = sent,
                None => delay = RETRY_RENEWAL_AFTER,
            }
        }
    }

    /// Sends a request to the primary. After any error, the client connects again.
    async fn request<T: FromRedisValue>(&self, command: &Cmd) -> Option<T> {
        let (_, mut connection) = lock(&self.primary).clone()?;
        let reply = command.query_async(&mut connection).await.ok();
        if reply.is_none() {
            *lock(&self.primary) = None;
        }
        reply
    }

    /// Keeps asking one witness for the primary, and moves on to the next one if it fails.
    async fn follow_primary(self, topology: Topology, seeds: Vec<SocketAddr>, side: Side) {
        for seed in seeds.into_iter().cycle() {
            if let Some(mut witness) = connect(side, seed).await {
                while let Some(primary) = ask(topology, seed, &mut witness).await {
                    self.connect_to(side, primary).await;
                    sleep(ASK_EVERY).await;
                }
            }
            sleep(ASK_EVERY / 5).await;
        }
    }

    async fn connect_to(&self, side: Side, primary: SocketAddr) {
        if lock(&self.primary).as_ref().is_none_or(|(current, _)| *current != primary) {
            let connection = connect(side, primary).await;
            *lock(&self.primary) = connection.map(|connection| (primary, connection));
        }
    }
}

impl PlainGuard {
    pub(super) fn is_valid(&self) -> bool {
        Instant::now() < *lock(&self.deadline)
    }

    pub(super) async fn release(mut self) {
        self.renewal.abort_all();
        let mut release = cmd("EVAL");
        release.arg(RELEASE).arg(1).arg(&self.key).arg(self.value);
        // If this fails, the key expires.
        self.client.request::<()>(&release).await;
    }
}

async fn connect(side: Side, addr: SocketAddr) -> Option<MultiplexedConnection> {
    static INFO: LazyLock<RedisConnectionInfo> =
        LazyLock::new(|| RedisConnectionInfo::default().set_skip_set_lib_name());
    let connecting = async {
        let stream = side.connect(addr).await.ok()?;
        let config = AsyncConnectionConfig::new().set_response_timeout(Some(TIMEOUT));
        MultiplexedConnection::new_with_config(&INFO, stream, config).await.ok()
    };
    let (connection, driver) = timeout(TIMEOUT, connecting).await.ok()??;
    // The driver finishes when the last clone of the connection is dropped.
    tokio::spawn(driver);
    Some(connection)
}

/// Asks the witness at `seed` for the address of the primary.
async fn ask(
    topology: Topology,
    seed: SocketAddr,
    witness: &mut MultiplexedConnection,
) -> Option<SocketAddr> {
    if topology == Topology::Sentinel {
        let mut question = cmd("SENTINEL");
        question.arg("GET-MASTER-ADDR-BY-NAME").arg(NAME);
        let (ip, port): (String, u16) = question.query_async(witness).await.ok()?;
        return Some(SocketAddr::new(ip.parse().ok()?, port));
    }
    match cmd("EXISTS").arg(PREFIX).exec_async(witness).await {
        Ok(()) => Some(seed),
        Err(error) => error.redirect_node()?.0.parse().ok(),
    }
}
