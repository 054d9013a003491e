//! Tests when and why a lock ends and how its deadline moves, using tokio's paused clock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use tokio::time::advance;

use crate::error::LostReason;
use crate::lock::hold::lifetime::{Lifetime, LockState};
use crate::lock::scripted::{lock_value, spec};
use crate::observe::EventSink;
use crate::runtime::clock::{Clock, SystemClock};

const MS: Duration = Duration::from_millis(1);

/// Returns a lock for [`spec`] that begins now. Its loss is reported 10 ms before the deadline.
fn lifetime(valid_for: Duration, max_hold: Option<Duration>) -> Lifetime {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let until = clock.now() + valid_for;
    Lifetime::begin(until, max_hold, &spec(), &lock_value(), &clock, &EventSink::default())
}

fn now() -> Instant {
    SystemClock.now()
}

/// Waits for the lock to end, and returns the elapsed time and the reason.
async fn end_of(life: &Lifetime) -> (Duration, LostReason) {
    let begun = now();
    let reason = life.ended().await;
    (now() - begun, reason)
}

#[tokio::test(start_paused = true)]
async fn a_loss_is_reported_before_the_deadline() {
    let life = lifetime(100 * MS, None);
    assert_eq!(end_of(&life).await, (90 * MS, LostReason::Expired));
    assert!(!life.is_valid());
    assert_eq!(life.valid_for(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_loss_is_reported_even_if_the_runtime_has_not_fired_its_timers() {
    for is_renewed in [false, true] {
        let life = lifetime(100 * MS, None);
        let mut ended = Box::pin(life.ended());
        assert_eq!(ended.as_mut().now_or_never(), None);
        if is_renewed {
            assert!(life.move_deadline(now() + 200 * MS));
        }
        // This moves the clock without yielding to the runtime.
        advance(300 * MS).now_or_never();
        assert_eq!(ended.now_or_never(), Some(LostReason::Expired), "renewed: {is_renewed}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_end_of_max_hold_is_reported_five_milliseconds_early() {
    assert_eq!(end_of(&lifetime(100 * MS, Some(60 * MS))).await, (55 * MS, LostReason::MaxHold));
}

#[tokio::test(start_paused = true)]
async fn the_end_of_a_very_short_max_hold_is_reported_halfway() {
    assert_eq!(end_of(&lifetime(100 * MS, Some(8 * MS))).await, (4 * MS, LostReason::MaxHold));
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_ends_before_max_hold_is_reported_as_expired() {
    let life = lifetime(100 * MS, Some(900 * MS));
    assert!(!life.is_at_hold_end());
    assert_eq!(end_of(&life).await, (90 * MS, LostReason::Expired));
}

#[tokio::test(start_paused = true)]
async fn a_renewal_moves_the_deadline_no_further_than_max_hold() {
    let life = lifetime(100 * MS, Some(300 * MS));
    assert_eq!(life.valid_for(), 100 * MS);
    assert!(life.move_deadline(now() + 200 * MS));
    assert_eq!(life.valid_for(), 200 * MS);
    assert!(!life.is_at_hold_end());
    assert!(life.move_deadline(now() + 400 * MS));
    assert_eq!(life.valid_for(), 300 * MS);
    assert!(life.is_at_hold_end());
    assert_eq!(end_of(&life).await, (295 * MS, LostReason::MaxHold));
}

#[tokio::test(start_paused = true)]
async fn a_release_after_the_deadline_reports_why_the_lock_ended() {
    for (max_hold, reason) in [(None, LostReason::Expired), (Some(50 * MS), LostReason::MaxHold)] {
        let life = lifetime(100 * MS, max_hold);
        advance(100 * MS).await;
        assert_eq!(life.end(SystemClock.now()), Err(reason));
        assert_eq!(life.held_until(), None);
    }
    assert_eq!(lifetime(100 * MS, None).end(SystemClock.now()), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_lost_lock_stays_lost_and_its_lock_value_is_retired() {
    let life = lifetime(100 * MS, None);
    life.lose(LostReason::MajorityGone);
    assert!(life.lock_value.is_retired());
    assert!(!life.move_deadline(now() + 200 * MS));
    assert_eq!(end_of(&life).await, (Duration::ZERO, LostReason::MajorityGone));
    assert_eq!(life.end(SystemClock.now()), Err(LostReason::MajorityGone));
}

#[tokio::test(start_paused = true)]
async fn expiry_takes_precedence_over_a_later_reason_for_the_loss() {
    let life = lifetime(10 * MS, None);
    advance(10 * MS).await;
    life.lose(LostReason::MajorityGone);
    assert_eq!(life.ended().await, LostReason::Expired);
}

#[tokio::test(start_paused = true)]
async fn a_loss_reported_late_mentions_that_the_process_was_paused() {
    let in_time = lifetime(100 * MS, None);
    in_time.ended().await;
    assert!(!in_time.lost_error().to_string().contains("paused"), "{}", in_time.lost_error());
    let late = lifetime(100 * MS, None);
    advance(7_090 * MS).await;
    assert_eq!(late.ended().await, LostReason::Expired);
    assert!(
        late.lost_error()
            .to_string()
            .contains("paused until the lock had run out, and for another 7.0s"),
        "{}",
        late.lost_error()
    );
    let ended = lifetime(100 * MS, Some(50 * MS));
    advance(7_090 * MS).await;
    assert_eq!(ended.ended().await, LostReason::MaxHold);
    assert!(!ended.lost_error().to_string().contains("paused"), "{}", ended.lost_error());
}

#[expect(clippy::disallowed_methods, reason = "any instant will do")]
fn at(ms: u64) -> Instant {
    static START: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
    *START.get_or_init(Instant::now) + Duration::from_millis(ms)
}

#[test]
fn a_renewal_before_the_deadline_only_moves_it_forward() {
    let mut state = LockState::Held { until: at(10) };
    assert!(state.move_deadline(at(9), at(20)));
    assert!(state.move_deadline(at(9), at(15)));
    assert_eq!(state, LockState::Held { until: at(20) });
}

#[test]
fn a_renewal_at_or_after_the_deadline_does_not_revive_the_lock() {
    for late in [10, 11] {
        let mut state = LockState::Held { until: at(10) };
        assert!(!state.move_deadline(at(late), at(20)));
        assert!(!state.is_held_at(at(late)));
    }
}

#[test]
fn lost_and_released_are_final() {
    for end in [LockState::Lost(LostReason::Expired), LockState::Released] {
        let mut state = LockState::Held { until: at(10) };
        assert!(state.end(end));
        assert!(!state.move_deadline(at(1), at(20)));
        assert!(!state.end(LockState::Released));
        assert!(!state.is_held_at(at(1)));
        assert_eq!(state, end);
    }
}

#[tokio::test(start_paused = true)]
async fn a_released_lock_is_invalid_at_once_but_its_end_is_reported_after_the_release_is_queued() {
    let life = lifetime(100 * MS, None);
    life.begin_release(now()).unwrap();
    assert!(!life.is_valid());
    let queue_release = async {
        advance(MS).await;
        life.finish_release();
    };
    let (end, ()) = futures::future::join(end_of(&life), queue_release).await;
    assert_eq!(end, (MS, LostReason::Released));
}
