//! The outcome of a run-once job.

/// What happened to a job that was passed to [`run_job`](crate::LockRequest::run_job).
///
/// The compiler warns if an outcome is ignored, because it may contain the job's error. Match on
/// it, or call [`into_result`](Self::into_result) to propagate the error with `?`.
///
/// ```compile_fail
/// #![deny(unused_must_use)]
/// # async fn backup() -> std::io::Result<()> { Ok(()) }
/// # async fn example(redlock: quorlock::Redlock) -> Result<(), quorlock::Error> {
/// redlock.lock("backup").run_job("2026-12-24", backup()).await?; // The outcome is unused.
/// # Ok(()) }
/// # fn main() {}
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "the job may have failed; match on the outcome or call `into_result`"]
#[non_exhaustive]
pub enum JobOutcome<T, E> {
    /// The work returned `Ok` with this value.
    Succeeded(T),
    /// The work returned this error. No success was recorded, so the next call runs the job again.
    Failed(E),
    /// The work did not start, because the job has already succeeded for this run ID.
    AlreadyDone,
    /// The work did not start, because another client holds the lock. Only a
    /// [`try_lock`](crate::Redlock::try_lock) request has this outcome.
    ///
    /// The holder may still fail, or may be working on a different run ID. Call again later if this
    /// run must not be missed.
    Held,
}

impl<T, E> JobOutcome<T, E> {
    /// Returns the output of the work, or `None` if the work did not start.
    ///
    /// # Errors
    ///
    /// Returns the work's error if the outcome is [`Failed`](Self::Failed).
    pub fn into_result(self) -> Result<Option<T>, E> {
        match self {
            Self::Succeeded(output) => Ok(Some(output)),
            Self::Failed(error) => Err(error),
            Self::AlreadyDone | Self::Held => Ok(None),
        }
    }

    /// Converts the outcome to the type that `run_once` returns.
    pub(crate) fn into_nested(self) -> Option<Result<T, E>> {
        self.into_result().transpose()
    }
}

/// The reason why a job's work did not start.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Skip {
    AlreadyDone,
    Held,
}

impl<T, E> From<Skip> for JobOutcome<T, E> {
    fn from(skip: Skip) -> Self {
        match skip {
            Skip::AlreadyDone => Self::AlreadyDone,
            Skip::Held => Self::Held,
        }
    }
}
