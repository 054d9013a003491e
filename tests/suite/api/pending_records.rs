//! Tests how completion records reach a node that has missed or rejected them.

use std::time::Duration;

use futures::future::join_all;
use quorlock::{JobOutcome, Redlock};
use quorlock_testkit::embedded::{EmbeddedNode, Reply};
use tokio::time::{Instant, sleep};

use crate::support::{MINUTE, pipes};

const SECOND: Duration = Duration::from_secs(1);
const LIFETIME: Duration = Duration::from_secs(20);

/// Starts and ends a fault of one node.
type Fault = [fn(&EmbeddedNode); 2];

const OUTAGE: Fault = [EmbeddedNode::crash_intact, |node| node.restart().expect("it restarts")];
const OUT_OF_MEMORY: Fault = [
    |node| node.override_reply("set", Reply::Error("OOM command not allowed".to_owned())),
    // Overriding an unused command ends the rejections.
    |node| node.override_reply("setnx", Reply::Int(0)),
];

/// Returns three nodes, the first of which has `fault`, and a handle that has connected before.
async fn with_fault([start, _]: Fault) -> (Vec<EmbeddedNode>, Redlock) {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.build().expect("the settings are valid");
    redlock.connect().await.expect("the handle is open");
    start(&nodes[0]);
    (nodes, redlock)
}

/// Returns whether the job has run, instead of being skipped.
async fn runs(redlock: &Redlock, name: &str, lifetime: Duration) -> bool {
    let job = redlock.lock(name).remember_for(lifetime).run_job("1", async { Ok::<_, ()>(()) });
    matches!(job.await.expect("a quorum is available"), JobOutcome::Succeeded(()))
}

fn records(node: &EmbeddedNode) -> usize {
    node.keys().iter().filter(|key| key.starts_with("quorlock:done:job")).count()
}

#[tokio::test(start_paused = true)]
async fn g9_a_late_record_does_not_skip_a_run_that_is_due_again() {
    for (name, fault) in [("outage", OUTAGE), ("out of memory", OUT_OF_MEMORY)] {
        for (length, is_delivered) in [(10 * SECOND, true), (LIFETIME + SECOND, false)] {
            let (nodes, redlock) = with_fault(fault).await;
            assert!(runs(&redlock, "job", LIFETIME).await);
            sleep(length).await;
            fault[1](&nodes[0]);
            sleep(5 * SECOND).await;
            assert_eq!(records(&nodes[0]) == 1, is_delivered, "{name} for {length:?}");
            sleep((LIFETIME - 4 * SECOND).saturating_sub(length)).await;
            assert!(runs(&redlock, "job", LIFETIME).await, "{name} for {length:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn closing_does_not_wait_for_a_record_beyond_its_lifetime() {
    let (_nodes, redlock) = with_fault(OUT_OF_MEMORY).await;
    assert!(runs(&redlock, "job", LIFETIME).await);
    let started = Instant::now();
    redlock.close(5 * MINUTE).await.unwrap();
    assert!(started.elapsed() < LIFETIME + SECOND, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn g7_the_rate_of_resends_does_not_grow_with_the_backlog() {
    // At the usual delay, these would be resent 1,500 times per second.
    const RECORDS: usize = 800;
    let (nodes, redlock) = with_fault(OUT_OF_MEMORY).await;
    let job = async |number| runs(&redlock, &format!("job{number}"), 60 * MINUTE).await;
    assert!(join_all((0..RECORDS).map(job)).await.into_iter().all(|has_run| has_run));
    sleep(2 * SECOND).await;
    let before = nodes[0].commands();
    sleep(2 * SECOND).await;
    let rate = (nodes[0].commands() - before) / 2;
    assert!((400..=510).contains(&rate), "{rate} commands per second");

    OUT_OF_MEMORY[1](&nodes[0]);
    sleep(5 * SECOND).await;
    assert_eq!(records(&nodes[0]), RECORDS);
}
