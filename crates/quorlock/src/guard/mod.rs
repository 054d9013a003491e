//! The guard that callers hold while they have a lock.

pub(crate) mod kinds;

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;

use crate::error::{Error, LostReason};
use crate::hold::HeldLease;
use crate::hold::renewer::Registration;
use crate::lease::Lease;
use crate::quorum::fencing::FencingToken;
use crate::quorum::spec::LockSpec;
use crate::release_report::ReleaseReport;
use crate::resources::Resources;
use crate::runtime::Owner;
use crate::settings::Settings;

/// A held lock, released when it is dropped.
///
/// For work that is a single future use [`lock(..).run(work)`](crate::LockRequest::run), which has
/// no guard that could be dropped too early.
///
/// The lock is extended in the background while the guard exists, unless the request was made
/// [`without_auto_renew`](crate::LockRequest::without_auto_renew). It can be lost nevertheless, if too few
/// nodes can be reached for too long. [`lost`](Self::lost) resolves before the validity ends, and
/// [`run`](Self::run) drops its work then. **A process that stands still does not notice that its
/// lock expires**: what must never happen twice needs a [fencing token](crate::FencingToken) as
/// well.
///
/// # Dropping
///
/// `drop` puts the release onto the queue of every node before it returns, so the same task can
/// lock the name again at once. [`release`](Self::release) does the same and reports the outcome.
/// Declare the guard before a database transaction, so that the lock is released after the commit.
/// A lock that was requested with [`hold_at_least`](crate::LockRequest::hold_at_least) is free only
/// after that time.
///
/// Bind it to a named variable. The compiler warns about `redlock.lock("a").await?;`, but not about
/// `let _ = redlock.lock("a").await?;` or `redlock.try_lock("a").await?;`, which release the lock
/// at once. Two lints that are off by default find both; in `Cargo.toml`:
///
/// ```toml
/// [lints.rust]
/// let_underscore_drop = "warn"
/// unused_results = "warn"
/// ```
///
/// A leaked guard ([`std::mem::forget`], a reference cycle) is never released: its lock is extended
/// until its runtime ends or its [`max_hold`](crate::LockRequest::max_hold) is over. In a forked
/// process the guard of the parent is not valid ([`LostReason::Forked`]), and dropping it sends
/// nothing.
#[must_use = "the lock is given back as soon as the guard is dropped, by `let _ = ..` at once: write `let guard = ..`, or `lock(..).run(work)`"]
#[clippy::has_significant_drop]
pub struct Guard {
    registration: Registration,
    settings: Arc<Settings>,
    /// A forked process has a copy of the guard, but not the lock.
    owner: Owner,
    /// Whether this guard has still to give the lease up.
    armed: bool,
}

impl Guard {
    pub(crate) fn new(registration: Registration, settings: Arc<Settings>, owner: Owner) -> Self {
        Self { registration, settings, owner, armed: true }
    }

    pub(crate) fn lease(&self) -> Weak<HeldLease> {
        Arc::downgrade(self.held())
    }

    /// Gives the lease up. Returns whether no other guard has it: then it has to be released.
    fn leave(&mut self) -> bool {
        self.armed = false;
        self.registration.leave()
    }

    fn held(&self) -> &Arc<HeldLease> {
        &self.registration.held
    }

    /// # Errors
    ///
    /// `Lost` in a process that was forked from the holder.
    fn check_owner(&self) -> Result<(), Error> {
        let is_ours = !self.owner.is_forked_child();
        if is_ours { Ok(()) } else { Err(self.held().life.error_of(LostReason::Forked)) }
    }

    /// # Errors
    ///
    /// `Lost` if the lock is not valid any more.
    pub(crate) fn check_valid(&self) -> Result<(), Error> {
        self.check_owner()?;
        let life = &self.held().life;
        if life.is_valid() { Ok(()) } else { Err(life.lost_error()) }
    }

    /// The locked names.
    pub fn resources(&self) -> &Resources {
        self.held().life.resources()
    }

    pub(crate) fn fencing(&self) -> Option<FencingToken> {
        self.held().spec.fencing.token()
    }

    /// How long the lock is still valid if it is not extended. Zero once it is lost.
    pub fn valid_for(&self) -> Duration {
        if self.owner.is_forked_child() { Duration::ZERO } else { self.held().life.valid_for() }
    }

    /// The deadline of the lock on this process's monotonic clock. `None` once the lock is lost.
    ///
    /// Each extend moves it, and the time for which the machine was suspended brings it closer. It
    /// may have passed.
    pub fn valid_until(&self) -> Option<Instant> {
        if self.owner.is_forked_child() { None } else { self.held().valid_until() }
    }

    /// Whether the lock is valid now. Reads the clock and sends nothing.
    pub fn is_valid(&self) -> bool {
        !self.owner.is_forked_child() && self.held().life.is_valid()
    }

    /// Waits for the end of the lock: resolves when it is lost, or with [`LostReason::Released`]
    /// when the guard is released, dropped or transferred.
    ///
    /// A loss is reported before the validity ends: `max(5 ms, ttl / 100)` earlier, and half of the
    /// validity for tiny TTLs. The future can be moved into another task. It is late if all threads
    /// of its runtime are blocked.
    ///
    /// # Cancel safety
    ///
    /// Safe: call it again for another one.
    pub fn lost(&self) -> Lost {
        let (ended, owner) = (self.registration.ended(), self.owner);
        Lost(Box::pin(async move {
            if owner.is_forked_child() { LostReason::Forked } else { ended.await }
        }))
    }

    /// Runs `work` while the lock is held, and drops it if the lock is lost. The guard keeps the
    /// lock afterwards.
    ///
    /// Tasks that `work` has spawned are not stopped.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was lost before `work` had ended. What it did until then stays
    /// done.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work`. The guard keeps the lock.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(redlock: quorlock::Redlock) -> Result<(), quorlock::Error> {
    /// let guard = redlock.lock("invoice:42").await?;
    /// let charged = guard.run(async { "charged" }).await?;
    /// guard.release().await?;
    /// # let _ = charged; Ok(()) }
    /// ```
    pub async fn run<F: Future>(&self, work: F) -> Result<F::Output, Error> {
        self.check_valid()?;
        tokio::select! {
            biased;
            reason = self.held().life.ended() => Err(self.held().life.error_of(reason)),
            output = work => Ok(output),
        }
    }

    /// Runs `work` and releases the lock.
    pub(crate) async fn run_and_release<F: Future>(self, work: F) -> Result<F::Output, Error> {
        let output = self.run(work).await?;
        // Fails only if the lock expired while `work` blocked this thread.
        self.release().await?;
        Ok(output)
    }

    /// Records on the nodes that the job of this lock has succeeded for `label`, for
    /// [`Redlock::successes`] and [`LockRequest::run_once`](crate::LockRequest::run_once), which
    /// calls this itself. Returns when a quorum has confirmed it.
    ///
    /// Call it before the lock is released. It also works after a loss, since what has succeeded
    /// stays so.
    ///
    /// # Errors
    ///
    /// - [`Error::NoQuorum`]: for ten minutes, too few nodes have confirmed it. They are sent it
    ///   when they are back, as long as this process lives.
    /// - [`Error::InvalidInput`]: several names, or a label that cannot be used.
    /// - [`Error::Lost`]: this process was forked from the one that holds the lock.
    ///
    /// # Cancel safety
    ///
    /// Once it was polled, the record is sent in the background if the future is dropped, and
    /// [`close`](crate::Redlock::close) waits for that.
    ///
    /// [`Redlock::successes`]: crate::Redlock::successes
    pub async fn record_success(&self, label: impl Into<String>) -> Result<(), Error> {
        self.check_owner()?;
        self.held().record_success(&label.into(), &self.settings.program).await
    }

    /// Extends the lock by its TTL, counted from now.
    ///
    /// This happens in the background as well. Call it for a lock without a keeper, or to be sure
    /// of the next seconds. At the end of `max_hold` it changes nothing and returns `Ok`.
    ///
    /// # Errors
    ///
    /// - [`Error::Lost`]: the lock is over.
    /// - [`Error::NoQuorum`], [`Error::TooLate`]: too few nodes could be reached in time. The lock
    ///   is valid until its previous deadline.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the deadline stays as it was. The nodes may keep the keys for
    /// longer.
    pub async fn extend(&self) -> Result<(), Error> {
        self.check_owner()?;
        self.held().extend(self.held().spec.validity).await
    }

    /// Extends the lock by another TTL, counted from now. A shorter one does not shorten the lock.
    ///
    /// # Errors
    ///
    /// The errors of [`extend`](Self::extend), and [`Error::InvalidInput`] for a TTL that cannot be
    /// used.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the deadline stays as it was. The nodes may keep the keys for
    /// longer.
    pub async fn extend_for(&self, ttl: Duration) -> Result<(), Error> {
        let resources = self.resources().clone();
        let LockSpec { validity, .. } = self.settings.spec(resources, Some(ttl))?;
        self.check_owner()?;
        self.held().extend(validity).await
    }

    /// The guard of the same lock for reading, before the nodes know of it: see
    /// [`HeldLease::downgrade`].
    pub(crate) fn into_reader(mut self) -> Result<Self, Error> {
        self.check_owner()?;
        let downgraded = self.registration.downgrade();
        let registration = downgraded.map_err(|reason| self.held().life.error_of(reason))?;
        self.leave();
        // From here on a drop releases the lock of the reader.
        Ok(Self::new(registration, Arc::clone(&self.settings), self.owner))
    }

    /// Extends the lock on all nodes, and its deadline by nothing.
    pub(crate) async fn confirm(&self) -> Result<(), Error> {
        self.held().extend_on_quorum(self.held().spec.validity.zero()).await
    }

    /// Turns the lock into data without releasing it, so that another process can resume it with
    /// [`Redlock::resume_lease`](crate::Redlock::resume_lease).
    ///
    /// It is not extended any more: it has to be resumed before its deadline, or released with
    /// [`Redlock::release_lease`](crate::Redlock::release_lease).
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was not valid any more. Its keys are deleted.
    pub fn into_lease(mut self) -> Result<Lease, Error> {
        self.check_owner()?;
        match self.held().transfer() {
            Ok(lease) => {
                self.leave();
                Ok(lease)
            }
            Err(reason) => Err(self.held().life.error_of(reason)),
        }
    }

    /// Releases the lock and reports the outcome on each node, as soon as a quorum has answered or
    /// cannot, after one time limit at most.
    ///
    /// A node that could not be reached is no error: the release is sent when it is back, or the
    /// key expires there. [`is_confirmed`](ReleaseReport::is_confirmed) tells whether a quorum has
    /// confirmed it.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was not valid any more when this was called: another client may
    /// have held it during the last part of the work.
    ///
    /// # Cancel safety
    ///
    /// Safe: the lock is released in the background if the future is dropped.
    pub async fn release(mut self) -> Result<ReleaseReport, Error> {
        self.check_owner()?;
        let held = Arc::clone(self.held());
        if !self.leave() {
            return if held.life.is_valid() {
                Ok(held.shared())
            } else {
                Err(held.life.lost_error())
            };
        }
        let (was, releasing) = held.release();
        self.registration.unregister();
        let report = releasing.report().await;
        match was {
            Ok(()) => Ok(report),
            Err(reason) => Err(held.life.error_of(reason)),
        }
    }

    /// Releases the lock at once, even if it was requested with
    /// [`hold_at_least`](crate::LockRequest::hold_at_least): for work that failed, so that another
    /// client can try. For every other lock it is [`release`](Self::release).
    ///
    /// # Errors
    ///
    /// The errors of [`release`](Self::release).
    ///
    /// # Cancel safety
    ///
    /// Safe: the lock is released in the background if the future is dropped. If that happens
    /// before it is polled, the lock is released as by a drop of the guard.
    pub async fn release_now(self) -> Result<ReleaseReport, Error> {
        self.held().free_at_once();
        self.release().await
    }
}

/// The value of the lock's keys: for `seam`. It is secret.
pub fn token_of(guard: &Guard) -> String {
    guard.held().lock_value_text()
}

impl Drop for Guard {
    fn drop(&mut self) {
        if !self.armed {
            return;
        }
        if self.owner.is_forked_child() {
            self.registration.forget();
        } else if self.leave() {
            self.held().release_on_drop();
        }
    }
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guard")
            .field("resources", self.resources())
            .field("valid_for", &self.valid_for())
            .finish_non_exhaustive()
    }
}

/// The end of a lock as a future; see [`Guard::lost`].
#[must_use = "the end of the lock is only seen by waiting for it"]
pub struct Lost(BoxFuture<'static, LostReason>);

impl Future for Lost {
    type Output = LostReason;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<LostReason> {
        self.0.as_mut().poll(cx)
    }
}

impl fmt::Debug for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Lost")
    }
}

/// What the docs of [`Guard`] say about warnings, compiled.
#[cfg(doctest)]
mod dropped_at_once {
    macro_rules! lines {
        ($($name:ident: $outcome:literal, $lint:literal, $line:literal;)*) => {$(
            #[doc = concat!(
                "```", $outcome, "\n#![deny(", $lint, ")]\n",
                "async fn job(redlock: quorlock::Redlock) -> Result<(), quorlock::Error> {\n",
                $line, "\nOk(())\n}\n```",
            )]
            mod $name {}
        )*};
    }

    lines! {
        lock: "compile_fail", "unused_must_use", "redlock.lock(\"a\").await?;";
        fenced: "compile_fail", "unused_must_use", "redlock.lock(\"a\").fenced().await?;";
        underscore_by_default: "", "unused_must_use", "let _ = redlock.lock(\"a\").await?;";
        underscore: "compile_fail", "let_underscore_drop", "let _ = redlock.lock(\"a\").await?;";
        try_lock_by_default: "", "unused_must_use", "redlock.try_lock(\"a\").await?;";
        try_lock: "compile_fail", "unused_results", "redlock.try_lock(\"a\").await?;";
        block: "", "unused_must_use, unused_results, let_underscore_drop", "if redlock.try_lock(\"a\").await?.is_some() {}";
        try_run_by_default: "", "unused_must_use", "redlock.try_lock(\"a\").run(async { Err::<(), _>(1) }).await?;";
        try_run: "compile_fail", "unused_results", "redlock.try_lock(\"a\").run(async { Err::<(), _>(1) }).await?;";
        run: "", "unused_must_use, unused_results, let_underscore_drop", "redlock.lock(\"a\").run(async {}).await?;";
    }
}

#[cfg(test)]
mod tests;
