//! Work that runs while a lock is held: a job that succeeds once for a label, and the work of a
//! leader.
//!
//! A job looks for the record of a success, takes the lock, looks again, works, and records its own
//! success before it releases the lock. A leader waits for its lock again after each loss.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;

use crate::client::Client;
use crate::error::Error;
use crate::error::invalid_input::InvalidInput;
use crate::guard::Guard;
use crate::guard::kinds::Fenced;
use crate::quorum::completion::{Success, key_of};
use crate::quorum::fencing::FencingToken;
use crate::quorum::spec::LockSpec;
use crate::redlock::Redlock;
use crate::request::{LockRequest, RequestOptions};
use crate::resources::{Keys, Resources};

/// One run of a job.
pub(crate) struct Once {
    client: Arc<Client>,
    spec: LockSpec,
    label: String,
    key: Keys,
}

impl Once {
    /// # Errors
    ///
    /// `InvalidInput` for whatever could not work: nothing was sent.
    pub(crate) fn new(request: &RequestOptions, label: String) -> Result<Self, Error> {
        let (client, params) = request.clone().check()?;
        let key = key_of(&params.spec.keys, &label)?;
        Ok(Self { client, spec: params.spec, label, key })
    }

    /// Takes the lock. `None` if the job has succeeded before.
    pub(crate) async fn begin<G>(
        &self,
        lock: impl Future<Output = Result<G, Error>>,
    ) -> Result<Option<G>, Error> {
        match self.has_succeeded().await {
            Ok(true) => return Ok(None),
            Err(error) if !error.is_worth_retrying() => return Err(error),
            // The lock waits for nodes that do not answer yet.
            Ok(false) | Err(_) => {}
        }
        let guard = lock.await?;
        // Another client may have succeeded meanwhile. Whoever did has released the lock after its
        // record.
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

    /// Records a success, then releases the lock.
    pub(crate) async fn end<T, E>(
        self,
        guard: Guard,
        output: Result<T, E>,
    ) -> Result<Option<Result<T, E>>, Error> {
        if output.is_err() {
            // The output says what happened. Another client is to try at once.
            let _ = guard.release_now().await;
            return Ok(Some(output));
        }
        // Another client may work already if the lock has ended while `work` blocked this thread.
        guard.check_valid()?;
        tokio::select! {
            biased;
            // First, so that the record is queued before this call can be dropped. An error would
            // invite a repetition.
            _ = guard.record_success(self.label) => {}
            _ = guard.lost() => {}
        }
        let _ = guard.release().await;
        Ok(Some(output))
    }
}

impl LockRequest {
    /// Runs `work` unless it has succeeded for `label` before, on whichever machine: a job that
    /// succeeds once for each date, month or version. `None` if it has succeeded.
    ///
    /// It runs under the lock, so on one machine at a time. If it returns an error, or its machine
    /// dies, the next client that waits for the lock runs it. Once a quorum of nodes has recorded
    /// the success, no later call with this name and label starts the work for 35 days. So **never
    /// use a label again**, and see `docs/guarantees.md` (G9, success once) in the repository for
    /// what may make the nodes forget it: a payment also needs a record of its own, in the
    /// transaction that makes it.
    ///
    /// A label has 1 to 64 bytes, without blanks and control characters.
    ///
    /// # Errors
    ///
    /// - An error of `work` is part of the output: `.await?.transpose()?`.
    /// - [`Error::Lost`]: the lock was lost before `work` had ended. That is a failure, even if
    ///   `work` ended well after that: it runs again. Find out how far it came.
    /// - [`Error::OtherProgram`]: another [program](crate::Builder::program) has succeeded under
    ///   this name.
    /// - [`Error::NoQuorum`]: also if too few nodes say whether it has succeeded. `work` was never
    ///   started, as with every other error of [`Redlock::lock`](crate::Redlock::lock).
    /// - [`Error::InvalidInput`]: also for several names, and for a label that cannot be used.
    ///
    /// That too few nodes can record a success is no error, since that would invite a repetition:
    /// the call waits for them until the lock ends, and the event
    /// [`SuccessPending`](crate::Event::SuccessPending) names them.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work`, then releases the lock in the background: nothing is
    /// recorded. Once `work` has returned `Ok`, its success is recorded also if the future is
    /// dropped, and [`close`](crate::Redlock::close) waits for that.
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
    /// assert_eq!(again, None); // it was sent before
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

    /// Runs `work` whenever this process is the leader, until it returns: [`Redlock::lead`] with
    /// the settings of this request.
    ///
    /// [`ttl`](Self::ttl) is the longest time without a leader after one has died, and
    /// [`max_hold`](Self::max_hold) the longest term. [`wait_for`](Self::wait_for) has no effect,
    /// since a candidate waits without limit.
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::lead`].
    ///
    /// # Cancel safety
    ///
    /// That of [`Redlock::lead`].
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

    /// Like [`lead`](Self::lead), but takes an `async move` closure that owns its state. See
    /// [`Redlock::lead_with_state`].
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::lead`].
    ///
    /// # Cancel safety
    ///
    /// The same as for [`Redlock::lead`].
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

    /// Waits for the lock through any outage, with the pauses of `Builder::retry`.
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
    /// Calls `work` with the fencing token of the lock, and runs the future that it returns, unless
    /// that has succeeded for `label` before.
    ///
    /// # Errors
    ///
    /// The errors of [`LockRequest::run_once`].
    ///
    /// # Cancel safety
    ///
    /// That of [`LockRequest::run_once`].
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

/// One term of a leader: from the moment at which it gets the lock until it loses or releases it.
/// See [`Redlock::lead`].
#[derive(Clone, Debug)]
pub struct Term {
    token: FencingToken,
}

impl Term {
    /// The fencing token of this term, larger than that of every earlier one. A store that checks
    /// it refuses the late writes of a former leader, which was paused and does not know yet that
    /// another one has taken over.
    pub fn fencing_token(&self) -> FencingToken {
        self.token
    }
}

impl Redlock {
    /// Looks up for which of `labels` the job of this name has succeeded, in their order: what
    /// [`run_once`](LockRequest::run_once) and [`record_success`](Guard::record_success) have
    /// recorded in the last 35 days.
    ///
    /// Needs no lock. One node that has a record is enough; the others get it again.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidInput`]: several names, or a label that cannot be used.
    /// - [`Error::NoQuorum`]: no node that answered has the record, and those that answered are no
    ///   quorum.
    /// - [`Error::Closed`], [`Error::Forked`]: the handle cannot be used any more.
    ///
    /// # Cancel safety
    ///
    /// Nothing is changed but for records that some nodes lack, so the future can be dropped at any
    /// point.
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
            let with_key = |label: String| Ok((key_of(&spec.keys, &label)?, label));
            let labels: Result<Vec<_>, InvalidInput> = labels.into_iter().map(with_key).collect();
            let labels = labels?;
            let looks = labels.iter().map(|(key, label)| client.success(&spec, key, label));
            Ok(try_join_all(looks).await?.into_iter().flatten().collect())
        }
    }

    /// Runs `work` on one of all processes that call this: the leader. The others wait, and one of
    /// them takes over when the leader ends, dies or loses the lock.
    ///
    /// `work` is called at the start of each term. It is dropped before another process can lead,
    /// and called again if this process is elected again. When it returns, also with an error of
    /// its own, the leader resigns, and the call ends with its output. To be a candidate again
    /// after work that failed, call this again after a pause, in which another process takes over.
    ///
    /// The [`ttl`](crate::Builder::ttl) of the handle is the longest time without a leader after
    /// one has died. For another one call [`LockRequest::lead`]:
    /// `redlock.lock("scheduler").ttl(ttl).lead(work)`.
    ///
    /// [`holders`](Self::holders) tells every process who leads.
    ///
    /// # Errors
    ///
    /// Only what this process cannot outlast: [`Error::InvalidInput`], [`Error::ForeignKey`],
    /// [`Error::Closed`], [`Error::Forked`], and [`Error::NoQuorum`] if so many nodes refuse this
    /// handle, and have never accepted it, that the others are no quorum.
    ///
    /// Outages, failovers, and passwords or rights that are changed while the process runs are
    /// waited out. An [`Observer`](crate::Observer) hears of them.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work`, then releases the lock in the background: another process
    /// takes over at once.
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
    pub fn lead<'w, F: Future + 'w>(
        &self,
        resources: impl Into<Resources>,
        work: impl FnMut(Term) -> F + 'w,
    ) -> impl Future<Output = Result<F::Output, Error>> + 'w {
        self.lock(resources).lead(work)
    }

    /// Like [`lead`](Self::lead), but takes an `async move` closure that owns its state. The closure
    /// can borrow and modify that state, and keeps it from one term to the next.
    ///
    /// If the compiler reports that `Send` is "not general enough", add `move` to the closure or use
    /// `lead`.
    ///
    /// # Errors
    ///
    /// The errors of [`lead`](Self::lead).
    ///
    /// # Cancel safety
    ///
    /// The same as for [`lead`](Self::lead).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn relay(pool: &str, token: u64) {}
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = quorlock::Redlock::in_memory();
    /// # let pool = String::from("database");
    /// let mut spec = 0;
    /// let leader = tokio::spawn(redlock.lead_with_state("relay", async move |term| {
    ///     spec += 1;
    ///     relay(&pool, term.fencing_token().into()).await;
    ///     spec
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
