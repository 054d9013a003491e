//! The list of variants, each with its world, rules and expected result.

mod nodes;
mod ttls;

use crate::action::{Fault, NodeSet};
use crate::model::{ABOVE_EARLIER, EXCLUSIVE, IN_ORDER, NOT_REVIVED, Quorlock, RENEWABLE, UNIQUE};
use crate::rules::{Certify, Joined, Quarantine, Rules, World};

/// A named configuration of the model and its expected result.
#[derive(Clone, Copy, Debug)]
pub struct Variant {
    /// The name that selects the variant on the command line.
    pub name: &'static str,
    /// A one-line description, which `model list` prints.
    pub description: &'static str,
    /// The bounds of the search.
    pub world: World,
    /// The rules that clients and nodes follow.
    pub rules: Rules,
    /// The result that the check must produce.
    pub expected: Expected,
    /// Roughly how long the check takes.
    pub size: Size,
}

/// The expected result of a variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// Every property holds in every state, and every witness is reached.
    Holds,
    /// The named property is violated.
    Violates(&'static str),
}

/// The time that a variant takes to check on an idle host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Size {
    /// At most a second. The tests check these variants.
    Small,
    /// Less than a minute.
    Medium,
    /// A minute or more. `model all` skips these variants unless `--long` is given.
    Long,
}

impl Variant {
    /// Creates a variant that follows the library's rules and must satisfy every property.
    const fn holds(name: &'static str, description: &'static str, world: World) -> Self {
        let (rules, expected, size) = (Rules::CORRECT, Expected::Holds, Size::Small);
        Self { name, description, world, rules, expected, size }
    }

    /// Creates a variant that must violate `property`.
    const fn violates(
        property: &'static str,
        name: &'static str,
        description: &'static str,
        world: World,
    ) -> Self {
        Self { expected: Expected::Violates(property), ..Self::holds(name, description, world) }
    }

    /// Creates a variant that must violate mutual exclusion.
    const fn two_holders(name: &'static str, description: &'static str, world: World) -> Self {
        Self::violates(EXCLUSIVE, name, description, world)
    }

    /// Replaces the variant's rules.
    #[must_use]
    const fn with_rules(self, rules: Rules) -> Self {
        Self { rules, ..self }
    }

    /// Sets the variant's size.
    #[must_use]
    const fn sized(self, size: Size) -> Self {
        Self { size, ..self }
    }

    /// Builds the variant's model. If a violation is expected, symmetry reduction is disabled so
    /// that nodes keep their names in the counterexample.
    pub fn model(&self) -> Quorlock {
        let Self { world, rules, .. } = *self;
        match self.expected {
            Expected::Holds => {
                Quorlock { world, rules, only: None, is_sorted: world.memberships.len() == 1 }
            }
            Expected::Violates(property) => {
                Quorlock { world, rules, only: Some(property), is_sorted: false }
            }
        }
    }
}

const THREE: NodeSet = NodeSet::of(&[1, 2, 3]);
const FIVE: NodeSet = NodeSet::of(&[1, 2, 3, 4, 5]);

/// Fenced locks without a clock.
const TOKENS: World = World {
    memberships: &[THREE],
    clients: &[&[0], &[0]],
    ttl: None,
    mixed_ttls: &[],
    long_hold: 0,
    fenced: Some(2),
    proposals: &[0],
    extends: 0,
    has_short_rounds: false,
    has_slow_attempts: false,
    has_repair_only_rounds: false,
    faults: &[],
    faults_need_all_voting: false,
    joined: Joined::Immediately,
    is_new: false,
    is_bootstrapped: false,
    change: None,
};
/// Leases with a clock that all clients and nodes share.
const LEASES: World = World { ttl: Some(2), fenced: None, extends: 1, ..TOKENS };
/// Like `LEASES`, but a round may take at most a third of the TTL. This limit is necessary if
/// leases are renewed and nodes can lose data.
const LIMITED_ROUNDS: World = World { ttl: Some(3), has_short_rounds: true, ..LEASES };
/// The smallest world with leases, which last for one tick and are never renewed.
const BRIEF: World = World { ttl: Some(1), extends: 0, ..LEASES };

/// Like `LIMITED_ROUNDS`, with one restart.
const RESTART: World = World { faults: &[Fault::Restart], ..LIMITED_ROUNDS };
/// Like `RESTART`, with two renewals per lease.
const TWO_RENEWALS: World = World { extends: 2, ..RESTART };
/// Like `TWO_RENEWALS`, but a lease may also be repaired without being extended.
const REPAIR_ONLY: World = World { has_repair_only_rounds: true, ..TWO_RENEWALS };
/// A single lease with two renewals and two restarts.
const SINGLE_LEASE: World =
    World { clients: &[&[0]], extends: 2, faults: &[Fault::Restart; 2], ..LEASES };
const CORRECT: Rules = Rules::CORRECT;

/// Returns all variants.
pub fn all() -> Vec<Variant> {
    let leases =
        [leases(), rounds(), stalls(), wrong_leases(), nodes::quarantines(), other_nodes()]
            .concat();
    [tokens(), wrong_tokens(), leases, ttls::mixed(), ttls::long_holds(), nodes::changes()].concat()
}

fn tokens() -> Vec<Variant> {
    vec![
        Variant::holds("tokens", "3 nodes, 2 attempts", TOKENS),
        Variant::holds(
            "tokens-proposed",
            "`tokens` with arbitrary client clocks",
            World { proposals: &[0, 3, 6], ..TOKENS },
        )
        .sized(Size::Medium),
        Variant::holds(
            "tokens-2-forgotten",
            "all 3 nodes confirm a token, and 2 lose their counters",
            World { fenced: Some(3), faults: &[Fault::Restart; 2], ..TOKENS },
        ),
        Variant::holds(
            "tokens-5-nodes",
            "5 nodes, 2 attempts",
            World { memberships: &[FIVE], fenced: Some(3), ..TOKENS },
        )
        .sized(Size::Medium),
        Variant::holds(
            "tokens-3",
            "3 nodes, 3 attempts",
            World { clients: &[&[0], &[0], &[0]], ..TOKENS },
        )
        .sized(Size::Long),
    ]
}

fn wrong_tokens() -> Vec<Variant> {
    let certify = |certify| Rules { certify, ..CORRECT };
    vec![
        Variant::violates(
            ABOVE_EARLIER,
            "one-forgotten",
            "2 of 3 nodes confirm a token, and 1 loses its counter",
            World { faults: &[Fault::Restart], ..TOKENS },
        ),
        Variant::violates(
            UNIQUE,
            "raised-whoever-holds",
            "a node confirms a token even if another client owns its key",
            TOKENS,
        )
        .with_rules(certify(Certify::Always)),
        Variant::violates(
            UNIQUE,
            "highest-without-certifying",
            "the highest counter becomes the token without confirmation",
            TOKENS,
        )
        .with_rules(certify(Certify::Never)),
    ]
}

fn leases() -> Vec<Variant> {
    vec![
        Variant::holds("leases", "3 nodes, 2 attempts", LEASES),
        Variant::holds(
            "leases-restart",
            "`leases` with 1 restart, and rounds limited to a third of the TTL",
            RESTART,
        )
        .sized(Size::Medium),
        Variant::holds(
            "leases-restarts",
            "`leases-restart` with 3 restarts",
            World { faults: &[Fault::Restart; 3], ..RESTART },
        )
        .sized(Size::Medium),
        Variant::holds(
            "leases-3",
            "3 nodes, 3 attempts",
            World { clients: &[&[0], &[0], &[0]], ..LEASES },
        )
        .sized(Size::Medium),
        Variant::holds(
            "leases-fenced",
            "`leases` with fencing tokens",
            World { fenced: Some(2), ..LEASES },
        ),
        Variant::holds(
            "leases-extended-twice",
            "`leases` with 2 renewals per lease",
            World { extends: 2, ..LEASES },
        ),
    ]
}

/// Returns the variants that test the limit on a round's duration and the handling of late keys.
fn rounds() -> Vec<Variant> {
    vec![
        Variant::holds("short-rounds", "`leases-restart` with 2 renewals per lease", TWO_RENEWALS)
            .sized(Size::Medium),
        Variant::holds(
            "looked-after",
            "`short-rounds` with repairs that do not extend the lease",
            REPAIR_ONLY,
        )
        .sized(Size::Medium),
        Variant::two_holders(
            "long-rounds",
            "`short-rounds` without the limit on rounds",
            World { has_short_rounds: false, ..TWO_RENEWALS },
        )
        .sized(Size::Medium),
        Variant::two_holders(
            "late-keys-count",
            "`short-rounds`, but keys set in the last third of a lease count",
            TWO_RENEWALS,
        )
        .with_rules(Rules { late_keys_void: false, ..CORRECT })
        .sized(Size::Medium),
        Variant::two_holders(
            "repaired-at-the-end",
            "`looked-after`, but keys are repaired however little time remains",
            REPAIR_ONLY,
        )
        .with_rules(Rules { brief_repairs: true, ..CORRECT })
        .sized(Size::Long),
    ]
}

/// Returns the variants in which a node executes a renewal that the client sees fail.
fn stalls() -> Vec<Variant> {
    let stalled = World { clients: &[&[0]], extends: 2, ..LIMITED_ROUNDS };
    let unchecked = Rules { voting_nodes_count: false, ..CORRECT };
    vec![
        Variant::holds(
            "stalled",
            "1 lease, and nodes execute renewals that the client sees fail",
            stalled,
        ),
        Variant::violates(
            RENEWABLE,
            "failure-forgets",
            "`stalled`, but a failed request discards the node's earlier confirmation",
            stalled,
        )
        .with_rules(Rules { baselines_survive: false, ..unchecked }),
        Variant::violates(
            RENEWABLE,
            "unconfirmed-keys-void",
            "`stalled`, but unconfirmed keys are distrusted even on nodes outside quarantine",
            stalled,
        )
        .with_rules(unchecked),
    ]
}

fn wrong_leases() -> Vec<Variant> {
    let restart = World { faults: &[Fault::Restart], ..BRIEF };
    let quarantine = |quarantine| Rules { quarantine, ..CORRECT };
    vec![
        Variant::violates(
            IN_ORDER,
            "extend-after-the-deadline",
            "a renewal counts even after the old deadline",
            LEASES,
        )
        .with_rules(Rules { extend_in_time: false, ..CORRECT }),
        Variant::violates(
            NOT_REVIVED,
            "repair-without-majority",
            "a missing key is restored immediately and counts toward the quorum",
            World { faults: &[Fault::Restart; 2], ..RESTART },
        )
        .with_rules(Rules { repair_proven: false, ..CORRECT })
        .sized(Size::Medium),
        Variant::violates(
            NOT_REVIVED,
            "late-answers-repair",
            "a key is restored even if reported missing after the round succeeded",
            SINGLE_LEASE,
        )
        .with_rules(Rules { repair_in_round: false, ..CORRECT }),
        Variant::two_holders(
            "no-quarantine",
            "a restarted node grants new locks immediately",
            restart,
        )
        .with_rules(quarantine(Quarantine::Off)),
        Variant::two_holders(
            "quarantine-in-clients",
            "only clients that saw the restart enforce the quarantine",
            restart,
        )
        .with_rules(quarantine(Quarantine::InClients)),
    ]
}

/// Returns the variants in which some clients use five nodes and others use only three of them.
fn other_nodes() -> Vec<Variant> {
    let among = |base| World { memberships: &[THREE, FIVE], clients: &[&[0, 1], &[0, 1]], ..base };
    vec![
        Variant::holds("other-nodes", "some clients use 3 nodes and others use 5", among(LEASES))
            .sized(Size::Medium),
        Variant::two_holders(
            "other-nodes-unmarked",
            "3-node and 5-node clients, and membership records are not checked",
            among(BRIEF),
        )
        .with_rules(Rules { checks_membership: false, ..CORRECT })
        .sized(Size::Medium),
        Variant::two_holders(
            "other-nodes-restart",
            "3-node and 5-node clients, and a restarted node adopts the first client's list",
            World { faults: &[Fault::Restart], ..among(BRIEF) },
        )
        .sized(Size::Medium),
    ]
}
