//! Tests automatic renewal and its queue against scripted nodes.

use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::sleep;

use crate::error::{LostReason, NodeErrorKind};
use crate::lock::hold::Acquired;
use crate::lock::hold::tests::held;
use crate::lock::scripted::{KEPT, Scripted, acquire, after, lock_value, nodes, spec, timed};
use crate::observe::{Event, EventSink, Observer};
use crate::quorum::Nodes;
use crate::quorum::message::{Reply, Verb};
use crate::quorum::spec::LockSpec;
use crate::quorum::validity::Validity;
use crate::quorum::verdict::NodeSet;
use crate::runtime::Entropy;
use crate::runtime::clock::{Clock, SystemClock};
use crate::runtime::spawner::{Spawner, TokioSpawner};

use super::*;

pub(crate) const MS: Duration = Duration::from_millis(1);
/// The notice margin, `max(5 ms, ttl / 100)`, for the TTL of these tests. It is a literal so that
/// the tests check the formula instead of repeating it.
const NOTICE: Duration = Duration::from_millis(10);

/// A registered lock and its renewer.
struct Holding {
    kept: Registration,
    _renewer: Renewer,
}

impl Deref for Holding {
    type Target = HeldLock;

    fn deref(&self) -> &HeldLock {
        &self.kept.held
    }
}

pub(crate) fn renewer(nodes: &Nodes) -> Renewer {
    Renewer::new(Arc::clone(&nodes.clock), Arc::clone(&nodes.spawner))
}

fn kept(nodes: &Nodes, held: HeldLock, auto_renew: AutoRenew) -> Holding {
    let renewer = renewer(nodes);
    Holding {
        kept: renewer.register(Arc::new(held), auto_renew, SystemClock.now()),
        _renewer: renewer,
    }
}

async fn hold(nodes: &Arc<Nodes>, max_hold: Option<Duration>, auto_renew: AutoRenew) -> Holding {
    kept(nodes, held(nodes, spec(), max_hold).await, auto_renew)
}

pub(crate) fn silence(nodes: &[Arc<Scripted>]) {
    nodes.iter().for_each(|node| node.plan(Verb::Extend, [None]));
}

pub(crate) fn extends(node: &Scripted) -> usize {
    node.asked().iter().filter(|verb| **verb == Verb::Extend).count()
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_renewed_every_third_of_the_ttl() {
    let (nodes, scripted) = nodes(5);
    let held = hold(&nodes, None, AutoRenew::On).await;
    sleep(spec().validity.ttl() * 20).await;
    assert!(held.life.is_valid());
    let count = extends(&scripted[0]);
    assert!((60..=67).contains(&count), "{count} renewals in 20 TTLs");
}

#[tokio::test(start_paused = true)]
async fn data_loss_triggers_a_renewal_even_after_the_handle_is_dropped() {
    let (nodes, scripted) = nodes(5);
    let held = Arc::new(held(&nodes, spec(), None).await);
    let renewer = renewer(&nodes);
    let forgot = renewer.renew_all();
    let _kept = renewer.register(held, AutoRenew::On, SystemClock.now());
    drop(renewer);
    forgot();
    sleep(MS).await;
    assert_eq!(extends(&scripted[0]), 1);
}

#[tokio::test(start_paused = true)]
async fn g5_a_loss_is_reported_before_the_validity_ends_whatever_the_nodes_do() {
    for moment in 0..100 {
        let (nodes, scripted) = nodes(5);
        let held = hold(&nodes, None, AutoRenew::On).await;
        sleep(moment * 23 * MS).await;
        silence(&scripted[..3]);
        let lost = held.life.ended();
        let until = async {
            loop {
                let until = held.life.held_until().unwrap();
                SystemClock.sleep_until(until - NOTICE).await;
                if held.life.held_until().is_none_or(|now| now == until) {
                    return until;
                }
            }
        };
        let (reason, until) = tokio::join!(lost, until);
        assert_eq!(reason, LostReason::Expired);
        assert_eq!(SystemClock.now(), until - NOTICE, "moment {moment}");
        assert!(!held.life.is_valid());
    }
}

/// `ended` has its own timer, but notifying observers and retiring the lock value depend on the
/// renewal task's timer when nobody awaits it.
#[tokio::test(start_paused = true)]
async fn g5_a_loss_is_reported_during_a_renewal_even_if_no_caller_waits_for_it() {
    let (nodes, scripted) = nodes(3);
    let long_timeout = LockSpec { time_limit: spec().validity.ttl(), ..spec() };
    let held = kept(&nodes, held(&nodes, long_timeout, None).await, AutoRenew::On);
    silence(&scripted);
    let until = held.life.held_until().unwrap();
    sleep(until - NOTICE - MS - SystemClock.now()).await;
    assert_eq!((extends(&scripted[0]), held.life.held_until()), (1, Some(until)));
    sleep(2 * MS).await;
    assert_eq!(held.life.held_until(), None);
}

#[tokio::test(start_paused = true)]
async fn a_lock_without_auto_renew_lasts_one_ttl() {
    let (nodes, scripted) = nodes(3);
    let held = hold(&nodes, None, AutoRenew::Off).await;
    let until = held.life.held_until().unwrap();
    assert_eq!(held.life.ended().await, LostReason::Expired);
    assert_eq!(SystemClock.now(), until - NOTICE);
    assert_eq!(extends(&scripted[0]), 0);
}

#[tokio::test(start_paused = true)]
async fn a_lock_ends_at_its_maximum_hold_time() {
    let (nodes, _scripted) = nodes(3);
    let begun = SystemClock.now();
    let held = hold(&nodes, Some(3_500 * MS), AutoRenew::On).await;
    assert_eq!(held.life.ended().await, LostReason::MaxHold);
    assert_eq!(SystemClock.now(), begun + 3_495 * MS);
}

#[tokio::test(start_paused = true)]
async fn a_failed_renewal_keeps_the_deadline_and_is_retried() {
    let (nodes, scripted) = nodes(3);
    let held = hold(&nodes, None, AutoRenew::On).await;
    let until = held.life.held_until();
    silence(&scripted[..2]);
    sleep(600 * MS).await;
    assert_eq!(held.life.held_until(), until);
    assert!(held.life.is_valid());
    assert!(extends(&scripted[0]) >= 2);
    scripted[..2].iter().for_each(|node| node.plan(Verb::Extend, [after(0, KEPT)]));
    sleep(300 * MS).await;
    assert!(held.life.held_until() > until);
}

#[tokio::test(start_paused = true)]
async fn a_failed_renewal_is_retried_many_times_before_the_deadline() {
    let (nodes, scripted) = nodes(3);
    let held = hold(&nodes, None, AutoRenew::On).await;
    let refused = || after(0, Reply::Failed(NodeErrorKind::Refused.into()));
    scripted.iter().for_each(|node| node.plan(Verb::Extend, [refused()]));
    assert_eq!(held.life.ended().await, LostReason::Expired);
    // Retries are 25 to 33 ms apart, and run for the last two thirds of the one-second TTL.
    let count = extends(&scripted[0]);
    assert!((19..=28).contains(&count), "{count} renewals");
}

#[tokio::test(start_paused = true)]
async fn a_short_renewal_covers_the_old_deadline_and_a_release_covers_the_longest_ttl() {
    let (nodes, scripted) = nodes(3);
    let held = hold(&nodes, None, AutoRenew::Off).await;
    let until = held.life.held_until().unwrap();
    let of = |ms| Validity::new(ms * MS, 0.01).unwrap();
    held.extend(of(100)).await.unwrap();
    let moved = held.life.held_until().unwrap() - until;
    assert!(moved < 2 * MS, "{moved:?}");
    // The request covers the remaining validity plus drift, so a repaired node would keep the keys
    // as long as the others.
    let asked = scripted[0].last().unwrap().ttl;
    assert!(asked >= spec().validity.ttl() && asked < spec().validity.ttl() + 2 * MS, "{asked:?}");
    held.extend(of(4_000)).await.unwrap();
    assert_eq!(scripted[0].last().unwrap().ttl, 4_000 * MS);
    drop(held.release());
    assert_eq!(scripted[0].last().unwrap().verb, Verb::Release);
    assert_eq!(scripted[0].last().unwrap().ttl, 4_000 * MS);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_sent_for_a_lock_whose_deadline_has_passed() {
    let (nodes, scripted) = nodes(3);
    let held = held(&nodes, spec(), None).await;
    // The lock is not registered with a renewal task, so nothing has marked it as lost.
    SystemClock.sleep_until(held.life.held_until().unwrap()).await;
    let extended = held.extend(spec().validity).await;
    assert!(matches!(extended, Err(Error::Lost { reason: LostReason::Expired, .. })));
    assert_eq!(extends(&scripted[0]), 0);
}

#[tokio::test(start_paused = true)]
async fn the_lock_ends_immediately_when_a_majority_has_lost_the_keys() {
    let (nodes, scripted) = nodes(5);
    let held = hold(&nodes, None, AutoRenew::On).await;
    scripted[..3].iter().for_each(|node| node.plan(Verb::Extend, [after(0, Reply::Missing)]));
    let begun = SystemClock.now();
    assert_eq!(held.life.ended().await, LostReason::MajorityGone);
    assert!(SystemClock.now() - begun <= spec().validity.third());
    assert!(scripted.iter().all(|node| !node.asked().contains(&Verb::Repair)));
    let lost = held.extend(spec().validity).await;
    assert!(matches!(lost, Err(Error::Lost { reason: LostReason::MajorityGone, .. })));
}

#[tokio::test(start_paused = true)]
async fn g6_a_reply_after_the_deadline_does_not_revive_the_lock() {
    let (nodes, scripted) = nodes(3);
    let held = hold(&nodes, None, AutoRenew::Off).await;
    scripted.iter().for_each(|node| node.plan(Verb::Extend, [after(40, KEPT)]));
    let until = held.life.held_until().unwrap();
    SystemClock.sleep_until(until - 20 * MS).await;
    let extended = held.extend(spec().validity).await;
    assert!(matches!(extended, Err(Error::Lost { .. })), "{extended:?}");
    sleep(100 * MS).await;
    assert!(!held.life.is_valid());
    assert_eq!(held.life.held_until(), None);
}

/// Returns how many renewals it takes to move the deadline when every node first reports too little
/// remaining time. `granted` is the set of nodes that had granted the lock by the verdict.
async fn extends_after(granted: NodeSet) -> usize {
    let (nodes, scripted) = nodes(3);
    let found = 100 * MS;
    scripted.iter().for_each(|node| node.plan(Verb::Extend, [after(0, Reply::Kept { found })]));
    let won = acquire(&nodes, &spec(), lock_value(), SystemClock.now()).await.unwrap();
    let won = Acquired { granted, lock_value: lock_value(), ..won };
    let held = HeldLock::new(&nodes, spec(), won, None, &Arc::new(Entropy::seeded(1)));
    sleep(300 * MS).await;
    let until = held.life.held_until();
    while held.extend(spec().validity).await.is_err() {
        assert_eq!(held.life.held_until(), until, "the old deadline is still valid");
        scripted.iter().for_each(|node| node.plan(Verb::Extend, [after(0, KEPT)]));
    }
    assert!(held.life.held_until() > until);
    extends(&scripted[0])
}

#[tokio::test(start_paused = true)]
async fn timely_grants_are_the_baselines_for_the_first_renewal() {
    assert_eq!(extends_after(NodeSet::first(3)).await, 2);
    assert_eq!(extends_after(NodeSet::first(2)).await, 2);
    assert_eq!(extends_after(NodeSet::first(1)).await, 1);
    // A resumed lock has no granting nodes.
    assert_eq!(extends_after(NodeSet::EMPTY).await, 1);
}

#[tokio::test(start_paused = true)]
async fn an_acquire_names_the_nodes_that_had_granted_by_its_verdict() {
    let (nodes, scripted) = nodes(5);
    scripted[1].plan(Verb::Acquire, [after(0, Reply::Denied)]);
    scripted[4].plan(Verb::Acquire, [after(30, Reply::Granted)]);
    let won = acquire(&nodes, &spec(), lock_value(), SystemClock.now()).await.unwrap();
    assert_eq!(won.granted, NodeSet::first(4).without(1));
}

#[tokio::test(start_paused = true)]
async fn a_renewal_refused_by_a_majority_keeps_the_old_deadline() {
    let (nodes, scripted) = nodes(3);
    let held = hold(&nodes, None, AutoRenew::Off).await;
    let refused = || after(0, Reply::Failed(NodeErrorKind::Refused.into()));
    scripted[..2].iter().for_each(|node| node.plan(Verb::Extend, [refused()]));
    let until = held.life.held_until();
    let extended = held.extend(spec().validity).await;
    assert!(matches!(extended, Err(Error::NoQuorum { .. })));
    assert_eq!(held.life.held_until(), until);
}

#[tokio::test(start_paused = true)]
async fn no_renewal_is_sent_after_the_release() {
    let (nodes, scripted) = nodes(3);
    let held = hold(&nodes, None, AutoRenew::On).await;
    let ended = held.life.ended();
    let (was, releasing) = held.release();
    assert!(was.is_ok());
    assert!(releasing.report().await.is_confirmed());
    assert_eq!(ended.now_or_never(), Some(LostReason::Released));
    held.kept.unregister();
    assert_eq!(Arc::strong_count(&held.kept.held), 1, "the queue should have dropped the lock");
    sleep(5_000 * MS).await;
    assert!(scripted.iter().all(|node| node.asked().last() == Some(&Verb::Release)));
}

#[tokio::test(start_paused = true)]
async fn one_task_renews_many_locks_and_exits_after_the_last() {
    let (nodes, scripted) = nodes(3);
    let spawner = Arc::new(Counting::default());
    let renewer = Renewer::new(Arc::clone(&nodes.clock), Arc::clone(&spawner) as Arc<dyn Spawner>);
    let mut all = Vec::new();
    for _ in 0..200 {
        let held = Arc::new(held(&nodes, spec(), None).await);
        all.push(renewer.register(held, AutoRenew::On, SystemClock.now()));
    }
    sleep(spec().validity.ttl() * 3).await;
    assert!(all.iter().all(|kept| kept.held.life.is_valid()));
    let each = extends(&scripted[0]) as f64 / 200.0;
    assert!((9.0..=10.5).contains(&each), "{each} renewals per lock in 3 TTLs");
    drop(renewer);
    // Two tasks have started: the renewal task, and the empty task from `Spawner::let_run`.
    assert_eq!(spawner.counts(), [2, 1]);
    all.drain(1..).for_each(|kept| assert!(kept.leave()));
    sleep(spec().validity.ttl() * 3).await;
    assert!(all[0].held.life.is_valid(), "renewals should continue after the renewer is dropped");
    all.drain(..).for_each(|kept| assert!(kept.leave()));
    sleep(MS).await;
    assert_eq!(spawner.counts(), [2, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_new_lock_that_is_due_first_is_renewed_in_time() {
    let (nodes, _scripted) = nodes(3);
    let renewer = renewer(&nodes);
    let long = LockSpec { validity: Validity::new(3_600_000 * MS, 0.01).unwrap(), ..spec() };
    for spec in [long, spec()] {
        let held = Arc::new(held(&nodes, spec, None).await);
        let kept = renewer.register(held, AutoRenew::On, SystemClock.now());
        sleep(2_000 * MS).await;
        assert!(kept.held.life.is_valid());
        // Leak the registration so that the lock stays in the queue.
        std::mem::forget(kept);
    }
}

#[tokio::test(start_paused = true)]
async fn consecutive_locks_rarely_wake_the_renewal_task() {
    let (nodes, _scripted) = nodes(3);
    let spawner = Arc::new(Counting::default());
    let renewer = Renewer::new(Arc::clone(&nodes.clock), Arc::clone(&spawner) as Arc<dyn Spawner>);
    for _ in 0..100 {
        let held = Arc::new(held(&nodes, spec(), None).await);
        drop(renewer.register(held, AutoRenew::On, SystemClock.now()));
        tokio::task::yield_now().await;
    }
    // Each wakeup of the renewal task spawns an empty task. That happens for the first lock and for
    // each lock that is due before all earlier ones, about five in a hundred.
    assert!(spawner.counts()[0] < 20, "{:?}", spawner.counts());
    let last = Arc::new(held(&nodes, spec(), None).await);
    let kept = renewer.register(last, AutoRenew::On, SystemClock.now());
    sleep(spec().validity.ttl() * 3).await;
    assert!(kept.held.life.is_valid(), "a later lock should still be renewed");
}

#[tokio::test(start_paused = true)]
async fn leases_that_are_nearly_due_join_the_batch() {
    let (nodes, _) = nodes(3);
    let queue = RenewalQueue::new(None);
    let mut all = Vec::new();
    for _ in 0..200 {
        let held = Arc::new(held(&nodes, spec(), None).await);
        // The renewal interval is 333 ms, so the batch window (1/32 of it) is about 10 ms.
        queue.add(&held, Some(held.now() + (100 + all.len() as u32) * MS));
        all.push(held);
    }
    let begun = SystemClock.now();
    assert_eq!(queue.due(begun + 99 * MS).len(), 0);
    assert_eq!(queue.due(begun + 100 * MS).len(), 11);
    assert_eq!(queue.due(begun + 100 * MS).len(), 0, "a lock should be returned only once");
    assert_eq!(queue.due(begun + 210 * MS).len(), 110, "all due locks should be returned");
    assert_eq!(queue.due(begun + 300 * MS).len(), 79);
}

/// A spawner that counts how many tasks have started and finished.
#[derive(Debug, Default)]
struct Counting {
    spawner: TokioSpawner,
    begun: AtomicUsize,
    ended: Arc<AtomicUsize>,
}

impl Counting {
    fn counts(&self) -> [usize; 2] {
        [&self.begun, &*self.ended].map(|count| count.load(Ordering::SeqCst))
    }
}

impl Spawner for Counting {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.begun.fetch_add(1, Ordering::SeqCst);
        let ended = Arc::clone(&self.ended);
        self.spawner.spawn(Box::pin(task.map(move |()| {
            ended.fetch_add(1, Ordering::SeqCst);
        })));
    }
}

/// An observer that panics on every renewal, failed renewal and loss.
#[derive(Debug)]
struct Panics;

impl Observer for Panics {
    fn observe(&self, event: &Event) {
        use Event::{ExtendFailed, Extended, Lost};
        let is_about_renewal = matches!(event, Extended { .. } | ExtendFailed { .. } | Lost { .. });
        assert!(!is_about_renewal, "deliberate panic");
    }
}

#[tokio::test(start_paused = true)]
async fn a_panicking_observer_does_not_stop_any_renewals() {
    let (calm, _) = nodes(3);
    let (nodes, scripted) = nodes(3);
    let events = EventSink::new(Arc::new(Panics));
    let nodes = Arc::new(Nodes { events, ..Arc::into_inner(nodes).unwrap() });
    let renewer = renewer(&nodes);
    let register = async |nodes, spec| {
        let held = Arc::new(held(nodes, spec, None).await);
        renewer.register(held, AutoRenew::On, SystemClock.now())
    };
    let panics = register(&nodes, spec()).await;
    let other = register(&calm, spec()).await;
    sleep(spec().validity.ttl() * 3).await;
    assert!(panics.held.life.is_valid(), "renewals should continue after the observer panics");
    silence(&scripted);
    sleep(spec().validity.ttl() * 3).await;
    assert!(!panics.held.life.is_valid() && panics.held.life.held_until().is_none());
    assert!(other.held.life.is_valid());
}

#[test]
fn each_runtime_renews_the_locks_that_were_acquired_on_it() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let spawner = Arc::new(TokioSpawner::default());
    let renewer = Renewer::new(Arc::new(SystemClock), spawner);
    let register = async || {
        let (nodes, _scripted) = nodes(3);
        let held = Arc::new(held(&nodes, spec(), None).await);
        renewer.register(held, AutoRenew::On, SystemClock.now())
    };
    let (passing, home) = (runtime(), runtime());
    let gone = passing.block_on(register());
    let stays = home.block_on(register());
    assert_eq!(lock(&renewer.queues).len(), 2);
    drop(passing);
    assert_eq!(Arc::strong_count(&gone.held), 1, "the stopped task should have dropped the lock");
    assert_eq!(Arc::strong_count(&stays.held), 2);
    drop(gone);
    let last = runtime().block_on(register());
    assert_eq!(
        lock(&renewer.queues).len(),
        2,
        "the queue of a dropped runtime should be discarded"
    );
    drop((last, stays));
}

#[tokio::test(start_paused = true)]
async fn g1_the_deadline_of_a_renewal_counts_from_its_request() {
    let (nodes, scripted) = nodes(1);
    let held = held(&nodes, spec(), None).await;
    scripted[0].plan(Verb::Extend, [after(40, KEPT)]);
    sleep(100 * MS).await;
    held.extend(spec().validity).await.unwrap();
    assert_eq!(held.life.valid_for(), spec().validity.length() - 40 * MS);
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_already_lasts_until_max_hold_needs_no_renewal_but_still_ends() {
    let (nodes, scripted) = nodes(1);
    let held = held(&nodes, spec(), Some(500 * MS)).await;
    silence(&scripted);
    held.extend(spec().validity).await.unwrap();
    held.extend_and_repair(Result::unwrap).await;
    sleep(500 * MS).await;
    let outcome = held.extend(spec().validity).await;
    assert!(matches!(outcome, Err(Error::Lost { reason: LostReason::MaxHold, .. })), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn g5_a_max_hold_that_ends_before_the_first_renewal_is_reported_in_time() {
    let (nodes, _) = nodes(1);
    let held = hold(&nodes, Some(100 * MS), AutoRenew::On).await;
    sleep(99 * MS).await;
    assert!(held.has_ended());
}

#[tokio::test(start_paused = true)]
async fn g4_a_repair_covers_hold_at_least_and_is_released_on_a_node_that_missed_the_acquire() {
    let (nodes, scripted) = nodes(3);
    scripted[0].plan(Verb::Acquire, [after(0, Reply::Failed(NodeErrorKind::Down.into()))]);
    scripted[0].plan(Verb::Extend, [after(0, Reply::Missing)]);
    let hold_at_least = 8_000 * MS;
    let held = held(&nodes, LockSpec { hold_at_least, ..spec() }, None).await;
    held.extend(spec().validity).await.unwrap();
    let repair = scripted[0].last().unwrap();
    assert!(repair.verb == Verb::Repair && repair.ttl >= hold_at_least);
    drop(held.release());
    assert!(scripted[0].last().unwrap().verb.is_release());
}

#[tokio::test(start_paused = true)]
async fn a_denied_repair_is_retried_with_a_delay_that_starts_again_after_a_success() {
    let (nodes, scripted) = nodes(3);
    let held = held(&nodes, spec(), None).await;
    let now = SystemClock.now();
    scripted[0].plan(Verb::Repair, [after(0, Reply::Denied)]);
    for _ in 0..2 {
        scripted[0].plan(Verb::Extend, [after(0, Reply::Missing)]);
        for failures in 0..40 {
            held.extend_and_repair(Result::unwrap).await;
            assert_eq!(held.repair_at(now), Some(now + MS * (5 << failures.min(20))));
        }
        scripted[0].plan(Verb::Extend, [after(0, KEPT)]);
        held.extend_and_repair(Result::unwrap).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_node_that_needs_a_repair_does_not_make_the_last_renewal_late() {
    let (nodes, scripted) = nodes(3);
    scripted[0].plan(Verb::Acquire, [after(0, Reply::Denied)]);
    silence(&scripted[..1]);
    let held = held(&nodes, spec(), None).await;
    sleep(spec().validity.length() - 40 * MS).await;
    held.extend_and_repair(Result::unwrap).await;
    assert!(held.life.valid_for() > 900 * MS);
}

#[tokio::test(start_paused = true)]
async fn a_lock_without_auto_renew_sends_only_the_renewal_that_a_repair_needs() {
    let (nodes, scripted) = nodes(3);
    scripted[0].plan(Verb::Acquire, [after(0, Reply::Denied)]);
    let held = hold(&nodes, None, AutoRenew::Off).await;
    held.life.ended().await;
    assert_eq!(extends(&scripted[0]), 1);
    assert!(matches!(held.life.lost_error(), Error::Lost { is_renewal_unsent: false, .. }));
}

#[tokio::test(start_paused = true)]
async fn data_loss_during_a_renewal_triggers_another_one_right_after_it() {
    let (nodes, scripted) = nodes(1);
    scripted[0].plan(Verb::Extend, [after(20, KEPT)]);
    let renewer = renewer(&nodes);
    let held = Arc::new(held(&nodes, spec(), None).await);
    let _kept = renewer.register(held, AutoRenew::On, SystemClock.now());
    for _ in 0..2 {
        renewer.renew_all()();
        sleep(15 * MS).await;
    }
    assert_eq!(extends(&scripted[0]), 2);
}

#[tokio::test(start_paused = true)]
async fn g7_an_idle_renewal_task_exits_when_its_handle_is_dropped() {
    let (nodes, _) = nodes(1);
    let renewer = renewer(&nodes);
    let held = Arc::new(held(&nodes, spec(), None).await);
    assert!(renewer.register(held, AutoRenew::On, SystemClock.now()).leave());
    let metrics = tokio::runtime::Handle::current().metrics();
    sleep(1_000 * MS).await;
    assert_eq!(metrics.num_alive_tasks(), 1);
    drop(renewer);
    sleep(MS).await;
    assert_eq!(metrics.num_alive_tasks(), 0);
}

#[tokio::test(start_paused = true)]
async fn g8_a_renewal_that_is_still_waiting_for_replies_is_not_reported_as_unsent() {
    let (nodes, scripted) = nodes(1);
    silence(&scripted);
    let spec = LockSpec { time_limit: 5_000 * MS, ..spec() };
    let held = kept(&nodes, held(&nodes, spec, None).await, AutoRenew::On);
    held.life.ended().await;
    assert!(matches!(held.life.lost_error(), Error::Lost { is_renewal_unsent: false, .. }));
}

#[tokio::test(start_paused = true)]
async fn g7_a_renewal_waits_for_a_new_connection_until_the_deadline_or_for_two_seconds() {
    for (ttl, expected) in [(1_000, 988), (9_000, 2_050)] {
        println!("ttl: {ttl:?}");
        let (nodes, scripted) = nodes(1);
        let validity = Validity::new(ttl * MS, 0.01).unwrap();
        let held = held(&nodes, LockSpec { validity, ..spec() }, None).await;
        silence(&scripted);
        scripted[0].state().is_stale = true;
        scripted[0].state().never_connects = true;
        assert_eq!(timed(held.extend(validity)).await.0, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn g7_an_unanswered_renewal_is_retried_once_and_awaited_only_while_it_can_count() {
    for (left, is_repair_only, longest, retries) in
        [(988, false, 334, 1), (100, false, 100, 1), (40, false, 40, 0), (988, true, 50, 1)]
    {
        let (nodes, scripted) = nodes(1);
        let held = held(&nodes, spec(), None).await;
        held.is_repair_only.store(is_repair_only, Ordering::Relaxed);
        silence(&scripted);
        sleep(spec().validity.length() - left * MS).await;
        let failures = AtomicUsize::new(0);
        let conclude = |outcome| {
            if matches!(outcome, Err(Error::NoQuorum { .. })) {
                failures.fetch_add(1, Ordering::Relaxed);
            }
        };
        let (took, ()) = timed(held.extend_and_repair(conclude)).await;
        assert!(took <= longest, "{took} of {left} ms");
        assert_eq!(failures.into_inner(), retries, "{left} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn an_overdue_renewal_does_not_wait_for_a_node_that_needs_a_repair() {
    let (nodes, scripted) = nodes(3);
    scripted[0].plan(Verb::Acquire, [after(0, Reply::Denied)]);
    scripted.iter().for_each(|node| node.plan(Verb::Extend, [after(60, KEPT)]));
    silence(&scripted[..1]);
    let held = held(&nodes, spec(), None).await;
    assert_eq!(timed(held.extend_and_repair(drop)).await.0, 60);
}

#[tokio::test(start_paused = true)]
async fn a_failed_renewal_has_the_nodes_reconnect_in_time_and_at_a_bounded_rate() {
    for (ttl, interval) in [(600 * MS, 10 * MS), (600_000 * MS, 1_000 * MS)] {
        println!("ttl: {ttl:?}, interval: {interval:?}");
        let (nodes, scripted) = nodes(1);
        let validity = Validity::new(ttl, 0.01).unwrap();
        let held = held(&nodes, LockSpec { validity, ..spec() }, None).await;
        silence(&scripted);
        sleep(ttl * 3 / 4).await;
        held.extend(validity).await.unwrap_err();
        let urgency = scripted[0].state().urgency.take().unwrap();
        assert_eq!((urgency.interval, urgency.until - urgency.critical_at), (interval, ttl / 6));
    }
}

#[tokio::test(start_paused = true)]
async fn g8_a_timeout_is_not_blamed_on_a_connection_task_that_does_not_exist() {
    let (nodes, scripted) = nodes(1);
    silence(&scripted);
    let held = hold(&nodes, None, AutoRenew::On).await;
    held.life.ended().await;
    assert!(matches!(held.life.lost_error(), Error::Lost { is_renewal_unsent: false, .. }));
}

#[tokio::test(start_paused = true)]
async fn the_renewal_task_yields_after_a_full_batch() {
    let (nodes, scripted) = nodes(1);
    let queue = Arc::new(RenewalQueue::new(None));
    for _ in 0..=MAX_BATCH_SIZE {
        queue.add(&Arc::new(held(&nodes, spec(), None).await), Some(SystemClock.now()));
    }
    let task = RenewalTask { queue: Arc::clone(&queue), clock: Arc::new(SystemClock) };
    let mut task = Box::pin(task.run());
    assert!((&mut task).now_or_never().is_none());
    assert_eq!((extends(&scripted[0]), queue.due(SystemClock.now()).len()), (0, 1));
}
