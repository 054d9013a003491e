//! Faults that pass: what a node refuses after it has accepted a handle is waited for, and what it
//! has never accepted is not.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use quorlock::{Builder, Error, Event, NodeErrorKind, Redlock};
use quorlock_testkit::embedded::{EmbeddedNode, Mode, PipeNet, Role};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::support::{Events, eventually};

const SECOND: Duration = Duration::from_secs(1);
const TTL: Duration = Duration::from_secs(2);

/// A service with a single node, such as a managed one.
fn single_node<const HANDLES: usize>() -> (EmbeddedNode, [Builder; HANDLES]) {
    let node = EmbeddedNode::pipe("node".to_owned());
    EmbeddedNode::bootstrap(std::slice::from_ref(&node), TTL);
    node.set_max_memory(1 << 20);
    node.set_password(Some("first"));
    let url = node.url().replace("redis://", "redis://:first@");
    let net = Arc::new(PipeNet::new([node.clone()]));
    let builder = |()| {
        let builder = Redlock::builder([&url]).ttl(TTL).max_ttl(TTL).durable_nodes();
        builder.refuse_evicting_nodes().connector(net.clone())
    };
    (node, [(); HANDLES].map(builder))
}

/// Ends its connections, so that clients have to log in again.
fn reconnect(node: &EmbeddedNode) {
    node.crash_intact();
    node.restart().expect("a node without a port needs none");
}

type Change = fn(&EmbeddedNode);

const FAULTS: [(NodeErrorKind, Change, Change); 5] = [
    (
        NodeErrorKind::Misconfigured,
        |node| node.fail_with(Some("NOPERM no right to anything".to_owned())),
        |node| node.fail_with(None),
    ),
    (
        NodeErrorKind::Replica,
        |node| node.set_role(Role::Replica),
        |node| node.set_role(Role::Master),
    ),
    (
        NodeErrorKind::Misconfigured,
        |node| {
            node.set_password(Some("second"));
            reconnect(node);
        },
        |node| node.set_password(Some("first")),
    ),
    (
        NodeErrorKind::Cluster,
        |node| {
            node.set_mode(Mode::Cluster);
            reconnect(node);
        },
        |node| {
            node.set_mode(Mode::Standalone);
            reconnect(node);
        },
    ),
    (
        NodeErrorKind::MayEvict,
        |node| {
            node.set_eviction_policy("volatile-lru");
            reconnect(node);
        },
        |node| node.set_eviction_policy("noeviction"),
    ),
];

fn is_for(error: &Error, kind: NodeErrorKind) -> bool {
    matches!(error, Error::NoQuorum { failures, .. } if failures.iter().all(|it| it.kind() == kind))
}

/// Until the handle knows of the fault.
async fn refused(redlock: &Redlock, kind: NodeErrorKind) {
    let outcome = async || redlock.try_lock("other").await;
    eventually("it is refused", async || outcome().await.is_err_and(|it| is_for(&it, kind))).await;
}

#[tokio::test(start_paused = true)]
async fn what_a_node_refuses_after_it_has_accepted_the_handle_is_waited_for() {
    for (kind, change, back) in FAULTS {
        let (node, [builder]) = single_node();
        let redlock = builder.build().unwrap();
        redlock.lock("a").await.unwrap().release().await.unwrap();
        change(&node);
        refused(&redlock, kind).await;

        let begun = Instant::now();
        let error = redlock.lock("a").wait_for(5 * SECOND).await.unwrap_err();
        assert!(begun.elapsed() >= 5 * SECOND, "{kind:?}: {:?}", begun.elapsed());
        assert!(is_for(&error, kind) && error.is_worth_retrying(), "{kind:?}: {error}");

        let mended = async {
            sleep(5 * SECOND).await;
            back(&node);
        };
        let waiting = async { redlock.lock("a").wait_for(25 * SECOND).await };
        let ((), guard) = tokio::join!(mended, waiting);
        drop(guard.unwrap_or_else(|error| panic!("{kind:?}: {error}")));
    }
}

#[tokio::test(start_paused = true)]
async fn what_a_node_has_never_accepted_is_told_at_once_unless_it_is_a_replica() {
    for (kind, change, back) in FAULTS {
        let (node, [builder]) = single_node();
        change(&node);
        let redlock = builder.build().unwrap();
        let begun = Instant::now();
        let error = redlock.lock("a").wait_for(25 * SECOND).await.unwrap_err();
        let is_waited_for = kind == NodeErrorKind::Replica;
        assert_eq!(begun.elapsed() >= 25 * SECOND, is_waited_for, "{kind:?}: {error}");
        assert!(is_for(&error, kind), "{kind:?}: {error}");
        assert_eq!(error.is_worth_retrying(), is_waited_for, "{kind:?}: {error}");
        back(&node);
        eventually("it is used", async || redlock.try_lock("a").await.is_ok()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn candidates_go_on_through_every_fault_that_passes() {
    for (kind, change, back) in FAULTS {
        let (node, [one, other]) = single_node();
        let (events, leader) = (Events::default(), Arc::new(Semaphore::new(1)));
        let candidates = [one, other].map(|builder| {
            let (redlock, leader) =
                (builder.observer(events.clone()).build().unwrap(), Arc::clone(&leader));
            tokio::spawn(async move {
                let work = async |_| {
                    let _leads = leader.try_acquire().expect("there is one leader at a time");
                    pending::<()>().await;
                };
                redlock.lead("a", work).await
            })
        });
        eventually("one leads", async || leader.available_permits() == 0).await;
        change(&node);
        sleep(60 * SECOND).await;
        let reported = |event: &Event| match event {
            Event::NodeRefused { error, .. } | Event::NodeDown { error, .. } => {
                error.kind() == kind
            }
            Event::AcquireFailed { failures, .. } => failures.iter().any(|it| it.kind() == kind),
            _ => false,
        };
        assert!(events.count(reported) > 0, "{kind:?}: {:?}", events.all());
        back(&node);
        eventually("one leads again", async || leader.available_permits() == 0).await;
        assert!(candidates.iter().all(|it| !it.is_finished()), "{kind:?}");
        candidates.iter().for_each(JoinHandle::abort);
    }
}
