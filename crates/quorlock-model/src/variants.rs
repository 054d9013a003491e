//! Every variant by name: where it is played, which rules it breaks, and what has to come out.

mod nodes;

use crate::action::{Fault, NodeSet};
use crate::model::{
    ABOVE_EARLIER, EXCLUSIVE, IN_ORDER, NOT_BROUGHT_BACK, Quorlock, RENEWABLE, UNIQUE,
};
use crate::rules::{Certify, Joined, Quarantine, Rules, World};

/// One thing to check.
#[derive(Clone, Copy, Debug)]
pub struct Variant {
    /// How it is called.
    pub name: &'static str,
    /// What it is, in a line.
    pub says: &'static str,
    /// Where.
    pub world: World,
    /// By which rules.
    pub rules: Rules,
    /// What has to come out.
    pub expected: Expected,
    /// How long it takes.
    pub size: Size,
}

/// What a variant is there to show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// Every promise holds in every state, and every witness is reached.
    Holds,
    /// This promise is broken.
    Breaks(&'static str),
}

/// How long a variant takes, on a machine with nothing else to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Size {
    /// A second at most: a test checks it.
    Small,
    /// Less than a minute.
    Medium,
    /// Longer: only where it is asked for.
    Long,
}

impl Variant {
    /// One in which everything has to hold, by the library's rules.
    const fn holds(name: &'static str, says: &'static str, world: World) -> Self {
        let (rules, expected, size) = (Rules::RIGHT, Expected::Holds, Size::Small);
        Self { name, says, world, rules, expected, size }
    }

    /// One in which this has to be broken.
    const fn breaks(
        promise: &'static str,
        name: &'static str,
        says: &'static str,
        world: World,
    ) -> Self {
        Self { expected: Expected::Breaks(promise), ..Self::holds(name, says, world) }
    }

    /// One in which two leases have to be valid at once.
    const fn two_holders(name: &'static str, says: &'static str, world: World) -> Self {
        Self::breaks(EXCLUSIVE, name, says, world)
    }

    /// One with these rules.
    #[must_use]
    const fn by(self, rules: Rules) -> Self {
        Self { rules, ..self }
    }

    /// One that takes this long.
    #[must_use]
    const fn sized(self, size: Size) -> Self {
        Self { size, ..self }
    }

    /// The model of it. Where something has to be broken, nodes keep their names, so that the trace
    /// can be read.
    pub fn model(&self) -> Quorlock {
        let Self { world, rules, .. } = *self;
        match self.expected {
            Expected::Holds => {
                Quorlock { world, rules, only: None, is_sorted: world.memberships.len() == 1 }
            }
            Expected::Breaks(promise) => {
                Quorlock { world, rules, only: Some(promise), is_sorted: false }
            }
        }
    }
}

/// Three nodes.
const THREE: NodeSet = NodeSet::of(&[1, 2, 3]);
/// Five nodes.
const FIVE: NodeSet = NodeSet::of(&[1, 2, 3, 4, 5]);

/// Tokens, without any clock.
const TOKENS: World = World {
    memberships: &[THREE],
    clients: &[&[0], &[0]],
    ttl: None,
    fenced: Some(2),
    proposals: &[0],
    extends: 0,
    is_prompt: false,
    is_looked_after: false,
    faults: &[],
    is_apart: false,
    joined: Joined::AtOnce,
    is_new: false,
    is_bootstrapped: false,
    change: None,
};
/// Leases, with a clock that ticks for all at once.
const LEASES: World = World { ttl: Some(2), fenced: None, extends: 1, ..TOKENS };
/// The same, with rounds that take up to a third of the TTL. Nodes that lose their data need that,
/// where leases are extended.
const PROMPT: World = World { ttl: Some(3), is_prompt: true, ..LEASES };
/// The least of a lease: nothing is extended.
const BRIEF: World = World { ttl: Some(1), extends: 0, ..LEASES };

/// Leases, and a node that restarts.
const RESTART: World = World { faults: &[Fault::Restart], ..PROMPT };
/// The same, and each lease is extended twice.
const SHORT: World = World { extends: 2, ..RESTART };
/// Beside that, a lease may be repaired without being extended.
const LOOKED_AFTER: World = World { is_looked_after: true, ..SHORT };
/// One lease, which is extended twice while 2 nodes restart.
const ALONE: World = World { clients: &[&[0]], extends: 2, faults: &[Fault::Restart; 2], ..LEASES };
const RIGHT: Rules = Rules::RIGHT;

/// All of them.
pub fn all() -> Vec<Variant> {
    let leases =
        [leases(), rounds(), stalls(), wrong_leases(), nodes::quarantines(), other_nodes()]
            .concat();
    [tokens(), wrong_tokens(), leases, nodes::changes()].concat()
}

fn tokens() -> Vec<Variant> {
    vec![
        Variant::holds("tokens", "3 nodes, 2 attempts", TOKENS),
        Variant::holds(
            "tokens-proposed",
            "as `tokens`, and each client has any time of day",
            World { proposals: &[0, 3, 6], ..TOKENS },
        )
        .sized(Size::Medium),
        Variant::holds(
            "tokens-2-forgotten",
            "3 of 3 nodes confirm a token, 2 of them lose their counters",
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
    let certify = |certify| Rules { certify, ..RIGHT };
    vec![
        Variant::breaks(
            ABOVE_EARLIER,
            "one-forgotten",
            "2 of 3 nodes confirm a token, 1 loses its counter",
            World { faults: &[Fault::Restart], ..TOKENS },
        ),
        Variant::breaks(
            UNIQUE,
            "raised-whoever-holds",
            "a counter is raised also where another client holds the lock",
            TOKENS,
        )
        .by(certify(Certify::Always)),
        Variant::breaks(
            UNIQUE,
            "highest-without-certifying",
            "the highest counter is the token, and no node confirms it",
            TOKENS,
        )
        .by(certify(Certify::Never)),
    ]
}

fn leases() -> Vec<Variant> {
    vec![
        Variant::holds("leases", "3 nodes, 2 attempts", LEASES),
        Variant::holds(
            "leases-restart",
            "as `leases`, with 1 restart, and a round takes up to a third of the TTL",
            RESTART,
        )
        .sized(Size::Medium),
        Variant::holds(
            "leases-restarts",
            "the same, with 3 restarts",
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
            "as `leases`, with fencing tokens",
            World { fenced: Some(2), ..LEASES },
        ),
        Variant::holds(
            "leases-extended-twice",
            "as `leases`, each lease is extended twice",
            World { extends: 2, ..LEASES },
        ),
    ]
}

/// How long a round may take, and what a key counts that was set meanwhile.
fn rounds() -> Vec<Variant> {
    vec![
        Variant::holds(
            "short-rounds",
            "as `leases-restart`, and each lease is extended twice",
            SHORT,
        )
        .sized(Size::Medium),
        Variant::holds(
            "looked-after",
            "the same, and a lease may be repaired without being extended",
            LOOKED_AFTER,
        )
        .sized(Size::Medium),
        Variant::two_holders(
            "long-rounds",
            "as `short-rounds`, and a round may take longer",
            World { is_prompt: false, ..SHORT },
        )
        .sized(Size::Medium),
        Variant::two_holders(
            "late-keys-count",
            "as `short-rounds`, and a key counts that was set in the last third of a lease",
            SHORT,
        )
        .by(Rules { late_keys_void: false, ..RIGHT })
        .sized(Size::Medium),
        Variant::two_holders(
            "repaired-at-the-end",
            "as `looked-after`, and a missing key is set again for any time",
            LOOKED_AFTER,
        )
        .by(Rules { brief_repairs: true, ..RIGHT })
        .sized(Size::Long),
    ]
}

/// Renewals that a node runs although the client sees them fail.
fn stalls() -> Vec<Variant> {
    let stalled = World { clients: &[&[0]], extends: 2, ..PROMPT };
    let unchecked = Rules { voting_nodes_count: false, ..RIGHT };
    vec![
        Variant::holds("stalled", "1 lease, and nodes run renewals that seem to fail", stalled),
        Variant::breaks(
            RENEWABLE,
            "failure-forgets",
            "as `stalled`, and a failed request erases what its node has confirmed",
            stalled,
        )
        .by(Rules { baselines_survive: false, ..unchecked }),
        Variant::breaks(
            RENEWABLE,
            "unconfirmed-keys-void",
            "as `stalled`, and an unconfirmed key is suspect even outside of quarantine",
            stalled,
        )
        .by(unchecked),
    ]
}

fn wrong_leases() -> Vec<Variant> {
    let restart = World { faults: &[Fault::Restart], ..BRIEF };
    let quarantine = |quarantine| Rules { quarantine, ..RIGHT };
    vec![
        Variant::breaks(
            IN_ORDER,
            "extend-after-the-deadline",
            "an extend counts after the old deadline",
            LEASES,
        )
        .by(Rules { extend_in_time: false, ..RIGHT }),
        Variant::breaks(
            NOT_BROUGHT_BACK,
            "repair-without-majority",
            "a missing key is set again at once, and counts as held",
            World { faults: &[Fault::Restart; 2], ..RESTART },
        )
        .by(Rules { repair_proven: false, ..RIGHT })
        .sized(Size::Medium),
        Variant::breaks(
            NOT_BROUGHT_BACK,
            "late-answers-repair",
            "a key that is reported missing after the verdict is set again",
            ALONE,
        )
        .by(Rules { repair_in_round: false, ..RIGHT }),
        Variant::two_holders("no-quarantine", "a restarted node grants new locks at once", restart)
            .by(quarantine(Quarantine::Off)),
        Variant::two_holders(
            "quarantine-in-clients",
            "only clients that saw the restart know of the quarantine",
            restart,
        )
        .by(quarantine(Quarantine::InClients)),
    ]
}

/// Clients of 3 nodes beside clients of 5, of which those are 3.
fn other_nodes() -> Vec<Variant> {
    let among = |base| World { memberships: &[THREE, FIVE], clients: &[&[0, 1], &[0, 1]], ..base };
    vec![
        Variant::holds("other-nodes", "clients with 3 nodes beside clients with 5", among(LEASES))
            .sized(Size::Medium),
        Variant::two_holders(
            "other-nodes-unmarked",
            "the same, and no node checks its membership record",
            among(BRIEF),
        )
        .by(Rules { fingerprint: false, ..RIGHT })
        .sized(Size::Medium),
        Variant::two_holders(
            "other-nodes-restart",
            "the same with the check, and a restarted node takes the node list of the first client",
            World { faults: &[Fault::Restart], ..among(BRIEF) },
        )
        .sized(Size::Medium),
    ]
}
