//! The state of the model: its nodes, its attempts, and flags that record property violations.

use crate::action::{Fault, NodeSet};
use crate::node::{MembershipRecord, Node};
use crate::rules::{ATTEMPTS, NODES, World};

/// One state of the whole system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// The nodes. Only the first [`World::nodes`] entries are used.
    pub nodes: [Node; NODES],
    /// The attempts, in the order in which they start.
    pub attempts: [Attempt; ATTEMPTS],
    /// A bit mask of the entries in [`World::faults`] that have occurred.
    pub faults: u8,
    /// The number of ticks for which clients may still backdate quarantines. Only the incorrect
    /// rule `Backdating::AfterRecentOutage` sets this.
    pub backdate_window: u8,
    /// Whether the second membership change may begin.
    pub may_follow: bool,
    /// The attempt that most recently acquired the lock, numbered from 1. This is tracked only in
    /// worlds with renewals.
    pub last: u8,
    /// Whether P3 was violated: a token was not greater than all earlier tokens, or a lease was
    /// renewed after a later lease had been granted.
    pub is_out_of_order: bool,
    /// Whether P5 was violated: a lease was renewed after it had lost its quorum.
    pub is_revived: bool,
    /// Whether P6 was violated: a renewal ignored a key although no node had lost data.
    pub is_key_rejected: bool,
}

/// One attempt to acquire the lock, and the lease that results if it succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Attempt {
    /// The attempt's progress.
    pub phase: Phase,
    /// The index of the client's membership.
    pub membership: u8,
    /// The client's TTL, in ticks.
    pub ttl: u8,
    /// The minimum fencing token that the client proposed.
    pub proposal: u8,
    /// The highest token that had been issued when the attempt started.
    pub floor: u8,
    /// The highest counter among the grants that won the first round. This is the candidate token.
    pub highest: u8,
    /// Whether the token needs a second round to be confirmed.
    pub second_round: bool,
    /// The fencing token that was issued, or 1 for a lock without fencing. This is 0 until the lock
    /// is acquired.
    pub token: u8,
    /// The number of ticks until the lease expires.
    pub left: u8,
    /// The number of renewal rounds that the lease may still start.
    pub extends: u8,
    /// While a renewal round is in progress, the number of ticks that the lease will have left if
    /// the round succeeds.
    pub round: Option<u8>,
    /// The TTL that the latest renewal round requested, in ticks.
    pub requested_ttl: u8,
    /// Whether a quorum confirmed the lease in the latest renewal round.
    pub is_proven: bool,
    /// Whether the lease has lost its quorum, and no request in flight can restore it.
    pub has_lost_quorum: bool,
}

/// The progress of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Phase {
    /// The attempt has not started.
    #[default]
    Waiting,
    /// The first round is in progress.
    Acquiring,
    /// The first round has been won, and the client is waiting for enough nodes to confirm the
    /// token.
    Certifying,
    /// The client has acquired the lock.
    Holding,
    /// The attempt was abandoned, or the lock was released or lost.
    Ended,
}

impl State {
    /// Returns the initial state, in which no node is in quarantine. Unless the world starts with
    /// new nodes, each node of the first membership has a membership record.
    pub fn initial(world: &World) -> Self {
        let node = |index: usize| {
            let is_joined = !world.is_new && world.memberships[0].contains(index);
            let record = is_joined.then(|| MembershipRecord::new(0, 0));
            let (request, exchanges) = Default::default();
            Node {
                key: None,
                backup: None,
                counter: 0,
                record,
                older_leases: Some(0),
                request,
                exchanges,
            }
        };
        Self {
            nodes: std::array::from_fn(node),
            attempts: Default::default(),
            faults: 0,
            backdate_window: 0,
            may_follow: false,
            last: 0,
            is_out_of_order: false,
            is_revived: false,
            is_key_rejected: false,
        }
    }

    /// Returns the index of the first fault of this kind that has not occurred yet.
    pub fn next_fault(&self, world: &World, what: Fault) -> Option<usize> {
        let is_left = |index: &usize| world.faults[*index] == what && self.faults & 1 << index == 0;
        (0..world.faults.len()).find(is_left)
    }

    /// Returns the highest token issued so far.
    pub fn highest_token(&self) -> u8 {
        self.attempts.iter().map(|attempt| attempt.token).max().unwrap_or_default()
    }

    /// Counts the nodes in `nodes` that match `predicate`.
    pub fn count(&self, nodes: NodeSet, predicate: impl Fn(&Node) -> bool) -> usize {
        nodes.iter().filter(|index| predicate(&self.nodes[*index])).count()
    }
}

impl Attempt {
    /// Returns a third of the TTL, which is the longest that a round may take. The result is zero
    /// if the TTL is less than three ticks.
    pub fn third(&self) -> u8 {
        self.ttl / 3
    }

    /// Returns the TTL to record for a key that is confirmed for `left` ticks. In worlds where
    /// confirmations have no effect, this is always 0.
    pub fn confirmed_ttl(&self, left: u8) -> u8 {
        if self.third() > 0 { left } else { 0 }
    }

    /// Returns whether the client considers its lease valid.
    pub fn is_valid(&self) -> bool {
        self.phase == Phase::Holding && self.left > 0
    }
}
