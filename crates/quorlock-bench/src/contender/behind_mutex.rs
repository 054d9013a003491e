//! Puts `raw` behind a tokio mutex, as a user would whose tasks all need the same lock.
//!
//! The tasks wait in memory, so only one at a time sends requests, and none has to retry.

use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard};

use super::by_hand::{Raw, RawClient};
use super::{Client, Contender, Settings};
use crate::Outcome;

#[derive(Clone)]
pub(crate) struct BehindMutex {
    raw: Raw,
    mutex: Arc<Mutex<()>>,
}

pub(crate) struct BehindMutexClient {
    raw: RawClient,
    mutex: Arc<Mutex<()>>,
    guard: Option<OwnedMutexGuard<()>>,
}

impl Contender for BehindMutex {
    type Client = BehindMutexClient;

    async fn connect(settings: &Settings) -> Outcome<Self> {
        Ok(Self { raw: Raw::connect(settings).await?, mutex: Arc::default() })
    }

    fn client(&self) -> BehindMutexClient {
        BehindMutexClient { raw: self.raw.client(), mutex: Arc::clone(&self.mutex), guard: None }
    }
}

impl Client for BehindMutexClient {
    async fn acquire(&mut self, resources: &[String]) -> Outcome {
        let guard = Arc::clone(&self.mutex).lock_owned().await;
        self.raw.acquire(resources).await?;
        self.guard = Some(guard);
        Ok(())
    }

    async fn release(&mut self) -> Outcome {
        // Keep the mutex until the key is deleted, so that the next task finds the lock free.
        let _guard = self.guard.take();
        self.raw.release().await
    }

    async fn settle(&mut self) {
        self.raw.settle().await;
    }
}
