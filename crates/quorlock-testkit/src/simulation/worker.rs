//! One task of a client: it acquires locks, holds and ends them, and records every result.

use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorlock::seam::Clock;
use quorlock::{Error, Guard, NodeErrorKind, Redlock};
use tokio::time::{Instant, sleep};

use super::deal::{Acquired, Call, Deal, Ending, Wanted, request, validity};
use super::fault::Kind;
use super::outcome::{Affected, Counting, Finding};
use super::plan::{MOST_READERS, Plan};
use super::process::Process;
use super::record::Record;
use crate::history::{Action, Event, Recorder};

/// How long the library waits for connections at most before it sends requests.
const CONNECT_LIMIT: Duration = Duration::from_millis(2500);
/// How long clients that ask for a lock at the same moment go on at most until one of them has it.
const CONTEST: Duration = Duration::from_secs(10);
pub(super) const MS: Duration = Duration::from_millis(1);
/// How much longer a call may take: it may use several timers, and each is rounded up to a
/// millisecond.
const SLACK: Duration = Duration::from_millis(8);

pub(super) struct Worker {
    pub(super) plan: Arc<Plan>,
    pub(super) client: usize,
    pub(super) name: String,
    pub(super) redlock: Redlock,
    pub(super) process: Process,
    pub(super) record: Record,
    pub(super) counting: Counting,
    /// When the `Redlock` of the client began to connect. Pauses of the process do not count.
    pub(super) connects_since: Arc<OnceLock<Duration>>,
}

/// A held lock, with what the history and the checks need.
pub(super) struct HeldLock {
    pub(super) guard: Arc<Guard>,
    /// The fencing token, if the lock has one.
    pub(super) token: Option<u64>,
    /// When the lock was acquired, on the clock of the process.
    pub(super) since: std::time::Instant,
    /// The acquires in the history, one for each resource.
    pub(super) attempts: Vec<u64>,
    pub(super) ttl: Duration,
    /// The time limit of calls with this TTL.
    pub(super) limit: Duration,
    /// The end of the maximum hold time, on the clock of the process.
    pub(super) longest: Option<Duration>,
    pub(super) max_hold: Option<Duration>,
    /// Until when no other client gets the lock, even if it is released.
    pub(super) kept_until: Duration,
}

impl Worker {
    /// Runs the locks of the worker with this number among those of its client.
    pub(super) async fn run(self, number: usize) {
        let mut recorder = Recorder::new(&self.name);
        let ttls = self.plan.ttls();
        for deal in 0..self.plan.deals {
            let mut dice = self.plan.dice(&format!("{} deal {deal}", self.name));
            let mut fencing = self.plan.dice(&format!("{} deal {deal} fencing", self.name));
            let mut kind = self.plan.dice(&format!("{} deal {deal} kind", self.name));
            let drawn = Deal::draw(&self.plan, &ttls, &mut dice);
            let mut keeping = self.plan.dice(&format!("{} deal {deal} keeping", self.name));
            let deal = drawn.of_a_kind(&self.plan, &mut kind);
            let deal =
                deal.crowded(&self.plan, (self.client, number), &mut kind).fenced(&mut fencing);
            let mut deal = deal.kept(&self.plan, &mut keeping);
            sleep(deal.think).await;
            if deal.wanted == Wanted::Lead {
                self.lead(&deal, &recorder).await;
                continue;
            }
            if let Some(hold) = self.acquire(&deal, &mut recorder).await {
                // Of several, it is one.
                deal.resources = hold.guard.resources().names().map(str::to_owned).collect();
                self.hold(&deal, &recorder, &hold).await;
                self.end(&deal, &mut recorder, hold).await;
            }
        }
    }

    async fn acquire(&self, deal: &Deal, recorder: &mut Recorder) -> Option<HeldLock> {
        let inv = self.record.now();
        let begun: Vec<Event> =
            deal.resources.iter().map(|resource| recorder.acquire(resource, inv)).collect();
        begun.iter().for_each(|event| self.record.push(event.clone()));
        let limit = time_limit(deal.ttl);
        let connecting = self.connecting();
        // To confirm a fencing token on more nodes takes another round of requests.
        let certifying = if deal.fenced { limit } else { Duration::ZERO };
        // Where others ask for the lock at the same moment, it is decided first who gets it. A
        // reader only makes a last attempt.
        let contest = if deal.wanted == Wanted::Read { limit * 2 } else { CONTEST };
        let bound = certifying
            + contest
            + match deal.call {
                // A second round finds out whether a non-lock key denies the lock.
                Call::TryLock if matches!(deal.wanted, Wanted::AnyOf(_)) => {
                    connecting + limit * (1 + 2 * deal.resources.len() as u32)
                }
                Call::TryLock => connecting + limit * 2,
                Call::Lock(wait) => wait.max(limit) + limit,
            };
        let result = self.call("acquire", bound, deal.cancel, request(&self.redlock, deal)).await;
        let ret = self.record.now();
        self.check_acquire(deal, result.as_ref(), ret - inv);
        if let Some(Err(error)) = &result
            && has_forgotten(error)
        {
            self.counting.count_outcome("void grant");
        }
        let (guard, token) = match result {
            Some(Ok(Some(had))) => had,
            other => {
                self.counting.count_outcome(outcome_of_acquire(other.as_ref()));
                begun.into_iter().for_each(|event| self.record.push(event.refused(ret)));
                return None;
            }
        };
        self.counting.count_outcome(match deal.wanted {
            Wanted::Lock | Wanted::Lead => "acquire granted",
            Wanted::Read => "read granted",
            Wanted::AnyOf(_) => "one of several granted",
        });
        Some(self.held(deal, recorder, begun, (guard, token), ret))
    }

    /// Records an acquired lock.
    pub(super) fn held(
        &self,
        deal: &Deal,
        recorder: &Recorder,
        begun: Vec<Event>,
        (guard, token): Acquired,
        ret: Duration,
    ) -> HeldLock {
        if !guard.is_valid() {
            self.report("guard not valid", "was given a guard that was not valid any more");
        }
        let deadline =
            guard.valid_until().map_or(ret, |until| self.record.time(until, &self.process));
        let is_held = |event: &Event| match &event.action {
            Action::Acquire { resource, .. } => guard.resources().names().any(|it| it == resource),
            _ => false,
        };
        let (begun, others): (Vec<_>, Vec<_>) = begun.into_iter().partition(is_held);
        others.into_iter().for_each(|event| self.record.push(event.refused(ret)));
        let attempts: Vec<u64> = begun.iter().filter_map(Event::attempt).collect();
        for event in begun {
            self.record.push(event.granted(ret, deadline, token));
        }
        if deal.wanted == Wanted::Read {
            attempts.iter().for_each(|attempt| self.record.push(recorder.shares(*attempt, ret)));
        }
        self.holding(deal, recorder, attempts, (guard, token), ret)
    }

    /// Notes a lock that this worker holds from now on.
    pub(super) fn holding(
        &self,
        deal: &Deal,
        recorder: &Recorder,
        attempts: Vec<u64>,
        (guard, token): Acquired,
        ret: Duration,
    ) -> HeldLock {
        let guard = Arc::new(guard);
        let holder = (self.client, &self.process);
        let is_shared = deal.wanted == Wanted::Read;
        self.record.hold(holder, &self.name, recorder, &attempts, (&guard, is_shared));
        match self.record.readers() {
            9 => self.counting.count_outcome("9 readers at once"),
            MOST_READERS => self.counting.count_outcome("40 readers at once"),
            _ => {}
        }
        if !deal.hold_at_least.is_zero() {
            self.record.keeps(&self.name);
        }
        let deadline = guard.valid_until().map(|until| self.record.time(until, &self.process));
        let asked = deadline.unwrap_or_default().saturating_sub(validity(deal.ttl));
        let longest = deal.max_hold.map(|max| ret + max - self.process.suspended_for());
        let hold = HeldLock {
            guard,
            token,
            since: Clock::now(&self.process),
            attempts,
            ttl: deal.ttl,
            limit: time_limit(deal.ttl),
            longest,
            max_hold: deal.max_hold,
            kept_until: asked + deal.hold_at_least,
        };
        self.check_max_hold(&hold);
        hold
    }

    /// Checks that the deadline is not later than the maximum hold time allows.
    pub(super) fn check_max_hold(&self, hold: &HeldLock) {
        let (Some(longest), Some(until)) = (hold.longest, hold.guard.valid_until()) else { return };
        let by = self.record.offset(Instant::from_std(until)).saturating_sub(longest);
        if !by.is_zero() {
            self.report("held too long", &format!("its guard is valid until {by:?} after its end"));
        }
    }

    /// How long a call may still wait for the first connections.
    pub(super) fn connecting(&self) -> Duration {
        let running = self.record.now().saturating_sub(self.process.paused_for());
        let since = *self.connects_since.get_or_init(|| running);
        (since + CONNECT_LIMIT).saturating_sub(running)
    }

    /// Ends the lock as its deal says: releases it, drops it or transfers it.
    pub(super) async fn end(&self, deal: &Deal, recorder: &mut Recorder, hold: HeldLock) {
        if let Ending::Downgrade(reading) = deal.ending {
            return self.downgrade(deal, recorder, hold, reading).await;
        }
        let HeldLock { guard, attempts, limit, kept_until, .. } = hold;
        let now = self.record.now();
        let mut free_at = now;
        if !deal.hold_at_least.is_zero() && kept_until > now && guard.is_valid() {
            // As if the lock were held until then.
            free_at = kept_until;
            let extend = |attempt: &u64| recorder.extend(*attempt, now).granted(now, free_at, None);
            attempts.iter().for_each(|attempt| self.record.push(extend(attempt)));
            self.counting.count_outcome("kept after the release");
        }
        self.record.drop_guard(&self.name);
        let begun: Vec<Event> =
            attempts.iter().map(|attempt| recorder.release(*attempt, free_at)).collect();
        begun.iter().for_each(|event| self.record.push(event.clone()));
        let cancel = match deal.ending {
            Ending::Drop => {
                self.counting.count_fault(Kind::GuardDrop, Affected::Client(self.client));
                self.counting.count_outcome("release by drop");
                drop(guard);
                return self.ended(begun);
            }
            Ending::Transfer(after) => {
                self.transfer(deal, recorder, guard, begun, after).await;
                return;
            }
            Ending::ReleaseCancelled(after) => Some(after),
            Ending::Release | Ending::Downgrade(_) => None,
        };
        // The record had the only other reference to the guard, and has dropped it above.
        if let Some(guard) = Arc::into_inner(guard) {
            let was_valid = guard.is_valid();
            let outcome = self.call("release", limit, cancel, guard.release()).await;
            self.check_release(was_valid, outcome.as_ref());
            self.counting.count_outcome(match outcome {
                None => "release cancelled",
                Some(Ok(report)) if report.is_confirmed() => "release ok",
                Some(Ok(_)) => "release no quorum",
                Some(Err(Error::Lost { .. })) => "release lost",
                Some(Err(_)) => "release other error",
            });
        }
        self.ended(begun);
    }

    pub(super) fn ended(&self, begun: Vec<Event>) {
        let now = self.record.now();
        for event in begun {
            let done = now.max(event.inv);
            self.record.push(event.done(done));
        }
    }

    /// Runs one call of the library, and reports it if it takes longer than `bound`, without pauses
    /// of the process. The call is dropped after `cancel`.
    pub(super) async fn call<T>(
        &self,
        call: &'static str,
        bound: Duration,
        cancel: Option<Duration>,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let _in_flight = self.counting.operation(self.client);
        let (at, paused) = (self.record.now(), self.process.paused_for());
        let mut future = pin!(future);
        let output = match cancel {
            None => Some(future.await),
            Some(after) => tokio::select! {
                biased;
                output = &mut future => Some(output),
                () = sleep(after) => {
                    self.counting.count_fault(Kind::Cancel, Affected::Client(self.client));
                    None
                }
            },
        };
        let paused = self.process.paused_for().saturating_sub(paused);
        let took = (self.record.now() - at).saturating_sub(paused);
        let bound = bound + SLACK;
        if took > bound {
            let text =
                format!("{call} of {} at {at:?} took {took:?}, its bound is {bound:?}", self.name);
            let moments = vec![at, at + took];
            self.record.found(Finding { moments, ..Finding::new("call overdue", text) });
        }
        output
    }
}

/// The default time limit of requests, from the documentation.
pub(super) fn time_limit(ttl: Duration) -> Duration {
    (ttl / 20).clamp(Duration::from_millis(5), Duration::from_millis(500)).min(ttl / 3)
}

/// Whether a node lost its keys after it had granted the lock, so that the grant did not count.
fn has_forgotten(error: &Error) -> bool {
    match error {
        Error::NoQuorum { failures, .. } | Error::Quarantined { failures, .. } => {
            failures.iter().any(|failure| failure.kind() == NodeErrorKind::Forgot)
        }
        _ => false,
    }
}

fn outcome_of_acquire(outcome: Option<&Result<Option<Acquired>, Error>>) -> &'static str {
    match outcome {
        None => "acquire cancelled",
        Some(Ok(Some(_))) => "acquire granted",
        Some(Ok(None)) => "acquire denied",
        Some(Err(Error::Held { .. })) => "acquire held",
        Some(Err(Error::NoQuorum { .. })) => "acquire no quorum",
        Some(Err(Error::Quarantined { .. })) => "acquire quarantined",
        Some(Err(Error::TooLate { .. })) => "acquire too late",
        Some(Err(_)) => "acquire other error",
    }
}

/// What the workers lead. No lock of theirs has this name.
const OFFICE: &str = "leader";

/// How many times a leader acts before it resigns.
const ACTS: u32 = 12;

impl Worker {
    /// Campaigns, acts while it leads, and gives up after a while.
    pub(super) async fn lead(&self, deal: &Deal, recorder: &Recorder) {
        let patience = match deal.call {
            Call::TryLock => deal.ttl * 2,
            Call::Lock(wait) => wait,
        };
        // So long that a term of several acts outlasts a short TTL.
        let pause = (deal.ttl / 5).clamp(MS, Duration::from_millis(150));
        let terms = AtomicU32::new(0);
        let work = async |term: quorlock::Term| {
            terms.fetch_add(1, Ordering::Relaxed);
            for _ in 0..ACTS {
                sleep(pause).await;
                let term = term.fencing_token().get();
                self.record.push(recorder.leads(OFFICE, term, self.record.now()));
            }
        };
        let campaign = self.redlock.lock(OFFICE).ttl(deal.ttl).lead(work);
        let outcome = tokio::time::timeout(patience, campaign).await;
        self.counting.count_outcome(match (outcome, terms.into_inner()) {
            (Ok(Ok(())), _) => "led to the end",
            // Nodes that refuse this user are not waited for.
            (Ok(Err(Error::NoQuorum { .. })), _) => "lead refused",
            (Ok(Err(_)), _) => "lead failed",
            (Err(_), 0) => "never led",
            (Err(_), _) => "led and gave up",
        });
    }
}
