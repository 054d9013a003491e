//! Tests each threshold of an overload, just below and above its value.

use super::Decision::{Poll, Queue, ReportAndPoll};
use super::*;
use crate::runtime::clock::{Clock, SystemClock};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const USUAL: Duration = Duration::from_millis(5);

/// A handle with eight contended locks, whose attempts have so far taken [`USUAL`].
struct Handle {
    detector: Detector,
    situation: Situation,
    now: Instant,
    /// For how long the call that asks has been the oldest.
    turn: Duration,
}

impl Handle {
    fn new() -> Self {
        let now = SystemClock.now() + 60 * SECOND;
        let situation =
            Situation { average: USUAL, contended_locks: 8, time_limit: 500 * MS, turn_began: now };
        let mut detector = Detector::default();
        detector.note_attempt(USUAL, USUAL, now);
        Self { detector, situation, now, turn: Duration::ZERO }
    }

    /// Decides after an attempt whose duration and average both have this delay.
    fn delayed_by(&mut self, millis: u32) -> Decision {
        let round_trip = 2 * USUAL + millis * MS;
        self.after_attempt(round_trip, round_trip)
    }

    fn after_attempt(&mut self, took: Duration, average: Duration) -> Decision {
        self.detector.note_attempt(took, average, self.now);
        let situation = Situation { average, turn_began: self.now - self.turn, ..self.situation };
        self.detector.decide(situation, self.now)
    }
}

#[test]
fn an_overload_begins_above_100_ms_or_half_the_request_timeout() {
    for (time_limit, delay, expected) in
        [(500, 100, Queue), (500, 101, ReportAndPoll), (100, 50, Queue), (100, 51, ReportAndPoll)]
    {
        let mut handle = Handle::new();
        handle.situation.time_limit = time_limit * MS;
        assert_eq!(handle.delayed_by(delay), expected, "{time_limit} {delay}");
    }
}

#[test]
fn an_overload_needs_eight_contended_locks() {
    let mut handle = Handle::new();
    handle.situation.contended_locks = 7;
    assert_eq!(handle.delayed_by(400), Queue);
    handle.situation.contended_locks = 8;
    assert_eq!(handle.delayed_by(400), ReportAndPoll);
}

#[test]
fn neither_one_slow_attempt_nor_a_stale_average_begins_an_overload() {
    assert_eq!(Handle::new().after_attempt(400 * MS, 60 * MS), Queue);
    assert_eq!(Handle::new().after_attempt(USUAL, 400 * MS), Queue);
}

#[test]
fn calls_poll_only_above_20_ms_and_the_overload_is_reported_once() {
    let mut handle = Handle::new();
    let decisions = [400, 400, 21, 20, 21, 400].map(|delay| handle.delayed_by(delay));
    assert_eq!(decisions, [ReportAndPoll, Poll, Poll, Queue, Poll, Poll]);
}

#[test]
fn the_latest_severe_delay_is_remembered_for_30_seconds() {
    let mut handle = Handle::new();
    handle.delayed_by(400);
    handle.now += 20 * SECOND;
    handle.delayed_by(400);
    handle.now += 30 * SECOND - MS;
    assert_eq!(handle.delayed_by(50), Poll);
    handle.now += MS;
    assert_eq!(handle.delayed_by(50), Queue);
    assert_eq!(handle.delayed_by(400), ReportAndPoll);
}

#[test]
fn a_call_polls_for_the_first_30_seconds_of_its_turn() {
    let mut handle = Handle::new();
    handle.turn = 30 * SECOND;
    assert_eq!(handle.delayed_by(400), Queue);
    handle.turn -= MS;
    assert_eq!(handle.delayed_by(400), ReportAndPoll);
}

#[test]
fn a_lasting_delay_becomes_usual_after_five_minutes() {
    let mut handle = Handle::new();
    for second in 1..=400 {
        handle.now += SECOND;
        assert_eq!(handle.delayed_by(150) == Queue, second >= 300, "{second}");
    }
}

#[test]
fn an_idle_handle_remembers_its_usual_round_trip() {
    let mut handle = Handle::new();
    handle.now += 86_400 * SECOND;
    assert_eq!(handle.delayed_by(400), ReportAndPoll);
}

#[test]
fn a_slow_first_attempt_does_not_become_the_usual_round_trip() {
    let mut handle = Handle { detector: Detector::default(), ..Handle::new() };
    assert_eq!(handle.delayed_by(400), Queue);
    handle.after_attempt(USUAL, USUAL);
    assert_eq!(handle.delayed_by(400), ReportAndPoll);
}

#[test]
fn an_early_pause_follows_the_round_trip_up_to_225_ms() {
    for (round_trip, was_denied, random, expected) in [
        (20, false, 0.0, 10),
        (20, true, 0.0, 30),
        (20, true, 1.0, 90),
        (400, false, 1.0, 75),
        (400, true, 1.0, 225),
        (0, true, 0.5, 3),
    ] {
        let pause = pause(round_trip * MS, was_denied, Duration::ZERO, 1, random);
        assert_eq!(pause, expected * MS, "{round_trip} {was_denied} {random}");
    }
}

#[test]
fn a_pause_grows_with_the_wait_up_to_975_ms() {
    for (waited, locks, random, expected) in [
        (200, 1, 0.5, 60),
        (1_000, 1, 0.5, 250),
        (2_600, 1, 0.5, 650),
        (29_000, 1, 0.0, 325),
        (29_000, 1, 1.0, 975),
        (29_000, 2, 0.5, 325),
        (29_000, 64, 0.5, 60),
    ] {
        let pause = pause(20 * MS, true, waited * MS, locks, random);
        assert_eq!(pause, expected * MS, "{waited} {locks} {random}");
    }
}
