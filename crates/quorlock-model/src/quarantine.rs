//! How a node that has lost its data comes to vote again: it is joined, its quarantine counts from
//! the first client or from the start of its process, or an operator says that it is brand-new; and
//! the variants of that.

use crate::action::Counting;
use crate::action::Fault::{self, Flush, Replace, RollBack};
use crate::node::{Acquire, Marker, Node, Request};
use crate::rules::{Joined, Quarantine, Rules, Start, World};
use crate::state::{Phase, State};

/// The way back to voting, by the rules of a world.
#[derive(Clone, Copy, Debug)]
pub struct Return<'a> {
    /// Where.
    pub world: &'a World,
    /// By which rules.
    pub rules: &'a Rules,
}

impl Return<'_> {
    /// Something happens to a node, if the world has that left.
    pub fn fault(&self, state: &mut State, n: usize, what: Fault) -> bool {
        let nodes = self.world.memberships[0];
        let voting = state.count(nodes, |node| node.marker.is_some() && !node.is_quarantined());
        if self.world.is_apart && voting < nodes.len() {
            return false;
        }
        let Some(fault) = state.next_fault(self.world, what) else { return false };
        state.faults |= 1 << fault;
        let node = &mut state.nodes[n];
        (node.key, node.counter) = (None, 0);
        node.marker = match node.marker {
            Some(marker) if what == RollBack => Some(Marker { is_past: true, ..marker }),
            _ => None,
        };
        self.end_request(node);
        if self.rules.quarantine == Quarantine::InClients {
            // Whoever had begun has lost the connection, and abstains here. Who begins later knows
            // nothing.
            node.asked.iter_mut().for_each(|asked| asked.acquire = Default::default());
        }
        if self.is_looked_at() {
            node.older_leases = match what {
                Flush if self.rules.start == Start::WhateverItShows => node.older_leases,
                Flush => None,
                Replace => Some(0),
                _ => Some(self.world.longest()),
            };
        }
        if self.world.joined == Joined::AtOnce && self.world.memberships.len() == 1 {
            self.join(node, 0);
        }
        true
    }

    /// Whether anybody may have a quarantine counted from the start of the process.
    fn is_looked_at(&self) -> bool {
        self.world.joined == Joined::ByStrangers || self.rules.start == Start::ByWhoKnewTheNode
    }

    /// The marker that a request names is no more, or nothing is left of its quarantine.
    fn end_request(&self, node: &mut Node) {
        if node.request == Request::Open || self.rules.start != Start::TakenByAnyone {
            node.request = Request::Not;
        }
    }

    /// `join.lua`, where there is no marker of this process: the node takes on the membership of
    /// whichever client comes first.
    pub fn join(&self, node: &mut Node, membership: usize) -> bool {
        if node.marker.is_some_and(|marker| !marker.is_past) {
            return false;
        }
        node.marker = Some(Marker::of(membership, self.rules.quarantined(self.world)));
        if self.is_looked_at() && node.older_leases.is_some() && node.request == Request::Not {
            node.request = Request::Open;
        }
        true
    }

    /// Has the quarantine of a node counted from the start of its process.
    pub fn count(&self, state: &mut State, n: usize, what: Counting) -> bool {
        match (what, state.nodes[n].request) {
            (Counting::Ask, Request::Open) if self.may_ask(state) => {
                state.nodes[n].request = Request::Sent;
                if self.rules.start == Start::ForLaterNodes {
                    state.may_ask = self.world.longest();
                }
                true
            }
            (Counting::Arrive, Request::Sent) => self.count_from_start(&mut state.nodes[n]),
            _ => false,
        }
    }

    /// So many nodes are in quarantine that the others are no quorum.
    fn may_ask(&self, state: &State) -> bool {
        let others = state.count(self.world.memberships[0], |node| !node.is_quarantined());
        let is_known = self.rules.start == Start::ForOneNode || state.may_ask > 0;
        others < self.world.quorum(0) || is_known
    }

    /// `join.lua`, for the client that wrote the marker.
    fn count_from_start(&self, node: &mut Node) -> bool {
        let (Some(marker), Some(older)) = (&mut node.marker, node.older_leases) else {
            return false;
        };
        // The time that a process has run is reported too high, by up to a tick here. The margin
        // makes up for that.
        let too_high = u8::from(self.rules.start == Start::WithoutMargin);
        marker.quarantine = marker.quarantine.min(older.saturating_sub(too_high));
        node.request = Request::Not;
        true
    }

    /// A tick passes.
    pub fn tick(&self, state: &mut State) {
        state.may_ask = state.may_ask.saturating_sub(1);
        for node in &mut state.nodes {
            node.older_leases = node.older_leases.map(|left| left.saturating_sub(1));
            if !node.is_quarantined() {
                self.end_request(node);
            }
        }
    }

    /// `bootstrap`: the node votes at once, unless it holds a key, or a client is connected to it
    /// that may hold a lock. Those are all that have asked it for one: they are back soon after a
    /// restart.
    pub fn bootstrap(&self, state: &mut State, n: usize) -> bool {
        let is_there = |a: usize| {
            let has_asked = state.nodes[n].asked[a].acquire != Acquire::Asked;
            has_asked && !matches!(state.attempts[a].phase, Phase::Waiting | Phase::Over)
        };
        let is_alone = !(0..self.world.attempts()).any(is_there);
        let node = &mut state.nodes[n];
        let may_be_new = node.key.is_none() && (is_alone || !self.rules.bootstrap_alone);
        if !may_be_new || !node.is_quarantined() {
            return false;
        }
        (node.marker, node.request) = (Some(Marker::of(0, 0)), Request::Not);
        true
    }
}
