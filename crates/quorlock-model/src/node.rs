//! One node, what the library's scripts do there (`crates/quorlock/src/redis_node/protocol/lua`),
//! and what is under way to it.

use crate::rules::{ATTEMPTS, Certify, Quarantine, Rules};

/// Whether a quarantine is to count from the start of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Request {
    /// Nobody may ask for it.
    #[default]
    Not,
    /// The client that wrote the marker may ask for it.
    Open,
    /// It is under way.
    Sent,
}

/// A lock key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The attempt whose token it holds.
    pub owner: u8,
    /// In how many ticks it expires; 0 where there is no clock.
    pub left: u8,
}

/// What a node knows about itself, as long as it keeps its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Marker {
    /// The membership that it is part of.
    pub current: u8,
    /// For how many ticks it takes no new locks.
    pub quarantine: u8,
    /// It was written by an earlier process.
    pub is_past: bool,
    /// In the study of a change: the membership whose clients it serves, too.
    pub next: Option<u8>,
    /// In the study of a change: for how many ticks leases of the membership before may last.
    pub settling: u8,
}

impl Marker {
    /// Of a node that has just begun.
    pub fn of(membership: usize, quarantine: u8) -> Self {
        let current = membership as u8;
        Self { current, quarantine, is_past: false, next: None, settling: 0 }
    }

    fn serves(&self, membership: u8) -> bool {
        self.current == membership || self.next == Some(membership)
    }
}

/// A node, with what has been asked of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Node {
    /// The lock key.
    pub key: Option<Key>,
    /// The fence counter beside it.
    pub counter: u8,
    /// `None`: it has lost its data, and nobody has joined it since.
    pub marker: Option<Marker>,
    /// What its process shows: for how many ticks a lease may last that is older. `None`: it has
    /// lost data since it started.
    pub older_leases: Option<u8>,
    /// Whether its quarantine is to count from the start of the process.
    pub request: Request,
    /// What each attempt has under way here, or knows from here.
    pub asked: [Asked; ATTEMPTS],
}

impl Node {
    /// Whether it may give a new lock to a client of this membership.
    pub fn votes(&self, membership: u8, rules: &Rules) -> bool {
        self.marker.is_some_and(|marker| {
            let is_own = !marker.is_past || rules.quarantine == Quarantine::OfAnyLife;
            let is_served = !rules.fingerprint || marker.serves(membership);
            marker.quarantine == 0 && is_own && is_served
        })
    }

    /// Whether it has been joined, and takes no new locks.
    pub fn is_quarantined(&self) -> bool {
        self.marker.is_some_and(|marker| marker.quarantine > 0)
    }

    /// `SET NX`, or `acquire_fenced.lua` where a proposal is made: what the attempt is counted as,
    /// if it was granted.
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

    /// `certify.lua`: raises the counter from what was granted to the fencing token.
    pub fn certify(&mut self, who: usize, granted: u8, token: u8, rules: &Rules) -> bool {
        let is_untouched = self.holds(who) && self.counter == granted;
        if !is_untouched && rules.certify != Certify::Always {
            return false;
        }
        self.lift(token);
        true
    }

    /// A `SET NX` of a client that has not heard of the quarantine: the key is set, and the grant
    /// does not count.
    pub fn acquire_unheard(&mut self, who: usize, ttl: u8) -> bool {
        let is_set = self.key.is_none() && self.marker.is_none_or(|marker| marker.quarantine > 0);
        if is_set {
            self.key = Some(Key { owner: who as u8, left: ttl });
        }
        is_set
    }

    /// `extend.lua`: how long the key had left, or `Some(None)` where it is missing.
    pub fn extend(&mut self, who: usize, ttl: u8, token: u8) -> Option<Option<u8>> {
        match &mut self.key {
            Some(key) if key.is_of(who) => {
                let found = key.left;
                key.left = found.max(ttl);
                self.lift(token);
                Some(Some(found))
            }
            None => Some(None),
            Some(_) => None,
        }
    }

    /// `repair.lua`: sets the key again where it is missing.
    pub fn repair(&mut self, who: usize, ttl: u8, token: u8) -> bool {
        if self.key.is_some_and(|key| !key.is_of(who)) {
            return false;
        }
        let left = self.key.map_or(ttl, |key| key.left.max(ttl));
        self.key = Some(Key { owner: who as u8, left });
        self.lift(token);
        true
    }

    /// `release.lua`: deletes the key where it is the attempt's own.
    pub fn release(&mut self, who: usize, token: u8) {
        if self.holds(who) {
            self.key = None;
        }
        self.lift(token);
    }

    /// The end of each of the scripts above, for a lease that has a fencing token.
    pub fn lift(&mut self, token: u8) {
        self.counter = self.counter.max(token);
    }

    /// A tick passes.
    pub fn tick(&mut self) {
        if let Some(key) = &mut self.key {
            key.left -= 1;
        }
        self.key = self.key.filter(|key| key.left > 0);
        if let Some(marker) = &mut self.marker {
            marker.quarantine = marker.quarantine.saturating_sub(1);
            marker.settling = marker.settling.saturating_sub(1);
        }
        self.asked.iter_mut().for_each(|asked| asked.known = asked.known.saturating_sub(1));
    }

    /// Whether its key is this attempt's.
    pub fn holds(&self, attempt: usize) -> bool {
        self.key.is_some_and(|key| key.is_of(attempt))
    }
}

impl Key {
    fn is_of(self, attempt: usize) -> bool {
        usize::from(self.owner) == attempt
    }
}

/// What one attempt has asked of one node. A request stays under way until its node runs it, which
/// may be at any time, or never; so a lost one, and one that its node denies, is one that stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Asked {
    /// The acquire, and the certify that may follow on it.
    pub acquire: Acquire,
    /// The extend of the round that goes on.
    pub extend: Extend,
    /// A repair is under way that sets the key for so many ticks; 0 if none is.
    pub repair: u8,
    /// For how many ticks the node keeps the key, as far as it has acknowledged that; 0 where
    /// nothing is known.
    pub known: u8,
}

/// How far an acquire has come at one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Acquire {
    /// Not asked, or no longer of interest.
    #[default]
    Not,
    /// Under way.
    Asked,
    /// Granted, and counted as this.
    Granted(u8),
    /// Granted and counted as this; a certify is under way.
    Certifying(u8),
    /// The node certifies the token.
    Certified,
}

/// How far an extend has come at one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Extend {
    /// Not asked, or no longer of interest.
    #[default]
    Not,
    /// Under way.
    Asked,
    /// The node said that it keeps the key.
    Kept,
    /// The node said that the key is missing.
    Missing,
}
