//! A client's access to the servers, which logs and counts its commands and can pause it before any
//! of them.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use redis::aio::MultiplexedConnection;
use redis::{FromRedisValue, Value};
use tokio::sync::watch;

use crate::log::{Event, EventLog};
use crate::{Error, Result};

/// The name of the lock, which is also its key.
pub const KEY: &str = "lock";

/// The initial time of the simulated clock, in seconds since the Unix epoch. A fixed value makes
/// the logs reproducible.
const START_TIME_SECS: u64 = 1_800_000_000;

/// The simulated wall clock that clients read. Clones refer to the same clock.
///
/// It advances only when a hazard advances it, except during a race, when it runs in real time.
#[derive(Debug, Clone, Default)]
pub struct Clock(Arc<ClockState>);

#[derive(Debug, Default)]
struct ClockState {
    passed_ms: AtomicU64,
    running_since: OnceLock<Instant>,
}

impl Clock {
    /// Advances the clock by `by`.
    pub fn advance(&self, by: Duration) {
        let by_ms = by.as_millis().try_into().unwrap_or(u64::MAX);
        self.0.passed_ms.fetch_add(by_ms, Ordering::SeqCst);
    }

    /// Makes the clock advance in real time from this point on.
    pub(crate) fn run(&self) {
        self.0.running_since.get_or_init(Instant::now);
    }

    fn seconds(&self) -> u64 {
        let passed = Duration::from_millis(self.0.passed_ms.load(Ordering::SeqCst));
        let run = self.0.running_since.get().map_or_default(Instant::elapsed);
        START_TIME_SECS + (passed + run).as_secs()
    }
}

type Stop = Box<dyn FnMut(&[&str]) -> bool + Send>;

/// One client's connection, settings and clock. Clones refer to the same session.
#[derive(Clone)]
pub struct Session(Arc<Inner>);

struct Inner {
    client: ClientSettings,
    sent: AtomicU64,
    stop: Mutex<Option<Stop>>,
    stopped: watch::Sender<bool>,
}

/// The way in which a client reaches the servers.
pub(crate) enum Connection {
    /// A dedicated connection to one server.
    One(MultiplexedConnection),
    /// The URLs of five nodes, to which quorlock opens its own connections.
    Five(Vec<String>),
}

/// The values from which a [`Session`] is created.
pub(crate) struct ClientSettings {
    pub(crate) name: String,
    pub(crate) ttl: Duration,
    /// How far this client's clock is ahead of the shared clock.
    pub(crate) ahead: Duration,
    pub(crate) clock: Clock,
    pub(crate) log: EventLog,
    pub(crate) connection: Connection,
    /// A reference that lives as long as the session. The stage watches the reference count to
    /// detect when all clients have exited.
    pub(crate) _presence: Arc<()>,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Seat").field(&self.0.client.name).finish()
    }
}

impl Session {
    pub(crate) fn new(client: ClientSettings) -> Self {
        let (sent, stop) = Default::default();
        Self(Arc::new(Inner { client, sent, stop, stopped: watch::Sender::new(false) }))
    }

    /// Returns the client's name.
    pub fn name(&self) -> &str {
        &self.0.client.name
    }

    /// Returns the lock's key.
    pub fn key(&self) -> &'static str {
        KEY
    }

    /// Returns the TTL that the client requests.
    pub fn ttl(&self) -> Duration {
        self.0.client.ttl
    }

    /// Returns the TTL in seconds, formatted as a command argument.
    pub fn seconds(&self) -> String {
        self.0.client.ttl.as_secs().to_string()
    }

    /// Returns the client's wall-clock time in seconds since the Unix epoch, like `time()`.
    pub fn now(&self) -> u64 {
        self.0.client.clock.seconds() + self.0.client.ahead.as_secs()
    }

    /// Returns the number of commands that the client has sent.
    pub fn sent(&self) -> u64 {
        self.0.sent.load(Ordering::SeqCst)
    }

    pub(crate) fn urls(&self) -> &[String] {
        match &self.0.client.connection {
            Connection::Five(urls) => urls,
            Connection::One(_) => &[],
        }
    }

    pub(crate) fn log(&self) -> &EventLog {
        &self.0.client.log
    }

    /// Sends a command and returns the reply. If a hazard pauses the client at this command, waits
    /// for the client to be resumed first.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Server`] if the server is unreachable, returns an error, or sends a reply
    /// that cannot be converted to `T`.
    pub async fn query<T: FromRedisValue>(&self, words: &[&str]) -> Result<T> {
        self.wait_if_stopped(words).await;
        let Connection::One(connection) = &self.0.client.connection else {
            return Err(Error::Scene(
                "a quorlock client cannot send individual commands".to_owned(),
            ));
        };
        self.0.sent.fetch_add(1, Ordering::SeqCst);
        let result =
            redis::cmd(words[0]).arg(&words[1..]).query_async(&mut connection.clone()).await;
        let reply = match &result {
            Ok(value) => format_reply(value),
            Err(error) => format!("(error) {error}"),
        };
        self.0.client.log.record(self.name(), Event::Sent { command: words.join(" "), reply });
        let value: Value = result?;
        Ok(redis::from_redis_value(value).map_err(redis::RedisError::from)?)
    }

    async fn wait_if_stopped(&self, words: &[&str]) {
        if self.should_stop(words) {
            let mut stopped = self.0.stopped.subscribe();
            self.0.stopped.send_replace(true);
            // This cannot fail, because `self` owns the sender.
            let _ = stopped.wait_for(|stopped| !stopped).await;
        }
    }

    fn should_stop(&self, words: &[&str]) -> bool {
        let mut stop = self.0.stop.lock().unwrap_or_else(PoisonError::into_inner);
        let stops = stop.as_mut().is_some_and(|stop| stop(words));
        if stops {
            *stop = None;
        }
        stops
    }

    /// Arranges for the client to pause before the first command that matches `stop`.
    pub(crate) fn stop_before(&self, stop: impl FnMut(&[&str]) -> bool + Send + 'static) {
        *self.0.stop.lock().unwrap_or_else(PoisonError::into_inner) = Some(Box::new(stop));
    }

    /// Waits until the client has paused at the command that `stop_before` selected.
    pub(crate) async fn stopped(&self) {
        let mut stopped = self.0.stopped.subscribe();
        // This cannot fail, because `self` owns the sender.
        let _ = stopped.wait_for(|stopped| *stopped).await;
    }

    pub(crate) fn resume(&self) {
        *self.0.stop.lock().unwrap_or_else(PoisonError::into_inner) = None;
        self.0.stopped.send_replace(false);
    }
}

/// Formats a reply in the style of `redis-cli`.
fn format_reply(value: &Value) -> String {
    match value {
        Value::Nil => "(nil)".to_owned(),
        Value::Int(number) => format!("(integer) {number}"),
        Value::Okay => "OK".to_owned(),
        Value::SimpleString(text) => text.clone(),
        Value::BulkString(bytes) => format!("\"{}\"", String::from_utf8_lossy(bytes)),
        Value::Array(items) => {
            let items: Vec<_> = items.iter().map(format_reply).collect();
            format!("[{}]", items.join(", "))
        }
        other => format!("{other:?}"),
    }
}
