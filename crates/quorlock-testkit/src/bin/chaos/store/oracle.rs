//! Detects violations from the order of store visits alone, without relying on any clock.
//!
//! A client visits the store repeatedly while its guard is valid. Before each visit, it waits for
//! the reply to the previous one and then checks the guard. The guard was therefore valid before
//! the first visit arrived, and also after the store replied to the second-to-last visit. Because a
//! lost guard never becomes valid again, it was valid for that entire interval. If the intervals of
//! two guards for the same resource overlap, two clients held the lock simultaneously.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use quorlock_testkit::history::Verdict;
use quorlock_testkit::picture::Found;
use quorlock_testkit::simulation::FencedStore;
use serde::{Deserialize, Serialize};

/// The maximum number of violations to report for each check and resource.
const MAX_REPORTED: usize = 20;

/// One access to the store by the holder of a lock.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Visit {
    /// The worker's name and attempt number, which together identify one acquisition.
    pub(crate) holder: String,
    pub(crate) resource: String,
    /// Whether this is a read lock.
    pub(crate) shared: bool,
    /// The fencing token, if the lock has one.
    pub(crate) token: Option<u64>,
    /// The number of the latest visit that the process knew of when it requested the lock.
    pub(crate) asked: u64,
    /// Whether the guard was valid when checked after the reply to the previous visit.
    pub(crate) valid: bool,
}

/// A summary of all visits so far.
#[derive(Debug, Default)]
pub(crate) struct Oracle {
    visits: u64,
    tenures: BTreeMap<String, HashMap<String, Tenure>>,
    store: FencedStore,
    /// Whether to accept every write. This is a deliberate bug that the checks should detect.
    ignores_tokens: bool,
}

/// The visits made under one acquisition of a lock, identified by their sequence numbers.
#[derive(Clone, Debug)]
struct Tenure {
    holder: String,
    shared: bool,
    token: Option<u64>,
    asked: u64,
    first: u64,
    /// The second-to-last visit, which is the latest one at which the guard was certainly valid.
    last_proven: Option<u64>,
    last: u64,
    /// The times of the first and last visits. They are only used in the report.
    seen: (Duration, Duration),
}

impl Oracle {
    pub(crate) fn new(ignores_tokens: bool) -> Self {
        Self { ignores_tokens, ..Self::default() }
    }

    /// Records a visit. Returns its sequence number and whether its write was accepted.
    pub(crate) fn visit(&mut self, visit: Visit, now: Duration) -> (u64, Verdict) {
        self.visits += 1;
        let number = self.visits;
        let verdict = match visit.token {
            Some(token) if !self.ignores_tokens => self.store.write(&visit.resource, token),
            _ => Verdict::Accepted,
        };
        if visit.valid {
            let tenures = self.tenures.entry(visit.resource).or_default();
            let tenure = tenures.entry(visit.holder.clone()).or_insert_with(|| Tenure {
                holder: visit.holder,
                shared: visit.shared,
                token: visit.token,
                asked: visit.asked,
                first: number,
                last_proven: None,
                last: number,
                seen: (now, now),
            });
            if tenure.last < number {
                (tenure.last_proven, tenure.last, tenure.seen.1) = (Some(tenure.last), number, now);
            }
        }
        (number, verdict)
    }

    /// Returns the violations that the order of visits proves.
    pub(crate) fn judge(&self) -> Vec<Found> {
        let mut found = Vec::new();
        for (resource, tenures) in &self.tenures {
            let mut tenures: Vec<&Tenure> = tenures.values().collect();
            tenures.sort_by_key(|tenure| tenure.first);
            found.extend(overlaps(resource, &tenures).into_iter().take(MAX_REPORTED));
            found.extend(tokens_out_of_order(resource, &tenures).into_iter().take(MAX_REPORTED));
        }
        found
    }
}

/// Finds pairs of guards that were valid at the same time and were not both read guards.
fn overlaps(resource: &str, tenures: &[&Tenure]) -> Vec<Found> {
    let mut found = Vec::new();
    // Of the guards seen so far, the one that stayed valid until the latest visit. Index 0
    // considers all guards, and index 1 only exclusive ones.
    let mut longest: [Option<(u64, &Tenure)>; 2] = [None; 2];
    for tenure in tenures {
        let Some(until) = tenure.last_proven else { continue };
        let others = longest[usize::from(tenure.shared)];
        if let Some((_, other)) = others.filter(|(until, _)| *until >= tenure.first) {
            let (first, second) = (&other.holder, &tenure.holder);
            let text = format!("{first} and {second} both held {resource} during one store visit");
            found.push(tenure.violation_with(other, text));
        }
        for (kind, longest) in longest.iter_mut().enumerate() {
            if (kind == 0 || !tenure.shared) && longest.is_none_or(|(other, _)| other < until) {
                *longest = Some((until, tenure));
            }
        }
    }
    found
}

/// Finds fencing tokens that were issued twice or out of order. A token is out of order if its lock
/// was requested after the holder of a larger token had visited the store.
fn tokens_out_of_order(resource: &str, tenures: &[&Tenure]) -> Vec<Found> {
    let fenced: Vec<(u64, &Tenure)> =
        tenures.iter().filter_map(|tenure| Some((tenure.token?, *tenure))).collect();
    let mut highest: Vec<(u64, &Tenure)> = Vec::with_capacity(fenced.len());
    for (token, tenure) in &fenced {
        let before = highest.last().filter(|(before, _)| before > token).copied();
        highest.push(before.unwrap_or((*token, *tenure)));
    }
    let mut owners: HashMap<u64, &Tenure> = HashMap::new();
    let mut found = Vec::new();
    for (token, tenure) in &fenced {
        let known = fenced.partition_point(|(_, other)| other.first <= tenure.asked);
        let larger = known.checked_sub(1).and_then(|last| highest.get(last));
        if let Some((before, other)) = larger.filter(|(before, _)| before > token) {
            let (first, second) = (&other.holder, &tenure.holder);
            let text = format!("{resource}: {second} got token {token} after {first} got {before}");
            found.push(tenure.violation_with(other, text));
        }
        if let Some(other) = owners.insert(*token, *tenure) {
            let (first, second) = (&other.holder, &tenure.holder);
            found.push(tenure.violation_with(
                other,
                format!("{resource}: {first} and {second} both got token {token}"),
            ));
        }
    }
    found
}

impl Tenure {
    fn violation_with(&self, other: &Self, text: String) -> Found {
        Found { text, moments: vec![other.seen.0, other.seen.1, self.seen.0] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs one visit per letter and returns the violations. Each letter is a holder, and uppercase
    /// letters are readers.
    fn visited(order: &str) -> Vec<String> {
        let mut oracle = Oracle::default();
        for letter in order.chars() {
            oracle.visit(visit(letter, None, 0), Duration::ZERO);
        }
        oracle.judge().into_iter().map(|found| found.text).collect()
    }

    fn visit(letter: char, token: Option<u64>, asked: u64) -> Visit {
        let (holder, resource) = (letter.to_string(), "r".to_owned());
        Visit { holder, resource, shared: letter.is_uppercase(), token, asked, valid: true }
    }

    #[test]
    fn consecutive_guards_are_accepted() {
        assert_eq!(visited("aabbccaa").len(), 2, "a overlaps both b and c");
        for order in ["aaaabbbbccc", "", "a", "AABBAABB", "aaAABBbb"] {
            assert_eq!(visited(order), Vec::<String>::new(), "{order}");
        }
    }

    #[test]
    fn a_late_visit_proves_an_overlap_only_if_another_visit_follows() {
        // `a` may have lost its lock between its second visit and the arrival of its third.
        assert_eq!(visited("aabba"), Vec::<String>::new());
        assert_eq!(visited("aabbaa"), ["a and b both held r during one store visit"]);
        assert_eq!(visited("aBBaa"), ["a and B both held r during one store visit"]);
        assert_eq!(visited("AbbAA"), ["A and b both held r during one store visit"]);
    }

    #[test]
    fn tokens_must_be_unique_and_increase_unless_requested_concurrently() {
        let judged = |visits: &[(char, u64, u64)]| {
            let mut oracle = Oracle::default();
            for (letter, token, asked) in visits {
                oracle.visit(visit(*letter, Some(*token), *asked), Duration::ZERO);
            }
            oracle.judge().into_iter().map(|found| found.text).collect::<Vec<_>>()
        };
        assert_eq!(judged(&[('a', 5, 0), ('b', 6, 1), ('c', 9, 2)]), Vec::<String>::new());
        // The two locks were requested concurrently.
        assert_eq!(judged(&[('a', 5, 0), ('b', 4, 0)]), Vec::<String>::new());
        assert_eq!(judged(&[('a', 5, 0), ('b', 4, 1)]), ["r: b got token 4 after a got 5"]);
        assert_eq!(judged(&[('a', 5, 0), ('b', 5, 0)]), ["r: a and b both got token 5"]);
    }

    #[test]
    fn the_store_refuses_an_older_token() {
        let mut oracle = Oracle::default();
        let mut write = |letter, token| oracle.visit(visit(letter, token, 0), Duration::ZERO).1;
        assert_eq!(write('a', Some(7)), Verdict::Accepted);
        assert_eq!(write('b', Some(6)), Verdict::Refused);
        assert_eq!(write('b', None), Verdict::Accepted);
        assert_eq!(write('a', Some(7)), Verdict::Accepted);
    }
}
