//! A model of one server that evicts keys, and of the copies that clients keep there.
//!
//! The steps correspond to `join.lua` and `copies.lua`. Each takes effect at once, because the main
//! model already covers delayed requests.

pub mod variants;

use stateright::{Model, Property};

use crate::model::EXCLUSIVE;
use crate::node::Key;

/// The lifetime of a key and of a lease, in ticks.
const TTL: u8 = 3;
/// The number of ticks after which a client's node check is overdue.
const RECHECK: u8 = 2;

/// The clients and rules of one variant.
#[derive(Clone, Copy, Debug)]
pub struct EvictionModel {
    /// Whether the second client keeps no copies, and removes the mark in each node check.
    pub has_older_client: bool,
    /// The length of the quarantine that starts with a set of copies, in ticks.
    pub quarantine: u8,
    /// Whether a request first restores an evicted key from its copy.
    pub restores: bool,
    /// Whether a renewal also extends the copy.
    pub renews_copy: bool,
    /// Whether an acquire requires the mark, which shows that all clients keep copies.
    pub needs_mark: bool,
    /// Whether an acquire requires the set of copies that the client's node check found.
    pub needs_same_start: bool,
}

/// The server and its two clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    key: Option<Key>,
    copy: Option<Key>,
    /// The number of ticks until the quarantine for the set of copies ends, if that set exists.
    start: Option<u8>,
    has_mark: bool,
    /// Whether the server has evicted a key since the last node check of any client.
    has_new_evictions: bool,
    /// The number of ticks until every lease from before the last noticed eviction has expired.
    older_leases: u8,
    clients: [Client; 2],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Client {
    /// The number of ticks for which the client's lease is valid.
    lease: u8,
    /// The number of ticks until the next node check is overdue.
    trust: u8,
    /// Whether one more renewal may overtake an overdue node check.
    may_renew: bool,
    /// Whether the last node check found the server outside of quarantine.
    is_eligible: bool,
    keeps_copies: bool,
    /// Whether what the client compares in an acquire has changed since its node check. That is the start
    /// of the copies if it keeps any, and otherwise the count of evicted keys.
    is_outdated: bool,
}

/// A step of a client, identified by its index, or of the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The client checks the node.
    Check(usize),
    /// The client acquires the lock.
    Acquire(usize),
    /// The client renews its lease.
    Renew(usize),
    /// A further client, which keeps copies, checks the node.
    CheckByAnother,
    /// The server evicts a key.
    Evict(Victim),
    /// All clocks advance.
    Tick,
}

/// The key that a server evicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    /// The lock's key.
    Lock,
    /// A key of the cache.
    Other,
    /// The set of copies, which only an `allkeys` policy evicts.
    Copies,
    /// The key with the mark, which only an `allkeys` policy evicts.
    Mark,
}

impl State {
    fn outdate(&mut self, keeps_copies: bool) {
        for client in self.clients.iter_mut().filter(|it| it.keeps_copies == keeps_copies) {
            client.is_outdated = true;
        }
    }

    fn evict(&mut self, victim: Victim) {
        match victim {
            Victim::Lock => self.key = None,
            Victim::Other => {}
            Victim::Copies => {
                (self.copy, self.start) = (None, None);
                self.outdate(true);
            }
            Victim::Mark => self.has_mark = false,
        }
        self.has_new_evictions = true;
        self.outdate(false);
    }

    fn tick(&mut self) {
        self.key = self.key.and_then(Key::tick);
        self.copy = self.copy.and_then(Key::tick);
        self.start = self.start.map(|left| left.saturating_sub(1));
        self.older_leases = self.older_leases.saturating_sub(1);
        for client in &mut self.clients {
            client.lease = client.lease.saturating_sub(1);
            client.trust = client.trust.saturating_sub(1);
        }
    }
}

impl EvictionModel {
    /// Runs a node check, and returns a client that has just received its result.
    fn check(&self, state: &mut State, is_older: bool) -> Client {
        let has_changed = std::mem::take(&mut state.has_new_evictions);
        if has_changed || is_older && state.has_mark {
            state.older_leases = TTL;
        }
        let keeps_copies = !is_older && (has_changed || state.has_mark);
        if keeps_copies && !(state.has_mark && state.start.is_some()) {
            state.start = Some(self.quarantine);
            state.outdate(true);
        }
        state.has_mark = keeps_copies;
        let is_eligible =
            if keeps_copies { state.start == Some(0) } else { state.older_leases == 0 };
        Client { trust: RECHECK, may_renew: true, is_eligible, keeps_copies, ..Client::default() }
    }

    fn acquire(&self, state: &mut State, index: usize) -> bool {
        let client = state.clients[index];
        let is_current = if client.keeps_copies {
            (state.has_mark || !self.needs_mark) && !(client.is_outdated && self.needs_same_start)
        } else {
            !client.is_outdated
        };
        if client.lease > 0 || client.trust == 0 || !client.is_eligible || !is_current {
            return false;
        }
        self.restore(state, index);
        if state.key.is_none() {
            Self::set_key(state, index, true);
        }
        true
    }

    fn renew(&self, state: &mut State, index: usize) -> bool {
        let client = &mut state.clients[index];
        if client.lease == 0 || !client.may_renew {
            return false;
        }
        client.may_renew = client.trust > 0;
        self.restore(state, index);
        if state.key.is_some_and(|key| key.is_of(index)) {
            Self::set_key(state, index, self.renews_copy);
        }
        true
    }

    fn restore(&self, state: &mut State, index: usize) {
        if self.restores && state.has_mark && state.clients[index].keeps_copies {
            state.key = state.key.or(state.copy);
        }
    }

    fn set_key(state: &mut State, index: usize, updates_copy: bool) {
        state.key = Some(Key { owner: index as u8, left: TTL });
        state.clients[index].lease = TTL;
        let is_displacing = state.copy.is_some_and(|copy| !copy.is_of(index));
        if updates_copy && state.has_mark && state.clients[index].keeps_copies && !is_displacing {
            state.copy = state.key;
        }
    }

    /// Formats a path through the state space with one line for each step.
    fn lines(path: &[(State, Option<Action>)]) -> Vec<String> {
        let name = |index: usize| ["A", "B"][index];
        let line = |action: Action| match action {
            Action::Check(index) => format!("{} checks the node", name(index)),
            Action::Acquire(index) => format!("{} requests the lock", name(index)),
            Action::Renew(index) => format!("{} renews its lease", name(index)),
            Action::CheckByAnother => "another client checks the node".to_owned(),
            Action::Evict(Victim::Lock) => "the server evicts the lock".to_owned(),
            Action::Evict(Victim::Other) => "the server evicts a key of the cache".to_owned(),
            Action::Evict(Victim::Copies) => "the server evicts the copies".to_owned(),
            Action::Evict(Victim::Mark) => "the server evicts the mark".to_owned(),
            Action::Tick => "a tick passes".to_owned(),
        };
        path.iter().filter_map(|(_, action)| action.map(line)).collect()
    }
}

impl Model for EvictionModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        for index in 0..2 {
            actions.extend([Action::Check(index), Action::Acquire(index), Action::Renew(index)]);
        }
        actions
            .extend([Victim::Lock, Victim::Other, Victim::Copies, Victim::Mark].map(Action::Evict));
        actions.extend([Action::CheckByAnother, Action::Tick]);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        match action {
            Action::Check(index) => {
                let checked = self.check(&mut next, self.has_older_client && index == 1);
                next.clients[index] = Client { lease: state.clients[index].lease, ..checked };
            }
            Action::Acquire(index) => self.acquire(&mut next, index).then_some(())?,
            Action::Renew(index) => self.renew(&mut next, index).then_some(())?,
            Action::CheckByAnother => _ = self.check(&mut next, false),
            Action::Evict(victim) => next.evict(victim),
            Action::Tick => next.tick(),
        }
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(EXCLUSIVE, |_, state| {
                state.clients.iter().any(|client| client.lease == 0)
            }),
            Property::<Self>::sometimes("only the copy of a lock is left", |_, state| {
                state.start == Some(0) && state.key.is_none() && state.copy.is_some()
            }),
            Property::<Self>::sometimes("B holds the lock after an eviction", |_, state| {
                state.start.is_some() && state.clients[1].lease > 0
            }),
        ]
    }
}
