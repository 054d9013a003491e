//! What a variant of the model is made of: the world it is played in, and the rules that everybody
//! keeps in it.

use crate::action::{Fault, NodeSet};

/// How many nodes a world may have.
pub const NODES: usize = 5;
/// How many attempts to take the lock a world may have.
pub const ATTEMPTS: usize = 3;

/// Where a variant is played, and how far: every bound of the search stands here.
#[derive(Clone, Copy, Debug)]
pub struct World {
    /// The sets of nodes that clients may be configured with; the first is the one that the nodes
    /// know at the start.
    pub memberships: &'static [NodeSet],
    /// What the client of each attempt may be configured with.
    pub clients: &'static [&'static [usize]],
    /// How many ticks a key and a lease last. `None`: no clock at all, and a key may be gone at any
    /// time.
    pub ttl: Option<u8>,
    /// Whether the attempts want fencing tokens, and how many nodes have to certify one (a quorum
    /// at least).
    pub fenced: Option<usize>,
    /// The least that an attempt may ask to be counted as: any of these.
    pub proposals: &'static [u8],
    /// How many rounds of extending each lease has.
    pub extends: u8,
    /// A round takes a tick at most. Else it may take as long as a lease lasts.
    pub is_prompt: bool,
    /// A lease may also be repaired without being extended.
    pub is_looked_after: bool,
    /// What may happen to nodes, each of it once.
    pub faults: &'static [Fault],
    /// That happens only while every node votes.
    pub is_apart: bool,
    /// Who joins a node that has no marker of its own.
    pub joined: Joined,
    /// Nobody has joined the nodes at the start, and their processes are older than any lease can
    /// last.
    pub is_new: bool,
    /// An operator may say of any node that it is brand-new.
    pub is_bootstrapped: bool,
    /// The study of a change of membership; the library has none.
    pub change: Option<Change>,
}

impl World {
    /// How many attempts there are.
    pub const fn attempts(&self) -> usize {
        self.clients.len()
    }

    /// How many nodes there are in all.
    pub fn nodes(&self) -> usize {
        let all = self.memberships.iter().fold(NodeSet::EMPTY, |all, one| all.or(*one));
        all.len()
    }

    /// How many nodes of a membership hold a lease.
    pub fn quorum(&self, membership: usize) -> usize {
        self.memberships[membership].len() / 2 + 1
    }

    /// How many nodes have to grant an attempt.
    pub fn needed(&self, membership: usize) -> usize {
        self.quorum(membership).max(self.fenced.unwrap_or_default())
    }

    /// A third of a TTL: how long a round may take. Zero where ticks are longer than that.
    pub fn third(&self) -> u8 {
        self.longest() / 3
    }

    /// For how long a node that has lost its data votes on nothing: the longest TTL, which here is
    /// the only one.
    pub fn longest(&self) -> u8 {
        self.ttl.unwrap_or_default()
    }
}

/// The changes that an operator makes, one after the other.
#[derive(Clone, Copy, Debug)]
pub struct Change {
    /// From which membership to which, as indices.
    pub steps: &'static [(usize, usize)],
    /// When the second may begin.
    pub follow: Follow,
}

/// When a change of membership may follow on another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Follow {
    /// At once.
    AtOnce,
    /// When a quorum has finished the one before.
    Finished,
    /// When a quorum has finished the one before for as long as a lease may last.
    Settled,
}

/// Who joins a node that has no marker of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joined {
    /// A client that knew the node, at once: that is when a quarantine is over soonest that counts
    /// from the first client.
    AtOnce,
    /// One that never knew it, at any time.
    ByStrangers,
}

/// How a fencing token is made certain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Certify {
    /// A node raises a counter only while it holds this attempt's key and the counter is the one
    /// that was granted.
    Exact,
    /// A node raises a counter whoever holds its key.
    Always,
    /// The highest counter is the token: nothing is raised.
    Never,
}

/// What keeps a node that forgot its keys from voting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quarantine {
    /// A marker on the node, for everybody.
    OnNode,
    /// The same, whichever process wrote it.
    OfAnyLife,
    /// The memory of the clients that saw it restart; who comes later knows nothing.
    InClients,
    /// Nothing.
    Off,
}

/// When a quarantine counts from the start of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// Where the process shows that it has lost nothing since; at the word of the client that wrote
    /// the marker, if it never knew the node; while so many nodes are in quarantine that the others
    /// are no quorum.
    Right,
    /// Also where the process has lost data.
    WhateverItShows,
    /// Also while the others are a quorum.
    ForOneNode,
    /// Also if the others were no quorum at some time within the longest TTL.
    ForLaterNodes,
    /// Also at a word that was given for an earlier marker.
    TakenByAnyone,
    /// Also at the word of a client that knew the node.
    ByWhoKnewTheNode,
    /// As if the time that a process has run were reported exactly.
    WithoutMargin,
}

/// The rules that everybody keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// How a fencing token is made certain.
    pub certify: Certify,
    /// An extend counts only before the old deadline.
    pub extend_in_time: bool,
    /// What is missing is set again only after a quorum kept the lease in the same round, and never
    /// counts. Else it is set at once, and counts.
    pub repair_proven: bool,
    /// That is done only where a node says that it is missing before the round is won: an answer
    /// that is late repairs nothing.
    pub repair_in_round: bool,
    /// A node does not count in an extend if its key may have been set in the last third of the
    /// lease.
    pub late_keys_void: bool,
    /// Such a key still counts if its node is not in quarantine.
    pub voting_nodes_count: bool,
    /// What a node has confirmed still holds after a request to it has failed.
    pub baselines_survive: bool,
    /// A round sets missing keys again even if it keeps them for two thirds of a TTL or less.
    pub brief_repairs: bool,
    /// What keeps a node that forgot its keys from voting.
    pub quarantine: Quarantine,
    /// A node gives no new lock to a client of another membership than its marker names. What is
    /// held is extended, repaired and released all the same.
    pub fingerprint: bool,
    /// When a quarantine counts from the start of the process.
    pub start: Start,
    /// An operator's word that a node is brand-new counts only while no client is connected to it
    /// that may hold a lock.
    pub bootstrap_alone: bool,
}

impl Rules {
    /// The library's.
    pub const RIGHT: Self = Self {
        certify: Certify::Exact,
        extend_in_time: true,
        repair_proven: true,
        repair_in_round: true,
        late_keys_void: true,
        voting_nodes_count: true,
        baselines_survive: true,
        brief_repairs: false,
        quarantine: Quarantine::OnNode,
        fingerprint: true,
        start: Start::Right,
        bootstrap_alone: true,
    };

    /// For how many ticks a node that was joined empty takes no new locks.
    pub fn quarantined(&self, world: &World) -> u8 {
        match self.quarantine {
            Quarantine::OnNode | Quarantine::OfAnyLife => world.longest(),
            Quarantine::InClients | Quarantine::Off => 0,
        }
    }
}
