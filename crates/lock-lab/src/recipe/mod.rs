//! The recipes: what is known of each before it is played, and what its clients can do.

mod one_server;
mod quorlock;

use std::time::Duration;

use futures::future::BoxFuture;

use self::one_server::{Client, Release, Take};
use self::quorlock::Fencing;
use crate::Result;
use crate::seat::Seat;

/// One client of a recipe. Every command goes through its [`Seat`], so that an interleaving can be
/// forced between any two.
pub trait Recipe: Send {
    /// Tries once. The loop around it is [`Waits`].
    fn acquire(&mut self) -> BoxFuture<'_, Result<Answer>>;

    /// Gives the lock back, as the recipe does it.
    fn release(&mut self) -> BoxFuture<'_, Result<()>>;

    /// What the holder believes: the old recipes never look again.
    fn holds(&self) -> bool {
        true
    }

    /// The fencing token of the lock that it holds.
    fn token(&self) -> Option<u64> {
        None
    }

    /// Stops whatever it does in the background, as a paused process does.
    fn stall(&mut self) {}

    /// Goes on with it.
    fn wake(&mut self) {}

    /// Waits for the lock for no longer than that, where [waiting is its own](Waits::ByItself).
    fn wait(&mut self, limit: Duration) -> BoxFuture<'_, Result<Answer>>;
}

/// What an attempt came to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// It holds the lock.
    Held,
    /// Somebody else does, or it may not; with the reason where there is more to say.
    Denied(String),
    /// Servers did not answer in time, or not enough of them: neither a yes nor a no.
    Failed(String),
    /// It has given it back.
    Released,
}

impl From<bool> for Answer {
    fn from(held: bool) -> Self {
        if held { Self::Held } else { Self::Denied(String::new()) }
    }
}

/// What a recipe runs on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Servers {
    /// One server.
    One,
    /// A primary with a replica that takes its place.
    WithReplica,
    /// Five independent ones.
    Five,
}

/// How the lock of a client that died ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ends {
    /// The server lets the key expire.
    Expiry,
    /// Others compare a time stamp with their clock.
    TimeStamp,
}

/// What the loop around an attempt does in between.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Waits {
    /// The recipe does not say how to wait.
    NoLoop,
    /// Nothing.
    Spins,
    /// It sleeps.
    Sleeps(Duration),
    /// Its own business.
    ByItself,
}

/// What is known of a recipe before it is played.
#[derive(Debug)]
pub struct About {
    /// Its place in the tour.
    pub number: u8,
    /// Its name on the command line.
    pub name: &'static str,
    /// Its commands, in words.
    pub title: &'static str,
    /// What its breaks teach, in a sentence.
    pub lesson: &'static str,
    /// What it runs on.
    pub servers: Servers,
    /// How a dead client's lock ends.
    pub ends: Ends,
    /// What its loop does.
    pub waits: Waits,
    /// A client of it.
    pub client: fn(Seat) -> Box<dyn Recipe>,
}

/// What most recipes for one server have in common.
const ONE_SERVER: About = About {
    number: 0,
    name: "",
    title: "",
    lesson: "",
    servers: Servers::One,
    ends: Ends::Expiry,
    waits: Waits::NoLoop,
    client: |seat| Client::boxed(seat, Take::Set, Release::Script),
};
/// What both forms of quorlock have in common.
const FIVE_SERVERS: About = About {
    servers: Servers::Five,
    waits: Waits::ByItself,
    client: |seat| quorlock::Client::boxed(seat, Fencing::Off),
    ..ONE_SERVER
};

/// All of them, in the order of the tour.
pub static RECIPES: [About; 13] = [
    About {
        number: 1,
        name: "incr-expire",
        title: "INCR, then EXPIRE; released by DEL",
        lesson: "set the key and its expiry in one command; a client without the lock must not touch the key",
        client: |seat| Client::boxed(seat, Take::IncrExpire, Release::Del),
        ..ONE_SERVER
    },
    About {
        number: 2,
        name: "incr-multi",
        title: "INCR and EXPIRE in MULTI/EXEC; released by DEL",
        lesson: "a client without the lock must not touch the key: here it renews the lock of a dead holder",
        client: |seat| Client::boxed(seat, Take::IncrMulti, Release::Del),
        ..ONE_SERVER
    },
    About {
        number: 3,
        name: "setnx-expire",
        title: "SETNX, then EXPIRE; released by TTL and DEL",
        lesson: "set the key and its expiry in one command: SET NX EX",
        waits: Waits::Sleeps(Duration::from_secs(1)),
        client: |seat| Client::boxed(seat, Take::SetnxExpire, Release::TtlDel),
        ..ONE_SERVER
    },
    About {
        number: 4,
        name: "setnx-multi",
        title: "SETNX and EXPIRE in MULTI/EXEC; released by DEL",
        lesson: "a transaction cannot depend on the reply to its own SETNX, so the loser sends EXPIRE as well",
        client: |seat| Client::boxed(seat, Take::SetnxMulti, Release::Del),
        ..ONE_SERVER
    },
    About {
        number: 5,
        name: "getset",
        title: "SETNX with a time stamp, GET and GETSET when it is over; released by DEL while in time",
        lesson: "no client's time of day may decide who holds a lock",
        ends: Ends::TimeStamp,
        // Its short form: `continue`, and nothing else.
        waits: Waits::Spins,
        client: |seat| Client::boxed(seat, Take::GetSet, Release::DelInTime),
        ..ONE_SERVER
    },
    About {
        number: 6,
        name: "del-stale",
        title: "SETNX with a time stamp, DEL of a lock that is over; released by DEL",
        lesson: "let the server expire keys: a client that deletes an expired lock may delete a new one",
        ends: Ends::TimeStamp,
        waits: Waits::Sleeps(Duration::from_millis(1)),
        client: |seat| Client::boxed(seat, Take::DelStale, Release::Del),
        ..ONE_SERVER
    },
    About {
        number: 7,
        name: "set-del",
        title: "SET NX EX; released by DEL",
        lesson: "give each lock a value of its own, and delete the key only if it still has that value",
        waits: Waits::Sleeps(Duration::from_millis(5)),
        client: |seat| Client::boxed(seat, Take::Set, Release::Del),
        ..ONE_SERVER
    },
    About {
        number: 8,
        name: "set-get-del",
        title: "SET NX EX; released by GET and DEL",
        lesson: "compare and delete in one step",
        client: |seat| Client::boxed(seat, Take::Set, Release::GetDel),
        ..ONE_SERVER
    },
    About {
        number: 9,
        name: "set-script",
        title: "SET NX EX; released by a compare-and-delete script",
        lesson: "the best that one server can do: it still fails if work outlives the TTL, or the server restarts",
        ..ONE_SERVER
    },
    About {
        number: 10,
        name: "try-lock",
        title: "recipe 9, tried again every 100 ms or so, up to a time limit",
        lesson: "pause for a random time between two attempts, and limit the wait",
        waits: Waits::ByItself,
        ..ONE_SERVER
    },
    About {
        number: 11,
        name: "replica",
        title: "recipe 9 on a primary with a replica",
        lesson: "a replica is a copy, not an independent node: it may not have the lock yet",
        servers: Servers::WithReplica,
        ..ONE_SERVER
    },
    About {
        number: 12,
        name: "quorlock",
        title: "Redlock on five nodes, by quorlock",
        lesson: "a majority survives what happens to a minority; only the store can refuse a late write",
        ..FIVE_SERVERS
    },
    About {
        number: 13,
        name: "quorlock-fenced",
        title: "Redlock on five nodes, with a fencing token that the store compares",
        lesson: "a lock cannot stop a late write: compare fencing tokens in the store",
        client: |seat| quorlock::Client::boxed(seat, Fencing::On),
        ..FIVE_SERVERS
    },
];

/// The one with that number or name.
pub fn named(word: &str) -> Option<&'static About> {
    RECIPES.iter().find(|about| about.name == word || about.number.to_string() == word)
}
