//! Run-once jobs and leader election, both built on top of a lock.
//!
//! `run_once` checks for a completion record, acquires the lock, checks again, runs the job, and
//! writes the record before it releases the lock. `lead` acquires the lock in a loop, and waits for
//! it again whenever it is lost.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;

use crate::client::Client;
use crate::error::Error;
use crate::error::invalid_input::InvalidInput;
use crate::guard::Guard;
use crate::guard::kinds::Fenced;
use crate::quorum::completion::{Success, completion_record_key};
use crate::quorum::fencing::FencingToken;
use crate::quorum::spec::LockSpec;
use crate::redlock::Redlock;
use crate::request::{LockRequest, RequestOptions};
use crate::resources::{Keys, Resources};

/// The steps of `run_once` before and after the job itself, shared by its async and blocking
/// variants.
pub(crate) struct Once {
    client: Arc<Client>,
    spec: LockSpec,
    label: String,
    key: Keys,
}

impl Once {
    /// Validates the request and the run ID (`label`) without contacting the nodes.
    pub(crate) fn new(request: &RequestOptions, label: String) -> Result<Self, Error> {
        let (client, params) = request.clone().check()?;
        let key = completion_record_key(&params.spec.keys, &label)?;
        Ok(Self { client, spec: params.spec, label, key })
    }

    /// Acquires the lock, or returns `None` if the job has already succeeded.
    pub(crate) async fn begin<G>(
        &self,
        lock: impl Future<Output = Result<G, Error>>,
    ) -> Result<Option<G>, Error> {
        match self.has_succeeded().await {
            Ok(true) => return Ok(None),
            Err(error) if !error.is_worth_retrying() => return Err(error),
            // A temporary error is not fatal here, because acquiring the lock waits for the nodes
            // to become available.
            Ok(false) | Err(_) => {}
        }
        let guard = lock.await?;
        // Another client may have completed the job while this one was waiting. If so, it wrote its
        // record before it released the lock.
        Ok(if self.has_succeeded().await? { None } else { Some(guard) })
    }

    async fn has_succeeded(&self) -> Result<bool, Error> {
        let found = self.client.success(&self.spec, &self.key, &self.label).await?;
        let own = &self.client.settings.program;
        match found.as_ref().and_then(|success| success.program.as_ref()) {
            Some(program) if !own.is_empty() && program != own => Err(Error::OtherProgram {
                resources: self.spec.keys.resources().clone(),
                label: self.label.clone(),
                program: program.clone(),
            }),
            _ => Ok(found.is_some()),
        }
    }

    /// Writes a completion record if the job succeeded, and then releases the lock.
    pub(crate) async fn end<T, E>(
        self,
        guard: Guard,
        output: Result<T, E>,
    ) -> Result<Option<Result<T, E>>, Error> {
        if output.is_err() {
            // Ignore `hold_at_least` so that another client can retry immediately. The job's error
            // matters more to the caller than a failed release.
            let _ = guard.release_now().await;
            return Ok(Some(output));
        }
        // If the lock expired while the job blocked this thread, another client may already be
        // running the job.
        guard.check_valid()?;
        tokio::select! {
            biased;
            // This branch is polled first so that the record is queued before the future can be
            // dropped. Its error is ignored, because it would prompt the caller to repeat a job
            // that has succeeded.
            _ = guard.record_success(self.label) => {}
            _ = guard.lost() => {}
        }
        let _ = guard.release().await;
        Ok(Some(output))
    }
}

impl LockRequest {
    /// Runs `work` under the lock, unless it has already succeeded for the run ID `label` on any
    /// host.
    ///
    /// Use this for a job that should succeed once per date, month or version. The lock name
    /// identifies the job, and `label` identifies the run. Returns the output of `work`, or `None`
    /// if the job was skipped.
    ///
    /// Only one host runs the job at a time. If `work` returns an error or its host dies, the next
    /// client that is waiting for the lock runs it, so the job must be safe to retry. If `work`
    /// returns `Ok`, a completion record is written to the nodes. Once a quorum has stored the
    /// record, calls with the same name and run ID skip the job for the next 35 days. For that
    /// reason, **never reuse a run ID** for a different run.
    ///
    /// The nodes can lose a record in some failure scenarios, which are described under G9 in
    /// [`guarantees`](crate::guarantees). An operation such as a payment therefore also needs its
    /// own record, written in the same transaction as the payment.
    ///
    /// A run ID must be 1 to 64 bytes long and must not contain whitespace or control characters.
    ///
    /// # Errors
    ///
    /// An error from `work` is nested inside the `Option`. Use `.await?.transpose()?` to propagate
    /// it.
    ///
    /// - [`Error::Lost`] if the lock was lost before `work` finished. The run counts as failed even
    ///   if `work` went on to return `Ok`, so the job will run again. Check how far it got.
    /// - [`Error::OtherProgram`] if the completion record was written by a different
    ///   [`program`](crate::Builder::program).
    /// - [`Error::NoQuorum`] if too few nodes reply to determine whether the job has succeeded.
    /// - [`Error::InvalidInput`] if the request has more than one name, or the run ID is invalid.
    /// - Any error that [`Redlock::lock`] returns.
    ///
    /// Every error other than `Lost` means that `work` never started.
    ///
    /// If too few nodes can store the record, the call waits for them until the lock is lost, and
    /// lists them in an [`Event::SuccessPending`](crate::Event::SuccessPending). It still returns
    /// the output of `work`, because an error would suggest that the job should be repeated.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future while `work` is running drops `work` and releases the lock in the
    /// background, without writing a record. Once `work` has returned `Ok`, the record is written
    /// even if the future is dropped, and [`Redlock::close`] waits for that write.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn send_report() -> Result<u32, std::io::Error> { Ok(7) }
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = quorlock::Redlock::in_memory();
    /// let sent = redlock.lock("report").run_once("2026-12", send_report()).await?.transpose()?;
    /// assert_eq!(sent, Some(7));
    /// let again = redlock.lock("report").run_once("2026-12", send_report()).await?.transpose()?;
    /// assert_eq!(again, None); // The report has already been sent.
    /// # Ok(()) }
    /// ```
    pub async fn run_once<T, E>(
        self,
        label: impl Into<String>,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<Option<Result<T, E>>, Error> {
        let once = Once::new(&self.options, label.into())?;
        let Some(guard) = once.begin(self.into_future()).await? else { return Ok(None) };
        let output = guard.run(work).await?;
        once.end(guard, output).await
    }

    /// Takes part in a leader election using this request's settings, and runs `work` whenever this
    /// process is the leader.
    ///
    /// See [`Redlock::lead`] for details. The request's [`ttl`](Self::ttl) bounds how long there is
    /// no leader after a leader dies, and [`max_hold`](Self::max_hold) bounds the length of a term.
    /// [`wait_for`](Self::wait_for) is ignored, because candidates wait indefinitely.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Redlock::lead`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work` and then releases the lock in the background.
    // `AsyncFnMut` would reject boxed closures, and closures that borrow inside a spawned task.
    pub async fn lead<F: Future>(
        self,
        mut work: impl FnMut(Term) -> F,
    ) -> Result<F::Output, Error> {
        loop {
            let (guard, term) = self.elected().await?;
            if let Some(output) = serve_term(guard, work(term)).await? {
                return Ok(output);
            }
        }
    }

    /// Like [`lead`](Self::lead), but takes an `async move` closure that owns its state.
    ///
    /// See [`Redlock::lead_with_state`] for details.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Redlock::lead`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work` and then releases the lock in the background.
    pub async fn lead_with_state<T>(
        self,
        mut work: impl AsyncFnMut(Term) -> T,
    ) -> Result<T, Error> {
        loop {
            let (guard, term) = self.elected().await?;
            if let Some(output) = serve_term(guard, work(term)).await? {
                return Ok(output);
            }
        }
    }

    /// Waits indefinitely for the lock. During an outage, it retries with the backoff of
    /// `Builder::retry`.
    async fn elected(&self) -> Result<(Fenced<Guard>, Term), Error> {
        let guard = self.clone().wait_for(Duration::MAX).fenced().await?;
        let term = Term { token: guard.fencing_token() };
        Ok((guard, term))
    }
}

/// Runs the work of one term and releases the lock. Returns `None` if the lock was lost first.
async fn serve_term<F: Future>(guard: Fenced<Guard>, work: F) -> Result<Option<F::Output>, Error> {
    match guard.run(work).await {
        Ok(output) => {
            // The work is done, whether or not the nodes confirm the release.
            let _ = guard.release().await;
            Ok(Some(output))
        }
        Err(Error::Lost { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

impl Fenced<LockRequest> {
    /// Runs `work` with the lock's fencing token, unless it has already succeeded for the run ID
    /// `label` on any host.
    ///
    /// See [`LockRequest::run_once`] for details.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`LockRequest::run_once`].
    ///
    /// # Cancel safety
    ///
    /// Cancellation has the same effect as for [`LockRequest::run_once`].
    pub async fn run_once<T, E, F>(
        self,
        label: impl Into<String>,
        work: impl FnOnce(FencingToken) -> F,
    ) -> Result<Option<Result<T, E>>, Error>
    where
        F: Future<Output = Result<T, E>>,
    {
        let once = Once::new(&self.plain.options, label.into())?;
        let Some(guard) = once.begin(self.into_future()).await? else { return Ok(None) };
        let output = guard.run(work(guard.fencing_token())).await?;
        once.end(guard.into(), output).await
    }
}

/// A leader's term, which lasts from acquiring the lock until losing or releasing it.
///
/// [`Redlock::lead`] passes a new `Term` to its closure each time the process is elected.
#[derive(Clone, Debug)]
pub struct Term {
    token: FencingToken,
}

impl Term {
    /// Returns this term's fencing token, which is greater than the token of every earlier term.
    ///
    /// A former leader that was paused may not have noticed that it has been replaced. If your data
    /// store checks the token on every write, it can reject that leader's late writes.
    pub fn fencing_token(&self) -> FencingToken {
        self.token
    }
}

impl Redlock {
    /// Returns the completion records of the job `name` for the run IDs in `labels`.
    ///
    /// Records are written by [`run_once`](LockRequest::run_once) and [`Guard::record_success`],
    /// and are kept for 35 days. They are returned in the order of `labels`, and run IDs without a
    /// record are omitted.
    ///
    /// This method does not acquire the lock. A record counts if any one node has it, and it is
    /// copied to nodes that are missing it.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidInput`] if `name` contains more than one name, or a run ID is invalid.
    /// - [`Error::NoQuorum`] if a record was not found and fewer than a majority of the nodes
    ///   replied.
    /// - [`Error::Closed`] or [`Error::Forked`] if the handle was closed or inherited across a
    ///   fork.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. The only change that it makes is to restore missing copies of
    /// records.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(redlock: quorlock::Redlock) -> Result<(), quorlock::Error> {
    /// for success in redlock.successes("report", ["2026-11", "2026-12"]).await? {
    ///     println!("{} was sent by {:?}", success.label, success.by);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn successes<L: Into<String>>(
        &self,
        name: impl Into<Resources>,
        labels: impl IntoIterator<Item = L>,
    ) -> impl Future<Output = Result<Vec<Success>, Error>> + 'static {
        let (client, name) = (Arc::clone(&self.client), name.into());
        let labels: Vec<String> = labels.into_iter().map(Into::into).collect();
        async move {
            let spec = client.settings.spec(name, None)?;
            let with_key = |label: String| Ok((completion_record_key(&spec.keys, &label)?, label));
            let labels: Result<Vec<_>, InvalidInput> = labels.into_iter().map(with_key).collect();
            let labels = labels?;
            let lookups = labels.iter().map(|(key, label)| client.success(&spec, key, label));
            Ok(try_join_all(lookups).await?.into_iter().flatten().collect())
        }
    }

    /// Takes part in a leader election, and runs `work` whenever this process is the leader.
    ///
    /// Of all the processes that call this method with the same name, one becomes the leader. The
    /// others wait, and one of them takes over when the leader resigns, dies or loses the lock. Any
    /// process can find the current leader with [`holders`](Self::holders).
    ///
    /// `work` is called at the start of each [`Term`]. If the lock is lost, the future that `work`
    /// returned is dropped before another process can become the leader. This process then becomes
    /// a candidate again, and calls `work` again if it is reelected.
    ///
    /// When the future completes, even with an error, the leader resigns and this method returns
    /// the future's output. To rejoin the election after a failure, call `lead` again after a short
    /// delay, which gives another process the chance to take over.
    ///
    /// If the leader dies, there is no leader for up to one [`ttl`](crate::Builder::ttl). To use a
    /// TTL other than the handle's, call [`LockRequest::lead`]:
    /// `redlock.lock("scheduler").ttl(ttl).lead(work)`.
    ///
    /// # Errors
    ///
    /// The call keeps retrying through outages, failovers, and changes to passwords or ACL
    /// permissions, and reports them to the handle's [`Observer`](crate::Observer). It only returns
    /// errors that waiting cannot resolve:
    ///
    /// - [`Error::InvalidInput`], [`Error::ForeignKey`], [`Error::Closed`] or [`Error::Forked`], as
    ///   for [`lock`](Self::lock).
    /// - [`Error::NoQuorum`] if a quorum is impossible because of nodes that have rejected this
    ///   handle from the start.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work` and then releases the lock in the background, so that
    /// another process can take over immediately.
    ///
    /// # Examples
    ///
    /// The future does not borrow the handle, so it can be spawned. `work` is called once per term,
    /// so clone any state that its future needs:
    ///
    /// ```
    /// # async fn schedule(pool: &str, token: quorlock::FencingToken) { std::future::pending().await }
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), quorlock::Error> {
    /// # let redlock = quorlock::Redlock::in_memory();
    /// # let pool = std::sync::Arc::<str>::from("database");
    /// let leader = tokio::spawn(redlock.lead("scheduler", move |term| {
    ///     let pool = pool.clone();
    ///     async move { schedule(&pool, term.fencing_token()).await }
    /// }));
    ///
    /// // At shutdown, hand the lock over to another process.
    /// leader.abort();
    /// redlock.close(std::time::Duration::from_secs(5)).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// An `async move |term| ..` closure that owns state does not implement `FnMut`. Pass it to
    /// [`lead_with_state`](Self::lead_with_state) instead.
    #[doc(alias = "leader_election")]
    pub fn lead<'w, F: Future + 'w>(
        &self,
        resources: impl Into<Resources>,
        work: impl FnMut(Term) -> F + 'w,
    ) -> impl Future<Output = Result<F::Output, Error>> + 'w {
        self.lock(resources).lead(work)
    }

    /// Like [`lead`](Self::lead), but takes an `async move` closure that owns its state.
    ///
    /// The closure can borrow and modify that state, and keeps it from one term to the next. If the
    /// compiler reports that the implementation of `Send` is "not general enough", add `move` to
    /// the closure or use `lead`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`lead`](Self::lead).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work` and then releases the lock in the background.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn relay(pool: &str, token: u64) {}
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = quorlock::Redlock::in_memory();
    /// # let pool = String::from("database");
    /// let mut terms = 0;
    /// let leader = tokio::spawn(redlock.lead_with_state("relay", async move |term| {
    ///     terms += 1;
    ///     relay(&pool, term.fencing_token().into()).await;
    ///     terms
    /// }));
    /// assert_eq!(leader.await??, 1);
    /// # Ok(()) }
    /// ```
    pub fn lead_with_state<'w, T: 'w>(
        &self,
        resources: impl Into<Resources>,
        work: impl AsyncFnMut(Term) -> T + 'w,
    ) -> impl Future<Output = Result<T, Error>> + 'w {
        self.lock(resources).lead_with_state(work)
    }
}

#[cfg(test)]
mod tests;
