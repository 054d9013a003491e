//! Models how a node loses its data and later becomes able to grant locks again.
//!
//! A client first *joins* the node by writing a membership record, which starts a quarantine. The
//! quarantine can be shortened by *backdating* it to the start of the server process, or ended by
//! an operator who bootstraps the node.

use crate::action::BackdateStep;
use crate::action::Fault::{self, Flush, Replace, Restore, RollBack};
use crate::node::{Acquire, BackdateRequest, MembershipRecord, Node};
use crate::rules::{Backdating, Joined, Quarantine, Rules, World};
use crate::state::{Phase, State};

/// Applies faults and quarantine steps according to a variant's world and rules.
#[derive(Clone, Copy, Debug)]
pub struct Recovery<'a> {
    /// The bounds of the search.
    pub world: &'a World,
    /// The rules that clients and nodes follow.
    pub rules: &'a Rules,
}

impl Recovery<'_> {
    /// Applies a fault to node `n`. Returns `false` if the world does not allow that fault in this
    /// state.
    pub fn fault(&self, state: &mut State, n: usize, what: Fault) -> bool {
        let nodes = self.world.memberships[0];
        let voting = state.count(nodes, |node| node.record.is_some() && !node.is_quarantined());
        if self.world.faults_need_all_voting && voting < nodes.len() {
            return false;
        }
        let Some(fault) = state.next_fault(self.world, what) else { return false };
        state.faults |= 1 << fault;
        let node = &mut state.nodes[n];
        if what == Restore && node.backup.is_none() {
            return false;
        }
        let lost = std::mem::replace(&mut node.key, node.backup.take());
        node.backup = lost.filter(|_| what != Restore && self.world.faults.contains(&Restore));
        node.counter = 0;
        node.record = match node.record {
            Some(record) if what == RollBack => Some(MembershipRecord { is_stale: true, ..record }),
            _ => None,
        };
        self.end_request(node);
        if self.rules.quarantine == Quarantine::InClients {
            // Attempts in progress lose their connection and ignore this node. Attempts that start
            // later are unaware of the restart.
            node.exchanges.iter_mut().for_each(|exchange| exchange.acquire = Default::default());
        }
        if self.allows_backdating() {
            node.older_leases = match what {
                Flush if self.rules.backdating == Backdating::DespiteDataLoss => node.older_leases,
                Flush => None,
                Replace => Some(0),
                _ => Some(self.world.max_ttl()),
            };
        }
        if self.world.joined == Joined::Immediately && self.world.memberships.len() == 1 {
            self.join(node, 0);
        }
        true
    }

    /// Returns whether any client in this variant can backdate a quarantine.
    fn allows_backdating(&self) -> bool {
        self.world.joined == Joined::ByNewClients
            || self.rules.backdating == Backdating::ByReturningClient
    }

    /// Cancels the backdating request, because the record that it refers to is gone or its
    /// quarantine has ended.
    fn end_request(&self, node: &mut Node) {
        if node.request == BackdateRequest::Open
            || self.rules.backdating != Backdating::StaleRequest
        {
            node.request = BackdateRequest::Idle;
        }
    }

    /// Models `join.lua` on a node that has no membership record from the current server process.
    /// The node adopts the membership of the first client that connects.
    pub fn join(&self, node: &mut Node, membership: usize) -> bool {
        if node.record.is_some_and(|record| !record.is_stale) {
            return false;
        }
        node.record =
            Some(MembershipRecord::new(membership, self.rules.quarantine_ticks(self.world)));
        if self.allows_backdating()
            && node.older_leases.is_some()
            && node.request == BackdateRequest::Idle
        {
            node.request = BackdateRequest::Open;
        }
        true
    }

    /// Sends or delivers a request to backdate the quarantine of node `n`.
    pub fn backdate(&self, state: &mut State, n: usize, what: BackdateStep) -> bool {
        match (what, state.nodes[n].request) {
            (BackdateStep::Send, BackdateRequest::Open) if self.may_backdate(state) => {
                state.nodes[n].request = BackdateRequest::Sent;
                if self.rules.backdating == Backdating::AfterRecentOutage {
                    state.backdate_window = self.world.max_ttl();
                }
                true
            }
            (BackdateStep::Deliver, BackdateRequest::Sent) => {
                self.count_from_start(&mut state.nodes[n])
            }
            _ => false,
        }
    }

    /// Returns whether a client may send a backdating request. Under the correct rule, so many
    /// nodes must be in quarantine that the rest cannot form a quorum.
    fn may_backdate(&self, state: &State) -> bool {
        let others = state.count(self.world.memberships[0], |node| !node.is_quarantined());
        let is_known =
            self.rules.backdating == Backdating::DespiteQuorum || state.backdate_window > 0;
        others < self.world.quorum(0) || is_known
    }

    /// Models `join.lua` when the client that wrote the record backdates the quarantine.
    fn count_from_start(&self, node: &mut Node) -> bool {
        let (Some(record), Some(older)) = (&mut node.record, node.older_leases) else {
            return false;
        };
        // A server may overstate its uptime, here by up to one tick. The correct rule subtracts a
        // margin that cancels out this error.
        let too_high = u8::from(self.rules.backdating == Backdating::WithoutMargin);
        record.quarantine = record.quarantine.min(older.saturating_sub(too_high));
        node.request = BackdateRequest::Idle;
        true
    }

    /// Advances the quarantine-related timers by one tick.
    pub fn tick(&self, state: &mut State) {
        state.backdate_window = state.backdate_window.saturating_sub(1);
        for node in &mut state.nodes {
            node.older_leases = node.older_leases.map(|left| left.saturating_sub(1));
            if !node.is_quarantined() {
                self.end_request(node);
            }
        }
    }

    /// Models `bootstrap`, which ends a node's quarantine unless the node has a key or a connected
    /// client may hold a lock.
    ///
    /// Clients reconnect soon after a restart, so every active attempt counts as connected unless
    /// its acquire request has yet to reach this node.
    pub fn bootstrap(&self, state: &mut State, n: usize) -> bool {
        let is_connected = |a: usize| {
            let has_arrived = state.nodes[n].exchanges[a].acquire != Acquire::InFlight;
            has_arrived && !matches!(state.attempts[a].phase, Phase::Waiting | Phase::Ended)
        };
        let is_alone = !(0..self.world.attempts()).any(is_connected);
        let node = &mut state.nodes[n];
        let may_be_new = node.key.is_none() && (is_alone || !self.rules.bootstrap_alone);
        if !may_be_new || !node.is_quarantined() {
            return false;
        }
        (node.record, node.request) = (Some(MembershipRecord::new(0, 0)), BackdateRequest::Idle);
        true
    }
}
