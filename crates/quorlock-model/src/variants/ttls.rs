//! The variants in which clients use different TTLs for the same lock.

use super::{CORRECT, REPAIR_ONLY, RESTART, Size, Variant};
use crate::action::Fault::{Flush, Restart, RollBack};
use crate::action::NodeSet;
use crate::rules::{Joined, Quarantine, Rules, World};

/// Three nodes, on which the second client's TTL is twice as long as the first client's.
const TWO_TTLS: World = World { ttl: Some(6), mixed_ttls: &[&[3], &[6]], ..RESTART };
/// One server, on which an attempt may take as long as another client's whole lease.
const ONE_SERVER: World = World {
    memberships: &[NodeSet::of(&[1])],
    ttl: Some(9),
    mixed_ttls: &[&[3, 6, 9], &[3, 6, 9]],
    has_slow_attempts: true,
    faults: &[Restart, RollBack, Flush],
    joined: Joined::ByNewClients,
    ..REPAIR_ONLY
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
        .sized(Size::Medium),
        Variant::holds(
            "one-server",
            "`ttls-slow` on 1 node, with 3 TTLs, 2 renewals per lease and 3 losses of data",
            ONE_SERVER,
        )
        .sized(Size::Medium),
        Variant::holds(
            "one-server-3",
            "`ttls-slow` on 1 node, with 3 attempts",
            World {
                memberships: ONE_SERVER.memberships,
                clients: &[&[0], &[0], &[0]],
                mixed_ttls: &[&[3, 6], &[3, 6], &[3, 6]],
                has_slow_attempts: true,
                ..TWO_TTLS
            },
        ),
        Variant::holds(
            "one-server-fenced",
            "`one-server` with fencing tokens, and no loss of data",
            World { fenced: Some(1), faults: &[], ..ONE_SERVER },
        ),
        Variant::two_holders(
            "one-server-no-quarantine",
            "`one-server`, but the node grants new locks immediately after losing its data",
            ONE_SERVER,
        )
        .with_rules(Rules { quarantine: Quarantine::Off, ..CORRECT })
        .sized(Size::Medium),
    ]
}
