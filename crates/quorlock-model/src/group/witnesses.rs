//! Models how witnesses learn of a failover, and how clients confirm a term and wait out its pause.
//!
//! All clients share their rounds and confirmations, and can use any term that was ever confirmed.
//! This is more permissive than the library, where each client has its own rounds and one connection.

use super::GroupModel;
use super::state::{Client, HeldReply, Record, State, TTL};

impl GroupModel {
    /// Moves a witness to a later term. It may skip terms.
    pub(super) fn learn(&self, state: &mut State, witness: usize, term: u8) -> bool {
        if term < state.witnesses[witness].term {
            if !self.world.witness_forgets || state.has_forgotten {
                return false;
            }
            state.has_forgotten = true;
        }
        state.witnesses[witness].term = term;
        // Some client may ask at this very moment.
        let naming = state.witnesses[..self.world.witnesses].iter().filter(|it| it.term == term);
        if naming.count() >= self.votes_needed() {
            self.join(state, term);
        }
        true
    }

    /// Begins a round, which replaces any earlier round for the term. It covers all replies that
    /// have been read so far.
    ///
    /// The last term needs no rounds. Once a majority names it, every round would confirm it.
    pub(super) fn ask(&self, state: &mut State, witness: usize, term: u8) -> bool {
        end_round(state, term);
        state.terms[usize::from(term)].round = Some(0);
        let held = state.requests.iter_mut().flatten().filter_map(|it| it.held.as_mut());
        held.filter(|reply| reply.term == term).for_each(|reply| reply.is_covered = true);
        term != self.world.last_term() && self.answer(state, witness, term)
    }

    /// Records a vote. With enough votes, the term is confirmed and the covered replies count.
    pub(super) fn answer(&self, state: &mut State, witness: usize, term: u8) -> bool {
        let Some(age) = state.terms[usize::from(term)].round else { return false };
        let (named, asked) =
            (self.world.term(state.witnesses[witness].term), self.world.term(term));
        if named.epoch != asked.epoch || (self.rules.compares_id && named.server != asked.server) {
            return false;
        }
        state.witnesses[witness].votes |= 1 << term;
        let votes = state.witnesses.iter().filter(|it| it.votes & 1 << term != 0).count();
        if votes < self.votes_needed() {
            return true;
        }
        end_round(state, term);
        self.join(state, term);
        state.terms[usize::from(term)].confirmation =
            Some(age).filter(|age| *age <= self.world.trust);
        for client in Client::ALL {
            let held = state.requests[client as usize].and_then(|request| request.held);
            if held == Some(HeldReply { term, is_covered: true }) {
                Self::count_group_reply(state, client);
            }
        }
        true
    }

    /// Models `join.lua` for a term that has just been confirmed. If the script arrived later, that
    /// would only delay the pause and the quarantine.
    fn join(&self, state: &mut State, term: u8) {
        state.terms[usize::from(term)].was_confirmed = true;
        let record = Record { pause: self.world.trust + 1, quarantine: TTL };
        state.terms[self.record_owner(term)].record.get_or_insert(record);
    }

    /// Ages the rounds, the confirmations and the pauses.
    pub(super) fn beat(&self, state: &mut State) -> bool {
        let trust = self.world.trust;
        for term in &mut state.terms {
            // A round that is too old for new replies still covers those that were read earlier.
            term.round = term.round.map(|age| (age + 1).min(trust + 1));
            term.confirmation = term.confirmation.map(|age| age + 1).filter(|age| *age <= trust);
            if let Some(record) = &mut term.record {
                record.pause = record.pause.saturating_sub(1);
            }
        }
        true
    }

    /// Counts a reply that the client has just read from the server of `term`, or holds it back.
    pub(super) fn read_group_reply(&self, state: &mut State, client: Client, term: u8) {
        let known = state.terms[usize::from(term)];
        if known.confirmation.is_some()
            || term == self.world.last_term()
            || !self.rules.holds_back_replies
        {
            Self::count_group_reply(state, client);
        } else if let Some(request) = &mut state.requests[client as usize] {
            let is_covered = known.round.is_some_and(|age| age <= self.world.trust);
            request.held = Some(HeldReply { term, is_covered });
        }
    }

    /// Returns the membership record that a client of `term` accepts as its own.
    pub(super) fn record(&self, state: &State, term: u8) -> Option<Record> {
        state.terms[self.record_owner(term)].record
    }

    /// Returns whether clients may send requests to the server of `term`.
    pub(super) fn is_usable(&self, state: &State, term: u8) -> bool {
        let is_ready = |record: Record| record.pause == 0 || !self.rules.pauses;
        state.terms[usize::from(term)].was_confirmed
            && self.record(state, term).is_some_and(is_ready)
    }

    /// Returns the first term that has the same membership record as `term`.
    fn record_owner(&self, term: u8) -> usize {
        let own = self.world.term(term);
        let same = self.world.terms.iter().position(|other| {
            other.server == own.server && (other.epoch == own.epoch || !self.rules.records_epoch)
        });
        same.expect("the term matches itself")
    }

    fn votes_needed(&self) -> usize {
        if self.rules.needs_majority { self.world.witnesses / 2 + 1 } else { 1 }
    }
}

fn end_round(state: &mut State, term: u8) {
    state.terms[usize::from(term)].round = None;
    state.witnesses.iter_mut().for_each(|witness| witness.votes &= !(1 << term));
}
