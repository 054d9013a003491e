//! The hazards: what can happen to a lock, as orders of events that are forced on it.

mod clients;
mod servers;
mod waiters;

use std::time::Duration;

use futures::future::LocalBoxFuture;

use crate::Result;
use crate::recipe::{About, Ends, Servers, Waits};
use crate::stage::{LASTS, Needs, Stage};
use crate::story::Verdict;

/// What can happen to a lock.
#[derive(Debug)]
pub struct Hazard {
    /// Its name on the command line.
    pub name: &'static str,
    /// What happens, in words.
    pub title: &'static str,
    /// Why it cannot happen to that recipe, if so.
    pub(crate) excuse: fn(&About) -> Option<&'static str>,
    /// What its stage is.
    pub(crate) needs: fn(&About) -> Needs,
    pub(crate) play: for<'a> fn(&'a Stage) -> LocalBoxFuture<'a, Result<Verdict>>,
}

/// One that can happen to every recipe, on a stage where no lock runs out.
const ANY: Hazard = Hazard {
    name: "",
    title: "",
    excuse: |_| None,
    needs: |_| LASTS,
    play: |stage| Box::pin(clients::outlived(stage)),
};

/// All of them, in the order of the matrix.
pub static HAZARDS: [Hazard; 17] = [
    Hazard {
        name: "crash",
        title: "a client dies between two commands of its acquire",
        needs: runs_out,
        play: |stage| Box::pin(clients::crash(stage)),
        ..ANY
    },
    Hazard {
        name: "dead-holder",
        title: "the holder dies, and other clients keep trying",
        needs: runs_out,
        play: |stage| Box::pin(clients::dead_holder(stage)),
        ..ANY
    },
    Hazard {
        name: "outlived",
        title: "the holder works for longer than the TTL",
        needs: runs_out,
        ..ANY
    },
    Hazard {
        name: "stale-delete",
        title: "the holder is paused for longer than the TTL, right before it deletes its key",
        needs: runs_out,
        play: |stage| Box::pin(clients::stale_delete(stage)),
        ..ANY
    },
    Hazard {
        name: "two-cleaners",
        title: "two clients find an expired lock, and both clean up",
        excuse: |about| expires(about, "no client cleans up: the server expires the key"),
        play: |stage| Box::pin(clients::two_cleaners(stage)),
        ..ANY
    },
    Hazard {
        name: "getset-overwrites",
        title: "the loser of a race overwrites the winner's time stamp with its own, earlier one",
        excuse: |about| (about.name != "getset").then_some("it does not use GETSET"),
        play: |stage| Box::pin(clients::getset_overwrites(stage)),
        ..ANY
    },
    Hazard {
        name: "given-back",
        title: "the lock is released between another client's SETNX and its GET, and a third client takes it",
        excuse: |about| {
            expires(about, "no client checks whether another client's lock has expired")
        },
        play: |stage| Box::pin(clients::given_back(stage)),
        ..ANY
    },
    Hazard {
        name: "client-clocks",
        title: "the clock of one client is ahead by more than the TTL",
        excuse: |about| expires(about, "no client's time of day decides who holds the lock"),
        play: |stage| Box::pin(clients::clocks_differ(stage)),
        ..ANY
    },
    Hazard {
        name: "server-clock",
        title: "the clock of one server is set forward by more than the TTL",
        needs: |_| servers::OWN_CLOCKS,
        play: |stage| Box::pin(servers::clocks_jump(stage, 1)),
        ..ANY
    },
    Hazard {
        name: "server-clocks",
        title: "the clocks of a majority of five nodes are set forward by more than the TTL",
        excuse: |about| one_server(about, "it uses one server: see `server-clock`"),
        needs: |_| servers::OWN_CLOCKS,
        play: |stage| Box::pin(servers::clocks_jump(stage, MAJORITY)),
    },
    Hazard {
        name: "failover",
        title: "a replica that has not received the lock takes over",
        excuse: |about| match about.servers {
            Servers::One => Some("it has no replica: without its server no client gets a lock"),
            Servers::WithReplica => None,
            Servers::Five => {
                Some("its nodes have no replicas; `restart` has nodes that lost their data")
            }
        },
        play: |stage| Box::pin(servers::fail_over(stage)),
        ..ANY
    },
    Hazard {
        name: "restart",
        title: "the server restarts empty; of five nodes, a majority does",
        play: |stage| Box::pin(servers::restart(stage)),
        ..ANY
    },
    Hazard {
        name: "late-write",
        title: "the holder is paused for longer than its lock lasts, and then writes",
        needs: runs_out,
        play: |stage| Box::pin(clients::late_write(stage)),
        ..ANY
    },
    Hazard {
        name: "by-hand",
        title: "an operator deletes the key; of five nodes, on a majority",
        play: |stage| Box::pin(servers::delete_by_hand(stage)),
        ..ANY
    },
    Hazard {
        name: "split-vote",
        title: "two other clients hold two of five nodes each, none a majority",
        excuse: |about| one_server(about, "it uses one server"),
        play: |stage| Box::pin(waiters::split_vote(stage)),
        ..ANY
    },
    Hazard {
        name: "herd",
        title: "eight clients wait: commands until the next one has the lock, each trying once before and once after the release",
        play: |stage| Box::pin(waiters::herd(stage)),
        ..ANY
    },
    Hazard {
        name: "spinning",
        title: "one client waits: commands per second to each server, at most",
        excuse: |about| {
            (about.waits == Waits::NoLoop).then_some("the recipe does not say how to wait")
        },
        play: |stage| Box::pin(waiters::spinning(stage)),
        ..ANY
    },
];

/// The one with that name.
pub fn named(word: &str) -> Option<&'static Hazard> {
    HAZARDS.iter().find(|hazard| hazard.name == word)
}

/// Of five.
const MAJORITY: usize = 3;

/// For hazards in which a lock has to run out: five nodes live in real time; of one server the time
/// is set.
fn runs_out(about: &About) -> Needs {
    let ttl = if about.servers == Servers::Five { Duration::from_secs(2) } else { LASTS.ttl };
    Needs { ttl, ..LASTS }
}

/// An excuse of recipes whose keys the server lets expire.
fn expires(about: &About, excuse: &'static str) -> Option<&'static str> {
    (about.ends == Ends::Expiry).then_some(excuse)
}

/// An excuse of recipes that do not use five servers.
fn one_server(about: &About, excuse: &'static str) -> Option<&'static str> {
    (about.servers != Servers::Five).then_some(excuse)
}
