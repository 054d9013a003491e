//! The contenders, which are the lock implementations under test, and the interface that they
//! share.

pub(crate) mod behind_mutex;
pub(crate) mod by_hand;
#[cfg(feature = "etcd")]
pub(crate) mod etcd;
pub(crate) mod libraries;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub(crate) mod set_nx;

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use rand::RngExt;
use serde::{Deserialize, Serialize};

use crate::Outcome;

/// The range of the random delay between two attempts to acquire a lock.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(1);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(5);
/// The range that a handwritten lock would typically use in production.
const TYPICAL_RETRY_DELAYS: RangeInclusive<Duration> =
    Duration::from_millis(50)..=Duration::from_millis(150);

/// The name of a contender, as it appears on the command line and in reports.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Name {
    /// A handwritten loop over redis-rs connections, which is the reference for the ratios.
    Raw,
    /// A plain `SET NX` on one server, with redis-rs's default response timeout.
    SetNx,
    /// A plain `SET NX` on one server, without a response timeout.
    SetNxNoTimeout,
    Quorlock,
    QuorlockFenced,
    /// A single thread with epoll and handwritten RESP, which is the lower bound.
    Floor,
    Rslock,
    DistributedLockRedis,
    Etcd,
    Postgres,
    /// `Quorlock` as built into another executable.
    #[value(skip)]
    Baseline,
    #[value(skip)]
    BaselineFenced,
}

impl Name {
    /// The contenders in this executable that work with any number of Redis servers.
    pub(crate) const ON_REDIS: [Self; 6] = [
        Self::Raw,
        Self::Quorlock,
        Self::QuorlockFenced,
        Self::Floor,
        Self::Rslock,
        Self::DistributedLockRedis,
    ];

    /// Returns the contender that runs this one from the `--baseline` executable.
    pub(crate) fn baseline(self) -> Option<Self> {
        match self {
            Self::Quorlock => Some(Self::Baseline),
            Self::QuorlockFenced => Some(Self::BaselineFenced),
            _ => None,
        }
    }

    /// Returns the name by which the `--baseline` executable knows this contender, or `None` if
    /// this contender is not a baseline.
    pub(crate) fn in_baseline(self) -> Option<Self> {
        Self::ON_REDIS.into_iter().find(|name| name.baseline() == Some(self))
    }

    /// Returns whether this contender can lock several resources with one lock.
    pub(crate) fn supports_many_resources(self) -> bool {
        matches!(self, Self::Quorlock | Self::QuorlockFenced)
    }

    /// Returns whether this contender acquires locks with a script. If so, any `SET` in a server's
    /// statistics was run by that script and not sent by the client.
    pub(crate) fn acquires_by_script(self, resources: usize) -> bool {
        self == Self::QuorlockFenced || (resources > 1 && self.supports_many_resources())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Raw => "raw",
            Self::SetNx => "set-nx",
            Self::SetNxNoTimeout => "set-nx-no-timeout",
            Self::Quorlock => "quorlock",
            Self::QuorlockFenced => "quorlock-fenced",
            Self::Floor => "floor",
            Self::Rslock => "rslock",
            Self::DistributedLockRedis => "distributed-lock-redis",
            Self::Etcd => "etcd",
            Self::Postgres => "postgres",
            Self::Baseline => "baseline",
            Self::BaselineFenced => "baseline-fenced",
        })
    }
}

/// The settings that all contenders use.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) urls: Vec<String>,
    /// The key prefix. Only quorlock uses this.
    #[serde(default)]
    pub(crate) prefix: String,
    pub(crate) ttl: Duration,
    /// How long a restarted node stays in quarantine. Only quorlock uses this.
    pub(crate) max_ttl: Duration,
    /// Whether a server fails during the measurement. Only etcd uses this, to retry requests.
    pub(crate) has_fault: bool,
    /// Whether quorlock, rslock and the handwritten locks use the retry delays that they would have
    /// in production. Otherwise, all contenders use the same ones, so that the delays do not decide
    /// the comparison.
    pub(crate) default_retry: bool,
}

impl Settings {
    pub(crate) fn quorum(&self) -> usize {
        self.urls.len() / 2 + 1
    }
}

/// A lock implementation with one set of connections to the nodes.
pub(crate) trait Contender: Clone + Send + Sync + 'static {
    type Client: Client;

    /// Creates an instance that is ready to acquire locks.
    fn connect(settings: &Settings) -> impl Future<Output = Outcome<Self>> + Send;

    /// Returns a new client that shares this instance's connections.
    fn client(&self) -> Self::Client;

    /// Returns how many nodes can grant new locks, or `None` if the library does not report that.
    fn voting(&self) -> Option<usize> {
        None
    }
}

/// A client that holds at most one lock at a time.
pub(crate) trait Client: Send + 'static {
    /// Waits until it has acquired a lock on `resources`.
    fn acquire(&mut self, resources: &[String]) -> impl Future<Output = Outcome> + Send;

    /// Waits until it has acquired `resource` for reading.
    fn acquire_to_read(&mut self, _resource: &str) -> impl Future<Output = Outcome> + Send {
        std::future::ready(Err("this contender has no read-write locks".into()))
    }

    /// Waits until it has acquired one of `slots`, and returns the index of that slot.
    fn acquire_any_of(&mut self, _slots: &[String]) -> impl Future<Output = Outcome<usize>> + Send {
        std::future::ready(Err("this contender has no slots".into()))
    }

    /// Releases the most recently acquired lock. Does nothing if no lock is held.
    fn release(&mut self) -> impl Future<Output = Outcome> + Send;

    /// Waits for outstanding replies, if the client is responsible for polling them.
    fn settle(&mut self) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
}

/// Sleeps for a random retry delay. This is for contenders that do not wait for a lock themselves.
pub(crate) async fn pause(default_retry: bool) {
    let delays =
        if default_retry { TYPICAL_RETRY_DELAYS } else { MIN_RETRY_DELAY..=MAX_RETRY_DELAY };
    // The generator is thread-local, so it must be dropped before the task can move to another
    // thread.
    let delay = rand::rng().random_range(delays);
    tokio::time::sleep(delay).await;
}

/// Returns the single name in `resources`, for contenders that cannot lock several resources.
pub(crate) fn only(resources: &[String]) -> Outcome<&str> {
    match resources {
        [one] => Ok(one),
        _ => Err("this contender cannot lock several resources".into()),
    }
}
