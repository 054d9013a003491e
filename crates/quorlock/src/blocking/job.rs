//! The blocking methods that run a job until it has succeeded once.

use crate::blocking::handle::{
    Blocking, BlockingGuard, BlockingLockRequest, BlockingTryLockRequest, wait,
};
use crate::error::Error;
use crate::guard::Guard;
use crate::guard::kinds::Fenced;
use crate::request::Request;
use crate::work::outcome::JobOutcome;
use crate::work::quarantine::JobKind;
use crate::work::{JobGuard, Once};

impl BlockingLockRequest {
    /// Calls `work` while holding the lock, unless the job has already succeeded for the run ID
    /// `label`. See [`LockRequest::run_job`](crate::LockRequest::run_job).
    ///
    /// `work` cannot be interrupted if the lock is lost, so long-running work should check the
    /// guard that it receives.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`LockRequest::run_job`](crate::LockRequest::run_job). If the
    /// lock is lost, the result is [`Error::Lost`] even if `work` goes on to return `Ok`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # fn send_report() -> Result<(), std::io::Error> { Ok(()) }
    /// # fn example(redlock: quorlock::blocking::Redlock) -> Result<(), Box<dyn std::error::Error>> {
    /// redlock.lock("report").run_job("2026-12", |_guard| send_report())?.into_result()?;
    /// # Ok(()) }
    /// ```
    pub fn run_job<T, E>(
        self,
        label: impl Into<String>,
        work: impl FnOnce(&BlockingGuard) -> Result<T, E>,
    ) -> Result<JobOutcome<T, E>, Error> {
        run_plain(self, label.into(), JobKind::Lock, work)
    }

    /// The earlier form of [`run_job`](Self::run_job), which new code should use instead.
    ///
    /// See `LockRequest::run_once` for the differences.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`LockRequest::run_job`](BlockingLockRequest::run_job).
    #[doc(hidden)]
    #[deprecated(note = "use `run_job`, whose outcome cannot be ignored by accident")]
    pub fn run_once<T, E>(
        self,
        label: impl Into<String>,
        work: impl FnOnce(&BlockingGuard) -> Result<T, E>,
    ) -> Result<Option<Result<T, E>>, Error> {
        run_plain(self, label.into(), JobKind::RunOnce, work).map(JobOutcome::into_nested)
    }
}

impl BlockingTryLockRequest {
    /// Calls `work` while holding the lock, unless the job has already succeeded for the run ID
    /// `label`, or another client holds the lock. See
    /// [`TryLockRequest::run_job`](crate::TryLockRequest::run_job).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`LockRequest::run_job`](BlockingLockRequest::run_job), except for
    /// [`Error::Held`].
    pub fn run_job<T, E>(
        self,
        label: impl Into<String>,
        work: impl FnOnce(&BlockingGuard) -> Result<T, E>,
    ) -> Result<JobOutcome<T, E>, Error> {
        run_plain(self, label.into(), JobKind::TryLock, work)
    }
}

impl Fenced<BlockingLockRequest> {
    /// Calls `work` with a guard that has the fencing token, unless the job has already succeeded
    /// for the run ID `label`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`LockRequest::run_job`](BlockingLockRequest::run_job).
    pub fn run_job<T, E>(
        self,
        label: impl Into<String>,
        work: impl FnOnce(&Fenced<BlockingGuard>) -> Result<T, E>,
    ) -> Result<JobOutcome<T, E>, Error> {
        run_fenced(self.plain, label.into(), JobKind::Lock, work)
    }

    /// The earlier form of [`run_job`](Self::run_job), which new code should use instead.
    ///
    /// See `LockRequest::run_once` for the differences.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`LockRequest::run_job`](BlockingLockRequest::run_job).
    #[doc(hidden)]
    #[deprecated(note = "use `run_job`, whose outcome cannot be ignored by accident")]
    pub fn run_once<T, E>(
        self,
        label: impl Into<String>,
        work: impl FnOnce(&Fenced<BlockingGuard>) -> Result<T, E>,
    ) -> Result<Option<Result<T, E>>, Error> {
        run_fenced(self.plain, label.into(), JobKind::RunOnce, work).map(JobOutcome::into_nested)
    }
}

impl Fenced<BlockingTryLockRequest> {
    /// Calls `work` with a guard that has the fencing token, unless the job has already succeeded
    /// for the run ID `label`, or another client holds the lock.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`LockRequest::run_job`](BlockingLockRequest::run_job), except for
    /// [`Error::Held`].
    pub fn run_job<T, E>(
        self,
        label: impl Into<String>,
        work: impl FnOnce(&Fenced<BlockingGuard>) -> Result<T, E>,
    ) -> Result<JobOutcome<T, E>, Error> {
        run_fenced(self.plain, label.into(), JobKind::TryLock, work)
    }
}

fn run_plain<R, O: Into<Option<Guard>>, T, E>(
    request: Blocking<Request<R>>,
    label: String,
    kind: JobKind,
    work: impl FnOnce(&BlockingGuard) -> Result<T, E>,
) -> Result<JobOutcome<T, E>, Error>
where
    Request<R>: IntoFuture<Output = Result<O, Error>>,
{
    let once = Once::new(&request.plain.options, label, kind)?;
    run(once, request, |guard: BlockingGuard| (work(&guard), guard))
}

fn run_fenced<R, O: Into<Option<Fenced<Guard>>>, T, E>(
    request: Blocking<Request<R>>,
    label: String,
    kind: JobKind,
    work: impl FnOnce(&Fenced<BlockingGuard>) -> Result<T, E>,
) -> Result<JobOutcome<T, E>, Error>
where
    Fenced<Request<R>>: IntoFuture<Output = Result<O, Error>>,
{
    let once = Once::new(&request.plain.options, label, kind)?;
    let Blocking { plain, thread } = request;
    run(once, Blocking { plain: Fenced { plain, token: () }, thread }, |guard| {
        let guard = Fenced::blocking(guard);
        (work(&guard), guard.plain)
    })
}

/// Runs the whole job. `work` receives the guard, and returns it along with its own output.
fn run<G: JobGuard, O: Into<Option<G>>, T, E>(
    once: Once,
    request: Blocking<impl IntoFuture<Output = Result<O, Error>> + Clone>,
    work: impl FnOnce(Blocking<G>) -> (Result<T, E>, BlockingGuard),
) -> Result<JobOutcome<T, E>, Error> {
    let Blocking { plain, thread } = request.then(|request| once.begin(request))?;
    let (running, guard) = match plain {
        Ok(started) => started,
        Err(skip) => return Ok(skip.into()),
    };
    let (output, guard) = work(Blocking { plain: guard, thread });
    wait(&guard.thread, running.end(guard.plain, output))
}
