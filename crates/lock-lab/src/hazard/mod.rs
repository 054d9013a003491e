//! The list of hazards that the recipes are tested against.

mod clients;
mod servers;
mod waiters;

use std::time::Duration;

use futures::future::LocalBoxFuture;

use crate::Result;
use crate::log::Verdict;
use crate::recipe::{Expiration, RecipeInfo, Servers, WaitStrategy};
use crate::stage::{LONG_TTL, Needs, Stage};

/// A scripted sequence of events that may break a lock.
#[derive(Debug)]
pub struct Hazard {
    /// The name that selects the hazard on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub title: &'static str,
    /// Returns the reason why the hazard does not apply to a recipe, or `None` if it applies.
    pub(crate) skip_reason: fn(&RecipeInfo) -> Option<&'static str>,
    /// Returns the TTL and backend that the hazard needs for a recipe.
    pub(crate) needs: fn(&RecipeInfo) -> Needs,
    pub(crate) run: for<'a> fn(&'a Stage) -> LocalBoxFuture<'a, Result<Verdict>>,
}

/// The default fields. The hazard applies to every recipe, and uses a TTL that is too long to
/// elapse by accident.
const DEFAULTS: Hazard = Hazard {
    name: "",
    title: "",
    skip_reason: |_| None,
    needs: |_| LONG_TTL,
    run: |stage| Box::pin(clients::outlived(stage)),
};

/// All hazards, in the order of the matrix's rows.
pub static HAZARDS: [Hazard; 17] = [
    Hazard {
        name: "crash",
        title: "a client crashes partway through acquiring the lock",
        needs: expiring_lock,
        run: |stage| Box::pin(clients::crash(stage)),
        ..DEFAULTS
    },
    Hazard {
        name: "dead-holder",
        title: "the holder crashes while other clients keep retrying",
        needs: expiring_lock,
        run: |stage| Box::pin(clients::dead_holder(stage)),
        ..DEFAULTS
    },
    Hazard {
        name: "outlived",
        title: "the holder works for longer than the TTL",
        needs: expiring_lock,
        ..DEFAULTS
    },
    Hazard {
        name: "stale-delete",
        title: "the holder is paused past the TTL just before deleting its key",
        needs: expiring_lock,
        run: |stage| Box::pin(clients::stale_delete(stage)),
        ..DEFAULTS
    },
    Hazard {
        name: "two-cleaners",
        title: "two clients clean up the same expired lock",
        skip_reason: |info| {
            skip_if_key_ttl(info, "the server expires the key, so clients never clean up")
        },
        run: |stage| Box::pin(clients::two_cleaners(stage)),
        ..DEFAULTS
    },
    Hazard {
        name: "getset-overwrites",
        title: "the loser of a race overwrites the winner's timestamp with an earlier one",
        skip_reason: |info| (info.name != "getset").then_some("the recipe does not use GETSET"),
        run: |stage| Box::pin(clients::getset_overwrites(stage)),
        ..DEFAULTS
    },
    Hazard {
        name: "given-back",
        title: "the holder releases between a second client's SETNX and GET, and a third client acquires the lock",
        skip_reason: |info| {
            skip_if_key_ttl(info, "clients never check whether another client's lock has expired")
        },
        run: |stage| Box::pin(clients::given_back(stage)),
        ..DEFAULTS
    },
    Hazard {
        name: "client-clocks",
        title: "one client's clock is ahead by more than the TTL",
        skip_reason: |info| {
            skip_if_key_ttl(
                info,
                "the recipe does not use clients' wall clocks to decide who holds the lock",
            )
        },
        run: |stage| Box::pin(clients::clocks_differ(stage)),
        ..DEFAULTS
    },
    Hazard {
        name: "server-clock",
        title: "one server's clock jumps forward by more than the TTL",
        needs: |_| servers::ADJUSTABLE_CLOCKS,
        run: |stage| Box::pin(servers::clocks_jump(stage, 1)),
        ..DEFAULTS
    },
    Hazard {
        name: "server-clocks",
        title: "the clocks of three of five nodes jump forward by more than the TTL",
        skip_reason: |info| {
            skip_unless_five_nodes(info, "the recipe uses one server; see `server-clock`")
        },
        needs: |_| servers::ADJUSTABLE_CLOCKS,
        run: |stage| Box::pin(servers::clocks_jump(stage, MAJORITY)),
    },
    Hazard {
        name: "failover",
        title: "a replica is promoted before it has received the lock",
        skip_reason: |info| match info.servers {
            Servers::One => Some(
                "the recipe has no replica, so no client can acquire the lock while the server is down",
            ),
            Servers::WithReplica => None,
            Servers::Five => {
                Some("the nodes have no replicas; see `restart` for nodes that lose their data")
            }
        },
        run: |stage| Box::pin(servers::fail_over(stage)),
        ..DEFAULTS
    },
    Hazard {
        name: "restart",
        title: "the server (or three of five nodes) restarts without its data",
        run: |stage| Box::pin(servers::restart(stage)),
        ..DEFAULTS
    },
    Hazard {
        name: "late-write",
        title: "the holder is paused until its lock expires, and then writes",
        needs: expiring_lock,
        run: |stage| Box::pin(clients::late_write(stage)),
        ..DEFAULTS
    },
    Hazard {
        name: "by-hand",
        title: "an operator deletes the key on the server (or three of five nodes)",
        run: |stage| Box::pin(servers::delete_by_hand(stage)),
        ..DEFAULTS
    },
    Hazard {
        name: "split-vote",
        title: "two other clients each hold two of five nodes, so neither has a quorum",
        skip_reason: |info| skip_unless_five_nodes(info, "the recipe uses one server"),
        run: |stage| Box::pin(waiters::split_vote(stage)),
        ..DEFAULTS
    },
    Hazard {
        name: "herd",
        title: "counts the commands for one handoff, with eight waiters each trying once before and once after the release",
        run: |stage| Box::pin(waiters::herd(stage)),
        ..DEFAULTS
    },
    Hazard {
        name: "spinning",
        title: "counts the maximum commands per second that one waiter sends to each server",
        skip_reason: |info| {
            (info.wait_strategy == WaitStrategy::Unspecified)
                .then_some("the recipe does not specify how to wait")
        },
        run: |stage| Box::pin(waiters::spinning(stage)),
        ..DEFAULTS
    },
];

/// Returns the hazard with the given name.
pub fn named(word: &str) -> Option<&'static Hazard> {
    HAZARDS.iter().find(|hazard| hazard.name == word)
}

/// The size of a quorum of five nodes.
const MAJORITY: usize = 3;

/// Returns the settings for a hazard in which the lock must expire.
///
/// With five nodes, the scenario waits in real time, so the TTL is short. With one server, the
/// passage of time is simulated.
fn expiring_lock(info: &RecipeInfo) -> Needs {
    let ttl = if info.servers == Servers::Five { Duration::from_secs(2) } else { LONG_TTL.ttl };
    Needs { ttl, ..LONG_TTL }
}

/// Returns `reason` if the recipe relies on the server to expire its key.
fn skip_if_key_ttl(info: &RecipeInfo, reason: &'static str) -> Option<&'static str> {
    (info.expiration == Expiration::KeyTtl).then_some(reason)
}

/// Returns `reason` unless the recipe uses five nodes.
fn skip_unless_five_nodes(info: &RecipeInfo, reason: &'static str) -> Option<&'static str> {
    (info.servers != Servers::Five).then_some(reason)
}
