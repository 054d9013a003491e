//! The variants in which clients use different TTLs for the same lock, or keys that outlast the TTL.

use super::{CORRECT, RESTART, Size, TWO_RENEWALS, Variant};
use crate::action::{Fault, NodeSet};
use crate::rules::{Quarantine, Rules, World};

/// Three nodes, on which the second client's TTL is twice as long as the first client's.
const TWO_TTLS: World = World { ttl: Some(6), mixed_ttls: &[&[3], &[6]], ..RESTART };
/// One server with three attempts, each of which may take a third of its own TTL.
const ONE_SERVER: World = World {
    memberships: &[NodeSet::of(&[1])],
    clients: &[&[0], &[0], &[0]],
    mixed_ttls: &[&[3, 6], &[3, 6], &[3, 6]],
    has_slow_attempts: true,
    ..TWO_TTLS
};

/// Returns the variants that show that only several nodes need assumption A6 to limit attempts.
pub(super) fn mixed() -> Vec<Variant> {
    vec![
        Variant::holds(
            "ttls",
            "`leases-restart` with 2 TTLs, and attempts limited to a third of the shorter one",
            TWO_TTLS,
        )
        .sized(Size::Medium),
        Variant::two_holders(
            "ttls-slow",
            "`ttls`, but an attempt may take a third of its own TTL",
            World { has_slow_attempts: true, ..TWO_TTLS },
        )
        .sized(Size::Long),
        Variant::holds("one-server", "`ttls-slow` on 1 node, with 3 attempts", ONE_SERVER)
            .sized(Size::Medium),
        Variant::two_holders(
            "one-server-no-quarantine",
            "`one-server`, but the node grants new locks immediately after losing its data",
            ONE_SERVER,
        )
        .with_rules(Rules { quarantine: Quarantine::Off, ..CORRECT })
        .sized(Size::Medium),
    ]
}

/// Returns the variants that show why the age of a long hold's key proves nothing.
pub(super) fn long_holds() -> Vec<Variant> {
    let world = World { long_hold: 4, faults: &[Fault::Restart, Fault::Restore], ..TWO_RENEWALS };
    vec![
        Variant::holds(
            "long-hold",
            "`short-rounds` with a key that outlasts a quarantine, and returns from a backup",
            world,
        )
        .sized(Size::Medium),
        Variant::two_holders(
            "long-hold-old-keys-count",
            "`long-hold`, but a key that expires soon counts in the last third of a lease",
            world,
        )
        .with_rules(Rules { distrusts_long_keys: false, ..CORRECT })
        .sized(Size::Long),
    ]
}
