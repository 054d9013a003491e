//! A model of one server that evicts keys, and of the copies that clients keep there.
//!
//! The copies *begin* when a node check finds the server three quarters full, or notices an eviction.
//! They are *complete* once every lease without a copy has expired. Until then, a grant also compares
//! the server's count of evicted keys.
//!
//! The steps correspond to `join.lua` and `copies.lua`. Each takes effect at once, because the main
//! model already covers delayed requests.

pub mod action;
pub mod state;
pub mod variants;

use stateright::{Model, Property};

use self::action::{Action, Memory};
use self::state::{Client, Data, NOBODY, Renewals, State, Victim, View};
use crate::model::EXCLUSIVE;
use crate::node::Key;

/// The faults and rules of one variant.
#[derive(Clone, Copy, Debug)]
pub struct EvictionModel {
    /// The lifetime of a key and of a lease, in ticks.
    pub ttl: u8,
    /// The number of ticks after which a client's node check is overdue.
    pub recheck: u8,
    /// Whether the server also evicts the set of copies and the mark, as under an `allkeys` policy.
    pub evicts_any_key: bool,
    /// Whether the policy is `noeviction` at times.
    pub changes_policy: bool,
    /// Whether an operator frees locks with `DEL`.
    pub deletes: bool,
    /// Whether the server restarts, with or without its data.
    pub restarts: bool,
    /// Whether a restart with data can lose recent writes.
    pub loses_writes: bool,
    /// Whether connections survive a restart, so that a client can renew before it checks the node.
    pub has_proxy: bool,

    /// The number of ticks from the start of the copies until they count as complete.
    pub time_to_copy: u8,
    /// Whether copies that begin without an eviction change the membership record's `SINCE`.
    pub moves_since: bool,
    /// Whether a grant compares the count of evicted keys while the copies are incomplete.
    pub compares_count: bool,
    /// Whether an eviction stops locks for one TTL, or until the copies are complete if that is sooner.
    pub pauses: bool,
    /// Whether a request first restores an evicted key from its copy.
    pub restores: bool,
    /// Whether a request removes the copy of a key that it takes for deleted.
    pub drops_deleted_copy: bool,
    /// Whether a renewal also extends the copy.
    pub renews_copy: bool,
    /// Whether an acquire requires the mark, without which requests neither restore nor copy a lock.
    pub needs_mark: bool,
    /// Whether an acquire requires the set of copies that the client's node check found.
    pub needs_same_start: bool,
    /// Whether a client prolongs its node check only if the membership record is unchanged.
    pub prolonging_needs_record: bool,
    /// Whether a server that restarts with its data serves the quarantine.
    pub quarantines_saved_data: bool,
}

impl EvictionModel {
    /// Runs a node check, and returns a client that has just received its result.
    fn check(&self, state: &mut State, memory: Memory) -> Client {
        if std::mem::take(&mut state.has_restarted) {
            state.quarantine = self.ttl;
        }
        let has_changed = std::mem::take(&mut state.has_new_evictions);
        if has_changed {
            state.older_leases = self.ttl;
        }
        let keeps_copies = match memory {
            Memory::Ample => state.data.has_mark || has_changed,
            Memory::NearlyFull => true,
            Memory::NoEviction => state.data.has_mark && state.older_leases > 0,
        };
        if keeps_copies && state.data.start.is_none() {
            state.data.start = Some(self.time_to_copy);
            self.replace_start(state);
            if !has_changed && self.moves_since {
                state.change_record();
            }
        }
        state.data.has_mark = keeps_copies;

        let is_complete = state.data.has_complete_copies();
        let is_paused = self.pauses && state.older_leases > 0 && !is_complete;
        let compares_count = !keeps_copies || self.compares_count && !is_complete;
        let view =
            View { is_record_outdated: false, is_count_outdated: compares_count.then_some(false) };
        let renewals =
            if keeps_copies { Renewals::WithCopies } else { Renewals::WithoutCopies(self.recheck) };
        Client { lease: 0, renewals, view: (state.quarantine == 0 && !is_paused).then_some(view) }
    }

    /// Refuses the acquires of clients that expect the previous start of the copies.
    fn replace_start(&self, state: &mut State) {
        for client in &mut state.clients {
            client.view = client.view.filter(|_| !(self.needs_same_start && client.keeps_copies()));
        }
    }

    /// Models `prolong_check`, which reads the policy and the count instead of running `join.lua`.
    fn prolong(&self, client: &mut Client) -> bool {
        let is_unchanged = client.view.is_some_and(|view| {
            view.is_count_outdated == Some(false)
                && !(view.is_record_outdated && self.prolonging_needs_record)
        });
        if !is_unchanged || client.keeps_copies() {
            return false;
        }
        client.renewals = Renewals::WithoutCopies(self.recheck);
        true
    }

    /// Sends an acquire, which does not wait for a node check that is overdue.
    fn acquire(&self, state: &mut State, index: usize) -> bool {
        let client = state.clients[index];
        let Some(view) = client.view else { return false };
        let lacks_mark = client.keeps_copies() && self.needs_mark && !state.data.has_mark;
        if client.lease > 0 || lacks_mark {
            return false;
        }
        self.restore(state, index);
        if state.data.key.is_some() {
            return true;
        }
        // A client with tracking sets its key before it learns that the grant does not count. A client
        // without tracking is refused by the script, which is the same as sending nothing.
        if view.is_record_outdated || view.is_count_outdated == Some(true) {
            self.set_key(state, NOBODY, client.keeps_copies());
        } else {
            self.set_key(state, index as u8, client.keeps_copies());
            state.clients[index].lease = self.ttl;
        }
        true
    }

    fn renew(&self, state: &mut State, index: usize) -> bool {
        let client = state.clients[index];
        if client.lease == 0 || client.renewals == Renewals::None {
            return false;
        }
        if client.renewals == Renewals::WithoutCopies(0) {
            state.clients[index].renewals = Renewals::None;
        }
        self.restore(state, index);
        if state.data.key.is_some_and(|key| key.is_of(index)) {
            self.set_key(state, index as u8, client.keeps_copies() && self.renews_copy);
            state.clients[index].lease = self.ttl;
        }
        true
    }

    /// Restores a missing key, unless the server has evicted nothing, so that it must have been deleted.
    fn restore(&self, state: &mut State, index: usize) {
        let data = &mut state.data;
        if data.key.is_some() || !data.has_mark || !state.clients[index].keeps_copies() {
            return;
        }
        if state.has_evicted && self.restores {
            data.key = data.copy;
        } else if !state.has_evicted && self.drops_deleted_copy {
            data.copy = None;
        }
    }

    fn set_key(&self, state: &mut State, owner: u8, updates_copy: bool) {
        let data = &mut state.data;
        data.key = Some(Key { owner, left: self.ttl });
        let is_displacing = data.copy.is_some_and(|copy| copy.owner != owner);
        if updates_copy && data.has_mark && !is_displacing {
            data.copy = data.key;
        }
    }

    /// Starts a new server process with `data`, in which the copies keep their age.
    fn restart(&self, state: &mut State, data: Data, has_quarantine: bool) {
        let has_restarted = has_quarantine || state.has_restarted || state.quarantine > 0;
        *state = State { data, has_restarted, clients: state.clients, ..State::default() };
        state.change_record();
        // The count starts again at 0, so it may equal the one that a client expects.
        state.set_counts_outdated(false);
        for client in &mut state.clients {
            if !self.has_proxy {
                *client = Client { lease: client.lease, ..Client::default() };
            } else if client.keeps_copies() {
                client.view = None;
            }
        }
    }

    /// Returns whether the first client would get the lock if it asked now.
    fn grants(&self, state: &State) -> bool {
        let mut next = *state;
        self.acquire(&mut next, 0) && next.clients[0].lease > 0
    }
}

impl Model for EvictionModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let no_eviction = self.changes_policy.then_some(Memory::NoEviction);
        for memory in [Memory::Ample, Memory::NearlyFull].into_iter().chain(no_eviction) {
            actions.extend([0, 1].map(|index| Action::Check(index, memory)));
            actions.push(Action::CheckByAnother(memory));
        }
        for index in 0..2 {
            actions.extend([Action::Acquire(index), Action::Renew(index)]);
            actions.extend(self.changes_policy.then_some(Action::Prolong(index)));
        }
        actions.extend([Victim::Lock, Victim::Other].map(Action::Evict));
        if self.evicts_any_key {
            actions.extend([Victim::Copies, Victim::Mark].map(Action::Evict));
        }
        actions.extend(self.deletes.then_some(Action::Delete));
        actions.extend((self.loses_writes && state.backup.is_none()).then_some(Action::StopSaving));
        if self.restarts {
            actions.extend([Action::Restart, Action::RestartEmpty]);
        }
        actions.push(Action::Tick);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        match action {
            Action::Check(index, memory) => {
                let checked = self.check(&mut next, memory);
                next.clients[index] = Client { lease: state.clients[index].lease, ..checked };
            }
            Action::CheckByAnother(memory) => _ = self.check(&mut next, memory),
            Action::Prolong(index) => self.prolong(&mut next.clients[index]).then_some(())?,
            Action::Acquire(index) => self.acquire(&mut next, index).then_some(())?,
            Action::Renew(index) => self.renew(&mut next, index).then_some(())?,
            Action::Delete => next.delete().then_some(())?,
            Action::Evict(victim) => {
                next.evict(victim);
                if victim == Victim::Copies {
                    self.replace_start(&mut next);
                }
            }
            Action::StopSaving => next.backup = Some(state.data),
            Action::Restart => {
                let saved = state.backup.unwrap_or(state.data);
                self.restart(&mut next, saved, self.quarantines_saved_data);
            }
            Action::RestartEmpty => self.restart(&mut next, Data::default(), true),
            Action::Tick => next.tick(),
        }
        next.normalize();
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::<Self>::always(EXCLUSIVE, |_, state| {
                state.clients.iter().any(|client| client.lease == 0)
            }),
            Property::<Self>::sometimes("only the copy of a held lock is left", |_, state| {
                let Data { key, copy, .. } = state.data;
                let is_copied = copy.is_some_and(|copy| copy.is_of(0));
                state.data.has_complete_copies() && key.is_none() && is_copied
            }),
            Property::<Self>::sometimes(
                "a lock is granted while the copies are incomplete",
                |model, state| {
                    let is_incomplete = state.data.start.is_some_and(|left| left > 0);
                    is_incomplete && state.clients[0].keeps_copies() && model.grants(state)
                },
            ),
            Property::<Self>::sometimes(
                "a lock is granted right after an eviction",
                |model, state| {
                    let is_unnoticed = state.has_new_evictions && state.older_leases == 0;
                    is_unnoticed && state.data.has_complete_copies() && model.grants(state)
                },
            ),
        ];
        if self.deletes {
            properties.push(Property::<Self>::sometimes(
                "a deleted lock is granted although it has a copy",
                |model, state| {
                    let has_copy = state.data.has_complete_copies() && state.data.copy.is_some();
                    has_copy && model.grants(state)
                },
            ));
        }
        if self.restarts {
            properties.push(Property::<Self>::sometimes(
                "the copies are complete when the quarantine after a restart begins",
                |model, state| state.quarantine == model.ttl && state.data.has_complete_copies(),
            ));
        }
        properties
    }
}
