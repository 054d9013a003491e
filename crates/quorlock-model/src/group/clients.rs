//! Models how the holder and the contender use the lock keys, and how those keys are replicated.
//!
//! A request that fails or is denied has no effect, so it is modeled as a request that never arrives.
//! A client reads each reply immediately, and sends a renewal just before its first reply, because
//! any delay could only make the reply count for less.

use super::GroupModel;
use super::state::{Client, Key, Lease, Request, State, THIRD, TTL, Target};

impl GroupModel {
    /// Sends the holder's acquire request.
    pub(super) fn begin(state: &mut State) -> bool {
        state.requests[Client::Holder as usize] = Some(Request::default());
        std::mem::replace(&mut state.lease, Lease::Acquiring) == Lease::Waiting
    }

    /// Gives up the holder's renewal.
    pub(super) fn abandon(state: &mut State) -> bool {
        state.requests[Client::Holder as usize] = None;
        matches!(state.lease, Lease::Valid(_))
    }

    /// Executes the client's current request, if it succeeds and its reply can count.
    pub(super) fn execute(&self, state: &mut State, client: Client, target: Target) -> bool {
        let request = *state.requests[client as usize].get_or_insert_default();
        let (node, has_served) = match target {
            Target::Independent(node) => (node, true),
            Target::Group(tenure) if self.is_usable(state, tenure) && request.held.is_none() => {
                (0, self.record(state, tenure).is_some_and(|record| record.quarantine == 0))
            }
            Target::Group(_) => return false,
        };
        if request.votes & 1 << node != 0 {
            return false;
        }
        *state.key(&self.world, target) =
            match (client, state.lease, *state.key(&self.world, target)) {
                (Client::Contender, _, Key::Free) if has_served => Key::Contender,
                (Client::Holder, Lease::Acquiring, Key::Free) if has_served => Key::Holder(TTL),
                (Client::Holder, Lease::Valid(left), Key::Holder(found))
                    if has_served || self.passes_audit(state.baseline, left, found) =>
                {
                    Key::Holder(found.max(TTL))
                }
                _ => return false,
            };
        match target {
            Target::Group(tenure) => self.read_group_reply(state, client, tenure),
            Target::Independent(_) => vote(state, client, node),
        }
        true
    }

    /// Returns whether a quarantined group's reply to a renewal counts. The lease has `left` ticks,
    /// and the key had `found`. This corresponds to `crates/quorlock/src/lock/hold/audit.rs`.
    fn passes_audit(&self, baseline: u8, left: u8, found: u8) -> bool {
        let is_old = !self.rules.distrusts_old_keys && found <= left + THIRD;
        baseline > 0 || left > THIRD || is_old
    }

    /// Sets or extends the holder's key without telling the holder. This may happen any number of
    /// times, also on a server that has long been replaced.
    pub(super) fn execute_late(&self, state: &mut State, target: Target) -> bool {
        let is_reachable =
            !matches!(target, Target::Group(tenure) if !self.is_usable(state, tenure));
        let has_sent = matches!(state.lease, Lease::Acquiring | Lease::Valid(_));
        let key = state.key(&self.world, target);
        *key = match *key {
            Key::Free => Key::Holder(TTL),
            Key::Holder(left) => Key::Holder(left.max(TTL)),
            Key::Contender => return false,
        };
        is_reachable && has_sent
    }

    /// Copies the holder's key to a server that is still a replica. Replication may stop at any
    /// time. A copy of the contender's key could only block the holder, so it is not modeled.
    pub(super) fn replicate(&self, state: &mut State, from: u8, to: u8) -> bool {
        let Key::Holder(left) = state.keys[usize::from(from)] else { return false };
        let serves =
            |tenure| self.world.tenure(tenure).server == to && self.is_usable(state, tenure);
        let is_promoted = self.world.tenure_indices().any(serves);
        state.keys[usize::from(to)] = Key::Holder(left + self.world.clock_offset);
        !is_promoted
    }

    pub(super) fn count_group_reply(state: &mut State, client: Client) {
        let Some(request) = &mut state.requests[client as usize] else { return };
        request.held = None;
        if client == Client::Holder {
            state.baseline = TTL - request.age;
        }
        vote(state, client, 0);
    }

    /// Completes each request that has a quorum.
    pub(super) fn decide(&self, state: &mut State) {
        let has_quorum = |it: &mut Request| 2 * it.votes.count_ones() > self.world.nodes.into();
        if let Some(request) = state.requests[Client::Holder as usize].take_if(has_quorum) {
            let left = if let Lease::Valid(left) = state.lease { left } else { 0 };
            state.lease = Lease::Valid(left.max(TTL - request.age));
        }
        if state.requests[Client::Contender as usize].take_if(has_quorum).is_some() {
            // The search ends here, so only the lease still matters.
            *state = State { lease: state.lease, has_contender_won: true, ..State::default() };
        }
    }

    /// Ages the keys, the lease, the requests and the quarantines. Time does not pass beyond the end
    /// of an acquire request, because a client that has failed cannot break exclusion.
    pub(super) fn tick(&self, state: &mut State) -> bool {
        for client in Client::ALL {
            let request = &mut state.requests[client as usize];
            let is_renewal = client == Client::Holder && state.lease != Lease::Acquiring;
            if request.take_if(|it| it.age == THIRD).is_some() && !is_renewal {
                return false;
            }
            request.iter_mut().for_each(|request| request.age += 1);
        }
        for key in &mut state.keys {
            if let Key::Holder(left) = *key {
                *key = if left > 1 { Key::Holder(left - 1) } else { Key::Free };
            }
        }
        for record in state.tenures.iter_mut().filter_map(|tenure| tenure.record.as_mut()) {
            if record.pause == 0 || !self.rules.quarantine_follows_pause {
                record.quarantine = record.quarantine.saturating_sub(1);
            }
        }
        state.baseline = state.baseline.saturating_sub(1);
        match state.lease {
            Lease::Valid(1) => {
                (state.lease, state.baseline) = (Lease::Ended, 0);
                state.requests[Client::Holder as usize] = None;
            }
            Lease::Valid(left) => state.lease = Lease::Valid(left - 1),
            _ => {}
        }
        true
    }
}

fn vote(state: &mut State, client: Client, node: u8) {
    if let Some(request) = &mut state.requests[client as usize] {
        request.votes |= 1 << node;
    }
}
