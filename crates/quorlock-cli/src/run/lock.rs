//! Acquires the supervisor's lock and publishes its deadline.

use std::time::{Duration, Instant};

use quorlock::seam::{Cause, join_failures};
use quorlock::{
    Builder, Error, Event, Guard, LockRequest, NodeError, NodeErrorKind, NodeStatus, Observer,
    Redlock,
};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::config::{Cluster, set_some};
use crate::failure::{Code, Failure, cause_of, describe, with_login_advice};
use crate::print::say;
use crate::run::RunArgs;
use crate::run::program::program_of;
use crate::run::shutdown::MIN_VALIDITY;
use crate::run::warnings::Warnings;
use crate::unix::lock_info::DeadlinePublisher;
use crate::unix::signals::boot_time;

/// The delay between attempts to read a job's completion record. It is also the minimum timeout of
/// the first read.
const RECORD_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of failed reads of a completion record after which they are reported.
const PERSISTENT_FAILURES: u32 = 3;
/// How often a job that waits for a quarantine checks for a quorum. This sends no requests.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A held lock, which is released on drop.
pub(crate) struct Lock {
    pub(crate) guard: Guard,
    pub(crate) fencing_token: Option<u64>,
    pub(crate) valid_until: DeadlinePublisher,
    pub(crate) events: EventWatcher,
    /// The most recently published deadline.
    deadline: Option<Instant>,
    /// Why the lock could not be renewed, as a suffix for the error message.
    pub(crate) loss_reason: Option<String>,
}

/// A guard, and its fencing token if `--fenced` was given.
pub(crate) type Granted = (Guard, Option<u64>);

impl Lock {
    pub(crate) fn new(
        (guard, fencing_token): Granted,
        events: EventWatcher,
        valid_until: DeadlinePublisher,
    ) -> Self {
        Self { guard, fencing_token, valid_until, events, deadline: None, loss_reason: None }
    }

    /// Publishes the deadline to the launcher and the command, and returns it on the boot clock.
    /// Returns `None` if there is no new deadline.
    pub(crate) fn publish(&mut self) -> Option<Duration> {
        let deadline =
            self.guard.valid_until().filter(|deadline| Some(*deadline) != self.deadline)?;
        self.deadline = Some(deadline);
        let deadline = boot_time() + deadline.saturating_duration_since(Instant::now());
        // This overwrites storage that is already allocated, so it is not expected to fail.
        let _ = self.valid_until.write(deadline);
        Some(deadline)
    }
}

/// Acquires the lock with two separate timeouts. `--wait-for-nodes` applies while there is no
/// quorum, and `--wait` or `--no-wait` applies while another client holds the lock.
///
/// # Errors
///
/// Fails if the library cannot acquire the lock, or if this is a run-once job that has already
/// succeeded.
///
/// # Cancel safety
///
/// This function is cancel safe. Dropping the future leaves no keys on the nodes.
pub(crate) async fn acquire_in_time(
    redlock: &Redlock,
    args: &RunArgs,
    events: &EventWatcher,
) -> Result<Granted, Failure> {
    let node_timeout = args.wait_for_nodes();
    let mut lock_timeout = args.wait.limit();
    let mut lookups = FailedLookups::default();
    if node_timeout.is_none() && !args.wait.no_wait {
        return acquire_unless_done(redlock, args, lock_timeout, &mut lookups).await;
    }
    loop {
        // Until a quorum has replied, we do not know whether another client holds the lock.
        tokio::select! {
            biased;
            acquired = acquire_unless_done(redlock, args, node_timeout, &mut lookups) => return acquired,
            () = events.wait_for(|last| matches!(last, LockEvent::Denied)) => {}
        }
        let start = Instant::now();
        tokio::select! {
            biased;
            acquired = acquire_unless_done(redlock, args, lock_timeout, &mut lookups) => match acquired {
                Err(failure) if failure.is(Code::NoQuorum) && !lookups.has_given_up => {}
                acquired => return acquired,
            },
            () = events.wait_for(|last| matches!(last, LockEvent::Failed(_))) => {}
        }
        lock_timeout = lock_timeout.map(|limit| limit.saturating_sub(start.elapsed()));
    }
}

/// Acquires the lock unless the job has already succeeded.
///
/// The completion record is checked first, so that a host that starts late does not need the lock.
/// It is checked again under the lock, because another host may have succeeded in the meantime.
async fn acquire_unless_done(
    redlock: &Redlock,
    args: &RunArgs,
    wait_for: Option<Duration>,
    lookups: &mut FailedLookups,
) -> Result<Granted, Failure> {
    let start = Instant::now();
    let limit = wait_for.unwrap_or(Duration::MAX).max(RECORD_POLL_INTERVAL);
    let found = timeout(limit, reason_to_skip(redlock, args)).await;
    // The lookup has connected to the nodes. Its result means nothing if the clock is wrong.
    if matches!(found, Ok(Ok(_))) {
        args.once.check_clock(redlock).await?;
    }
    match found {
        Ok(Ok(Some(skip))) => return Err(skip),
        Ok(Err(error)) if !error.is_worth_retrying() => return Err(error.into()),
        // If the nodes are unavailable, `acquire` waits for them.
        _ => {}
    }
    loop {
        let left = wait_for.map(|limit| limit.saturating_sub(start.elapsed()));
        let granted = acquire(redlock, args, left).await?;
        if !args.once.is_set() || check_under_lock(redlock, args, &granted.0, lookups).await? {
            return Ok(granted);
        }
    }
}

/// The lookups of a completion record that have failed although the nodes had granted the lock.
#[derive(Default)]
struct FailedLookups {
    count: u32,
    time: Duration,
    has_given_up: bool,
}

impl FailedLookups {
    /// Returns whether the failures are persistent and have used up `--wait` or `--no-wait`.
    fn outlast_wait(&self, args: &RunArgs) -> bool {
        let limit = args.wait_for_nodes.or_else(|| args.wait.limit());
        self.count >= PERSISTENT_FAILURES && limit.is_some_and(|limit| self.time >= limit)
    }
}

/// Fails if the run has a completion record, or if lookups have failed for too long.
///
/// Returns `false` if the lock must be acquired again. That is the case if it was lost, as it is if
/// this process is paused. It is also the case if lookups have failed for as long as the lock is
/// valid, because another host may be able to read the record.
async fn check_under_lock(
    redlock: &Redlock,
    args: &RunArgs,
    guard: &Guard,
    failed: &mut FailedLookups,
) -> Result<bool, Failure> {
    let validity = guard.valid_for();
    let acquired = Instant::now();
    let mut is_last_try = failed.outlast_wait(args);
    loop {
        let start = Instant::now();
        // The nodes may have been unavailable until now, so check the clock again.
        let (found, clock) =
            tokio::join!(biased; reason_to_skip(redlock, args), args.once.check_clock(redlock));
        clock?;
        let error = match found {
            Ok(Some(skip)) => return Err(skip),
            // After a shorter pause, too little validity may be left to start the command. A TTL
            // that is too short in itself is reported when the command is about to start.
            Ok(None) if validity >= MIN_VALIDITY && guard.valid_for() < validity / 2 => {
                return Ok(guard.extend().await.is_ok());
            }
            Ok(None) => return Ok(true),
            Err(error) => error,
        };
        if !error.is_worth_retrying() || validity < MIN_VALIDITY {
            return Err(error.into());
        }
        let problem = format!("{}: cannot read the completion record", args.subject());
        if is_last_try || failed.time >= args.wait_for_nodes().unwrap_or_default() {
            failed.has_given_up = true;
            return Err(Failure::new(Code::of(&error), format!("{problem}: {}", describe(&error))));
        }
        failed.count += 1;
        if failed.count == PERSISTENT_FAILURES {
            say(format_args!("{problem}, and will try again: {}", describe(&error)));
        }
        if guard.is_valid() {
            sleep(RECORD_POLL_INTERVAL).await;
        }
        // Only the longer timeout for the nodes applies during an outage, when renewals fail too.
        is_last_try = failed.outlast_wait(args) && guard.extend().await.is_ok();
        failed.time += start.elapsed();
        if !guard.is_valid() || acquired.elapsed() >= validity {
            return Ok(false);
        }
    }
}

/// Returns the outcome if the run has a completion record, unless `--force` overrides it. The lookup
/// is made in either case, because it also validates the run ID.
pub(crate) async fn reason_to_skip(
    redlock: &Redlock,
    args: &RunArgs,
) -> Result<Option<Failure>, Error> {
    let completion = args.once.completion(redlock, &args.names).await?;
    let skip = args.once.skip(&completion, &args.quoted_names(), &args.command, args.verbose);
    Ok(skip.filter(|_| !args.force))
}

/// Acquires the lock, and by default waits for a quarantine in addition to `wait_for`.
async fn acquire(
    redlock: &Redlock,
    args: &RunArgs,
    wait_for: Option<Duration>,
) -> Result<Granted, Error> {
    let mut waited = Duration::ZERO;
    let mut had_ended = false;
    loop {
        let acquired = request_lock(redlock, args, wait_for).await;
        let Err(error) = &acquired else { return acquired };
        let statuses: Vec<_> = redlock.nodes().into_iter().map(|(_, status)| status).collect();
        let Some(ends_in) = quarantine_left(error, &statuses) else { return acquired };
        if had_ended && ends_in.is_zero() || !args.awaits_quarantine(&statuses, ends_in, waited) {
            return acquired;
        }
        had_ended = ends_in.is_zero();
        // A node that recovers or is bootstrapped can complete the quorum sooner.
        let start = Instant::now();
        sleep(QUORUM_POLL_INTERVAL).await;
        while !redlock.has_quorum() && start.elapsed() < ends_in {
            sleep(QUORUM_POLL_INTERVAL).await;
        }
        waited += start.elapsed();
    }
}

/// Returns the remaining time of the quarantine that has caused `error`. A change of `max_ttl` does
/// not count, because waiting would complete a change that may be an accident.
fn quarantine_left(error: &Error, statuses: &[NodeStatus]) -> Option<Duration> {
    let is_waiting = |status: &NodeStatus| matches!(status, NodeStatus::Quarantined { ends_in, .. } if !ends_in.is_zero());
    let (ends_in, failures) = match error {
        Error::Quarantined { ends_in, failures, .. } => (*ends_in, failures),
        // The quarantine may have ended just after the last attempt.
        Error::NoQuorum { failures, .. } if !statuses.iter().any(is_waiting) => {
            (Duration::ZERO, failures)
        }
        _ => return None,
    };
    let is_quarantine = failures.iter().any(|it| it.kind() == NodeErrorKind::Quarantined);
    let is_change = failures.iter().any(|it| cause_of(it) == Some(Cause::MaxTtlChanging));
    (is_quarantine && !is_change).then_some(ends_in)
}

async fn request_lock(
    redlock: &Redlock,
    args: &RunArgs,
    wait_for: Option<Duration>,
) -> Result<Granted, Error> {
    let request = match <[_; 1]>::try_from(args.locks()) {
        Ok([names]) => redlock.lock(names),
        Err(locks) => redlock.any_of(locks),
    };
    let request = set_some(request, wait_for, LockRequest::wait_for);
    let request = set_some(request, args.hold_at_least, LockRequest::hold_at_least);
    if args.fenced {
        let guard = request.fenced().await?;
        let token = guard.fencing_token().get();
        Ok((guard.into(), Some(token)))
    } else {
        Ok((request.await?, None))
    }
}

/// An observer that tracks the library's most recent lock event.
#[derive(Clone, Default)]
pub(crate) struct EventWatcher(watch::Sender<LockEvent>);

#[derive(Default)]
pub(crate) enum LockEvent {
    #[default]
    Nothing,
    /// Another client holds the lock.
    Denied,
    /// The lock was acquired or renewed.
    Granted,
    /// Too few nodes granted or renewed the lock. An empty list means that they replied too late.
    Failed(Vec<NodeError>),
}

impl EventWatcher {
    pub(crate) fn subscribe(&self) -> watch::Receiver<LockEvent> {
        self.0.subscribe()
    }

    /// Waits until the most recent event matches `kind`.
    async fn wait_for(&self, kind: fn(&LockEvent) -> bool) {
        let _ = self.subscribe().wait_for(kind).await;
    }

    /// Describes why the most recent acquisition or renewal failed, as a suffix that starts with
    /// punctuation. Returns `None` if it did not fail.
    pub(crate) fn failure_reason(&self) -> Option<String> {
        match &*self.0.borrow() {
            LockEvent::Failed(failures) if failures.is_empty() => {
                Some("; the nodes replied too late".to_owned())
            }
            LockEvent::Failed(failures) => {
                let list = format!(". Failures: {}", join_failures(failures));
                Some(with_login_advice(list, failures))
            }
            _ => None,
        }
    }
}

impl Observer for EventWatcher {
    fn observe(&self, event: &Event) {
        let event = match event {
            Event::Denied { .. } => LockEvent::Denied,
            Event::Acquired { .. } | Event::Extended { .. } => LockEvent::Granted,
            Event::AcquireFailed { failures, .. } | Event::ExtendFailed { failures, .. } => {
                LockEvent::Failed(failures.clone())
            }
            _ => return,
        };
        self.0.send_replace(event);
    }
}

/// Builds a handle that is configured from `args` and reports to `events`.
pub(crate) fn handle(
    cluster: &Cluster,
    args: &RunArgs,
    events: EventWatcher,
) -> Result<Redlock, Error> {
    let observers = (cluster.observer(), (Warnings::default(), events));
    let builder = cluster.builder().program(program_of(&args.command)).observer(observers);
    set_some(builder, args.ttl, Builder::ttl).build()
}
