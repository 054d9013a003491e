//! Tests renewal rounds and repairs against scripted nodes.

use std::time::Duration;

use crate::error::NodeErrorKind;
use crate::lock::scripted::{KEPT, after, fails, lock_value, nodes, spec, timed};
use crate::quorum::message::Verb;
use crate::quorum::verdict::NodeSet;
use crate::runtime::clock::{Clock, SystemClock};

use super::*;

const MS: Duration = Duration::from_millis(1);

/// Returns the baselines of nodes that have not confirmed anything yet.
fn unknown() -> Arc<Baselines> {
    Arc::new(Baselines::new(NodeSet::EMPTY, SystemClock.now(), spec().validity))
}

async fn extended(nodes: &Arc<Nodes>) -> Result<Extended, ExtendFailure> {
    let deadline = saturating_add(SystemClock.now(), spec().validity.length());
    let (now, unknown) = (SystemClock.now(), unknown());
    extend_round(nodes, &spec(), &lock_value(), &unknown, now, deadline, NodeSet::EMPTY).await
}

#[tokio::test(start_paused = true)]
async fn a_renewal_succeeds_if_a_quorum_has_the_keys() {
    let (nodes, scripted) = nodes(5);
    scripted[..2].iter().for_each(|node| node.plan(Verb::Extend, [after(0, Reply::Missing)]));
    assert!(extended(&nodes).await.is_ok());
    scripted[..3].iter().for_each(|node| node.plan(Verb::Extend, [after(0, Reply::Missing)]));
    assert!(matches!(extended(&nodes).await, Err(ExtendFailure::MajorityGone(_))));
}

#[tokio::test(start_paused = true)]
async fn an_undecided_renewal_does_not_lose_the_lock() {
    let (nodes, scripted) = nodes(5);
    scripted[..2].iter().for_each(|node| node.plan(Verb::Extend, [after(0, Reply::Missing)]));
    scripted[2].plan(Verb::Extend, [None]);
    assert!(
        matches!(extended(&nodes).await, Err(ExtendFailure::NoQuorum(errors)) if errors.len() == 3)
    );
}

#[tokio::test(start_paused = true)]
async fn a_renewal_returns_as_soon_as_a_majority_has_lost_the_keys() {
    let (nodes, scripted) = nodes(5);
    scripted[..3].iter().for_each(|node| node.plan(Verb::Extend, [after(0, Reply::Missing)]));
    scripted[3..].iter().for_each(|node| node.plan(Verb::Extend, [None]));
    let begun = SystemClock.now();
    assert!(matches!(extended(&nodes).await, Err(ExtendFailure::MajorityGone(_))));
    assert_eq!(SystemClock.now(), begun);
}

#[tokio::test(start_paused = true)]
async fn a_failed_renewal_waits_to_learn_whether_the_majority_is_gone() {
    let (nodes, scripted) = nodes(5);
    scripted[0].plan(Verb::Extend, [after(0, Reply::Failed(NodeErrorKind::Down.into()))]);
    scripted[1..3].iter().for_each(|node| node.plan(Verb::Extend, [after(0, Reply::Missing)]));
    scripted[3].plan(Verb::Extend, [after(20, Reply::Missing)]);
    scripted[4].plan(Verb::Extend, [None]);
    let begun = SystemClock.now();
    assert!(matches!(extended(&nodes).await, Err(ExtendFailure::MajorityGone(_))));
    assert_eq!(SystemClock.now() - begun, 20 * MS);
}

#[tokio::test(start_paused = true)]
async fn g6_a_renewal_stops_waiting_at_the_old_deadline() {
    let (nodes, scripted) = nodes(3);
    scripted.iter().for_each(|node| node.plan(Verb::Extend, [after(20, KEPT)]));
    let begun = SystemClock.now();
    let (lock_value, unknown) = (lock_value(), unknown());
    let kept = extend_round(
        &nodes,
        &spec(),
        &lock_value,
        &unknown,
        begun,
        begun + 10 * MS,
        NodeSet::EMPTY,
    )
    .await;
    assert!(matches!(kept, Err(ExtendFailure::NoQuorum(_))));
    assert_eq!(SystemClock.now() - begun, 10 * MS);
}

#[tokio::test(start_paused = true)]
async fn a_renewal_does_not_wait_for_a_data_check_that_it_does_not_need() {
    let checked = |has_data| (after(0, KEPT), has_data);
    let timely = || (after(0, Reply::Kept { found: 100 * MS }), None);
    for (replies, expected) in [
        ([timely(), timely(), checked(None)], (0, true)),
        ([(fails(NodeErrorKind::Down), None), checked(Some(false)), checked(None)], (0, false)),
        (
            [checked(None), (after(0, Reply::Missing), None), (after(0, Reply::Missing), None)],
            (0, false),
        ),
    ] {
        let (nodes, scripted) = nodes(3);
        for (node, (reply, has_data)) in scripted.iter().zip(replies) {
            node.plan(Verb::Extend, [reply]);
            *lock(&node.has_data) = has_data;
        }
        let now = SystemClock.now();
        let (took, outcome) = timed(extend_round(
            &nodes,
            &spec(),
            &lock_value(),
            &unknown(),
            now,
            now + 100 * MS,
            nodes.all(),
        ))
        .await;
        assert_eq!((took, outcome.is_ok()), expected, "expected: {expected:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_overdue_renewal_repeats_its_data_checks_without_waiting_for_more_replies() {
    let (nodes, scripted) = nodes(3);
    *lock(&scripted[0].has_data) = None;
    scripted[2].plan(Verb::Extend, [None]);
    let (value, now) = (lock_value(), SystemClock.now());
    let mut round =
        Round::begin(&nodes, spec(), &value, &unknown(), now, now + 100 * MS, NodeSet::EMPTY);
    round.count().await;
    *lock(&scripted[0].has_data) = Some(true);
    round.timeout = round.old_deadline;
    assert_eq!(timed(round.count()).await.0, 0);
    assert!(round.close().1.is_ok());
}

mod repair {
    use super::*;
    use crate::lock::scripted::KEPT;
    use crate::lock::scripted::after;
    use crate::lock::scripted::lock_value;
    use crate::lock::scripted::nodes;
    use crate::lock::scripted::spec;
    use crate::observe::EventSink;
    use crate::observe::Observer;
    use crate::quorum::verdict::NodeSet;
    use crate::runtime::clock::Clock;
    use crate::runtime::clock::SystemClock;
    use crate::runtime::lock;
    use crate::runtime::spawner::Spawner;
    use futures::future::BoxFuture;
    use std::sync::Mutex;
    use std::time::Duration;

    /// Runs a successful renewal on nodes that have no baselines.
    async fn extended(nodes: &Arc<Nodes>) -> Extended {
        let unknown = unknown();
        let now = SystemClock.now();
        let old = saturating_add(now, 900 * MS);
        extend_round(nodes, &spec(), &lock_value(), &unknown, now, old, NodeSet::EMPTY)
            .await
            .expect("a quorum should grant the renewal")
    }

    #[tokio::test(start_paused = true)]
    async fn g6_a_repair_requires_a_confirmed_majority_and_skips_late_replies() {
        let (nodes, scripted) = nodes(5);
        scripted[0].plan(Verb::Extend, [after(0, Reply::Missing)]);
        scripted[4].plan(Verb::Extend, [after(300, Reply::Missing)]);
        let (kept, lock_value) = (extended(&nodes).await, lock_value());
        assert!(scripted.iter().all(|node| !node.asked().contains(&Verb::Repair)));
        repair(&nodes, &spec(), &lock_value, kept);
        assert!(scripted[0].asked().contains(&Verb::Repair));
        assert!(!lock_value.has_gaps());
        tokio::time::sleep(301 * MS).await;
        assert!((1..5).all(|i| !scripted[i].asked().contains(&Verb::Repair)));
        assert_eq!(
            lock_value.take_gaps(),
            NodeSet::EMPTY.with(4),
            "the late node should be left for the next renewal"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn late_replies_to_a_renewal_do_not_count_as_an_operation_in_progress() {
        let (nodes, scripted) = nodes(5);
        scripted[4].plan(Verb::Extend, [after(300, KEPT)]);
        let kept = extended(&nodes).await;
        repair(&nodes, &spec(), &lock_value(), kept);
        // The renewal no longer counts, so this is the only operation in progress.
        nodes.connection_task.begin_operation();
        nodes.connection_task.begin_iteration();
        assert!(!nodes.connection_task.defers_write(|| true, std::task::Waker::noop()));
        nodes.connection_task.begin_operation();
        nodes.connection_task.begin_iteration();
        assert!(
            nodes.connection_task.defers_write(|| true, std::task::Waker::noop()),
            "a write should be deferred with two operations in progress"
        );
    }

    /// Renews a lock with known gaps. Returns the nodes to repair and how long the renewal took.
    async fn extend_with_gaps(
        plans: [Option<(Duration, Reply)>; 5],
        gaps: NodeSet,
    ) -> (NodeSet, Duration) {
        let (nodes, scripted) = nodes(5);
        for (node, plan) in scripted.iter().zip(plans) {
            node.plan(Verb::Extend, [plan]);
        }
        let unknown = unknown();
        let now = SystemClock.now();
        let kept = extend_round(
            &nodes,
            &spec(),
            &lock_value(),
            &unknown,
            now,
            saturating_add(now, 900 * MS),
            gaps,
        )
        .await;
        (
            kept.expect("a quorum should grant the renewal").missing,
            SystemClock.now().saturating_duration_since(now),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn a_renewal_waits_for_replies_from_known_gaps() {
        let kept = || after(0, KEPT);
        let slow = || [kept(), kept(), kept(), after(20, Reply::Missing), None];
        let four = NodeSet::EMPTY.with(3);
        assert_eq!(
            extend_with_gaps(slow(), NodeSet::EMPTY).await,
            (NodeSet::EMPTY, Duration::ZERO)
        );
        assert_eq!(extend_with_gaps(slow(), four).await, (four, 20 * MS));
        assert_eq!(
            extend_with_gaps(slow(), four.with(4)).await,
            (four.with(4), 50 * MS),
            "the wait should end at the request timeout, and both nodes should be repaired"
        );
    }

    /// A spawner that panics instead of starting a task.
    #[derive(Debug)]
    struct NoTasks;

    impl Spawner for NoTasks {
        fn spawn(&self, _: BoxFuture<'static, ()>) {
            panic!("a task was started");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_reply_needs_no_task_and_does_not_keep_the_nodes_alive() {
        let (nodes, scripted) = nodes(5);
        scripted[4].plan(Verb::Extend, [after(300, Reply::Missing)]);
        let nodes =
            Arc::new(Nodes { spawner: Arc::new(NoTasks), ..Arc::into_inner(nodes).unwrap() });
        let kept = extended(&nodes).await;
        repair(&nodes, &spec(), &lock_value(), kept);
        assert!(
            Arc::into_inner(nodes).is_some(),
            "an outstanding reply should not keep the nodes alive"
        );
        tokio::time::sleep(301 * MS).await;
        assert_eq!(scripted[4].asked(), [Verb::Extend]);
    }

    /// An observer that records each repaired node and then panics.
    #[derive(Debug, Default)]
    struct Panics(Mutex<Vec<String>>);

    impl Observer for Panics {
        fn observe(&self, event: &Event) {
            if let Event::Repaired { node, .. } = event {
                lock(&self.0).push(node.to_string());
                panic!("deliberate panic");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_panicking_observer_does_not_stop_other_repairs() {
        let (nodes, scripted) = nodes(5);
        scripted[..2].iter().for_each(|node| node.plan(Verb::Extend, [after(0, Reply::Missing)]));
        let reported = Arc::<Panics>::default();
        let events = EventSink::new(Arc::clone(&reported) as Arc<dyn Observer>);
        let nodes = Arc::new(Nodes { events, ..Arc::into_inner(nodes).unwrap() });
        let kept = extended(&nodes).await;
        // The panic must not reach the task that reads the replies.
        repair(&nodes, &spec(), &lock_value(), kept);
        assert_eq!(*lock(&reported.0), ["node-0", "node-1"]);
    }
}
