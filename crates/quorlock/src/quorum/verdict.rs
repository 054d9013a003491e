//! Counts the nodes' votes to decide whether a round has succeeded or failed.

/// One node's vote in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Vote {
    Granted,
    Denied,
    /// The node returned an error or did not reply. This is neither a grant nor a denial.
    Failed,
}

/// The outcome of a round, based on the votes so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Enough nodes granted the request.
    Won,
    /// The round cannot succeed, at least partly because of denials. Another client holds the lock
    /// or is competing for it.
    Denied,
    /// So many nodes failed that the round could not have succeeded even without any denials.
    NoQuorum,
    /// The outcome still depends on the missing votes.
    Pending,
}

/// Returns the size of a majority of `nodes`.
///
/// Always pass the number of configured nodes, including those that are down. Only then do any two
/// quorums have a node in common, which is what prevents two clients from holding the same lock.
pub const fn quorum(nodes: usize) -> usize {
    nodes / 2 + 1
}

/// The vote counts of a round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tally {
    nodes: usize,
    needed: usize,
    granted: usize,
    denied: usize,
    failed: usize,
}

impl Tally {
    /// Creates a tally for a round in which `needed` out of `nodes` nodes must grant the request.
    pub(crate) fn new(needed: usize, nodes: usize) -> Self {
        Self { nodes, needed, granted: 0, denied: 0, failed: 0 }
    }

    /// Withdraws one grant so that its node can vote again.
    pub(crate) fn withdraw_grant(&mut self) {
        self.granted = self.granted.saturating_sub(1);
    }

    pub(crate) fn record(&mut self, vote: Vote) {
        match vote {
            Vote::Granted => self.granted += 1,
            Vote::Denied => self.denied += 1,
            Vote::Failed => self.failed += 1,
        }
        debug_assert!(self.granted + self.denied + self.failed <= self.nodes, "a node voted twice");
    }

    /// Counts every missing vote as a failure.
    pub(crate) fn close(&mut self) {
        self.failed = self.nodes - self.granted - self.denied;
    }

    /// Returns the number of grants needed to win the round.
    pub(crate) fn needed(&self) -> usize {
        self.needed
    }

    pub(crate) fn granted(&self) -> usize {
        self.granted
    }

    pub(crate) fn verdict(&self) -> Verdict {
        let spare = self.nodes - self.needed;
        if self.granted >= self.needed {
            Verdict::Won
        } else if self.failed > spare {
            Verdict::NoQuorum
        } else if self.denied + self.failed > spare {
            Verdict::Denied
        } else {
            Verdict::Pending
        }
    }

    /// Returns `true` if the denials alone make it impossible to get `needed` grants, even if every
    /// failed or silent node had granted the request.
    pub(crate) fn is_definitely_denied(&self) -> bool {
        self.denied > self.nodes - self.needed
    }
}

/// A set of nodes, stored as one bit per index in the configured node list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodeSet(u64);

impl NodeSet {
    pub(crate) const EMPTY: Self = Self(0);

    pub(crate) const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// Returns the set of the first `count` nodes.
    pub(crate) fn first(count: usize) -> Self {
        (0..count).fold(Self::EMPTY, Self::with)
    }

    #[must_use]
    pub(crate) fn with(self, index: usize) -> Self {
        Self(self.0 | 1 << index)
    }

    #[must_use]
    pub(crate) fn without(self, index: usize) -> Self {
        Self(self.0 & !(1 << index))
    }

    #[must_use]
    pub(crate) fn union(self, others: Self) -> Self {
        Self(self.0 | others.0)
    }

    #[must_use]
    pub(crate) fn intersection(self, others: Self) -> Self {
        Self(self.0 & others.0)
    }

    pub(crate) fn contains(self, index: usize) -> bool {
        self.0 & 1 << index != 0
    }

    /// Returns the indices of the members in ascending order.
    pub(crate) fn iter(mut self) -> impl Iterator<Item = usize> {
        std::iter::from_fn(move || {
            let first = (!self.is_empty()).then_some(self.0.trailing_zeros() as usize)?;
            self = self.without(first);
            Some(first)
        })
    }

    pub(crate) fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }
}

#[cfg(test)]
mod tests {
    use crate::error::invalid_input::MAX_NODES;

    use super::*;

    const VOTES: [Option<Vote>; 4] =
        [None, Some(Vote::Granted), Some(Vote::Denied), Some(Vote::Failed)];

    fn every_ballot(nodes: u32) -> impl Iterator<Item = Vec<Option<Vote>>> {
        (0..4usize.pow(nodes)).map(move |mut code| {
            (0..nodes)
                .map(|_| {
                    let vote = VOTES[code % 4];
                    code /= 4;
                    vote
                })
                .collect()
        })
    }

    fn count(ballot: &[Option<Vote>], vote: Option<Vote>) -> usize {
        ballot.iter().filter(|v| **v == vote).count()
    }

    /// Derives the verdict independently of `Tally`, from the best case for the missing votes.
    fn expected(ballot: &[Option<Vote>]) -> Verdict {
        let majority = |votes: usize| 2 * votes > ballot.len();
        let (granted, open) = (count(ballot, Some(Vote::Granted)), count(ballot, None));
        if majority(granted) {
            Verdict::Won
        } else if majority(granted + open) {
            Verdict::Pending
        } else if majority(granted + open + count(ballot, Some(Vote::Denied))) {
            Verdict::Denied
        } else {
            Verdict::NoQuorum
        }
    }

    #[test]
    fn every_ballot_of_one_to_six_nodes_is_decided_as_soon_as_it_can_be_and_no_sooner() {
        for nodes in 1..=6 {
            for ballot in every_ballot(nodes) {
                let mut tally = Tally::new(quorum(nodes as usize), nodes as usize);
                ballot.iter().flatten().for_each(|vote| tally.record(*vote));
                assert_eq!(tally.verdict(), expected(&ballot), "{ballot:?}");
            }
        }
    }

    #[test]
    fn closing_a_tally_counts_missing_votes_as_failures() {
        for ballot in every_ballot(5) {
            let mut tally = Tally::new(3, 5);
            ballot.iter().flatten().for_each(|vote| tally.record(*vote));
            tally.close();
            let closed: Vec<_> = ballot.iter().map(|vote| vote.or(Some(Vote::Failed))).collect();
            assert_eq!(tally.verdict(), expected(&closed), "{ballot:?}");
        }
    }

    #[test]
    fn two_quorums_always_share_a_node() {
        for nodes in 1..=64 {
            assert!(2 * quorum(nodes) > nodes);
            assert!(quorum(nodes) <= nodes);
        }
    }

    #[test]
    fn a_round_can_need_more_votes_than_a_quorum() {
        let mut tally = Tally::new(4, 5);
        (0..3).for_each(|_| tally.record(Vote::Granted));
        assert_eq!(tally.verdict(), Verdict::Pending);
        let mut lost = tally;
        lost.record(Vote::Denied);
        assert_eq!(lost.verdict(), Verdict::Pending, "one failure is allowed");
        lost.record(Vote::Failed);
        assert_eq!(lost.verdict(), Verdict::Denied);
        tally.record(Vote::Granted);
        assert_eq!(tally.verdict(), Verdict::Won);
        tally.withdraw_grant();
        assert_eq!(tally.verdict(), Verdict::Pending, "the withdrawn vote is pending again");
    }

    #[test]
    fn half_of_the_nodes_is_not_a_quorum() {
        let mut tally = Tally::new(3, 4);
        tally.record(Vote::Granted);
        tally.record(Vote::Granted);
        assert_eq!(tally.verdict(), Verdict::Pending);
        tally.record(Vote::Denied);
        tally.record(Vote::Denied);
        assert_eq!(tally.verdict(), Verdict::Denied);
        assert!(tally.is_definitely_denied());
    }

    #[test]
    fn a_round_is_definitely_denied_once_denials_alone_prevent_a_win() {
        for (needed, nodes) in (1..=5).map(|needed| (needed, 5)).chain([(3, 4), (1, 1)]) {
            for ballot in every_ballot(nodes) {
                let mut tally = Tally::new(needed, nodes as usize);
                ballot.iter().flatten().for_each(|vote| tally.record(*vote));
                let others = nodes as usize - count(&ballot, Some(Vote::Denied));
                assert_eq!(tally.is_definitely_denied(), others < needed, "{needed} of {ballot:?}");
            }
        }
    }

    #[test]
    fn a_set_of_all_nodes_holds_each_of_them() {
        let all = NodeSet::first(MAX_NODES);
        assert!((0..MAX_NODES).all(|i| all.contains(i)));
        assert!(!all.without(63).contains(63));
        assert_eq!((all.len(), all.without(63).len()), (MAX_NODES, MAX_NODES - 1));
        assert!(NodeSet::EMPTY.with(5).without(5).is_empty());
    }
}
