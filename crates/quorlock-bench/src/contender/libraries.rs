//! The libraries that are timed, each as its users have it.

use std::sync::Arc;
use std::time::Duration;

use distributed_lock_core::traits::{DistributedLock, LockHandle, LockProvider};
use distributed_lock_redis::{RedisLockHandle, RedisLockProvider};
use quorlock::{Guard, Redlock, Retry, NodeStatus};
use rslock::{Lock, LockManager};

use super::{Client, Contender, LONGEST_PAUSE, SHORTEST_PAUSE, Terms, only, pause};
use crate::Outcome;

/// A handle on nodes that everybody else here joins with, too.
pub(crate) fn builder(terms: &Terms) -> quorlock::Builder {
    Redlock::builder(terms.urls.clone())
        .ttl(terms.ttl)
        .max_ttl(terms.max_ttl)
        // As the others wait, or the pauses would be compared.
        .retry(Retry::between(SHORTEST_PAUSE, LONGEST_PAUSE))
}

/// quorlock, with its keeper and its own waiting, and with a fencing token if it is `FENCED`.
#[derive(Clone)]
pub(crate) struct Quorlock<const FENCED: bool>(Redlock);

pub(crate) struct QuorlockClient<const FENCED: bool> {
    redlock: Redlock,
    held: Option<Guard>,
}

impl<const FENCED: bool> Contender for Quorlock<FENCED> {
    type Client = QuorlockClient<FENCED>;

    async fn connect(terms: &Terms) -> Outcome<Self> {
        Ok(Self(builder(terms).build()?))
    }

    fn client(&self) -> Self::Client {
        QuorlockClient { redlock: self.0.clone(), held: None }
    }

    fn voting(&self) -> Option<usize> {
        let nodes = self.0.nodes();
        Some(nodes.iter().filter(|(_, standing)| matches!(standing, NodeStatus::Voting)).count())
    }
}

impl<const FENCED: bool> Client for QuorlockClient<FENCED> {
    async fn acquire(&mut self, resources: &[String]) -> Outcome {
        let request = self.redlock.lock(resources);
        self.held = Some(if FENCED { request.fenced().await?.into() } else { request.await? });
        Ok(())
    }

    async fn release(&mut self) -> Outcome {
        if let Some(guard) = self.held.take() {
            guard.release().await?;
        }
        Ok(())
    }
}

/// distributed-lock-redis: its provider. It asks once and leaves waiting to its caller.
#[derive(Clone)]
pub(crate) struct Distributed(Arc<RedisLockProvider>);

pub(crate) struct DistributedClient {
    provider: Arc<RedisLockProvider>,
    held: Option<RedisLockHandle>,
}

impl Contender for Distributed {
    type Client = DistributedClient;

    async fn connect(terms: &Terms) -> Outcome<Self> {
        let builder = RedisLockProvider::builder()
            .urls(&terms.urls)
            .expiry(terms.ttl)
            // The shares of its own defaults.
            .extension_cadence(terms.ttl / 3)
            .min_validity(terms.ttl * 9 / 10);
        Ok(Self(Arc::new(builder.build().await?)))
    }

    fn client(&self) -> DistributedClient {
        DistributedClient { provider: Arc::clone(&self.0), held: None }
    }
}

impl Client for DistributedClient {
    async fn acquire(&mut self, resources: &[String]) -> Outcome {
        let name = only(resources)?;
        loop {
            if let Some(handle) = self.provider.create_lock(name).try_acquire().await? {
                self.held = Some(handle);
                return Ok(());
            }
            pause().await;
        }
    }

    async fn release(&mut self) -> Outcome {
        if let Some(handle) = self.held.take() {
            handle.release().await?;
        }
        Ok(())
    }
}

/// Its `acquire` begins anew after so many attempts, so the number is its own default.
const TRIES: u32 = 3;

/// rslock: its lock manager, told to wait between attempts for as long as the others do.
#[derive(Clone)]
pub(crate) struct Rslock {
    manager: LockManager,
    ttl: Duration,
}

pub(crate) struct RslockClient {
    rslock: Rslock,
    held: Option<Lock>,
}

impl Contender for Rslock {
    type Client = RslockClient;

    async fn connect(terms: &Terms) -> Outcome<Self> {
        let mut manager = LockManager::new(terms.urls.clone());
        manager.set_retry(TRIES, LONGEST_PAUSE);
        Ok(Self { manager, ttl: terms.ttl })
    }

    fn client(&self) -> RslockClient {
        RslockClient { rslock: self.clone(), held: None }
    }
}

impl Client for RslockClient {
    async fn acquire(&mut self, resources: &[String]) -> Outcome {
        let Rslock { manager, ttl } = &self.rslock;
        self.held = Some(manager.acquire_no_guard(only(resources)?, *ttl).await?);
        Ok(())
    }

    async fn release(&mut self) -> Outcome {
        if let Some(lock) = self.held.take() {
            lock.release().await;
        }
        Ok(())
    }
}
