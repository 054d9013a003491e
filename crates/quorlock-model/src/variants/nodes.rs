//! The variants of what happens to nodes: they forget and come back, or their membership is
//! changed.

use super::{BRIEF, PROMPT, Size, THREE, Variant};
use crate::action::Fault::{Flush, Replace, Restart, RollBack};
use crate::action::NodeSet;
use crate::rules::{Change, Follow, Joined, Quarantine, Rules, Start, World};

const RIGHT: Rules = Rules::RIGHT;
/// Nodes that are in use, and joined by whoever comes after what happens to them.
const USED: World = World { joined: Joined::ByStrangers, ..BRIEF };
/// Nodes that nobody has used.
const NEW: World = World { is_new: true, ..USED };

/// Those in which a quarantine may count from the start, and those of what else makes a node vote
/// again.
pub(super) fn quarantines() -> Vec<Variant> {
    [right(), beyond(), wrong()].concat()
}

fn right() -> Vec<Variant> {
    // Time passes in smaller steps, or leases are extended.
    const SLOW: World = World { ttl: Some(2), ..USED };
    const EXTENDED: World = World { joined: Joined::ByStrangers, ..PROMPT };
    vec![
        Variant::holds(
            "start-restarts",
            "a quarantine may count from the start of the server; 3 restarts",
            World { faults: &[Restart; 3], ..SLOW },
        )
        .sized(Size::Medium),
        Variant::holds(
            "start-flush",
            "the same, 2 restarts and 1 flush",
            World { faults: &[Restart, Restart, Flush], ..USED },
        ),
        Variant::holds(
            "start-replaced",
            "the same, 1 node is replaced by a server that was already running",
            World { faults: &[Replace], ..EXTENDED },
        )
        .sized(Size::Medium),
        Variant::holds(
            "start-new",
            "new nodes; 1 is replaced in this way once all grant locks",
            World { faults: &[Replace], is_apart: true, is_new: true, ..EXTENDED },
        )
        .sized(Size::Medium),
        Variant::holds(
            "start-known",
            "2 are replaced in this way, and clients that knew them connect first",
            World { faults: &[Replace; 2], joined: Joined::AtOnce, ..SLOW },
        ),
        Variant::holds(
            "rolled-back",
            "2 nodes restart with their membership record and without the lock",
            World { faults: &[RollBack; 2], ..USED },
        ),
        Variant::holds(
            "bootstrap",
            "2 nodes restart, and an operator calls `bootstrap`",
            World { faults: &[Restart; 2], is_bootstrapped: true, ..USED },
        ),
    ]
}

/// What is assumed: that a node's process starts after the one before it has ended. The rule makes
/// up for one that did not, not for more that goes wrong at the same time.
fn beyond() -> Vec<Variant> {
    vec![
        Variant::two_holders(
            "replaced-and-restart",
            "1 node is replaced by a server that was already running, another restarts",
            World { faults: &[Replace, Restart], ..USED },
        ),
        Variant::two_holders(
            "replaced-while-new",
            "new nodes; 1 is replaced in this way before all grant locks",
            World { faults: &[Replace], ..NEW },
        ),
    ]
}

fn wrong() -> Vec<Variant> {
    let start = |start| Rules { start, ..RIGHT };
    vec![
        Variant::two_holders(
            "start-whatever-it-shows",
            "a quarantine counts from the start of a server that was flushed since",
            World { faults: &[Flush; 2], ..USED },
        )
        .by(start(Start::WhateverItShows)),
        Variant::two_holders(
            "start-for-one-node",
            "it counts from the start although the other nodes are a quorum",
            World { faults: &[Replace], ..USED },
        )
        .by(start(Start::ForOneNode)),
        Variant::two_holders(
            "start-for-later-nodes",
            "it counts from the start if the others were no quorum within the last TTL",
            World { faults: &[Replace], is_apart: true, ..NEW },
        )
        .by(start(Start::ForLaterNodes)),
        Variant::two_holders(
            "start-taken-by-anyone",
            "it counts from the start by a request for an older membership record",
            World { faults: &[Replace], is_apart: true, ..NEW },
        )
        .by(start(Start::TakenByAnyone)),
        Variant::two_holders(
            "start-by-who-knew-the-node",
            "it counts from the start by the request of a client that knew the node",
            World { faults: &[Replace; 2], ..BRIEF },
        )
        .by(start(Start::ByWhoKnewTheNode)),
        Variant::two_holders(
            "start-without-margin",
            "the uptime that a server reports is taken as exact",
            World { faults: &[Restart; 2], ..USED },
        )
        .by(start(Start::WithoutMargin)),
        Variant::two_holders(
            "life-not-compared",
            "a restarted node grants locks at once if its membership record survived",
            World { faults: &[RollBack], ..USED },
        )
        .by(Rules { quarantine: Quarantine::OfAnyLife, ..RIGHT }),
        Variant::two_holders(
            "bootstrap-beside-a-holder",
            "`bootstrap` succeeds while a holder is connected",
            World { faults: &[Restart; 2], is_bootstrapped: true, ..USED },
        )
        .by(Rules { bootstrap_alone: false, ..RIGHT }),
    ]
}

/// Those of a change of membership, which the library does not have. Each but the first is broken.
/// Rules that mend them were tried (extends that are checked, proofs for empty nodes, counters that
/// are carried over) and are not here: each led to another trace, and all of them together were
/// never checked to the end with what can go wrong.
pub(super) fn changes() -> Vec<Variant> {
    const FOUR: NodeSet = NodeSet::of(&[1, 2, 3, 4]);
    const OTHER_THREE: NodeSet = NodeSet::of(&[1, 2, 4]);
    let direct = Change { steps: &[(0, 1)], follow: Follow::Finished };
    // Three nodes, then four, then three of which one is new.
    let replaced = |follow, base: World| World {
        memberships: &[THREE, FOUR, OTHER_THREE],
        clients: &[&[0], &[2]],
        change: Some(Change { steps: &[(0, 1), (1, 2)], follow }),
        ..base
    };
    let all = [
        Variant::holds(
            "change-waited",
            "a second change of the node list waits for a TTL; no restart, no extend",
            replaced(Follow::Settled, BRIEF),
        ),
        Variant::two_holders(
            "change-directly",
            "one node is exchanged for another in one step",
            World {
                memberships: &[THREE, OTHER_THREE],
                clients: &[&[0, 1], &[0, 1]],
                change: Some(direct),
                ..BRIEF
            },
        ),
        Variant::two_holders(
            "change-second-at-once",
            "a second change begins before a quorum has finished the first",
            replaced(Follow::AtOnce, BRIEF),
        ),
        Variant::two_holders(
            "change-first-thought",
            "a second change begins when a quorum has finished the first",
            replaced(Follow::Finished, BRIEF),
        ),
        Variant::two_holders(
            "change-first-comer",
            "a second change waits for a TTL, and a restarted node takes the node list of the first client",
            replaced(Follow::Settled, World { faults: &[Restart], ..BRIEF }),
        ),
    ];
    all.map(|one| one.sized(Size::Medium)).to_vec()
}
