//! Tests that the checker rejects each kind of violation and accepts the closest legal history.

mod availability;
mod exclusion;
mod fencing;
mod flaws;
mod loss;

use std::time::Duration;

use super::{
    Checker, Ended, Flaw, Limit, Losses, Residue, Violation, Window, holds, longest_unavailability,
};
use crate::history::{Event, History, Outcome, Recorder, Verdict};

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Builds the events of one client. Operations use the resource `r` unless stated otherwise.
struct Client(Recorder, Vec<Event>);

impl Client {
    fn new(name: &str) -> Self {
        Self(Recorder::new(name), Vec::new())
    }

    /// Acquires `r` with a call that starts at `from` ms and returns at `to` ms. The lease is valid
    /// until `from` + 100 ms.
    fn takes(self, from: u64, to: u64) -> Self {
        self.takes_token(from, to, None)
    }

    fn takes_token(mut self, from: u64, to: u64, token: Option<u64>) -> Self {
        self.1.push(self.0.acquire("r", ms(from)).granted(ms(to), ms(from + 100), token));
        self
    }

    /// Like `takes_token`, but for a different resource.
    fn takes_other(mut self, resource: &str, from: u64, to: u64, token: Option<u64>) -> Self {
        self.1.push(self.0.acquire(resource, ms(from)).granted(ms(to), ms(from + 100), token));
        self
    }

    fn extends(mut self, from: u64, to: u64, deadline: u64) -> Self {
        let extend = self.0.extend(self.0.attempt(), ms(from));
        self.1.push(extend.granted(ms(to), ms(deadline), None));
        self
    }

    /// Turns the latest lease into a read lease.
    fn shares(mut self, at: u64) -> Self {
        self.1.push(self.0.shares(self.0.attempt(), ms(at)));
        self
    }

    fn releases(mut self, at: u64) -> Self {
        self.1.push(self.0.release(self.0.attempt(), ms(at)).done(ms(at + 1)));
        self
    }

    fn loses(mut self, at: u64, lag: u64) -> Self {
        self.1.push(self.0.lost(self.0.attempt(), ms(at), ms(lag)));
        self
    }

    fn dies(mut self, at: u64) -> Self {
        self.1.push(self.0.died(ms(at)));
        self
    }

    fn writes(mut self, at: u64, token: u64) -> Self {
        let write = self.0.write("r", Some(token), ms(at));
        self.1.push(write.answered(ms(at + 2), Verdict::Accepted));
        self
    }
}

fn history<const N: usize>(clients: [Client; N]) -> History {
    clients.into_iter().flat_map(|client| client.1).collect()
}

fn check<const N: usize>(clients: [Client; N]) -> Vec<Violation> {
    Checker::new().check(&history(clients))
}

fn a() -> Client {
    Client::new("a")
}

fn b() -> Client {
    Client::new("b")
}

#[track_caller]
fn accepts(found: &[Violation]) {
    assert!(found.is_empty(), "{}", found[0]);
}

#[track_caller]
fn rejects(found: &[Violation], text: &str) {
    let found: Vec<String> = found.iter().map(ToString::to_string).collect();
    assert_eq!(found, [text]);
}

#[test]
fn accepts_an_empty_history() {
    accepts(&check([]));
}

#[test]
fn rejects_a_leftover_key() {
    let key = Residue { node: "node-3".to_owned(), key: "r".to_owned() };
    rejects(&Checker::new().residue([key]).check(&History::new()), "key \"r\" was left on node-3");
    accepts(&Checker::new().residue([]).check(&History::new()));
}

#[test]
fn rejects_each_leftover_key() {
    let key = |node: &str| Residue { node: node.to_owned(), key: "r".to_owned() };
    let found = Checker::new().residue([key("n1")]).residue([key("n2"), key("n3")]);
    let left = |node| Violation::Residue(key(node));
    assert_eq!(found.check(&History::new()), [left("n1"), left("n2"), left("n3")]);
}

#[test]
fn holds_are_sorted_by_start_time() {
    let holds = holds(&history([b().takes(1, 20).releases(30), a().takes(0, 5).releases(20)]));
    let order: Vec<&str> = holds.iter().map(|hold| hold.client.as_str()).collect();
    assert_eq!(order, ["a", "b"]);
}
