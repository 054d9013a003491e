//! Tests how the answers of witnesses are counted.

use std::ops::Range;

use super::*;

fn at(index: usize) -> Endpoint {
    Endpoint { host: format!("w{index}"), port: 1 }
}

fn roster(witnesses: Range<usize>) -> Roster {
    witnesses.map(|index| (format!("id{index}"), [at(index)].into())).collect()
}

/// Returns the answer of witness `index`, which knows `witnesses` and names the tenure `epoch`.
fn answer(index: usize, witnesses: Range<usize>, epoch: u64) -> Answer {
    let primary = Primary::new(Tenure { id: "p".to_owned(), epoch }, at(99));
    Answer {
        id: format!("id{index}"),
        roster: roster(witnesses),
        quorum: 0,
        primary: Some(primary),
        nominee: None,
        remarks: Remarks::default(),
    }
}

impl RollCall<'_> {
    /// Records an answer at the witness's usual address, and returns the confirmed epoch.
    fn hear(&mut self, index: usize, witnesses: Range<usize>, epoch: u64) -> Option<u64> {
        self.record(at(index), Ok(answer(index, witnesses, epoch)));
        self.confirmed().map(|primary| primary.tenure.epoch)
    }

    fn why_not(&self) -> Failure {
        self.failure(&self.addresses(&BTreeMap::new()), "sentinels", "no reply")
    }
}

#[test]
fn a_tenure_needs_more_than_half_of_the_listed_witnesses() {
    let (seeds, known) = ([at(0)], Roster::new());
    for (count, needed) in [(3, 2), (4, 3), (5, 3), (64, 33)] {
        let mut roll_call = RollCall::new(&seeds, &known);
        let decided = (0..count).position(|index| roll_call.hear(index, 0..count, 1).is_some());
        assert_eq!(decided, Some(needed - 1), "{count} witnesses");
    }
}

#[test]
fn votes_for_different_tenures_do_not_add_up() {
    let (seeds, known) = ([at(0)], Roster::new());
    let mut roll_call = RollCall::new(&seeds, &known);
    assert_eq!([roll_call.hear(0, 0..3, 1), roll_call.hear(1, 0..3, 2)], [None, None]);
    assert_eq!(
        roll_call.why_not().reason(),
        "2 of its 3 sentinels must name the same primary: w0:1: names w99:1 (ID p, epoch 1); \
         w1:1: names w99:1 (ID p, epoch 2); w2:1: no reply"
    );
    assert_eq!(roll_call.hear(2, 0..3, 2), Some(2));
}

#[test]
fn votes_add_up_however_they_spell_the_address_and_the_usual_spelling_comes_first() {
    let (seeds, known) = ([at(0)], Roster::new());
    let mut roll_call = RollCall::new(&seeds, &known);
    let mut other = answer(0, 0..5, 1);
    other.primary.as_mut().unwrap().endpoint = at(66);
    other.primary.as_mut().unwrap().alternatives = (70..80).map(at).collect();
    roll_call.record(at(0), Ok(other));
    assert_eq!([roll_call.hear(1, 0..5, 1), roll_call.hear(2, 0..5, 1)], [None, Some(1)]);
    let addresses: Vec<_> = roll_call.confirmed().unwrap().endpoints().cloned().collect();
    assert_eq!(addresses, [99, 66, 70, 71].map(at));
}

#[test]
fn a_witness_with_several_addresses_is_asked_only_at_one_that_works() {
    let (seeds, mut known) = ([at(0)], roster(0..3));
    known.insert("id2".to_owned(), [at(2), at(20)].into());
    let roll_call = RollCall::new(&seeds, &known);
    assert_eq!(roll_call.addresses(&BTreeMap::new()), [0, 1, 2, 20].map(at).into());
    let answered_at = [(at(20), "id2".to_owned())].into();
    assert_eq!(roll_call.addresses(&answered_at), [0, 1, 20].map(at).into());
}

#[test]
fn a_further_seed_counts_but_its_failure_is_not_reported() {
    let (seeds, known) = ([at(0)], Roster::new());
    let mut roll_call = RollCall::new(&seeds, &known);
    roll_call.add_seeds(vec![at(1), at(9)]);
    roll_call.record(at(9), Err(NodeErrorKind::Down.into()));
    assert_eq!(roll_call.hear(1, 0..3, 1), None);
    assert!(!roll_call.why_not().reason().contains("w9:"), "{}", roll_call.why_not());
    assert_eq!(roll_call.hear(2, 0..3, 1), Some(1));
}

#[test]
fn a_witness_is_asked_at_four_addresses_at_most() {
    let (seeds, known) = ([at(0)], Roster::new());
    let mut roll_call = RollCall::new(&seeds, &known);
    for first in [100, 5000] {
        let mut answer = answer(0, 0..3, 1);
        answer.roster.insert("id2".to_owned(), (first..first + 4000).map(at).collect());
        roll_call.record(at(0), Ok(answer));
    }
    assert_eq!(roll_call.addresses(&BTreeMap::new()).len(), 2 + 4);
}

#[test]
fn a_witness_with_two_addresses_has_one_vote() {
    let (seeds, known) = ([at(0), at(7)], Roster::new());
    let mut roll_call = RollCall::new(&seeds, &known);
    roll_call.record(at(7), Ok(answer(0, 0..3, 1)));
    assert_eq!(roll_call.hear(0, 0..3, 1), None);
}

#[test]
fn the_quorum_of_the_sentinels_applies_if_it_exceeds_the_majority() {
    let (seeds, known) = ([at(0)], Roster::new());
    let mut roll_call = RollCall::new(&seeds, &known);
    roll_call.record(at(0), Ok(Answer { quorum: 3, ..answer(0, 0..3, 1) }));
    assert_eq!([roll_call.hear(1, 0..3, 1), roll_call.hear(2, 0..3, 1)], [None, Some(1)]);
}

#[test]
fn too_few_or_too_many_witnesses_are_refused() {
    let (seeds, known) = ([at(0)], Roster::new());
    for count in [1, 2, 65] {
        let mut roll_call = RollCall::new(&seeds, &known);
        assert!((0..count).all(|index| roll_call.hear(index, 0..count, 1).is_none()));
        let failure = roll_call.why_not();
        assert_eq!(failure.kind(), NodeErrorKind::Misconfigured);
        let expected = format!("a group needs 3 to 64 sentinels, but this one has {count}");
        assert_eq!(failure.reason(), expected);
        assert!(roll_call.addresses(&BTreeMap::new()).len() <= 2);
    }
}

#[test]
fn witnesses_that_have_forgotten_the_others_are_not_a_majority() {
    let (seeds, known) = ([at(0)], roster(0..5));
    let mut roll_call = RollCall::new(&seeds, &known);
    assert_eq!([roll_call.hear(0, 0..2, 1), roll_call.hear(1, 0..2, 1)], [None, None]);
    assert_eq!(roll_call.why_not().kind(), NodeErrorKind::Unconfirmed);
    assert_eq!(roll_call.into_roster(), None);
}

#[test]
fn a_stranger_counts_only_once_a_known_witness_lists_it() {
    let (seeds, known) = ([at(0)], roster(0..3));
    let mut roll_call = RollCall::new(&seeds, &known);
    roll_call.record(at(0), Ok(answer(10, 10..13, 7)));
    assert_eq!([roll_call.hear(11, 10..13, 7), roll_call.hear(3, 0..4, 1)], [None, None]);
    assert!(roll_call.why_not().reason().contains("w0:1: belongs to another group"));
    assert_eq!([roll_call.hear(1, 0..4, 1), roll_call.hear(2, 0..4, 1)], [None, Some(1)]);
    assert_eq!(roll_call.into_roster(), Some(roster(0..4)));
}

#[test]
fn a_new_handle_trusts_only_its_seeds_and_the_ids_that_they_list() {
    let (seeds, known) = ([at(0)], Roster::new());
    let mut roll_call = RollCall::new(&seeds, &known);
    roll_call.hear(0, 0..3, 1);
    roll_call.record(at(1), Ok(answer(10, 0..3, 1)));
    assert!(roll_call.confirmed().is_none());
}

#[test]
fn the_majority_grows_as_soon_as_one_answer_lists_more_witnesses() {
    let (seeds, known) = ([at(0)], roster(0..6));
    let mut roll_call = RollCall::new(&seeds, &known);
    assert_eq!(roll_call.hear(0, 0..12, 1), None);
    assert!((1..6).all(|index| roll_call.hear(index, 0..6, 1).is_none()));
    assert_eq!(roll_call.addresses(&BTreeMap::new()).len(), 12);
    assert_eq!(roll_call.hear(11, 0..12, 1), Some(1));
}

#[test]
fn the_roster_is_forgotten_only_if_strangers_alone_answer_at_the_seeds() {
    let (seeds, known) = ([at(0)], roster(0..3));
    assert_eq!(RollCall::new(&seeds, &known).into_roster(), None, "nobody answered");
    for (has_known_answer, expected) in [(false, Some(Roster::new())), (true, None)] {
        let mut roll_call = RollCall::new(&seeds, &known);
        roll_call.record(at(0), Ok(answer(10, 10..13, 1)));
        if has_known_answer {
            roll_call.hear(1, 0..3, 1);
        }
        assert_eq!(roll_call.into_roster(), expected);
    }
}

#[test]
fn a_witness_that_answers_at_a_seed_is_not_asked_at_its_other_address() {
    let (seeds, known) = ([at(7)], roster(0..3));
    let at_seeds = [(at(7), "id0".to_owned())].into();
    assert_eq!(RollCall::new(&seeds, &known).addresses(&at_seeds), [at(1), at(2), at(7)].into());
}

#[test]
fn a_failure_is_permanent_only_if_most_witnesses_are_misconfigured() {
    let (seeds, known) = ([at(0)], roster(0..7));
    let mut roll_call = RollCall::new(&seeds, &known);
    let kinds = [0, 1, 2, 3, 4].map(|index| {
        roll_call
            .record(at(index), Err(Failure::with_source(NodeErrorKind::Misconfigured, "NOPERM")));
        roll_call.why_not().kind()
    });
    assert_eq!(kinds[2..4], [NodeErrorKind::Unconfirmed, NodeErrorKind::Misconfigured]);
    assert!(roll_call.why_not().reason().contains("w0:1, w1:1, w2:1, w3:1, and 1 more: NOPERM"));
}
