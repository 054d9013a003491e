//! The state of one node, including the requests that are in flight to it.
//!
//! The methods correspond to the Lua scripts in `crates/quorlock/src/redis_node/protocol/lua`.

use crate::rules::{ATTEMPTS, Certify, Quarantine, Rules};

/// The state of a request to count a node's quarantine from the start of the server process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum BackdateRequest {
    /// No client may send the request.
    #[default]
    Idle,
    /// The client that wrote the membership record may send the request.
    Open,
    /// The request is in flight.
    Sent,
}

/// A lock key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The attempt whose lock value the key contains.
    pub owner: u8,
    /// The number of ticks until the key expires, or 0 if the world has no clock.
    pub left: u8,
}

/// The membership record that a node stores. It is lost along with the node's other data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MembershipRecord {
    /// The membership that the node belongs to.
    pub current: u8,
    /// The number of ticks for which the node still refuses new locks.
    pub quarantine: u8,
    /// Whether the record was written under an earlier server process.
    pub is_stale: bool,
    /// During a membership change, the new membership, whose clients the node also serves.
    pub next: Option<u8>,
    /// After a membership change, the number of ticks for which leases of the previous membership
    /// may still be valid.
    pub settling: u8,
}

impl MembershipRecord {
    /// Creates a record with the given quarantine and no change in progress.
    pub fn new(membership: usize, quarantine: u8) -> Self {
        let current = membership as u8;
        Self { current, quarantine, is_stale: false, next: None, settling: 0 }
    }

    fn serves(&self, membership: u8) -> bool {
        self.current == membership || self.next == Some(membership)
    }
}

/// A node and the requests that have been sent to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Node {
    /// The lock key.
    pub key: Option<Key>,
    /// The key that the node lost in a restart, if a backup can restore it.
    pub backup: Option<Key>,
    /// The lock's fencing counter.
    pub counter: u8,
    /// The membership record, or `None` if the node is empty and no client has joined it yet.
    pub record: Option<MembershipRecord>,
    /// The number of ticks for which a lease from before the server's start may still be valid,
    /// judging by the server's uptime. This is `None` if the server has lost data since it started.
    pub older_leases: Option<u8>,
    /// The state of the request to backdate this node's quarantine.
    pub request: BackdateRequest,
    /// For each attempt, its requests in flight to this node and the replies it has received.
    pub exchanges: [Exchange; ATTEMPTS],
}

impl Node {
    /// Returns whether the node may grant a new lock to a client of `membership`.
    pub fn votes(&self, membership: u8, rules: &Rules) -> bool {
        self.record.is_some_and(|record| {
            let is_own = !record.is_stale || rules.quarantine == Quarantine::IgnoringRestarts;
            let is_served = !rules.checks_membership || record.serves(membership);
            record.quarantine == 0 && is_own && is_served
        })
    }

    /// Returns whether the node has a membership record whose quarantine has not ended.
    pub fn is_quarantined(&self) -> bool {
        self.record.is_some_and(|record| record.quarantine > 0)
    }

    /// Models `SET NX`, or `acquire_fenced.lua` if there is a proposal.
    ///
    /// `who` is the attempt and its membership. Returns the new fencing counter (0 without a
    /// proposal), or `None` if the lock is denied.
    pub fn acquire(
        &mut self,
        who: (usize, u8),
        ttl: u8,
        proposal: Option<u8>,
        rules: &Rules,
    ) -> Option<u8> {
        if self.key.is_some() || !self.votes(who.1, rules) {
            return None;
        }
        if let Some(proposal) = proposal {
            self.counter = (self.counter + 1).max(proposal);
        }
        self.key = Some(Key { owner: who.0 as u8, left: ttl });
        Some(if proposal.is_some() { self.counter } else { 0 })
    }

    /// Models `certify.lua`, which raises the counter from `granted` to `token`. Returns whether
    /// the node confirmed the token.
    pub fn certify(&mut self, who: usize, granted: u8, token: u8, rules: &Rules) -> bool {
        let is_untouched = self.holds(who) && self.counter == granted;
        if !is_untouched && rules.certify != Certify::Always {
            return false;
        }
        self.raise_counter(token);
        true
    }

    /// Models a `SET NX` from a client that is not yet aware of the quarantine. The key is set, but
    /// the grant does not count. Returns whether the key was set.
    pub fn acquire_uncounted(&mut self, who: usize, ttl: u8) -> bool {
        let is_set = self.key.is_none() && self.record.is_none_or(|record| record.quarantine > 0);
        if is_set {
            self.key = Some(Key { owner: who as u8, left: ttl });
        }
        is_set
    }

    /// Models `extend.lua`. Returns the key's previous TTL, `Some(None)` if the key is missing, or
    /// `None` if another attempt owns it.
    pub fn extend(&mut self, who: usize, ttl: u8, token: u8) -> Option<Option<u8>> {
        match &mut self.key {
            Some(key) if key.is_of(who) => {
                let found = key.left;
                key.left = found.max(ttl);
                self.raise_counter(token);
                Some(Some(found))
            }
            None => Some(None),
            Some(_) => None,
        }
    }

    /// Models `repair.lua`, which restores a missing key. Returns `false` if another attempt owns
    /// the key.
    pub fn repair(&mut self, who: usize, ttl: u8, token: u8) -> bool {
        if self.key.is_some_and(|key| !key.is_of(who)) {
            return false;
        }
        let left = self.key.map_or(ttl, |key| key.left.max(ttl));
        self.key = Some(Key { owner: who as u8, left });
        self.raise_counter(token);
        true
    }

    /// Models `release.lua`, which deletes the key if `who` owns it.
    pub fn release(&mut self, who: usize, token: u8) {
        if self.holds(who) {
            self.key = None;
        }
        self.raise_counter(token);
    }

    /// Raises the fencing counter to at least `token`, as the scripts above do for a fenced lease.
    pub fn raise_counter(&mut self, token: u8) {
        self.counter = self.counter.max(token);
    }

    /// Advances the node's timers by one tick.
    pub fn tick(&mut self) {
        self.key = self.key.and_then(Key::tick);
        self.backup = self.backup.and_then(Key::tick);
        if let Some(record) = &mut self.record {
            record.quarantine = record.quarantine.saturating_sub(1);
            record.settling = record.settling.saturating_sub(1);
        }
        self.exchanges
            .iter_mut()
            .for_each(|exchange| exchange.confirmed_ttl = exchange.confirmed_ttl.saturating_sub(1));
    }

    /// Returns whether `attempt` owns the node's key.
    pub fn holds(&self, attempt: usize) -> bool {
        self.key.is_some_and(|key| key.is_of(attempt))
    }
}

impl Key {
    /// Returns the key as it is one tick later, unless it has expired by then.
    pub fn tick(self) -> Option<Self> {
        (self.left > 1).then(|| Self { left: self.left - 1, ..self })
    }

    /// Returns whether `attempt` owns the key.
    pub fn is_of(self, attempt: usize) -> bool {
        usize::from(self.owner) == attempt
    }
}

/// The state of one attempt's requests to one node.
///
/// A request stays in flight until the node executes it, which may happen at any time or never.
/// Lost and denied requests are both modeled as requests that stay in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Exchange {
    /// The acquire request, and the token confirmation that may follow it.
    pub acquire: Acquire,
    /// The request of the current renewal round.
    pub extend: Extend,
    /// The TTL of the repair request in flight, in ticks, or 0 if there is none.
    pub repair: u8,
    /// The number of ticks for which the node has confirmed that it will keep the key, or 0 if
    /// there is no such confirmation.
    pub confirmed_ttl: u8,
}

/// The progress of an acquire request on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Acquire {
    /// The request has not been sent, or its result is irrelevant.
    #[default]
    Idle,
    /// The request is in flight.
    InFlight,
    /// The node granted the lock with this counter value.
    Granted(u8),
    /// The node granted the lock with this counter value, and a request to confirm a higher token
    /// is in flight.
    Certifying(u8),
    /// The node has confirmed the token.
    Certified,
}

/// The progress of a renewal request on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Extend {
    /// The request has not been sent, or its result is irrelevant.
    #[default]
    Idle,
    /// The request is in flight.
    InFlight,
    /// The node replied that it has the key.
    Kept,
    /// The node replied that the key is missing.
    Missing,
}
