//! An adapter for etcd's lock service.
//!
//! As etcd recommends, an instance has one connection and one lease, which it keeps alive and uses
//! for all of its locks.

use std::time::Duration;

use etcd_client::{LeaseClient, LockClient, LockOptions};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{Client, Contender, Settings, only};
use crate::Outcome;

/// The time after which a request is sent again if a server may be frozen. A request that was
/// forwarded to a frozen leader is lost, and etcd would take seven seconds to report that.
const RETRY_AFTER: Duration = Duration::from_millis(250);

#[derive(Clone)]
pub(crate) struct Etcd {
    locks: LockClient,
    lease: i64,
    retries: bool,
    /// The key that represents the held lock.
    held: Option<Vec<u8>>,
}

impl Contender for Etcd {
    type Client = Self;

    async fn connect(settings: &Settings) -> Outcome<Self> {
        let mut client = etcd_client::Client::connect(&settings.urls, None).await?;
        let lease = client.lease_grant(settings.ttl.as_secs().try_into()?, None).await?.id();
        tokio::spawn(keep_alive(client.lease_client(), lease, settings.ttl / 3));
        Ok(Self { locks: client.lock_client(), lease, retries: settings.has_fault, held: None })
    }

    fn client(&self) -> Self {
        self.clone()
    }
}

impl Client for Etcd {
    async fn acquire(&mut self, resources: &[String]) -> Outcome {
        let (name, options) = (only(resources)?, LockOptions::new().with_lease(self.lease));
        let options = &options;
        let lock =
            |mut locks: LockClient| async move { locks.lock(name, Some(options.clone())).await };
        self.held = Some(self.send(lock).await?.key().to_vec());
        Ok(())
    }

    async fn release(&mut self) -> Outcome {
        if let Some(key) = self.held.take() {
            let key = key.as_slice();
            self.send(|mut locks| async move { locks.unlock(key).await }).await?;
        }
        Ok(())
    }
}

impl Etcd {
    /// Sends a request, repeatedly if a server may be frozen. That is safe because locking and
    /// unlocking are idempotent for one lease.
    async fn send<T, F>(&self, request: impl Fn(LockClient) -> F) -> Outcome<T>
    where
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        if !self.retries {
            return Ok(request(self.locks.clone()).await?);
        }
        loop {
            let retry_at = Instant::now() + RETRY_AFTER;
            if let Ok(Ok(reply)) = timeout(RETRY_AFTER, request(self.locks.clone())).await {
                return Ok(reply);
            }
            sleep_until(retry_at).await;
        }
    }
}

/// Renews the lease until the process exits.
async fn keep_alive(mut leases: LeaseClient, lease: i64, interval: Duration) {
    loop {
        sleep(interval).await;
        // Opening the stream renews the lease once. If the lease expires, the next lock request
        // fails and reports it.
        let _ = timeout(interval, leases.keep_alive(lease)).await;
    }
}
