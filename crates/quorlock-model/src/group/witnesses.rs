//! Models how witnesses learn of a failover, and how clients confirm a tenure and wait out its
//! pause.
//!
//! All clients share their roll calls and confirmations, and can use any tenure that was ever
//! confirmed. This is more permissive than the library, where each client has its own roll calls
//! and one connection.

use super::GroupModel;
use super::state::{Client, HeldReply, Record, State, TTL};

impl GroupModel {
    /// Moves a witness to a later tenure. It may skip tenures.
    pub(super) fn learn(&self, state: &mut State, witness: usize, tenure: u8) -> bool {
        if tenure < state.witnesses[witness].tenure {
            if !self.world.witness_forgets || state.has_forgotten {
                return false;
            }
            state.has_forgotten = true;
        }
        state.witnesses[witness].tenure = tenure;
        // Some client may ask at this very moment.
        let naming =
            state.witnesses[..self.world.witnesses].iter().filter(|it| it.tenure == tenure);
        if naming.count() >= self.votes_needed() {
            self.join(state, tenure);
        }
        true
    }

    /// Begins a roll call, which replaces any earlier roll call for the tenure. It covers all
    /// replies that have been read so far.
    ///
    /// The last tenure needs no roll calls. Once a majority names it, every roll call would confirm
    /// it.
    pub(super) fn ask(&self, state: &mut State, witness: usize, tenure: u8) -> bool {
        end_roll_call(state, tenure);
        state.tenures[usize::from(tenure)].roll_call = Some(0);
        let held = state.requests.iter_mut().flatten().filter_map(|it| it.held.as_mut());
        held.filter(|reply| reply.tenure == tenure).for_each(|reply| reply.is_covered = true);
        tenure != self.world.last_tenure() && self.answer(state, witness, tenure)
    }

    /// Records a vote. With enough votes, the tenure is confirmed and the covered replies count.
    pub(super) fn answer(&self, state: &mut State, witness: usize, tenure: u8) -> bool {
        let Some(age) = state.tenures[usize::from(tenure)].roll_call else { return false };
        let (named, asked) =
            (self.world.tenure(state.witnesses[witness].tenure), self.world.tenure(tenure));
        if named.epoch != asked.epoch || (self.rules.compares_id && named.server != asked.server) {
            return false;
        }
        state.witnesses[witness].votes |= 1 << tenure;
        let votes = state.witnesses.iter().filter(|it| it.votes & 1 << tenure != 0).count();
        if votes < self.votes_needed() {
            return true;
        }
        end_roll_call(state, tenure);
        self.join(state, tenure);
        state.tenures[usize::from(tenure)].confirmation =
            Some(age).filter(|age| *age <= self.world.trust);
        for client in Client::ALL {
            let held = state.requests[client as usize].and_then(|request| request.held);
            if held == Some(HeldReply { tenure, is_covered: true }) {
                Self::count_group_reply(state, client);
            }
        }
        true
    }

    /// Models `join.lua` for a tenure that has just been confirmed. If the script arrived later,
    /// that would only delay the pause and the quarantine.
    fn join(&self, state: &mut State, tenure: u8) {
        state.tenures[usize::from(tenure)].was_confirmed = true;
        let record = Record { pause: self.world.trust + 1, quarantine: TTL };
        state.tenures[self.record_owner(tenure)].record.get_or_insert(record);
    }

    /// Ages the roll calls, the confirmations and the pauses.
    pub(super) fn beat(&self, state: &mut State) -> bool {
        let trust = self.world.trust;
        for tenure in &mut state.tenures {
            // A roll call that is too old for new replies still covers those that were read
            // earlier.
            tenure.roll_call = tenure.roll_call.map(|age| (age + 1).min(trust + 1));
            tenure.confirmation =
                tenure.confirmation.map(|age| age + 1).filter(|age| *age <= trust);
            if let Some(record) = &mut tenure.record {
                record.pause = record.pause.saturating_sub(1);
            }
        }
        true
    }

    /// Counts a reply that the client has just read from the server of `tenure`, or holds it back.
    pub(super) fn read_group_reply(&self, state: &mut State, client: Client, tenure: u8) {
        let known = state.tenures[usize::from(tenure)];
        if known.confirmation.is_some()
            || tenure == self.world.last_tenure()
            || !self.rules.holds_back_replies
        {
            Self::count_group_reply(state, client);
        } else if let Some(request) = &mut state.requests[client as usize] {
            let is_covered = known.roll_call.is_some_and(|age| age <= self.world.trust);
            request.held = Some(HeldReply { tenure, is_covered });
        }
    }

    /// Returns the membership record that a client of `tenure` accepts as its own.
    pub(super) fn record(&self, state: &State, tenure: u8) -> Option<Record> {
        state.tenures[self.record_owner(tenure)].record
    }

    /// Returns whether clients may send requests to the server of `tenure`.
    pub(super) fn is_usable(&self, state: &State, tenure: u8) -> bool {
        let is_ready = |record: Record| record.pause == 0 || !self.rules.pauses;
        state.tenures[usize::from(tenure)].was_confirmed
            && self.record(state, tenure).is_some_and(is_ready)
    }

    /// Returns the first tenure that has the same membership record as `tenure`.
    fn record_owner(&self, tenure: u8) -> usize {
        let own = self.world.tenure(tenure);
        let same = self.world.tenures.iter().position(|other| {
            other.server == own.server && (other.epoch == own.epoch || !self.rules.records_epoch)
        });
        same.expect("the tenure matches itself")
    }

    fn votes_needed(&self) -> usize {
        if self.rules.needs_majority { self.world.witnesses / 2 + 1 } else { 1 }
    }
}

fn end_roll_call(state: &mut State, tenure: u8) {
    state.tenures[usize::from(tenure)].roll_call = None;
    state.witnesses.iter_mut().for_each(|witness| witness.votes &= !(1 << tenure));
}
