//! Property tests that run the checker on generated histories.
//!
//! The checker must accept every legal history regardless of the order of its events, and must find
//! each kind of violation when one is added.

use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::Index;

use super::{Checker, Flaw, Hold, Residue, Violation, Window, longest_unavailability};
use crate::history::{Action, Event, History, Recorder, Verdict};

/// The parameters of one generated lease. Times are the gaps between its steps, in microseconds.
#[derive(Clone, Debug)]
struct LeaseParams {
    resource: usize,
    client: usize,
    asked: u64,
    granted: u64,
    held: u64,
    free: u64,
    end: End,
    rival: Rival,
}

#[derive(Clone, Copy, Debug)]
enum End {
    Release,
    OpenRelease,
    Lost,
    LostAtItsDeadline,
    ExtendThenRelease,
    RefusedExtendThenRelease,
    Death,
}

/// The result for a second client that tries to lock the resource during the lease.
#[derive(Clone, Copy, Debug)]
enum Rival {
    Nobody,
    Refused,
    /// The call never returns, so its outcome is unknown.
    Open,
}

const SLACK: u64 = 1_000;
const RESOURCES: [&str; 2] = ["r", "s"];

fn lease_params() -> impl Strategy<Value = LeaseParams> {
    let end = prop_oneof![
        Just(End::Release),
        Just(End::OpenRelease),
        Just(End::Lost),
        Just(End::LostAtItsDeadline),
        Just(End::ExtendThenRelease),
        Just(End::RefusedExtendThenRelease),
        Just(End::Death),
    ];
    let rival =
        prop_oneof![3 => Just(Rival::Nobody), 1 => Just(Rival::Refused), 1 => Just(Rival::Open)];
    // Pick the first resource more often, so that its leases follow each other closely.
    let resource = prop_oneof![3 => Just(0usize), 1 => Just(1)];
    (resource, 0..4usize, 0..500u64, 1..500u64, 2..5_000u64, 0..500u64, end, rival).prop_map(
        |(resource, client, asked, granted, held, free, end, rival)| LeaseParams {
            resource,
            client,
            asked,
            granted,
            held,
            free,
            end,
            rival,
        },
    )
}

fn us(us: u64) -> Duration {
    Duration::from_micros(us)
}

/// Builds a legal history, in which each lease on a resource starts after the previous one ends.
fn legal(leases: &[LeaseParams]) -> Vec<Event> {
    let mut clients: Vec<Recorder> = (0..4).map(|i| Recorder::new(format!("client-{i}"))).collect();
    let (mut events, mut now) = (Vec::new(), [SLACK; RESOURCES.len()]);
    for (params, token) in leases.iter().zip(1..) {
        let now = &mut now[params.resource];
        let asked = now.saturating_sub(params.asked);
        let from = *now + params.granted;
        let until = from + params.held;
        // A dead client cannot acquire more locks, so each death needs its own client.
        let mut dying = Recorder::new(format!("mortal-{token}"));
        let client = match params.end {
            End::Death => &mut dying,
            _ => &mut clients[params.client],
        };
        play(client, params, (asked, from, until), token, &mut events);
        let mut rival = Recorder::new(format!("rival-{token}"));
        match params.rival {
            Rival::Nobody => {}
            Rival::Refused => {
                events.push(rival.acquire(RESOURCES[params.resource], us(from)).refused(us(until)));
            }
            Rival::Open => events.push(rival.acquire(RESOURCES[params.resource], us(from))),
        }
        *now = until + params.free;
    }
    events
}

fn play(
    client: &mut Recorder,
    params: &LeaseParams,
    (asked, from, until): (u64, u64, u64),
    token: u64,
    events: &mut Vec<Event>,
) {
    let resource = RESOURCES[params.resource];
    let deadline = match params.end {
        End::ExtendThenRelease => from + 2,
        End::LostAtItsDeadline => until,
        _ => until + SLACK,
    };
    let acquire = client.acquire(resource, us(asked)).granted(us(from), us(deadline), Some(token));
    let attempt = client.attempt();
    events.push(acquire);
    events
        .push(client.write(resource, Some(token), us(from)).answered(us(from), Verdict::Accepted));
    let extend = client.extend(attempt, us(from));
    match params.end {
        End::Lost | End::LostAtItsDeadline => {
            return events.push(client.lost(attempt, us(until), Duration::ZERO));
        }
        End::OpenRelease => return events.push(client.release(attempt, us(until))),
        End::Death => return events.push(client.died(us(until))),
        End::Release => {}
        End::ExtendThenRelease => {
            events.push(extend.granted(us(from + 1), us(until + SLACK), None));
        }
        End::RefusedExtendThenRelease => events.push(extend.refused(us(from + 1))),
    }
    events.push(client.release(attempt, us(until)).done(us(until + 1)));
}

fn shuffled(events: Vec<Event>) -> impl Strategy<Value = Vec<Event>> {
    Just(events).prop_shuffle()
}

fn legal_histories() -> impl Strategy<Value = Vec<Event>> {
    prop::collection::vec(lease_params(), 1..40).prop_flat_map(|leases| shuffled(legal(&leases)))
}

/// Generates a legal history and picks one of its leases.
fn with_a_hold() -> impl Strategy<Value = (Vec<Event>, Hold)> {
    (legal_histories(), any::<Index>()).prop_map(|(events, index)| {
        let mut holds = super::holds(&events.iter().cloned().collect());
        let hold = holds.swap_remove(index.index(holds.len()));
        (events, hold)
    })
}

fn end(events: &[Event]) -> Duration {
    events.iter().cloned().collect::<History>().end()
}

fn check(events: Vec<Event>) -> Vec<Violation> {
    Checker::new().check(&events.into_iter().collect())
}

proptest! {
    #[test]
    fn accepts_every_legal_history(events in legal_histories()) {
        prop_assert_eq!(check(events), []);
    }

    #[test]
    fn rejects_a_planted_overlap((mut events, hold) in with_a_hold()) {
        let at = hold.from + (hold.until - hold.from) / 2;
        let mut intruder = Recorder::new("intruder");
        events.push(intruder.acquire(&hold.resource, at).granted(at, at + us(1), None));
        events.push(intruder.release(1, at + us(1)));
        let found = check(events);
        prop_assert!(!found.is_empty());
        for violation in &found {
            prop_assert!(matches!(violation, Violation::Overlap { first, second }
                if first.client == "intruder" || second.client == "intruder"), "{}", violation);
        }
    }

    #[test]
    fn rejects_a_planted_old_token((mut events, hold) in with_a_hold()) {
        let end = end(&events) + us(1);
        let mut intruder = Recorder::new("intruder");
        events.push(intruder.acquire(&hold.resource, end).granted(end, end + us(9), Some(0)));
        events.push(intruder.write(&hold.resource, Some(0), end).answered(end, Verdict::Accepted));
        events.push(intruder.release(1, end + us(5)));
        let found = check(events);
        prop_assert!(matches!(&found[..],
            [Violation::TokenOrder { later, .. }, Violation::WriteOrder { later: write, .. }]
            if later.client == "intruder" && write.client == "intruder"), "{:?}", found);
    }

    #[test]
    fn rejects_a_planted_duplicate_token((mut events, hold) in with_a_hold()) {
        let end = end(&events) + us(1);
        let mut intruder = Recorder::new("intruder");
        let asked = intruder.acquire(&hold.resource, end);
        events.push(asked.granted(end, end + us(9), hold.token));
        events.push(intruder.release(1, end + us(5)));
        let found = check(events);
        prop_assert!(matches!(&found[0], Violation::TokenTwice { first, second }
            if [&first.client, &second.client].contains(&&hold.client)), "{:?}", found);
        let order = |violation: &Violation| matches!(violation, Violation::TokenOrder { .. });
        prop_assert!(found.len() == 1 || (found.len() == 2 && order(&found[1])), "{:?}", found);
    }

    #[test]
    fn rejects_a_planted_loss_that_is_reported_late_or_never(
        mut events in legal_histories(),
        late in prop::option::of(0..3u64),
        lag in 0..3u64,
    ) {
        let end = end(&events) + us(1);
        let mut intruder = Recorder::new("intruder");
        events.push(intruder.acquire("r", end).granted(end, end + us(5), None));
        if let Some(late) = late {
            events.push(intruder.lost(1, end + us(5 + late), us(lag)));
        }
        // Extend the history past the deadline, since a lease that outlives the history is legal.
        events.push(intruder.write("s", None, end + us(9)));
        let found = check(events);
        let legal = late.is_some_and(|late| late <= lag);
        let loss = matches!(&found[..], [Violation::LostLate { hold, .. }] if hold.client == "intruder");
        prop_assert!(if legal { found.is_empty() } else { loss }, "{:?}", found);
    }

    #[test]
    fn rejects_a_window_that_allows_less_than_the_longest_gap(
        (events, hold) in with_a_hold(),
        before in 0..5_000u64,
        after in 0..5_000u64,
    ) {
        let history: History = events.into_iter().collect();
        let window = |within| Window {
            name: "any".to_owned(),
            resource: hold.resource.clone(),
            from: hold.from.saturating_sub(us(before)),
            until: hold.until + us(after),
            within,
        };
        let longest = longest_unavailability(&history, &window(Duration::ZERO));
        prop_assert!(longest <= us(before.max(after)), "{:?}", longest);
        prop_assert_eq!(Checker::new().window(window(longest)).check(&history), []);
        if let Some(less) = longest.checked_sub(Duration::from_nanos(1)) {
            let found = Checker::new().window(window(less)).check(&history);
            prop_assert!(matches!(&found[..], [Violation::Unavailable { gap, .. }] if *gap == longest),
                "{:?}", found);
        }
    }

    #[test]
    fn rejects_events_whose_acquisition_is_missing((mut events, hold) in with_a_hold()) {
        let is_same_lease = |event: &Event| event.client == hold.client && event.attempt() == Some(hold.attempt);
        let rest = events.iter().filter(|event| is_same_lease(event)).count() - 1;
        events.retain(|event| !(is_same_lease(event) && matches!(event.action, Action::Acquire { .. })));
        let found = check(events);
        prop_assert_eq!(found.len(), rest);
        for violation in &found {
            prop_assert!(matches!(violation, Violation::Malformed { flaw: Flaw::NothingHeld, event }
                if is_same_lease(event)), "{}", violation);
        }
    }

    #[test]
    fn a_leftover_key_is_the_only_violation_in_a_legal_history(events in legal_histories()) {
        let residue = Residue { node: "n0".to_owned(), key: "r".to_owned() };
        let found = Checker::new().residue([residue.clone()]).check(&events.into_iter().collect());
        prop_assert_eq!(found, [Violation::Residue(residue)]);
    }

    #[test]
    fn histories_round_trip_through_json_lines(events in legal_histories()) {
        let history: History = events.into_iter().collect();
        let mut lines = Vec::new();
        history.write_lines(&mut lines)?;
        let read = History::read_lines(lines.as_slice())?;
        prop_assert_eq!(read.events(), history.events());
    }
}
