//! Tests the order of a handle's waiting calls, and how long the handle remembers contention.

use futures::FutureExt;

use super::*;
use crate::runtime::clock::{Clock, SystemClock};

const MS: Duration = Duration::from_millis(1);

fn locks(name: &str) -> [Keys; 1] {
    [Keys::parse(name.into(), "").unwrap()]
}

fn join<'a>(queues: &'a LocalQueues, access: Access, started: Instant) -> LocalEntry<'a> {
    queues.join(QueueId::new(&locks("a")), 1, access, started, started)
}

fn is_woken(entry: &LocalEntry<'_>) -> bool {
    entry.changed().now_or_never().is_some()
}

#[test]
fn the_call_that_began_first_is_first_and_wakes_only_its_successor() {
    let (queues, now) = (LocalQueues::default(), SystemClock.now());
    let [two, three] = [2, 3].map(|ms| join(&queues, Access::Exclusive, now + ms * MS));
    assert_eq!(two.refresh(now), Turn::Oldest);
    let one = join(&queues, Access::Exclusive, now);
    assert_eq!([&one, &two, &three].map(is_woken), [false, true, false], "`two` was displaced");
    assert_eq!(two.refresh(now), Turn::Behind { until: now + ENTRY_TTL });
    drop(one);
    assert_eq!([&two, &three].map(is_woken), [true, false]);
    drop((two, three));
    assert!(!queues.is_used.load(Ordering::Relaxed));
}

#[test]
fn calls_that_are_not_polled_expire_together_and_regain_their_position() {
    let (queues, now) = (LocalQueues::default(), SystemClock.now());
    let [stuck, _also_stuck, next, last] = [(); 4].map(|()| join(&queues, Access::Exclusive, now));
    assert_eq!(next.refresh(now + ENTRY_TTL - MS), Turn::Behind { until: now + ENTRY_TTL });
    assert!(matches!(last.refresh(now + ENTRY_TTL), Turn::Behind { .. }));
    assert!(is_woken(&next));
    assert_eq!(next.refresh(now + ENTRY_TTL), Turn::Oldest);
    assert_eq!(stuck.refresh(now + ENTRY_TTL), Turn::Oldest);
}

#[test]
fn readers_are_admitted_once_and_only_up_to_the_first_writer() {
    use Access::{Exclusive, Shared};
    let (queues, now) = (LocalQueues::default(), SystemClock.now());
    let all = [Shared, Shared, Exclusive, Shared].map(|access| join(&queues, access, now));
    let admitted = || all.each_ref().map(|entry| entry.refresh(now) == Turn::Admitted);
    all[0].admit_readers(Admit::Adjacent);
    assert_eq!(admitted(), [false, true, false, false]);
    assert_eq!(admitted(), [false; 4]);
    all[0].admit_readers(Admit::All);
    assert_eq!(admitted(), [false, true, false, true]);
}

#[test]
fn contention_is_remembered_until_it_expires_or_a_call_finds_none() {
    let (queues, now) = (LocalQueues::default(), SystemClock.now());
    queues.receive(0, Notice::Wanted(QueueId::new(&locks("a"))), now);
    assert!(queues.has_waiters(&locks("a"), Access::Exclusive, now + CONTENTION_MEMORY - MS));
    assert!(!queues.has_waiters(&locks("b"), Access::Exclusive, now));
    join(&queues, Access::Exclusive, now).note_contention(false, now);
    assert!(!queues.has_waiters(&locks("a"), Access::Exclusive, now));

    join(&queues, Access::Exclusive, now).note_contention(true, now);
    assert!(queues.has_waiters(&locks("a"), Access::Exclusive, now));
    assert!(!queues.has_waiters(&locks("b"), Access::Exclusive, now + CONTENTION_MEMORY));
    assert!(!queues.is_used.load(Ordering::Relaxed), "any call should prune expired queues");
}

#[test]
fn a_stalled_queue_admits_one_call_at_a_time_until_there_is_a_reason_to_wait() {
    let (queues, now) = (LocalQueues::default(), SystemClock.now());
    let [oldest, second, third] = [(); 3].map(|()| join(&queues, Access::Exclusive, now));
    let stall = now + ENTRY_TTL + 250 * MS;
    oldest.refresh(now + ENTRY_TTL - MS);
    second.refresh(now + ENTRY_TTL - MS);
    assert_eq!(third.refresh(now + ENTRY_TTL - MS), Turn::Behind { until: stall });
    assert_eq!(third.refresh(stall), Turn::Admitted);
    assert_eq!(second.refresh(stall), Turn::Behind { until: stall + 250 * MS });
    oldest.note_reason_to_wait(stall + 1_000 * MS);
    assert_eq!(second.refresh(stall + 250 * MS), Turn::Behind { until: stall + 1_250 * MS });
}

#[test]
fn a_stalled_queue_admits_as_many_calls_as_there_are_locks_to_choose_from() {
    let (queues, now) = (LocalQueues::default(), SystemClock.now());
    let id = QueueId::new(&locks("a"));
    let calls = [(); 5].map(|()| queues.join(id, 2, Access::Exclusive, now, now));
    for call in &calls {
        call.refresh(now + ENTRY_TTL - MS);
    }
    let stall = now + ENTRY_TTL + 250 * MS;
    let turns = [2, 3, 4].map(|index| calls[index].refresh(stall));
    let behind = Turn::Behind { until: stall + 250 * MS };
    assert_eq!(turns, [Turn::Admitted, Turn::Admitted, behind]);
}

#[test]
fn a_call_does_not_overtake_others_when_its_process_resumes_after_a_pause() {
    let (queues, now) = (LocalQueues::default(), SystemClock.now());
    let [oldest, second] = [(); 2].map(|()| join(&queues, Access::Exclusive, now));
    let resumed = now + 10 * ENTRY_TTL;
    assert_eq!(oldest.refresh(resumed), Turn::Oldest);
    assert!(matches!(second.refresh(resumed), Turn::Behind { .. }));
}

#[test]
fn a_claimant_that_outranks_one_call_outranks_only_the_later_ones_too() {
    let (queues, now) = (LocalQueues::default(), SystemClock.now());
    let id = QueueId::new(&locks("a"));
    let outranked = |at| [0, 1, 2].map(|ms| queues.is_outranked(id, now + ms * MS, at));
    queues.note_claim(id, now);
    queues.note_outranked(id, now + MS, true);
    queues.note_outranked(id, now, false);
    assert_eq!(outranked(now), [false, true, true]);
    assert_eq!(outranked(now + ENTRY_TTL), [false; 3]);
    queues.note_outranked(id, now + 2 * MS, false);
    assert_eq!(outranked(now), [false; 3]);
}

#[test]
fn as_many_calls_talk_to_the_nodes_as_there_are_locks_to_choose_from() {
    let (queues, now) = (LocalQueues::default(), SystemClock.now());
    let id = QueueId::new(&locks("a"));
    let [first, second, third] = [(); 3].map(|()| queues.join(id, 2, Access::Exclusive, now, now));
    assert_eq!([&first, &second].map(|it| it.refresh(now)), [Turn::Oldest, Turn::AmongTheOldest]);
    assert!(matches!(third.refresh(now), Turn::Behind { .. }));

    queues.receive(
        0,
        Notice::Slot { queue: id, call: second.number(), slot: 1, is_spare: true },
        now,
    );
    assert_eq!([&first, &second].map(|it| it.take_mail().slot), [None, Some(1)]);
    drop(second);
    assert_eq!([&first, &third].map(is_woken), [false, true]);
    assert_eq!(third.refresh(now), Turn::AmongTheOldest);
}

#[test]
fn a_node_cannot_spread_a_queue_for_longer_than_an_entry_lasts() {
    let (queues, now) = (LocalQueues::default(), SystemClock.now());
    queues.note_spread(QueueId(0), u32::MAX, now);
    assert_eq!(queues.spread_until(QueueId(0)), Some(now + ENTRY_TTL));
}

#[test]
fn at_most_64_calls_compete_for_slots_and_only_one_in_a_shared_queue() {
    let now = SystemClock.now();
    for (queues, expected) in [(LocalQueues::default(), 64), (LocalQueues::shared(), 1)] {
        let calls = [(); 70].map(|()| queues.join(QueueId(0), 70, Access::Exclusive, now, now));
        let competing =
            calls.iter().filter(|call| !matches!(call.refresh(now), Turn::Behind { .. }));
        assert_eq!(competing.count(), expected, "expected: {expected:?}");
    }
}

#[test]
fn a_call_that_was_paused_gives_the_older_calls_for_slots_time_to_act() {
    let (queues, now) = (LocalQueues::default(), SystemClock.now());
    let calls = [(); 3].map(|()| queues.join(QueueId(0), 2, Access::Exclusive, now, now));
    calls[0].refresh(now + 2_000 * MS);
    assert_eq!(calls[2].refresh(now + 3_000 * MS), Turn::Behind { until: now + 3_250 * MS });
}
