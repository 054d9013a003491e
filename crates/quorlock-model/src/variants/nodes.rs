//! The variants in which nodes lose their data or the node list changes.

use super::{BRIEF, LIMITED_ROUNDS, Size, THREE, Variant};
use crate::action::Fault::{Flush, Replace, Restart, RollBack};
use crate::action::NodeSet;
use crate::rules::{Backdating, Change, Follow, Joined, Quarantine, Rules, World};

const CORRECT: Rules = Rules::CORRECT;
/// Nodes that are already in use. After a fault, a client that has never seen the node joins it.
const USED: World = World { joined: Joined::ByNewClients, ..BRIEF };
/// Nodes that no client has used yet.
const NEW: World = World { is_new: true, ..USED };

/// Returns the variants that test the ways in which a quarantine can be shortened or skipped.
pub(super) fn quarantines() -> Vec<Variant> {
    [correct(), outside_assumptions(), incorrect()].concat()
}

fn correct() -> Vec<Variant> {
    // `SLOW` divides the TTL into more ticks, and `EXTENDED` also adds renewals.
    const SLOW: World = World { ttl: Some(2), ..USED };
    const EXTENDED: World = World { joined: Joined::ByNewClients, ..LIMITED_ROUNDS };
    vec![
        Variant::holds(
            "start-restarts",
            "quarantines may be backdated, and nodes restart 3 times",
            World { faults: &[Restart; 3], ..SLOW },
        )
        .sized(Size::Medium),
        Variant::holds(
            "start-flush",
            "backdating with 2 restarts and 1 flush",
            World { faults: &[Restart, Restart, Flush], ..USED },
        ),
        Variant::holds(
            "start-replaced",
            "backdating, and an already running server replaces 1 node",
            World { faults: &[Replace], ..EXTENDED },
        )
        .sized(Size::Medium),
        Variant::holds(
            "start-new",
            "a running server replaces 1 new node after all nodes leave quarantine",
            World { faults: &[Replace], faults_need_all_voting: true, is_new: true, ..EXTENDED },
        )
        .sized(Size::Medium),
        Variant::holds(
            "start-known",
            "running servers replace 2 nodes, and clients that knew those nodes connect first",
            World { faults: &[Replace; 2], joined: Joined::Immediately, ..SLOW },
        ),
        Variant::holds(
            "rolled-back",
            "2 nodes restart with their membership records but without the lock",
            World { faults: &[RollBack; 2], ..USED },
        ),
        Variant::holds(
            "bootstrap",
            "2 nodes restart, and an operator calls `bootstrap`",
            World { faults: &[Restart; 2], is_bootstrapped: true, ..USED },
        ),
    ]
}

/// Returns the variants that violate assumption A7, which requires a node's server to start only
/// after its predecessor has stopped.
///
/// The backdating rule tolerates one such replacement, but not in combination with other faults.
fn outside_assumptions() -> Vec<Variant> {
    vec![
        Variant::two_holders(
            "replaced-and-restart",
            "a running server replaces 1 node, and another node restarts",
            World { faults: &[Replace, Restart], ..USED },
        ),
        Variant::two_holders(
            "replaced-while-new",
            "a running server replaces 1 new node before all nodes leave quarantine",
            World { faults: &[Replace], ..NEW },
        ),
    ]
}

fn incorrect() -> Vec<Variant> {
    let backdating = |backdating| Rules { backdating, ..CORRECT };
    vec![
        Variant::two_holders(
            "start-whatever-it-shows",
            "a quarantine is backdated although the server was flushed",
            World { faults: &[Flush; 2], ..USED },
        )
        .with_rules(backdating(Backdating::DespiteDataLoss)),
        Variant::two_holders(
            "start-for-one-node",
            "a quarantine is backdated although the other nodes form a quorum",
            World { faults: &[Replace], ..USED },
        )
        .with_rules(backdating(Backdating::DespiteQuorum)),
        Variant::two_holders(
            "start-for-later-nodes",
            "a quarantine is backdated if the other nodes lacked a quorum within the last TTL",
            World { faults: &[Replace], faults_need_all_voting: true, ..NEW },
        )
        .with_rules(backdating(Backdating::AfterRecentOutage)),
        Variant::two_holders(
            "start-taken-by-anyone",
            "a request for an older membership record backdates a quarantine",
            World { faults: &[Replace], faults_need_all_voting: true, ..NEW },
        )
        .with_rules(backdating(Backdating::StaleRequest)),
        Variant::two_holders(
            "start-by-who-knew-the-node",
            "a client that already knew the node backdates its quarantine",
            World { faults: &[Replace; 2], ..BRIEF },
        )
        .with_rules(backdating(Backdating::ByReturningClient)),
        Variant::two_holders(
            "start-without-margin",
            "a server's reported uptime is treated as exact",
            World { faults: &[Restart; 2], ..USED },
        )
        .with_rules(backdating(Backdating::WithoutMargin)),
        Variant::two_holders(
            "life-not-compared",
            "a restarted node skips quarantine if its membership record survived",
            World { faults: &[RollBack], ..USED },
        )
        .with_rules(Rules { quarantine: Quarantine::IgnoringRestarts, ..CORRECT }),
        Variant::two_holders(
            "bootstrap-beside-a-holder",
            "`bootstrap` succeeds while a holder is connected",
            World { faults: &[Restart; 2], is_bootstrapped: true, ..USED },
        )
        .with_rules(Rules { bootstrap_alone: false, ..CORRECT }),
    ]
}

/// Returns the variants that change the node list, which the library does not support.
///
/// All but the first violate mutual exclusion. Possible fixes include checking the membership on
/// renewal, requiring proofs for empty nodes, and carrying counters over. They are omitted because
/// each one leads to another counterexample, and their combination has not been checked
/// exhaustively with faults.
pub(super) fn changes() -> Vec<Variant> {
    const FOUR: NodeSet = NodeSet::of(&[1, 2, 3, 4]);
    const OTHER_THREE: NodeSet = NodeSet::of(&[1, 2, 4]);
    let direct = Change { steps: &[(0, 1)], follow: Follow::Finished };
    // Add a fourth node, and then remove one of the original three.
    let replaced = |follow, base: World| World {
        memberships: &[THREE, FOUR, OTHER_THREE],
        clients: &[&[0], &[2]],
        change: Some(Change { steps: &[(0, 1), (1, 2)], follow }),
        ..base
    };
    let all = [
        Variant::holds(
            "change-waited",
            "a second node list change waits one TTL, with no restarts or renewals",
            replaced(Follow::Settled, BRIEF),
        ),
        Variant::two_holders(
            "change-directly",
            "a single change swaps one node for another",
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
            replaced(Follow::Immediately, BRIEF),
        ),
        Variant::two_holders(
            "change-first-thought",
            "a second change begins when a quorum has finished the first",
            replaced(Follow::Finished, BRIEF),
        ),
        Variant::two_holders(
            "change-first-comer",
            "`change-waited`, but a node restarts and adopts the first client's list",
            replaced(Follow::Settled, World { faults: &[Restart], ..BRIEF }),
        ),
    ];
    all.map(|variant| variant.sized(Size::Medium)).to_vec()
}
