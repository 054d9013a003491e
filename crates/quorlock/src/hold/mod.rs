//! A held lease, and how it ends: released, turned into that of a reader, or kept for another
//! process.

mod audit;
pub(crate) mod extend;
mod lifetime;
pub(crate) mod renewer;

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use self::audit::Baselines;
use self::lifetime::Lifetime;
use crate::error::{Error, Failure, LostReason, NodeError, NodeErrorKind};
use crate::lease::Lease;
use crate::observe::Event;
use crate::quorum::completion::{key_of, record};
use crate::quorum::fencing::{Fencing, FencingToken};
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::{Access, NodeRequest, Reply, Verb};
use crate::quorum::node::WakePolicy;
use crate::quorum::spec::LockSpec;
use crate::quorum::verdict::{NodeSet, Verdict};
use crate::quorum::{Ballot, Broadcast, Nodes};
use crate::release_report::{NodeRelease, ReleaseReport};
use crate::runtime::clock::saturating_add;
use crate::runtime::{Entropy, lock};

/// A won round. The keys exist on the nodes from now on, so it has to become a [`HeldLease`] or be
/// released.
#[derive(Debug)]
pub(crate) struct Acquired {
    pub(crate) lock_value: Arc<LockValue>,
    /// When the round was won.
    pub(crate) at: Instant,
    /// The deadline of the lease.
    pub(crate) until: Instant,
    /// The nodes that hold the keys or may hold them.
    pub(crate) touched: NodeSet,
    /// The nodes that had granted by the verdict.
    pub(crate) granted: NodeSet,
    pub(crate) took: Duration,
    pub(crate) votes: usize,
    /// How many more nodes could have failed.
    pub(crate) margin: usize,
    /// The fencing token, for a fenced lock.
    pub(crate) fencing: Option<FencingToken>,
    /// How many round trips it took: a fencing token takes a second one where the counters of the
    /// nodes differed.
    pub(crate) rounds: usize,
}

impl Acquired {
    /// A lease that continues another one until `until`, on the nodes that may have its keys.
    pub(crate) fn continued(
        lock_value: &LockValue,
        at: Instant,
        until: Instant,
        touched: NodeSet,
    ) -> Self {
        let (lock_value, granted) = (Arc::new(lock_value.reissue()), NodeSet::EMPTY);
        let (took, votes, margin, fencing, rounds) = Default::default();
        Self { lock_value, at, until, touched, granted, took, votes, margin, fencing, rounds }
    }
}

/// A held lease. The guard and the keeper share it.
#[derive(Debug)]
pub(crate) struct HeldLease {
    nodes: Arc<Nodes>,
    pub(crate) spec: LockSpec,
    lock_value: Arc<LockValue>,
    pub(crate) life: Arc<Lifetime>,
    entropy: Arc<Entropy>,
    footprint: Mutex<Footprint>,
    baselines: Arc<Baselines>,
    /// Where the lease is in the keeper's schedule.
    position: Mutex<Option<Position>>,
    /// How many extends in a row have found nodes that do not hold the lease.
    failed_repairs: AtomicU32,
    /// The keeper sets missing keys again, but does not extend the lease: the lock was requested
    /// `without_auto_renew`.
    is_only_repaired: AtomicBool,
    /// Before this moment a release lets the keys expire instead of deleting them: the lock was
    /// requested with `hold_at_least`. By the monotonic clock.
    free_at: Option<Instant>,
    /// The caller has given that up, since another client is to get the lock at once.
    is_free_at_once: AtomicBool,
    /// How many guards have the lease, and [`CLOSED`] from when one of them has given it up: tasks
    /// that read share one.
    guards: AtomicUsize,
}

/// See `HeldLease::guards`.
const CLOSED: usize = 1 << (usize::BITS - 1);

/// Who may get a guard of a lease that others have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Joining {
    /// A task that has waited for the lease.
    Awaited,
    /// One that comes later: only until the first guard is given up.
    Late,
}

/// When the keeper looks at a lease next, and a number that tells apart leases with the same
/// moment.
type Position = (Instant, u64);

/// What a release has to cover.
#[derive(Clone, Copy, Debug)]
struct Footprint {
    /// The nodes that hold the keys or may hold them.
    touched: NodeSet,
    /// The longest TTL that any key was set to.
    ttl: Duration,
}

impl HeldLease {
    pub(crate) fn new(
        nodes: &Arc<Nodes>,
        spec: LockSpec,
        won: Acquired,
        max_hold: Option<Duration>,
        entropy: &Arc<Entropy>,
    ) -> Self {
        let (clock, events) = (&nodes.clock, &nodes.events);
        let life = Lifetime::begin(won.until, max_hold, &spec, &won.lock_value, clock, events);
        let baselines = Baselines::new(won.granted, won.until, spec.validity);
        let fencing = won.fencing.map_or(Fencing::Off, Fencing::Has);
        let free_at = (!spec.hold_at_least.is_zero())
            .then(|| saturating_add(clock.monotonic(), spec.hold_at_least));
        Self {
            nodes: Arc::clone(nodes),
            footprint: Mutex::new(Footprint { touched: won.touched, ttl: spec.key_ttl() }),
            spec: LockSpec { fencing, ..spec },
            lock_value: won.lock_value,
            life: Arc::new(life),
            entropy: Arc::clone(entropy),
            baselines: Arc::new(baselines),
            position: Mutex::default(),
            failed_repairs: AtomicU32::new(0),
            is_only_repaired: AtomicBool::new(false),
            free_at,
            is_free_at_once: AtomicBool::new(false),
            guards: AtomicUsize::new(1),
        }
    }

    /// Counts one more guard. Returns `false` if the lease takes no more.
    pub(crate) fn join(&self, joining: Joining) -> bool {
        let more = |guards: usize| {
            let is_open = guards & CLOSED == 0 || joining == Joining::Awaited;
            (is_open && guards & !CLOSED > 0).then(|| guards + 1)
        };
        self.guards.fetch_update(Ordering::SeqCst, Ordering::SeqCst, more).is_ok()
    }

    /// A guard gives the lease up. Returns whether it was the last one: then the lease has to be
    /// released.
    pub(crate) fn leave(&self) -> bool {
        let less = |guards: usize| Some((guards | CLOSED).saturating_sub(1).max(CLOSED));
        let before = self.guards.fetch_update(Ordering::SeqCst, Ordering::SeqCst, less);
        before.is_ok_and(|before| before & !CLOSED == 1)
    }

    fn has_guards(&self) -> bool {
        self.guards.load(Ordering::SeqCst) & !CLOSED > 0
    }

    /// The value of the keys.
    pub(crate) fn lock_value_text(&self) -> String {
        self.lock_value.text()
    }

    pub(crate) fn now(&self) -> Instant {
        self.nodes.clock.now()
    }

    /// The deadline on the clock of the standard library, as long as the lease is held.
    pub(crate) fn valid_until(&self) -> Option<Instant> {
        self.life.held_until().map(|until| self.nodes.clock.on_std_clock(until))
    }

    fn is_only_repaired(&self) -> bool {
        self.is_only_repaired.load(Ordering::Relaxed)
    }

    /// From now on a release deletes the keys, even if the lock was requested with `hold_at_least`.
    pub(crate) fn free_at_once(&self) {
        self.is_free_at_once.store(true, Ordering::Relaxed);
    }

    /// For how long other clients do not get the lock even if it is released now. Zero for a lock
    /// without `hold_at_least`.
    fn free_in(&self) -> Duration {
        match self.free_at {
            Some(free_at) if !self.is_free_at_once.load(Ordering::Relaxed) => {
                free_at.saturating_duration_since(self.nodes.clock.monotonic())
            }
            _ => Duration::ZERO,
        }
    }

    /// Notes that the keys may last for `ttl`, so that a release is repeated for at least as long.
    pub(crate) fn outlast(&self, ttl: Duration) {
        let mut footprint = lock(&self.footprint);
        footprint.ttl = footprint.ttl.max(ttl);
    }

    /// Turns the lease into data for another process. Its keys stay on the nodes, and this process
    /// sets them no more.
    ///
    /// # Errors
    ///
    /// How the lease was lost, if it was.
    pub(crate) fn transfer(&self) -> Result<Lease, LostReason> {
        // The time of day is read first: a delay after it can only make the written deadline
        // earlier than the true one.
        let (wall, now) = (self.nodes.clock.wall(), self.now());
        let until = self.life.held_until();
        let free_in = Some(self.free_in()).filter(|left| !left.is_zero());
        self.life.end(now)?;
        let resources = self.life.resources().clone();
        self.nodes.events.emit(|| Event::HandedOver { resources: resources.clone() });
        let on_the_wall = |instant: Instant| {
            wall.checked_add(instant.saturating_duration_since(now)).unwrap_or(wall)
        };
        Ok(Lease {
            resources,
            lock_value: self.lock_value.reissue(),
            ttl: self.spec.validity.ttl(),
            lasts: lock(&self.footprint).ttl,
            until: until.map_or(wall, on_the_wall),
            fencing: self.spec.fencing.token(),
            hold_until: self.life.hold_end().map(on_the_wall),
            free_in,
            free_at: free_in.and_then(|left| wall.checked_add(left)),
            is_kept: !self.is_only_repaired(),
        })
    }

    /// Ends the lease and queues the release for every node before it returns. The first value says
    /// whether the lease was still valid.
    pub(crate) fn release(&self) -> (Result<(), LostReason>, Releasing<'_>) {
        let now = self.now();
        let valid_for = self.life.valid_for_at(now);
        // Retires the token before the footprint is read: a late repair is either part of it or is
        // not sent.
        let was = self.life.end(now);
        let releasing = self.releasing(now);
        self.nodes.events.emit(|| Event::Released {
            resources: self.life.resources().clone(),
            valid_for,
            free_in: self.free_in(),
        });
        (was, releasing)
    }

    /// Like [`release`](Self::release), for a caller that does not wait and may block its thread
    /// next.
    pub(crate) fn release_on_drop(&self) {
        drop(self.release());
        self.nodes.spawner.let_run();
    }

    /// The report for a guard that gives the lease up while others of its handle have it.
    pub(crate) fn shared(&self) -> ReleaseReport {
        let nodes = &self.nodes;
        ReleaseReport::new(&nodes.names, vec![NodeRelease::Shared; nodes.len()])
    }

    /// Queues the release of a lease that has ended.
    pub(crate) fn releasing(&self, now: Instant) -> Releasing<'_> {
        let free_in = self.free_in();
        let verb = if free_in.is_zero() {
            Verb::Release
        } else {
            // The drift is added, so that no node lets the keys expire too early.
            Verb::Expire { within_ms: self.spec.validity.ttl_for(free_in) }
        };
        let footprint = *lock(&self.footprint);
        release(&self.nodes, &self.spec, &self.lock_value, verb, footprint, now)
    }

    /// Ends the lease, and returns it as that of a reader: with the same token, deadline, maximum
    /// and least hold time.
    ///
    /// An extend of the writer that is still under way belongs to the lease that has ended. Nodes
    /// that know the reader answer it with "held by another", which would otherwise count as a
    /// loss.
    ///
    /// # Errors
    ///
    /// How the lease was lost, if it was.
    pub(crate) fn downgrade(&self) -> Result<Self, LostReason> {
        let (now, until) = (self.now(), self.life.held_until());
        self.life.end(now)?;
        let Footprint { touched, ttl } = *lock(&self.footprint);
        let spec = LockSpec {
            access: Access::Shared,
            hold_at_least: self.free_in(),
            fencing: Fencing::Off,
            ..self.spec.clone()
        };
        let acquired = Acquired::continued(&self.lock_value, now, until.unwrap_or(now), touched);
        let max_hold = self.life.hold_end().map(|end| end.saturating_duration_since(now));
        let reading = Self::new(&self.nodes, spec, acquired, max_hold, &self.entropy);
        let reading = Self { baselines: Arc::clone(&self.baselines), ..reading };
        reading.outlast(ttl);
        Ok(reading)
    }

    /// Queues the record for every node before it waits, and returns when a quorum has it. Also for
    /// a lease that is lost.
    pub(crate) async fn record_success(&self, label: &str, program: &str) -> Result<(), Error> {
        let (nodes, spec) = (&self.nodes, &self.spec);
        let key = key_of(&spec.keys, label)?;
        let record = record(nodes.clock.wall(), &self.lock_value.owner(), program);
        let recorded = nodes.record(&key, record, spec.time_limit, |failures| {
            nodes.events.emit(|| Event::SuccessPending {
                resources: spec.keys.resources().clone(),
                label: label.to_owned(),
                failures: failures.to_vec(),
            });
        });
        recorded.await.map_err(|failures| no_quorum(nodes, spec, failures))
    }
}

/// The error of a round in which too few nodes took part.
pub(crate) fn no_quorum(nodes: &Nodes, spec: &LockSpec, failures: Vec<NodeError>) -> Error {
    Error::NoQuorum {
        resources: spec.keys.resources().clone(),
        needed: spec.fencing.needed(nodes.quorum()),
        total: nodes.len(),
        failures,
    }
}

/// Retires the token and queues the release for the nodes of the footprint before it returns (step
/// 5 of the algorithm).
fn release<'a>(
    nodes: &'a Arc<Nodes>,
    spec: &'a LockSpec,
    lock_value: &Arc<LockValue>,
    verb: Verb,
    Footprint { touched, ttl }: Footprint,
    now: Instant,
) -> Releasing<'a> {
    lock_value.retire();
    // The other nodes have no keys to delete, so they count as confirmed.
    let needed = nodes.quorum().saturating_sub(nodes.len() - touched.len());
    let request = NodeRequest { ttl, ..spec.request(verb, lock_value, now) };
    let replies = nodes.ask(touched, request, WakePolicy::Decided { needed });
    let end = saturating_add(now, spec.time_limit);
    Releasing { nodes, spec, verb, replies, touched, end }
}

/// A release that was queued. Dropped, it goes on in the background.
#[derive(Debug)]
pub(crate) struct Releasing<'a> {
    nodes: &'a Nodes,
    spec: &'a LockSpec,
    verb: Verb,
    replies: Broadcast,
    touched: NodeSet,
    end: Instant,
}

impl Releasing<'_> {
    /// Waits until a quorum has replied or cannot reply any more, for one time limit at most.
    pub(crate) async fn report(self) -> ReleaseReport {
        let Self { nodes, spec, verb, mut replies, touched, end } = self;
        let mut ballot = Ballot::new(nodes);
        let release = |index| {
            if touched.contains(index) {
                return NodeRelease::Pending;
            }
            let _ = ballot.record(index, None);
            NodeRelease::NotHeld
        };
        let mut releases: Vec<_> = (0..nodes.len()).map(release).collect();
        let keys = spec.keys.as_slice().len();
        if ballot.tally.verdict() == Verdict::Pending {
            replies
                .until(end, |index, reply| {
                    let name = nodes.list[index].name();
                    let (outcome, failure) = outcome_of(verb, reply, keys, name);
                    releases[index] = outcome;
                    ballot.record(index, failure)
                })
                .await;
        }
        if ballot.tally.verdict() == Verdict::Pending {
            for (release, node) in releases.iter_mut().zip(&nodes.list) {
                if matches!(release, NodeRelease::Pending) {
                    let silent = NodeError::new(node.name(), NodeErrorKind::NoAnswer.into());
                    *release = NodeRelease::Unreachable(silent);
                }
            }
        }
        ReleaseReport::new(&nodes.names, releases)
    }
}

fn outcome_of(
    verb: Verb,
    reply: Reply,
    keys: usize,
    node: &Arc<str>,
) -> (NodeRelease, Option<Failure>) {
    let is_kept = matches!(verb, Verb::Expire { .. });
    match reply {
        Reply::Released { deleted, .. } if deleted == keys => {
            (if is_kept { NodeRelease::Expires } else { NodeRelease::Deleted }, None)
        }
        Reply::Released { others: 0, .. } => (NodeRelease::AlreadyGone, None),
        Reply::Released { .. } => (NodeRelease::HeldByAnother, None),
        other => {
            let failure = other.into_failure();
            (NodeRelease::Unreachable(NodeError::new(node, failure.clone())), Some(failure))
        }
    }
}

#[cfg(test)]
mod tests;
