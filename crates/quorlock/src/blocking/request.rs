//! The requests and guards for callers that block their thread.

use std::ops::Deref;
use std::time::Duration;

use crate::blocking::handle::{
    Blocking, BlockingGuard, BlockingLockRequest, BlockingReadGuard, BlockingReadRequest,
    BlockingTryLockRequest, BlockingTryReadRequest, wait,
};
use crate::error::{Error, LostReason};
use crate::guard::Guard;
use crate::guard::kinds::{Fenced, ReadGuard};
use crate::hold::renewer::AutoExtend;
use crate::lease::Lease;
use crate::quorum::fencing::FencingToken;
use crate::release_report::ReleaseReport;
use crate::request::{
    LockRequest, ReadRequest, Request, RequestOptions, TryLockRequest, TryReadRequest,
    common_setters, hold_at_least_setter, wait_for_setter,
};
use crate::work::Once;

impl<T> Blocking<Request<T>> {
    fn options(&mut self) -> &mut RequestOptions {
        &mut self.plain.options
    }
}

impl BlockingLockRequest {
    common_setters!();
    hold_at_least_setter!();
    wait_for_setter!();

    /// Requests a [fencing token](crate::FencingToken) with the lock.
    pub fn fenced(self) -> Fenced<Self> {
        Fenced { plain: self, token: () }
    }

    /// Acquires the lock, and blocks this thread until then.
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::lock`](crate::Redlock::lock).
    pub fn acquire(self) -> Result<BlockingGuard, Error> {
        self.then(LockRequest::into_future)
    }

    /// Acquires the lock, calls `work`, releases the lock, and returns the output of `work`.
    ///
    /// The lock is renewed while `work` runs, and released if it panics. Nothing can stop `work`
    /// when the lock is lost: long work checks the guard that it gets.
    ///
    /// # Errors
    ///
    /// - [`Error::Lost`]: the lock was lost before `work` had ended. What `work` has done stays
    ///   done, and its output is dropped.
    /// - Every other error is one of [`Redlock::lock`](crate::Redlock::lock): `work` was never
    ///   called.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # fn example(redlock: quorlock::blocking::Redlock) -> Result<(), quorlock::Error> {
    /// let done = redlock.lock("report").run(|guard| {
    ///     (0..100).take_while(|_part| guard.is_valid()).count() // one part of the work each
    /// })?;
    /// # let _ = done; Ok(()) }
    /// ```
    pub fn run<T>(self, work: impl FnOnce(&BlockingGuard) -> T) -> Result<T, Error> {
        let guard = self.acquire()?;
        let output = work(&guard);
        guard.release().map(|_| output)
    }

    /// Calls `work` under the lock, unless it has succeeded for `label` before. See
    /// [`LockRequest::run_once`](crate::LockRequest::run_once).
    ///
    /// # Errors
    ///
    /// The errors of [`LockRequest::run_once`](crate::LockRequest::run_once). Nothing can stop
    /// `work` when the lock is lost: long work checks the guard that it gets. [`Error::Lost`] is
    /// returned even if `work` returns `Ok` after the loss.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # fn send_report() -> Result<(), std::io::Error> { Ok(()) }
    /// # fn example(redlock: quorlock::blocking::Redlock) -> Result<(), Box<dyn std::error::Error>> {
    /// redlock.lock("report").run_once("2026-12", |_guard| send_report())?.transpose()?;
    /// # Ok(()) }
    /// ```
    pub fn run_once<T, E>(
        self,
        label: impl Into<String>,
        work: impl FnOnce(&BlockingGuard) -> Result<T, E>,
    ) -> Result<Option<Result<T, E>>, Error> {
        let once = Once::new(&self.plain.options, label.into())?;
        let guard = self.then(|request| once.begin(request.into_future()))?;
        let Some(guard) = guard.transpose() else { return Ok(None) };
        let output = work(&guard);
        wait(&guard.thread, once.end(guard.plain, output))
    }

    /// Calls `work` whenever this process is the leader, until it returns in time:
    /// [`lead`](super::BlockingRedlock::lead) of the handle, with the settings of this request.
    /// Those mean what they do for [`LockRequest::lead`](crate::LockRequest::lead).
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::lead`](crate::Redlock::lead).
    pub fn lead<T>(self, mut work: impl FnMut(&Fenced<BlockingGuard>) -> T) -> Result<T, Error> {
        let campaign = self.wait_for(Duration::MAX).fenced();
        loop {
            match campaign.clone().run(&mut work) {
                Err(Error::Lost { .. }) => {}
                ended => return ended,
            }
        }
    }
}

impl BlockingTryLockRequest {
    common_setters!();
    hold_at_least_setter!();

    /// Requests a [fencing token](crate::FencingToken) with the lock.
    pub fn fenced(self) -> Fenced<Self> {
        Fenced { plain: self, token: () }
    }

    /// Acquires the lock if it is free; `None` if another client holds it.
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::try_lock`](crate::Redlock::try_lock).
    pub fn acquire(self) -> Result<Option<BlockingGuard>, Error> {
        self.then(TryLockRequest::into_future).map(Blocking::transpose)
    }

    /// Calls `work` while the lock is held, if it is free, and returns the output. `None` if
    /// another client holds the lock: `work` was not called.
    ///
    /// # Errors
    ///
    /// The errors of [`run`](BlockingLockRequest::run) with `lock`, except [`Error::Held`].
    pub fn run<T>(self, work: impl FnOnce(&BlockingGuard) -> T) -> Result<Option<T>, Error> {
        let Some(guard) = self.acquire()? else { return Ok(None) };
        let output = work(&guard);
        guard.release().map(|_| Some(output))
    }
}

impl BlockingReadRequest {
    common_setters!();
    wait_for_setter!();

    /// Acquires the lock for reading, and blocks this thread until then.
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::read`](crate::Redlock::read).
    pub fn acquire(self) -> Result<BlockingReadGuard, Error> {
        self.then(ReadRequest::into_future)
    }

    /// Acquires the lock for reading, calls `work`, releases the lock, and returns the output of
    /// `work`. Nothing can stop `work` when the lock is lost: long work checks the guard that it
    /// gets.
    ///
    /// # Errors
    ///
    /// - [`Error::Lost`]: the lock was lost before `work` had ended. Its output is dropped.
    /// - Every other error is one of [`Redlock::read`](crate::Redlock::read): `work` was never
    ///   called.
    pub fn run<T>(self, work: impl FnOnce(&BlockingReadGuard) -> T) -> Result<T, Error> {
        let guard = self.acquire()?;
        let output = work(&guard);
        guard.release().map(|_| output)
    }
}

impl BlockingTryReadRequest {
    common_setters!();

    /// Acquires the lock for reading if no other client holds it alone; else `None`.
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::try_read`](crate::Redlock::try_read).
    pub fn acquire(self) -> Result<Option<BlockingReadGuard>, Error> {
        self.then(TryReadRequest::into_future).map(Blocking::transpose)
    }

    /// Calls `work` while the lock is held for reading, if no other client holds it alone, and
    /// returns the output. Else `None`: `work` was not called.
    ///
    /// # Errors
    ///
    /// The errors of [`run`](BlockingReadRequest#method.run) with `read`, except [`Error::Held`].
    pub fn run<T>(self, work: impl FnOnce(&BlockingReadGuard) -> T) -> Result<Option<T>, Error> {
        let Some(guard) = self.acquire()? else { return Ok(None) };
        let output = work(&guard);
        guard.release().map(|_| Some(output))
    }
}

impl<T> Fenced<Blocking<Request<T>>> {
    fn options(&mut self) -> &mut RequestOptions {
        self.plain.options()
    }
}

impl Fenced<BlockingLockRequest> {
    common_setters!();
    hold_at_least_setter!();
    wait_for_setter!();

    /// Acquires the lock with a fencing token, and blocks this thread until then.
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::lock`](crate::Redlock::lock).
    pub fn acquire(self) -> Result<Fenced<BlockingGuard>, Error> {
        self.plain.then(|request| request.fenced().into_future()).map(Fenced::blocking)
    }

    /// Acquires the lock, calls `work` with the guard, which has the fencing token, and releases
    /// the lock.
    ///
    /// # Errors
    ///
    /// The errors of [`run`](BlockingLockRequest::run) without a fencing token.
    pub fn run<T>(self, work: impl FnOnce(&Fenced<BlockingGuard>) -> T) -> Result<T, Error> {
        let guard = self.acquire()?;
        let output = work(&guard);
        guard.release().map(|_| output)
    }

    /// Calls `work` with the guard, which has the fencing token, unless it has succeeded for
    /// `label` before.
    ///
    /// # Errors
    ///
    /// The errors of [`run_once`](BlockingLockRequest::run_once) without a fencing token.
    pub fn run_once<T, E>(
        self,
        label: impl Into<String>,
        work: impl FnOnce(&Fenced<BlockingGuard>) -> Result<T, E>,
    ) -> Result<Option<Result<T, E>>, Error> {
        let once = Once::new(&self.plain.plain.options, label.into())?;
        let guard = self.plain.then(|request| once.begin(request.fenced().into_future()))?;
        let Some(guard) = guard.transpose().map(Fenced::blocking) else { return Ok(None) };
        let output = work(&guard);
        let Blocking { plain, thread } = guard.plain;
        wait(&thread, once.end(plain, output))
    }
}

impl Fenced<BlockingTryLockRequest> {
    common_setters!();
    hold_at_least_setter!();

    /// Acquires the lock with a fencing token if it is free; `None` if another client holds it.
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::try_lock`](crate::Redlock::try_lock).
    pub fn acquire(self) -> Result<Option<Fenced<BlockingGuard>>, Error> {
        let guard = self.plain.then(|request| request.fenced().into_future())?;
        Ok(guard.transpose().map(Fenced::blocking))
    }

    /// Calls `work` with the guard, which has the fencing token, if the lock is free. `None` if
    /// another client holds the lock: `work` was not called.
    ///
    /// # Errors
    ///
    /// The errors of [`run`](BlockingLockRequest::run) with `lock`, except [`Error::Held`].
    pub fn run<T>(
        self,
        work: impl FnOnce(&Fenced<BlockingGuard>) -> T,
    ) -> Result<Option<T>, Error> {
        let Some(guard) = self.acquire()? else { return Ok(None) };
        let output = work(&guard);
        guard.release().map(|_| Some(output))
    }
}

impl BlockingGuard {
    /// Waits until the lock has ended, and returns why. For another thread than the one that works.
    /// See [`Guard::lost`].
    pub fn lost(&self) -> LostReason {
        self.thread.block_on(self.plain.lost()).unwrap_or(LostReason::Forked)
    }

    /// Extends the lock by its TTL, counted from now. See [`Guard::extend`].
    ///
    /// # Errors
    ///
    /// The errors of [`Guard::extend`].
    pub fn extend(&self) -> Result<(), Error> {
        wait(&self.thread, self.plain.extend())
    }

    /// Extends the lock by another TTL, counted from now. See [`Guard::extend_for`].
    ///
    /// # Errors
    ///
    /// The errors of [`Guard::extend_for`].
    pub fn extend_for(&self, ttl: Duration) -> Result<(), Error> {
        wait(&self.thread, self.plain.extend_for(ttl))
    }

    /// Records on the nodes that the job of this lock has succeeded for `label`. See
    /// [`Guard::record_success`].
    ///
    /// # Errors
    ///
    /// The errors of [`Guard::record_success`].
    pub fn record_success(&self, label: impl Into<String>) -> Result<(), Error> {
        wait(&self.thread, self.plain.record_success(label))
    }

    /// Turns the lock into one for reading without giving it up in between. See
    /// [`Guard::downgrade`](crate::Guard::downgrade).
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was not valid any more.
    pub fn downgrade(self) -> Result<BlockingReadGuard, Error> {
        self.then(Guard::downgrade)
    }

    /// Turns the lock into data without releasing it. See [`Guard::into_lease`].
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was not valid any more. Its keys are deleted.
    pub fn into_lease(self) -> Result<Lease, Error> {
        self.plain.into_lease()
    }

    /// Releases the lock and reports the outcome on each node. See [`Guard::release`].
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was not valid any more: another client may have held it during
    /// the last part of the work.
    pub fn release(self) -> Result<ReleaseReport, Error> {
        wait(&self.thread, self.plain.release())
    }

    /// Releases the lock at once, even if it was requested with `hold_at_least`. See
    /// [`Guard::release_now`].
    ///
    /// # Errors
    ///
    /// The errors of [`release`](Self::release).
    pub fn release_now(self) -> Result<ReleaseReport, Error> {
        wait(&self.thread, self.plain.release_now())
    }
}

impl Deref for BlockingGuard {
    type Target = Guard;

    fn deref(&self) -> &Guard {
        &self.plain
    }
}

impl BlockingReadGuard {
    /// Waits until the lock has ended, and returns why. For another thread than the one that works.
    pub fn lost(&self) -> LostReason {
        self.thread.block_on(self.plain.lost()).unwrap_or(LostReason::Forked)
    }

    /// Extends the lock by its TTL, counted from now. See [`ReadGuard::extend`].
    ///
    /// # Errors
    ///
    /// The errors of [`ReadGuard::extend`].
    pub fn extend(&self) -> Result<(), Error> {
        wait(&self.thread, self.plain.extend())
    }

    /// Releases the lock and reports the outcome on each node. See [`ReadGuard::release`].
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was not valid any more: another client may have written during
    /// the last part of the work.
    pub fn release(self) -> Result<ReleaseReport, Error> {
        wait(&self.thread, self.plain.release())
    }
}

impl Deref for BlockingReadGuard {
    type Target = ReadGuard;

    fn deref(&self) -> &ReadGuard {
        &self.plain
    }
}

impl Fenced<BlockingGuard> {
    pub(crate) fn blocking(guard: Blocking<Fenced<Guard>>) -> Self {
        let Blocking { plain: Fenced { plain, token }, thread } = guard;
        Self { plain: Blocking { plain, thread }, token }
    }

    /// The fencing token: larger than that of every earlier holder of these names (G2, fencing
    /// order).
    pub fn fencing_token(&self) -> FencingToken {
        self.token
    }

    /// Turns the lock into data without releasing it, with its fencing token. See
    /// [`Guard::into_lease`].
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was not valid any more. Its keys are deleted.
    pub fn into_lease(self) -> Result<Fenced<Lease>, Error> {
        let token = self.token;
        Ok(Fenced { plain: self.plain.into_lease()?, token })
    }

    /// Releases the lock and reports the outcome on each node. See [`Guard::release`].
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was not valid any more: another client may have held it during
    /// the last part of the work.
    pub fn release(self) -> Result<ReleaseReport, Error> {
        self.plain.release()
    }

    /// Releases the lock at once, even if it was requested with `hold_at_least`. See
    /// [`Guard::release_now`].
    ///
    /// # Errors
    ///
    /// The errors of [`release`](Self::release).
    pub fn release_now(self) -> Result<ReleaseReport, Error> {
        self.plain.release_now()
    }
}
