//! Runs the listing of "Drop duplicate requests" in `docs/library.md`.

use std::future::pending;
use std::time::Duration;

use futures::FutureExt;
use quorlock::{JobOutcome, Redlock};
use quorlock_testkit::embedded::ClockJump;
use quorlock_testkit::manual_page;
use tokio::time::{sleep, timeout};

use crate::support::embedded::{client, cut};
use crate::support::{MINUTE, MS, TTL, pipes};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Returns the HTTP status for one delivery of an event. The sender retries after a 503.
async fn receive(
    redlock: &Redlock,
    event_id: &str,
    process: impl Future<Output = Result<(), BoxError>>,
) -> u16 {
    let request = redlock
        .lock(format!("webhook:{event_id}"))
        // Do not keep the sender waiting for another delivery, or for a quarantine.
        .wait_for(Duration::ZERO)
        // This must cover the time for which the sender retries.
        .remember_for(Duration::from_hours(72));
    let outcome = request.run_job("processed", process).await;
    match outcome.map_err(BoxError::from).and_then(JobOutcome::into_result) {
        Ok(_) => 200,
        Err(error) => {
            eprintln!("event {event_id:?} is not acknowledged: {error}");
            503
        }
    }
}

#[test]
fn this_file_has_the_listing_of_the_page() {
    let (_, listing) = manual_page("library.md").split_once("/// Returns the HTTP status").unwrap();
    let (listing, _) = listing.split_once("```").unwrap();
    assert!(include_str!("webhooks.rs").contains(listing));
}

/// Delivers the event `a`, and returns the status and whether the event was processed.
async fn deliver(redlock: &Redlock, result: Result<(), &str>) -> (u16, bool) {
    let mut is_processed = false;
    let process = async {
        is_processed = true;
        Ok(result?)
    };
    (receive(redlock, "a", process).await, is_processed)
}

#[tokio::test(start_paused = true)]
async fn a_redelivery_runs_after_a_failure_and_is_skipped_for_three_days_after_a_success() {
    let (nodes, _net, builder) = pipes(1);
    let redlock = builder.build().unwrap();
    assert_eq!(deliver(&redlock, Err("the database is down")).await, (503, true));
    assert_eq!(deliver(&redlock, Ok(())).await, (200, true));
    nodes[0].jump_clock(Duration::from_hours(72) - MINUTE, ClockJump::Forward);
    assert_eq!(deliver(&redlock, Ok(())).await, (200, false));
    nodes[0].jump_clock(2 * MINUTE, ClockJump::Forward);
    assert_eq!(deliver(&redlock, Ok(())).await, (200, true));
}

#[tokio::test(start_paused = true)]
async fn a_redelivery_is_not_acknowledged_during_the_first_and_runs_after_its_crash() {
    let (nodes, net, builder) = pipes(1);
    let first = builder.build().unwrap();
    let (other, _net) = client(&nodes, Duration::ZERO).await;
    let mut in_progress = receive(&first, "a", pending()).boxed();
    timeout(MINUTE, &mut in_progress).await.unwrap_err();
    for redlock in [&first, &other] {
        assert_eq!(timeout(100 * MS, deliver(redlock, Ok(()))).await, Ok((503, false)));
    }
    cut(&net, &nodes[0]);
    sleep(TTL + MS).await;
    assert_eq!(deliver(&other, Ok(())).await, (200, true));
}
