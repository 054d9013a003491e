//! Run-once jobs and leader election, both built on top of a lock.
//!
//! A job checks for a completion record, acquires the lock, checks again, runs its work, and writes
//! the record before it releases the lock. `Once` implements these steps for all of the public
//! methods in `work/job.rs` and `blocking/job.rs`. `lead` acquires the lock in a loop, and waits
//! for it again whenever it is lost.

mod job;
pub(crate) mod outcome;
pub(crate) mod quarantine;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;

use crate::client::Client;
use crate::error::Error;
use crate::error::invalid_input::InvalidInput;
use crate::guard::Guard;
use crate::guard::kinds::Fenced;
use crate::history::entry::{Ending, Plan};
use crate::history::{History, Recording};
use crate::observe::Event;
use crate::quorum::completion::{Success, completion_record_key};
use crate::quorum::fencing::FencingToken;
use crate::quorum::spec::LockSpec;
use crate::redlock::Redlock;
use crate::request::{LockRequest, RequestOptions};
use crate::resources::{Keys, Resources};
use crate::runtime::clock::saturating_add;
use crate::work::outcome::{JobOutcome, Skip};
use crate::work::quarantine::{JobKind, QuarantineWait};

/// The steps of a job before and after its work, shared by the async and blocking APIs.
pub(crate) struct Once {
    pub(crate) client: Arc<Client>,
    spec: LockSpec,
    label: String,
    key: Keys,
    quarantine: QuarantineWait,
    /// Present if the request asked for its attempts to be recorded.
    history: Option<History>,
}

/// A guard with or without a fencing token.
pub(crate) trait JobGuard: Into<Guard> {
    fn guard(&self) -> &Guard;
}

impl JobGuard for Guard {
    fn guard(&self) -> &Guard {
        self
    }
}

impl JobGuard for Fenced<Guard> {
    fn guard(&self) -> &Guard {
        self
    }
}

impl Once {
    /// Validates the request and the run ID (`label`) without contacting the nodes.
    pub(crate) fn new(
        request: &RequestOptions,
        label: String,
        kind: JobKind,
    ) -> Result<Self, Error> {
        let (client, params) = request.clone().check()?;
        let key = completion_record_key(&params.spec.keys, &label)?;
        let quarantine = QuarantineWait::new(kind, params.wait_for, client.settings.max_ttl);
        let history = request.has_history.then(|| History::new(&client));
        if let Some(history) = &history {
            params
                .spec
                .keys
                .resources()
                .names_as_bytes()
                .try_for_each(|it| history.check_name(it))?;
        }
        Ok(Self { client, spec: params.spec, label, key, quarantine, history })
    }

    /// Runs the whole job. `request` yields a guard of type `G`, or an `Option` of one.
    async fn run<G: JobGuard, O: Into<Option<G>>, T, E, F: Future<Output = Result<T, E>>>(
        self,
        request: impl IntoFuture<Output = Result<O, Error>> + Clone,
        work: impl FnOnce(&G) -> F,
    ) -> Result<JobOutcome<T, E>, Error> {
        let (mut running, guard) = match self.begin(request).await? {
            Ok(started) => started,
            Err(skip) => return Ok(skip.into()),
        };
        let work = work(&guard);
        let guard = guard.into();
        let output = running.work(&guard, work).await?;
        running.end(guard, output).await
    }

    /// Acquires the lock, or returns the reason why the job is skipped.
    pub(crate) async fn begin<G: JobGuard, O: Into<Option<G>>>(
        mut self,
        request: impl IntoFuture<Output = Result<O, Error>> + Clone,
    ) -> Result<Result<(Running, G), Skip>, Error> {
        let clock = &self.client.nodes.clock;
        let mut may_reacquire = true;
        let acquired = loop {
            let started = clock.now();
            let error = match self.acquire(request.clone().into_future()).await {
                // The lock expired during the lookup, as it does if this process is paused. One
                // more request is enough, unless `max_hold` is too short for any lookup.
                Ok(Ok(held)) if may_reacquire && !held.guard().is_valid() => {
                    may_reacquire = false;
                    continue;
                }
                Ok(acquired) => break acquired,
                Err(error) => error,
            };
            let now = clock.now();
            let pause = self.quarantine.pause_after(&error, started, now).ok_or(error)?;
            self.client.unless_closed(clock.sleep_until(saturating_add(now, pause))).await?;
        };
        Ok(match acquired {
            Ok(guard) => Ok((self.start(None), guard)),
            Err(skip) => {
                self.report_skip(skip);
                Err(skip)
            }
        })
    }

    /// Records the start of the work. The caller must hold the lock.
    pub(crate) fn start(self, plan: Option<Plan>) -> Running {
        let started = self.client.nodes.clock.now();
        let recording = self.begin_recording(plan);
        Running { once: self, started, recording, ttl: None, notes: Vec::new(), is_reported: false }
    }

    pub(crate) fn report_skip(&self, skip: Skip) {
        let is_held = skip == Skip::Held;
        self.emit(|resources, label| Event::JobSkipped { resources, label, is_held });
    }

    /// Sends the request once, and looks for the completion record before and after it.
    async fn acquire<G, O: Into<Option<G>>>(
        &self,
        lock: impl Future<Output = Result<O, Error>>,
    ) -> Result<Result<G, Skip>, Error> {
        match self.has_succeeded().await {
            Ok(true) => return Ok(Err(Skip::AlreadyDone)),
            Err(error) if !error.is_worth_retrying() => return Err(error),
            // A temporary error is not fatal here, because the record is looked up again under the
            // lock.
            Ok(false) | Err(_) => {}
        }
        let Some(guard) = lock.await?.into() else { return Ok(Err(Skip::Held)) };
        // Another client may have completed the job while this one was waiting. If so, it wrote its
        // record before it released the lock.
        Ok(if self.has_succeeded().await? { Err(Skip::AlreadyDone) } else { Ok(guard) })
    }

    async fn has_succeeded(&self) -> Result<bool, Error> {
        let found = self.client.success(&self.spec, &self.key, &self.label).await?;
        let Some(record) = found else { return Ok(false) };
        self.check_program(&record)?;
        Ok(true)
    }

    /// Fails if a different program has written `record`.
    pub(crate) fn check_program(&self, record: &Success) -> Result<(), Error> {
        let own = &self.client.settings.program;
        match &record.program {
            Some(program) if !own.is_empty() && program != own => Err(Error::OtherProgram {
                resources: self.resources().clone(),
                label: self.label.clone(),
                program: program.clone(),
            }),
            _ => Ok(()),
        }
    }

    fn begin_recording(&self, plan: Option<Plan>) -> Option<Recording> {
        let history = self.history.as_ref()?;
        let name = self.resources().names().next()?;
        Some(history.begin(name, std::process::id(), Some(&self.label), 1, plan))
    }

    pub(crate) fn resources(&self) -> &Resources {
        self.spec.keys.resources()
    }

    /// Emits an event that is built from the job's name and run ID.
    fn emit(&self, event: impl FnOnce(Resources, String) -> Event) {
        let event = || event(self.resources().clone(), self.label.clone());
        self.client.nodes.events.emit(event);
    }
}

/// A job whose work has started. It reports exactly one outcome: if it is dropped first, because
/// the lock was lost or the work panicked or was canceled, the job has failed.
pub(crate) struct Running {
    once: Once,
    started: Instant,
    recording: Option<Recording>,
    /// The lifetime of the completion record, unless it is the default.
    pub(crate) ttl: Option<Duration>,
    /// The notes to store in the completion record.
    pub(crate) notes: Vec<(&'static str, String)>,
    is_reported: bool,
}

impl Running {
    /// Runs `work` until it completes or the lock is lost.
    pub(crate) async fn work<F: Future>(
        &mut self,
        guard: &Guard,
        work: F,
    ) -> Result<F::Output, Error> {
        guard.run(work).await.inspect_err(|_| self.report(Ending::LockLost))
    }

    /// Writes a completion record if the job succeeded, and then releases the lock.
    pub(crate) async fn end<T, E>(
        mut self,
        guard: Guard,
        output: Result<T, E>,
    ) -> Result<JobOutcome<T, E>, Error> {
        let has_failed = output.is_err();
        let outcome = output.map_or_else(JobOutcome::Failed, JobOutcome::Succeeded);
        if has_failed {
            self.report(Ending::Failed(None));
            // Ignore `hold_at_least` so that another client can retry immediately. The job's error
            // matters more to the caller than a failed release.
            let _ = guard.release_now().await;
            return Ok(outcome);
        }
        // If the lock expired while the job blocked this thread, another client may already be
        // running the job.
        guard.check_valid().inspect_err(|_| self.report(Ending::LockLost))?;
        self.report(Ending::Succeeded(None));
        tokio::select! {
            biased;
            // This branch is polled first so that the record is queued before the future can be
            // dropped. Its error is ignored, because it would prompt the caller to repeat a job
            // that has succeeded.
            _ = guard.record_success_with(&self.once.label, self.ttl, &self.notes) => {}
            _ = guard.lost() => {}
        }
        let _ = guard.release().await;
        Ok(outcome)
    }

    /// Emits the job's outcome and adds it to the history, unless that has been done already.
    fn report(&mut self, ending: Ending) {
        if std::mem::replace(&mut self.is_reported, true) {
            return;
        }
        drop(self.recording.take().map(|recording| recording.end(ending)));
        let took = self.once.client.nodes.clock.now().saturating_duration_since(self.started);
        self.once.emit(|resources, label| match ending {
            Ending::Succeeded(_) => Event::JobSucceeded { resources, label, took },
            _ => Event::JobFailed { resources, label, took },
        });
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.report(Ending::Failed(None));
    }
}

impl LockRequest {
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

/// A leader's term, which lasts from acquiring the lock until losing or releasing it.
///
/// [`Redlock::lead`] passes a new `Term` to its closure each time the process is elected.
#[derive(Clone, Debug)]
pub struct Term {
    token: FencingToken,
}

impl Term {
    /// Returns this term's fencing token, which is greater than the token of every earlier term, as
    /// long as the nodes keep their counters (G2, fencing order).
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
    /// Records are written by [`run_job`](LockRequest::run_job) and [`Guard::record_success`],
    /// and are kept for 35 days, although scheduled jobs can use another period. They are returned
    /// in the order of `labels`, and run IDs without a record are omitted.
    ///
    /// This method does not acquire the lock. A record counts if any one node has it, and it is
    /// copied to nodes that are missing it.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidInput`] if `name` contains more than one name, or a run ID is invalid.
    /// - [`Error::NoQuorum`] if a record was not found and fewer than a majority of the nodes
    ///   replied.
    /// - [`Error::ForeignRecord`] if another program has stored something else under a record's key.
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
        let client = Arc::clone(&self.client);
        let name = name.into();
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
    /// returned is dropped before another process can become the leader, unless it blocks its
    /// thread or this process is paused. This process then becomes a candidate again, and calls
    /// `work` again if it is reelected.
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
