//! Tests of `wait/timing.rs`.

use crate::runtime::clock::{Clock, SystemClock, saturating_add};

use super::*;

const MS: Duration = Duration::from_millis(1);

fn holder(number: u8) -> HolderId {
    HolderId::from_value(&[number; 69])
}

/// A handle that acquired the lock at `now`, after it had seen `rivals` others hold it.
fn after(rivals: u8, now: Instant) -> Contention {
    let mut contention = Contention::default();
    (0..rivals).for_each(|rival| contention.note_held(Some(holder(rival)), Notified::NotYet));
    contention.note_acquired(now);
    contention
}

#[test]
fn a_handle_backs_off_after_its_turn_for_each_holder_that_it_saw() {
    let now = SystemClock.now();
    let mut contention = after(3, now);
    assert!(contention.is_expected(saturating_add(now, 5 * MS), MS));
    assert_eq!(contention.back_off(saturating_add(now, 5 * MS), MS), 3 * MS);
    let another = || Some(holder(9));
    contention.note_held(None, Notified::Yes);
    assert_eq!(
        contention.back_off(saturating_add(now, 9 * MS), MS),
        3 * MS,
        "this handle holds it"
    );
    contention.note_held(another(), Notified::NotYet);
    assert_eq!(
        contention.back_off(saturating_add(now, 9 * MS), MS),
        2 * MS,
        "another client had it"
    );
    contention.note_held(another(), Notified::NotYet);
    assert_eq!(contention.back_off(now, MS), 2 * MS, "it still has");
    (0..5).for_each(|_| contention.note_held(another(), Notified::Yes));
    assert_eq!(contention.back_off(now, MS), Duration::ZERO);
}

#[test]
fn a_holder_is_counted_once_whatever_the_secret_of_its_lock() {
    let now = SystemClock.now();
    let value = |secret: u8| [&[b'a'; 36][..], &[secret; 33]].concat();
    let mut contention = Contention::default();
    (0..9).for_each(|secret| {
        contention.note_held(Some(HolderId::from_value(&value(secret))), Notified::NotYet)
    });
    contention.note_acquired(now);
    assert_eq!(contention.back_off(saturating_add(now, 5 * MS), MS), MS);
    assert_eq!(HolderId::from_value(b"short"), HolderId::from_value(b"short"));
}

#[test]
fn after_a_hold_shorter_than_a_slot_there_is_no_back_off() {
    let now = SystemClock.now();
    let mut contention = after(3, now);
    assert!(!contention.is_expected(now, MS) && !contention.is_over(now));
    assert_eq!(contention.back_off(now, MS), Duration::ZERO);
    assert_eq!(
        contention.back_off(saturating_add(now, MS), MS),
        3 * MS,
        "the next call of the handle"
    );
}

#[test]
fn each_collision_adds_random_slots_up_to_the_number_of_competitors() {
    let now = SystemClock.now();
    let places = |rivals: u8, units: [f64; 5]| {
        let mut contention = Contention::default();
        (0..rivals).for_each(|rival| contention.note_held(Some(holder(rival)), Notified::NotYet));
        units.map(|unit| {
            contention.note_denied();
            contention.note_free(unit);
            contention.note_free(0.99);
            contention.back_off(now, MS)
        })
    };
    let slots = |slots: [u32; 5]| slots.map(|slots| slots * MS);
    assert_eq!(places(9, [0.0, 0.99, 0.99, 0.99, 0.99]), slots([0, 3, 10, 17, 24]));
    assert_eq!(places(3, [0.99; 5]), slots([1, 3, 5, 7, 9]));
    assert_eq!(places(0, [0.99, 0.0, 0.49, 0.5, 0.99]), slots([1, 1, 1, 2, 3]));
}

#[test]
fn back_off_is_bounded() {
    let (now, mut contention) = (SystemClock.now(), Contention::default());
    for _ in 0..100 {
        contention.note_denied();
        contention.note_free(0.99);
    }
    assert_eq!(contention.back_off(now, MS), MAX_SLOTS * MS);
    let mut crowded = after(255, now);
    assert_eq!(crowded.back_off(saturating_add(now, MS), MS), MAX_SLOTS * MS);
}

#[test]
fn competitors_that_are_not_seen_are_forgotten() {
    let now = SystemClock.now();
    let mut contention = after(8, now);
    let mut expected = Vec::new();
    while !contention.is_over(now) {
        expected.push(contention.competitors.expected);
        contention.note_acquired(now);
    }
    assert_eq!(expected[..4], [8, 4, 2, 1]);
    assert_eq!(expected.len(), CALM as usize);
    assert!(after(8, now).is_over(saturating_add(now, MEMORY)), "long ago");
    assert!(!after(8, now).is_expected(saturating_add(now, MEMORY), MS));
    let mut fewer = after(9, now);
    fewer.note_held(Some(holder(1)), Notified::NotYet);
    fewer.note_acquired(now);
    assert_eq!(fewer.competitors.expected, 7, "down slowly");
}

/// Handles that hold for ten slots each: how often each gets the lock, and how many slots it is
/// free in between.
fn compete(handles: usize, holds: usize) -> (Vec<usize>, usize) {
    let (start, slot) = (SystemClock.now(), MS);
    let mut all: Vec<_> = (0..handles).map(|_| Contention::default()).collect();
    let (mut counts, mut idle, mut now) = (vec![0; handles], 0, start);
    let mut dice = (0..)
        .map(|draw: u32| f64::from(draw.wrapping_mul(2_654_435_761) >> 8) / f64::from(1 << 24));
    for _ in 0..holds {
        let winner = loop {
            let places: Vec<_> =
                all.iter_mut().map(|one| one.back_off(now, slot).as_millis()).collect();
            let least = *places.iter().min().unwrap();
            let asking: Vec<_> = (0..handles).filter(|i| places[*i] == least).collect();
            now = saturating_add(now, slot * u32::try_from(least).unwrap());
            idle += usize::try_from(least).unwrap();
            // One of up to three gets a majority in most cases, and none of more.
            let winner =
                (asking.len() <= 3).then(|| asking[counts.iter().sum::<usize>() % asking.len()]);
            for index in asking.iter().filter(|index| Some(**index) != winner) {
                all[*index].note_denied();
            }
            if let Some(winner) = winner {
                all[winner].note_acquired(now);
                counts[winner] += 1;
                break winner;
            }
            now = saturating_add(now, slot / 2);
            for index in asking {
                all[index].note_free(dice.next().unwrap());
            }
        };
        now = saturating_add(now, 10 * slot);
        for (_, one) in all.iter_mut().enumerate().filter(|(index, _)| *index != winner) {
            let notified = if one.is_denied { Notified::NotYet } else { Notified::Yes };
            one.note_held(Some(holder(u8::try_from(winner).unwrap())), notified);
            one.note_free(dice.next().unwrap());
        }
    }
    (counts, idle)
}

#[test]
fn two_handles_take_turns_and_many_all_get_the_lock() {
    let (counts, idle) = compete(2, 100);
    assert!(counts.iter().all(|count| (45..=55).contains(count)), "{counts:?}");
    assert!(idle < 20, "{idle}");
    let (counts, idle) = compete(32, 3_200);
    assert!(counts.iter().all(|count| (40..=200).contains(count)), "{counts:?}");
    assert!(idle < 3_200, "{idle} slots free in 3,200 holds");
}

#[test]
fn a_limit_outlasts_what_ends_before_it() {
    let now = SystemClock.now();
    let mut wait = WaitLimit::new(now, Some(100 * MS));
    assert!(wait.outlasts(99 * MS, now) && !wait.outlasts(100 * MS, now));
    assert!(!wait.outlasts(60 * MS, saturating_add(now, 50 * MS)));
    let mut unlimited = WaitLimit::new(now, None);
    assert!(!unlimited.outlasts(NO_QUORUM_LIMIT, now));
    assert!(
        !unlimited.outlasts(NO_QUORUM_LIMIT - MS, saturating_add(now, MS)),
        "since the first failure"
    );
}

#[test]
fn a_lock_that_is_held_is_waited_for_without_end_unless_the_caller_sets_one() {
    let start = SystemClock.now();
    let day = Duration::from_secs(86_400);
    let retry = |millis: u32| Next::RetryAfter(millis * MS);
    assert_eq!(WaitLimit::new(start, None).after_denial(MS, MS, start + day), retry(1));
    let mut limited = WaitLimit::new(start, Some(10 * MS));
    assert_eq!(limited.after_denial(3 * MS, 2 * MS, start + 2 * MS), retry(3));
    assert_eq!(limited.after_denial(3 * MS, 2 * MS, start + 7 * MS), retry(1));
    let give_up = |after: u32| Next::GiveUpAfter(after * MS);
    assert_eq!(limited.after_denial(3 * MS, 2 * MS, start + 8 * MS), give_up(2));
    assert_eq!(limited.after_denial(3 * MS, 2 * MS, start + 11 * MS), give_up(0));
}

#[test]
fn failures_in_a_row_end_the_wait_and_a_denial_starts_them_anew() {
    let start = SystemClock.now();
    let mut wait = WaitLimit::new(start, None);
    let half = NO_QUORUM_LIMIT / 2;
    assert_eq!(wait.after_failure(MS, MS, start), Next::RetryAfter(MS));
    assert_eq!(wait.after_failure(MS, MS, start + half), Next::RetryAfter(MS));
    assert_eq!(wait.after_denial(MS, MS, start + half), Next::RetryAfter(MS));
    assert_eq!(wait.after_failure(MS, MS, start + NO_QUORUM_LIMIT), Next::RetryAfter(MS));
    let end = start + 2 * NO_QUORUM_LIMIT;
    assert_eq!(wait.after_failure(MS, MS, end), Next::GiveUpAfter(Duration::ZERO));
}

#[test]
fn another_attempt_ends_at_the_limit_of_the_caller() {
    let start = SystemClock.now();
    let wait = WaitLimit::new(start, Some(10 * MS));
    assert_eq!(wait.cut(50 * MS, start + 7 * MS), 3 * MS);
    assert_eq!(wait.cut(2 * MS, start + 7 * MS), 2 * MS);
    assert_eq!(WaitLimit::new(start, None).cut(50 * MS, start), 50 * MS);
    assert_eq!(wait.end(), Some(start + 10 * MS));
}

#[test]
fn the_average_follows_what_is_measured() {
    let round_trip = AverageRoundTrip::default();
    assert_eq!(round_trip.average(), Duration::ZERO);
    round_trip.note(8 * MS, 90 * MS);
    assert_eq!(round_trip.average(), 8 * MS);
    // An eighth of the way to what is measured now.
    round_trip.note(16 * MS, 90 * MS);
    assert_eq!(round_trip.average(), 9 * MS);
    (0..100).for_each(|_| round_trip.note(90 * MS, 90 * MS));
    assert!(round_trip.average() > 80 * MS);
}

#[test]
fn a_process_that_stood_still_does_not_take_that_for_a_round_trip() {
    let round_trip = AverageRoundTrip::default();
    round_trip.note(3_000 * MS, 50 * MS);
    assert_eq!(round_trip.average(), 50 * MS);
}
