//! The variants of the group model, each with its world, rules and expected result.

use super::GroupModel;
use super::state::{Rules, Tenure, World};
use crate::model::EXCLUSIVE;
use crate::report::{self, Outcome};
use crate::variants::{Expected, Size};

/// A named configuration of the group model and its expected result.
#[derive(Clone, Copy, Debug)]
pub struct Variant {
    /// The name that selects the variant on the command line.
    pub name: &'static str,
    /// A one-line description, which `model list` prints.
    pub description: &'static str,
    /// The world and the rules.
    pub model: GroupModel,
    /// The result that the check must produce.
    pub expected: Expected,
    /// Roughly how long the check takes.
    pub size: Size,
}

impl Variant {
    /// Explores the variant's states until exclusion is violated or no state is left.
    pub fn check(&self) -> Outcome {
        report::explore(self.model, GroupModel::lines)
    }

    const fn holds(name: &'static str, description: &'static str, world: World) -> Self {
        let model = GroupModel { world, rules: CORRECT };
        Self { name, description, model, expected: Expected::Holds, size: Size::Small }
    }

    const fn two_holders(
        name: &'static str,
        description: &'static str,
        world: World,
        rules: Rules,
    ) -> Self {
        let (model, expected) = (GroupModel { world, rules }, Expected::Violates(EXCLUSIVE));
        Self { name, description, model, expected, size: Size::Small }
    }

    const fn sized(self, size: Size) -> Self {
        Self { size, ..self }
    }
}

const CORRECT: Rules = Rules::CORRECT;

const fn tenure(server: u8, epoch: u8) -> Tenure {
    Tenure { server, epoch }
}

/// A replica replaces the primary.
const FAILOVER: &[Tenure] = &[tenure(0, 0), tenure(1, 1)];
/// The old primary then regains its place, without having been a replica.
const RETURN: &[Tenure] = &[tenure(0, 0), tenure(1, 1), tenure(0, 2)];
/// A second replica replaces the first.
const TWO_FAILOVERS: &[Tenure] = &[tenure(0, 0), tenure(1, 1), tenure(2, 2)];
/// Another server appears at the primary's address, without a failover.
const SAME_ADDRESS: &[Tenure] = &[tenure(0, 0), tenure(1, 0)];
/// The address then leads to the first server again.
const ADDRESS_RETURNS: &[Tenure] = &[tenure(0, 0), tenure(1, 0), tenure(0, 0)];

/// A group with three witnesses as the only node.
const ALONE: World = World {
    nodes: 1,
    witnesses: 3,
    tenures: FAILOVER,
    trust: 0,
    clock_offset: 0,
    witness_forgets: false,
};
/// A group and two independent nodes. The witnesses answer at once, which saves many states.
const AMONG_THREE: World = World { nodes: 3, witnesses: 1, ..ALONE };

/// Returns all variants.
pub fn all() -> Vec<Variant> {
    [alone(), broken_rules(), broken_assumptions(), among_three(), broken_among_three()].concat()
}

fn alone() -> Vec<Variant> {
    vec![
        Variant::holds("group", "a group with 3 witnesses is the only node, and fails over", ALONE),
        Variant::holds(
            "group-long-trust",
            "`group` with confirmations that last for 2 beats",
            World { trust: 1, ..ALONE },
        ),
        Variant::holds(
            "group-slow-replica",
            "`group` with a replica whose clock is behind",
            World { clock_offset: 1, ..ALONE },
        ),
        Variant::holds(
            "group-same-address",
            "a second server appears at the primary's address",
            World { tenures: SAME_ADDRESS, ..ALONE },
        ),
        Variant::holds(
            "group-return",
            "`group`, and then the old primary regains its place",
            World { tenures: RETURN, ..ALONE },
        ),
        Variant::holds(
            "group-twice",
            "`group` with 2 failovers and 3 servers",
            World { tenures: TWO_FAILOVERS, ..ALONE },
        )
        .sized(Size::Medium),
    ]
}

fn broken_rules() -> Vec<Variant> {
    vec![
        Variant::two_holders(
            "group-no-holding-back",
            "a reply counts without a recent confirmation",
            ALONE,
            Rules { holds_back_replies: false, ..CORRECT },
        ),
        Variant::two_holders(
            "group-no-majority",
            "one witness is enough to confirm a tenure",
            ALONE,
            Rules { needs_majority: false, ..CORRECT },
        ),
        Variant::two_holders(
            "group-no-pause",
            "a new primary renews leases as soon as it has a membership record",
            ALONE,
            Rules { pauses: false, ..CORRECT },
        ),
        Variant::two_holders(
            "group-short-quarantine",
            "the pause counts toward the quarantine",
            ALONE,
            Rules { quarantine_follows_pause: false, ..CORRECT },
        ),
        Variant::two_holders(
            "group-no-epoch",
            "the old primary regains its place, and the membership record has no epoch",
            World { tenures: RETURN, witnesses: 1, ..ALONE },
            Rules { records_epoch: false, ..CORRECT },
        ),
        Variant::two_holders(
            "group-no-id",
            "`group-same-address`, but a tenure does not name the server's ID",
            World { tenures: SAME_ADDRESS, ..ALONE },
            Rules { compares_id: false, ..CORRECT },
        ),
    ]
}

fn broken_assumptions() -> Vec<Variant> {
    vec![
        Variant::two_holders(
            "group-witness-forgets",
            "`group`, but 1 witness returns to the old tenure",
            World { witness_forgets: true, ..ALONE },
            CORRECT,
        ),
        Variant::two_holders(
            "group-address-returns",
            "`group-same-address`, and then the witnesses reach the first server again",
            World { tenures: ADDRESS_RETURNS, witnesses: 1, ..ALONE },
            CORRECT,
        ),
    ]
}

fn among_three() -> Vec<Variant> {
    vec![
        Variant::holds("mixed", "a group is 1 of 3 nodes, and fails over", AMONG_THREE),
        Variant::holds(
            "mixed-lagging",
            "`mixed` with 3 witnesses that lag",
            World { witnesses: 3, ..AMONG_THREE },
        )
        .sized(Size::Medium),
        Variant::holds(
            "mixed-slow-replica",
            "`mixed` with a replica whose clock is behind",
            World { clock_offset: 1, ..AMONG_THREE },
        ),
        Variant::holds(
            "mixed-return",
            "`mixed`, and then the old primary regains its place",
            World { tenures: RETURN, ..AMONG_THREE },
        ),
        Variant::holds(
            "mixed-twice",
            "`mixed-slow-replica` with 2 failovers and 3 servers",
            World { tenures: TWO_FAILOVERS, clock_offset: 1, ..AMONG_THREE },
        )
        .sized(Size::Medium),
    ]
}

fn broken_among_three() -> Vec<Variant> {
    let old_keys_count = Rules { distrusts_old_keys: false, ..CORRECT };
    vec![
        Variant::two_holders(
            "mixed-no-holding-back",
            "`mixed`, but a reply counts without a recent confirmation",
            AMONG_THREE,
            Rules { holds_back_replies: false, ..CORRECT },
        ),
        Variant::two_holders(
            "mixed-no-pause",
            "`mixed` without the pause",
            AMONG_THREE,
            Rules { pauses: false, ..CORRECT },
        ),
        Variant::two_holders(
            "mixed-no-epoch",
            "`mixed-return`, but the membership record has no epoch",
            World { tenures: RETURN, ..AMONG_THREE },
            Rules { records_epoch: false, ..CORRECT },
        ),
        Variant::two_holders(
            "mixed-no-id",
            "a second server appears at the address of 1 of 3 nodes, and IDs are not compared",
            World { tenures: SAME_ADDRESS, ..AMONG_THREE },
            Rules { compares_id: false, ..CORRECT },
        ),
        Variant::two_holders(
            "mixed-old-copy-counts",
            "`mixed-slow-replica`, but an unconfirmed key counts if it expires soon",
            World { clock_offset: 1, ..AMONG_THREE },
            old_keys_count,
        ),
        Variant::two_holders(
            "mixed-old-key-counts",
            "`mixed-return`, but an unconfirmed key counts if it expires soon",
            World { tenures: RETURN, ..AMONG_THREE },
            old_keys_count,
        ),
    ]
}
