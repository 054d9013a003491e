//! The steps of the model of evictions, and their descriptions in a counterexample.

use super::state::{State, Victim};

/// A step of a client, identified by its index, or of the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The client checks the node.
    Check(usize, Memory),
    /// A further client checks the node.
    CheckByAnother(Memory),
    /// The client finds that the server cannot evict at the moment, and keeps its last node check.
    Prolong(usize),
    /// The client requests the lock.
    Acquire(usize),
    /// The client renews its lease.
    Renew(usize),
    /// An operator stops the holder, and frees its lock with `DEL`.
    Delete,
    /// The server evicts a key.
    Evict(Victim),
    /// Further writes no longer reach the server's disk or replica.
    StopSaving,
    /// The server restarts or fails over, and keeps the data that it has saved.
    Restart,
    /// The server restarts without its data.
    RestartEmpty,
    /// All clocks advance.
    Tick,
}

/// What a node check learns about the server's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Memory {
    /// The server is less than three quarters full.
    Ample,
    /// The server is at least three quarters full.
    NearlyFull,
    /// The policy is `noeviction` at the moment.
    NoEviction,
}

/// Formats a path through the state space with one line for each step and its effect.
pub(super) fn lines(path: &[(State, Option<Action>)]) -> Vec<String> {
    let lines = path.array_windows().filter_map(|[(before, action), (after, _)]| {
        action.map(|action| describe(action, before, after))
    });
    lines.collect()
}

fn describe(action: Action, before: &State, after: &State) -> String {
    let name = |index: usize| ["A", "B"][index];
    let check = |name: &str, memory| {
        let memory = match memory {
            Memory::Ample => "",
            Memory::NearlyFull => ", which is three quarters full",
            Memory::NoEviction => " under `noeviction`",
        };
        let (old, new) = (before.data, after.data);
        let copies = match (old.has_mark, new.has_mark) {
            (false, false) => "",
            (true, false) => ": the copies end",
            (true, true) if new.has_complete_copies() => ": the copies are complete",
            (true, true) if old.start == new.start => ": the copies are incomplete",
            (_, true) => ": the copies begin",
        };
        format!("{name} checks the node{memory}{copies}")
    };
    let effect = |index: usize| match after.data.key {
        Some(key) if key.is_of(index) && after.data.copy == Some(key) => "succeeds, with a copy",
        Some(key) if key.is_of(index) => "succeeds, without a copy",
        _ => "fails",
    };
    match action {
        Action::Check(index, memory) => check(name(index), memory),
        Action::CheckByAnother(memory) => check("another client", memory),
        Action::Prolong(index) => {
            format!("{} prolongs its node check under `noeviction`", name(index))
        }
        Action::Acquire(index) => format!("{} requests the lock: {}", name(index), effect(index)),
        Action::Renew(index) => format!("{} renews its lease: {}", name(index), effect(index)),
        Action::Delete => "an operator stops the holder and deletes its key".to_owned(),
        Action::Evict(Victim::Lock) => "the server evicts the lock".to_owned(),
        Action::Evict(Victim::Other) => "the server evicts a key of the cache".to_owned(),
        Action::Evict(Victim::Copies) => "the server evicts the copies".to_owned(),
        Action::Evict(Victim::Mark) => "the server evicts the mark".to_owned(),
        Action::StopSaving => "the server stops saving its writes".to_owned(),
        Action::Restart => "the server restarts with the data that it has saved".to_owned(),
        Action::RestartEmpty => "the server restarts without its data".to_owned(),
        Action::Tick => "a tick passes".to_owned(),
    }
}
