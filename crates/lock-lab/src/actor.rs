//! Lets a hazard run, pause, resume and crash one client.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::sleep;

use crate::log::Event;
use crate::recipe::{OpResult, Recipe};
use crate::session::Session;
use crate::{Error, Result};

/// How many times an inconclusive attempt is retried.
const MAX_RETRIES: usize = 50;
/// The delay between those retries.
const RETRY_DELAY: Duration = Duration::from_millis(100);

type Operation = BoxFuture<'static, (Box<dyn Recipe>, Result<OpResult>)>;

/// A client under a hazard's control.
///
/// Dropping an actor in the middle of an operation has the same effect as killing the client's
/// process at that point.
pub struct Actor {
    session: Session,
    store: Store,
    /// The client, or `None` while a running operation owns it.
    recipe: Option<Box<dyn Recipe>>,
    operation: Option<Operation>,
}

impl fmt::Debug for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Actor").field(&self.session.name()).finish()
    }
}

impl Actor {
    pub(crate) fn new(session: Session, store: Store, recipe: Box<dyn Recipe>) -> Self {
        Self { session, store, recipe: Some(recipe), operation: None }
    }

    /// Returns the client's session.
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// Makes one attempt to acquire the lock, and returns whether it succeeded.
    ///
    /// # Errors
    ///
    /// Returns any error from the recipe, or [`Error::Scene`] if the attempt is still inconclusive
    /// after many retries.
    pub async fn acquire(&mut self) -> Result<bool> {
        self.begin_acquire()?;
        self.finish().await
    }

    /// Like [`acquire`](Self::acquire), but pauses before the first command that matches `stop`.
    ///
    /// Returns `None` if the client paused. Call [`resume`](Self::resume) to continue.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`acquire`](Self::acquire).
    pub async fn acquire_until(
        &mut self,
        stop: impl FnMut(&[&str]) -> bool + Send + 'static,
    ) -> Result<Option<bool>> {
        self.session.stop_before(stop);
        self.begin_acquire()?;
        self.drive().await
    }

    /// Releases the lock.
    ///
    /// # Errors
    ///
    /// Returns any error from the recipe.
    pub async fn release(&mut self) -> Result<()> {
        self.begin_release()?;
        self.finish().await.map(drop)
    }

    /// Starts to release the lock, and pauses before the command that deletes the key.
    ///
    /// A quorlock client cannot be paused between commands, so it pauses before the whole release.
    ///
    /// # Errors
    ///
    /// Returns any error from the recipe, or [`Error::Scene`] if the release does not try to delete
    /// the key.
    pub async fn release_until_delete(&mut self) -> Result<()> {
        if !self.session.urls().is_empty() {
            self.pause();
            return Ok(());
        }
        self.session.stop_before(|words| matches!(words[0], "DEL" | "EVAL"));
        self.begin_release()?;
        match self.drive().await? {
            None => {
                self.record(Event::Paused);
                Ok(())
            }
            Some(_) => Err(Error::Scene("the release did not try to delete the key".to_owned())),
        }
    }

    /// Finishes a release that [`release_until_delete`](Self::release_until_delete) paused.
    ///
    /// # Errors
    ///
    /// Returns any error from the recipe.
    pub async fn resume_release(&mut self) -> Result<()> {
        if self.operation.is_some() {
            return self.resume().await.map(drop);
        }
        self.unpause();
        self.release().await
    }

    /// Runs the paused operation to completion, and returns whether it acquired the lock.
    ///
    /// # Errors
    ///
    /// Returns any error from the recipe.
    pub async fn resume(&mut self) -> Result<bool> {
        self.record(Event::Resumed);
        self.session.resume();
        self.finish().await
    }

    /// Like [`resume`](Self::resume), but pauses again before the next command that matches `stop`.
    /// Returns `None` if the client paused.
    ///
    /// # Errors
    ///
    /// Returns any error from the recipe.
    pub async fn resume_until(
        &mut self,
        stop: impl FnMut(&[&str]) -> bool + Send + 'static,
    ) -> Result<Option<bool>> {
        self.record(Event::Resumed);
        self.session.resume();
        self.session.stop_before(stop);
        self.drive().await
    }

    /// Pauses the whole client, including its background work.
    pub fn pause(&mut self) {
        self.record(Event::Paused);
        if let Some(recipe) = &mut self.recipe {
            recipe.pause();
        }
    }

    /// Resumes a client that [`pause`](Self::pause) paused.
    pub fn unpause(&mut self) {
        self.record(Event::Resumed);
        if let Some(recipe) = &mut self.recipe {
            recipe.unpause();
        }
    }

    /// Crashes the client.
    pub fn crash(mut self) {
        self.record(Event::Crashed);
        if let Some(recipe) = &mut self.recipe {
            // If the client has a thread, pause it so that it sends nothing more.
            recipe.pause();
        }
    }

    /// Writes to the store, and returns whether the store accepted the write.
    ///
    /// The write carries the client's fencing token, if it has one. The lock is not checked first,
    /// which models a program that was paused between its last check and its write.
    pub fn write(&self) -> bool {
        let token = self.token();
        let accepted = self.store.write(token);
        self.record(Event::Wrote { token, accepted });
        accepted
    }

    /// Returns whether the client believes that it still holds the lock. The result is meaningful
    /// only after a successful acquisition.
    pub fn holds(&self) -> bool {
        self.recipe.as_ref().is_none_or(|recipe| recipe.holds())
    }

    /// Returns the client's fencing token, if it has one.
    pub fn token(&self) -> Option<u64> {
        self.recipe.as_ref().and_then(|recipe| recipe.token())
    }

    /// Waits up to `limit` in the recipe's own wait loop, and returns whether the client acquired
    /// the lock.
    pub(crate) async fn wait(&mut self, limit: Duration) -> Result<bool> {
        let recipe = self.recipe.as_mut().ok_or_else(wrong_state)?;
        Ok(recipe.wait(limit).await? == OpResult::Held)
    }

    fn begin_acquire(&mut self) -> Result<()> {
        let mut recipe = self.recipe.take().ok_or_else(wrong_state)?;
        self.operation = Some(Box::pin(async move {
            // An inconclusive attempt indicates a busy host rather than a flaw in the recipe, so
            // retry it.
            let mut result = recipe.acquire().await;
            for _ in 0..MAX_RETRIES {
                let Ok(OpResult::Failed(_)) = result else { break };
                sleep(RETRY_DELAY).await;
                result = recipe.acquire().await;
            }
            (recipe, result)
        }));
        Ok(())
    }

    fn begin_release(&mut self) -> Result<()> {
        let mut recipe = self.recipe.take().ok_or_else(wrong_state)?;
        self.record(Event::Released);
        self.operation = Some(Box::pin(async move {
            let released = recipe.release().await;
            (recipe, released.map(|()| OpResult::Released))
        }));
        Ok(())
    }

    async fn finish(&mut self) -> Result<bool> {
        let done = self.drive().await?;
        done.ok_or_else(|| Error::Scene("the client paused unexpectedly".to_owned()))
    }

    /// Runs the current operation until it finishes or pauses. Returns `None` if it paused.
    async fn drive(&mut self) -> Result<Option<bool>> {
        let mut operation = self.operation.take().ok_or_else(wrong_state)?;
        let (recipe, result) = tokio::select! {
            biased;
            done = &mut operation => done,
            () = self.session.stopped() => {
                self.operation = Some(operation);
                return Ok(None);
            }
        };
        self.recipe = Some(recipe);
        self.session.resume();
        let result = result?;
        match &result {
            OpResult::Held => self.record(Event::Acquired),
            OpResult::Denied(why) => self.record(Event::Denied(why.clone())),
            OpResult::Released => {}
            OpResult::Failed(why) => return Err(Error::Scene(why.clone())),
        }
        Ok(Some(result == OpResult::Held))
    }

    fn record(&self, what: Event) {
        self.session.log().record(self.session.name(), what);
    }
}

fn wrong_state() -> Error {
    Error::Scene("the client is already running an operation, or has none to resume".to_owned())
}

/// The in-memory data store that the lock protects. Clones refer to the same store.
#[derive(Debug, Clone, Default)]
pub(crate) struct Store(Arc<Mutex<u64>>);

impl Store {
    /// Returns whether the store accepts a write. It rejects only a write whose token is lower than
    /// the highest token it has seen.
    fn write(&self, token: Option<u64>) -> bool {
        let Some(token) = token else { return true };
        let mut highest = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let accepted = token >= *highest;
        *highest = token.max(*highest);
        accepted
    }
}
