//! A handwritten lock for one server: `SET NX` in a loop, and a release script.
//!
//! Unlike `raw`, it does not run the script after a failed attempt, because one server cannot split
//! its vote. If a `SET` times out and the server runs it later, its key stays until it expires.

use rand::RngExt;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Script};

use super::by_hand::RELEASE;
use super::{Client, Contender, Settings, only, pause};
use crate::Outcome;

/// The lock's connection. `TIMES_OUT` keeps redis-rs's default response timeout.
#[derive(Clone)]
pub(crate) struct SetNx<const TIMES_OUT: bool> {
    connection: MultiplexedConnection,
    ttl_ms: u64,
    hash: String,
    default_retry: bool,
}

pub(crate) struct SetNxClient<const TIMES_OUT: bool> {
    lock: SetNx<TIMES_OUT>,
    /// The name and the value of the held lock.
    held: Option<(String, String)>,
}

impl<const TIMES_OUT: bool> Contender for SetNx<TIMES_OUT> {
    type Client = SetNxClient<TIMES_OUT>;

    async fn connect(settings: &Settings) -> Outcome<Self> {
        let [url] = &settings.urls[..] else { return Err("expected one server".into()) };
        let mut config = AsyncConnectionConfig::new();
        if !TIMES_OUT {
            config = config.set_response_timeout(None);
        }
        let client = redis::Client::open(url.as_str())?;
        let mut connection = client.get_multiplexed_async_connection_with_config(&config).await?;
        let hash = Script::new(RELEASE).load_async(&mut connection).await?;
        let ttl_ms = u64::try_from(settings.ttl.as_millis())?;
        Ok(Self { connection, ttl_ms, hash, default_retry: settings.default_retry })
    }

    fn client(&self) -> Self::Client {
        SetNxClient { lock: self.clone(), held: None }
    }
}

impl<const TIMES_OUT: bool> Client for SetNxClient<TIMES_OUT> {
    async fn acquire(&mut self, resources: &[String]) -> Outcome {
        let name = only(resources)?;
        let lock_value = format!("{:032x}", rand::rng().random::<u128>());
        let mut set = redis::cmd("SET");
        set.arg(name).arg(&lock_value).arg("NX").arg("PX").arg(self.lock.ttl_ms);
        // An error is retried like a denial.
        while !set.query_async(&mut self.lock.connection).await.unwrap_or(false) {
            pause(self.lock.default_retry).await;
        }
        self.held = Some((name.to_owned(), lock_value));
        Ok(())
    }

    async fn release(&mut self) -> Outcome {
        if let Some((name, lock_value)) = self.held.take() {
            let mut evalsha = redis::cmd("EVALSHA");
            evalsha.arg(&self.lock.hash).arg(1).arg(name).arg(lock_value);
            evalsha.exec_async(&mut self.lock.connection).await?;
        }
        Ok(())
    }
}
