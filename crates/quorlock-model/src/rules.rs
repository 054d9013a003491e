//! The two parts of a variant: the world that bounds the search, and the rules that clients and
//! nodes follow.

use crate::action::{Fault, NodeSet};

/// The maximum number of nodes in a world.
pub const NODES: usize = 5;
/// The maximum number of attempts to acquire the lock in a world.
pub const ATTEMPTS: usize = 3;

/// The nodes, clients and faults of a variant. These fields define every bound of the search.
#[derive(Clone, Copy, Debug)]
pub struct World {
    /// The node lists that clients may be configured with. Initially, the nodes' membership records
    /// name the first one.
    pub memberships: &'static [NodeSet],
    /// For each attempt, the indices of the memberships that its client may use.
    pub clients: &'static [&'static [usize]],
    /// The lifetime of a key and of a lease, in ticks. If this is `None`, there is no clock and a
    /// key may disappear at any time.
    pub ttl: Option<u8>,
    /// For each attempt, the TTLs that its client may use instead of `ttl`, which none of them may
    /// exceed. This is empty if all clients use `ttl`.
    pub mixed_ttls: &'static [&'static [u8]],
    /// The `hold_at_least` of the first attempt, in ticks, or 0. It exceeds `ttl`. To save states, the
    /// other attempts are then not renewed.
    pub long_hold: u8,
    /// The number of nodes that must confirm a fencing token (at least a quorum), or `None` if
    /// attempts do not use fencing tokens.
    pub fenced: Option<usize>,
    /// The values that an attempt may propose as its minimum token. They stand for the client's
    /// wall-clock time.
    pub proposals: &'static [u8],
    /// The maximum number of renewal rounds per lease.
    pub extends: u8,
    /// Whether a round counts only if it takes at most a third of its TTL. Otherwise, it may take
    /// as long as the lease lasts.
    pub has_short_rounds: bool,
    /// Whether a short round may acquire the lock after more than a third of another client's TTL.
    /// On several nodes, this violates assumption A6.
    pub has_slow_attempts: bool,
    /// Whether a lease may also be repaired without being extended.
    pub has_repair_only_rounds: bool,
    /// The faults that nodes may suffer. Each entry occurs at most once.
    pub faults: &'static [Fault],
    /// Whether faults occur only while every node can grant locks.
    pub faults_need_all_voting: bool,
    /// Which client writes the membership record of a node that has no current one.
    pub joined: Joined,
    /// Whether the nodes start without membership records, on servers that have been running for
    /// longer than any lease lasts.
    pub is_new: bool,
    /// Whether an operator may try to bootstrap any node.
    pub is_bootstrapped: bool,
    /// The membership changes to explore. The library does not support such changes.
    pub change: Option<Change>,
}

impl World {
    /// Returns the number of attempts.
    pub const fn attempts(&self) -> usize {
        self.clients.len()
    }

    /// Returns the number of distinct nodes in all memberships.
    pub fn nodes(&self) -> usize {
        let all = self.memberships.iter().fold(NodeSet::EMPTY, |all, set| all.or(*set));
        all.len()
    }

    /// Returns the size of a quorum of the given membership.
    pub fn quorum(&self, membership: usize) -> usize {
        self.memberships[membership].len() / 2 + 1
    }

    /// Returns the number of nodes that must grant an attempt.
    pub fn needed(&self, membership: usize) -> usize {
        self.quorum(membership).max(self.fenced.unwrap_or_default())
    }

    /// Returns the TTLs that the given attempt may use.
    pub fn ttls(&self, attempt: usize) -> Vec<u8> {
        self.mixed_ttls.get(attempt).map_or_else(|| vec![self.max_ttl()], |ttls| ttls.to_vec())
    }

    /// Returns the `hold_at_least` of the given attempt.
    pub fn hold(&self, attempt: usize) -> u8 {
        if attempt == 0 { self.long_hold } else { 0 }
    }

    /// Returns the shortest TTL that any client may use.
    pub fn shortest_ttl(&self) -> u8 {
        self.mixed_ttls.iter().copied().flatten().copied().min().unwrap_or_else(|| self.max_ttl())
    }

    /// Returns `max_ttl`, which is the length of a quarantine.
    pub fn max_ttl(&self) -> u8 {
        self.ttl.unwrap_or_default()
    }
}

/// A sequence of membership changes that an operator makes.
#[derive(Clone, Copy, Debug)]
pub struct Change {
    /// The indices of the old and the new membership for each change.
    pub steps: &'static [(usize, usize)],
    /// When the second change may begin.
    pub follow: Follow,
}

/// The condition for starting a membership change after an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Follow {
    /// The change may start at any time.
    Immediately,
    /// A quorum must have finished the previous change.
    Finished,
    /// A quorum must have finished the previous change at least one TTL ago.
    Settled,
}

/// The client that *joins* a node, that is, writes a membership record to a node that has no
/// current one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joined {
    /// A client that already knew the node joins it immediately. A quarantine that is counted from
    /// the first connection ends earliest in this case.
    Immediately,
    /// A client that has never seen the node joins it at an arbitrary time.
    ByNewClients,
}

/// The rule by which nodes confirm a fencing token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Certify {
    /// A node raises its counter only if it still has this attempt's key and the counter has not
    /// changed since the grant.
    Exact,
    /// A node raises its counter regardless of who owns the key.
    Always,
    /// The highest granted counter becomes the token without any confirmation.
    Never,
}

/// The mechanism that stops a node from granting locks after it has lost data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quarantine {
    /// The node's membership record stores the quarantine, so every client sees it.
    OnNode,
    /// Like `OnNode`, but a record that was written under an earlier server process is trusted too.
    IgnoringRestarts,
    /// Only clients that saw the restart avoid the node. Later clients are unaware of it.
    InClients,
    /// There is no quarantine.
    Off,
}

/// The conditions under which a quarantine is *backdated*, that is, counted from the start of the
/// server process instead of from the first connection.
///
/// Each variant other than `Correct` weakens one condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backdating {
    /// The library's rule, which requires all of the following:
    ///
    /// - The server can show that it has lost no data since it started.
    /// - The request comes from the client that wrote the membership record, and that client had
    ///   never seen the node before.
    /// - So many nodes are in quarantine that the rest cannot form a quorum.
    Correct,
    /// Backdates even if the server has lost data since it started.
    DespiteDataLoss,
    /// Backdates even if the other nodes form a quorum.
    DespiteQuorum,
    /// Also backdates if the other nodes lacked a quorum at some point within the last TTL.
    AfterRecentOutage,
    /// Also accepts a request that was sent for an earlier membership record.
    StaleRequest,
    /// Also accepts a request from a client that already knew the node.
    ByReturningClient,
    /// Treats the server's reported uptime as exact.
    WithoutMargin,
}

/// The rules that clients and nodes follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// How nodes confirm a fencing token.
    pub certify: Certify,
    /// Whether a renewal counts only if it succeeds before the old deadline.
    pub extend_in_time: bool,
    /// Whether a missing key is restored only after a quorum has confirmed the lease in the same
    /// round, and never counts toward that quorum. Otherwise, the key is restored immediately and
    /// counts.
    pub repair_proven: bool,
    /// Whether a key is restored only if its node reported it missing before the round succeeded.
    /// Otherwise, a late reply also triggers a repair.
    pub repair_in_round: bool,
    /// Whether a renewal ignores a key that may have been set in the last third of the lease.
    pub late_keys_void: bool,
    /// Whether the key of a long hold may be such a late key, however soon it expires.
    pub distrusts_long_keys: bool,
    /// Whether such a late key still counts if its node is not in quarantine.
    pub voting_nodes_count: bool,
    /// Whether a node's earlier confirmation remains valid after a request to that node fails.
    pub baselines_survive: bool,
    /// Whether a round restores missing keys even if it requests two thirds of the TTL or less.
    pub brief_repairs: bool,
    /// The mechanism that stops a node from granting locks after it has lost data.
    pub quarantine: Quarantine,
    /// Whether a node refuses new locks to clients whose membership differs from its record. Held
    /// locks can be renewed, repaired and released either way.
    pub checks_membership: bool,
    /// When a quarantine is counted from the start of the server process.
    pub backdating: Backdating,
    /// Whether a node can be bootstrapped only while no connected client may hold a lock.
    pub bootstrap_alone: bool,
}

impl Rules {
    /// The rules that the library follows.
    pub const CORRECT: Self = Self {
        certify: Certify::Exact,
        extend_in_time: true,
        repair_proven: true,
        repair_in_round: true,
        late_keys_void: true,
        distrusts_long_keys: true,
        voting_nodes_count: true,
        baselines_survive: true,
        brief_repairs: false,
        quarantine: Quarantine::OnNode,
        checks_membership: true,
        backdating: Backdating::Correct,
        bootstrap_alone: true,
    };

    /// Returns the number of ticks for which a newly joined node refuses new locks.
    pub fn quarantine_ticks(&self, world: &World) -> u8 {
        match self.quarantine {
            Quarantine::OnNode | Quarantine::IgnoringRestarts => world.max_ttl(),
            Quarantine::InClients | Quarantine::Off => 0,
        }
    }
}
