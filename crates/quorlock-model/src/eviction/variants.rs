//! The variants of the model of evictions, each with its rules and expected result.

use super::{EvictionModel, action};
use crate::model::EXCLUSIVE;
use crate::report::{self, Outcome};
use crate::variants::Expected;

/// A named configuration of the model of evictions and its expected result. All of them are small.
#[derive(Clone, Copy, Debug)]
pub struct Variant {
    /// The name that selects the variant on the command line.
    pub name: &'static str,
    /// A one-line description, which `model list` prints.
    pub description: &'static str,
    /// The clients and the rules.
    pub model: EvictionModel,
    /// The result that the check must produce.
    pub expected: Expected,
}

impl Variant {
    /// Explores the variant's states until exclusion is violated or no state is left.
    pub fn check(&self) -> Outcome {
        report::explore(self.model, action::lines)
    }
}

const TTL: u8 = 3;
const RECHECK: u8 = 2;

const CORRECT: EvictionModel = EvictionModel {
    ttl: TTL,
    recheck: RECHECK,
    evicts_any_key: true,
    changes_policy: false,
    deletes: false,
    restarts: false,
    loses_writes: false,
    has_proxy: false,
    time_to_copy: RECHECK + 2 * TTL,
    moves_since: true,
    compares_count: true,
    pauses: true,
    restores: true,
    drops_deleted_copy: true,
    renews_copy: true,
    needs_mark: true,
    needs_same_start: true,
    prolonging_needs_record: true,
    quarantines_saved_data: true,
};
const DELETE: EvictionModel = EvictionModel { deletes: true, ..CORRECT };
const POLICY: EvictionModel = EvictionModel { changes_policy: true, ..CORRECT };
const RESTART: EvictionModel = EvictionModel { restarts: true, has_proxy: true, ..CORRECT };
/// Lost writes multiply the states, so these variants have the shortest times in which a renewal can
/// overtake a node check.
const FAILOVER: EvictionModel =
    EvictionModel { loses_writes: true, ttl: 2, recheck: 1, time_to_copy: 1 + 2 * 2, ..RESTART };
const FAILOVER_POLICY: EvictionModel =
    EvictionModel { evicts_any_key: false, changes_policy: true, ..FAILOVER };

/// Returns all variants.
pub fn all() -> Vec<Variant> {
    let holds =
        |name, description, model| Variant { name, description, model, expected: Expected::Holds };
    let two_holders = |name, description, model| Variant {
        expected: Expected::Violates(EXCLUSIVE),
        ..holds(name, description, model)
    };
    vec![
        holds("eviction", "1 server fills up, and evicts any key at any time", CORRECT),
        two_holders(
            "eviction-no-restore",
            "`eviction`, but no key is restored",
            EvictionModel { restores: false, ..CORRECT },
        ),
        two_holders(
            "eviction-stale-copy",
            "`eviction`, but a renewal does not extend the copy",
            EvictionModel { renews_copy: false, ..CORRECT },
        ),
        two_holders(
            "eviction-complete-too-soon",
            "`eviction`, but the copies are complete without the renewal that overtakes a check",
            EvictionModel { time_to_copy: RECHECK + TTL, ..CORRECT },
        ),
        two_holders(
            "eviction-idle-client",
            "`eviction`, but an idle client without tracking finds `SINCE` unchanged",
            EvictionModel { moves_since: false, ..CORRECT },
        ),
        two_holders(
            "eviction-no-count",
            "`eviction`, but a grant compares no count while the copies are incomplete",
            EvictionModel { compares_count: false, ..CORRECT },
        ),
        two_holders(
            "eviction-no-pause",
            "`eviction`, but an eviction stops no locks while the copies are incomplete",
            EvictionModel { pauses: false, ..CORRECT },
        ),
        two_holders(
            "eviction-no-mark",
            "`eviction`, but an acquire does not need the mark",
            EvictionModel { needs_mark: false, ..CORRECT },
        ),
        two_holders(
            "eviction-any-start",
            "`eviction`, but an acquire accepts a later set of copies",
            EvictionModel { needs_same_start: false, ..CORRECT },
        ),
        holds("eviction-delete", "`eviction` with an operator who deletes locks", DELETE),
        two_holders(
            "eviction-delete-keeps-copy",
            "`eviction-delete`, but the copy of a deleted lock keeps the next lock from having one",
            EvictionModel { drops_deleted_copy: false, ..DELETE },
        ),
        holds("eviction-policy", "`eviction` with a policy that is `noeviction` at times", POLICY),
        two_holders(
            "eviction-policy-any-record",
            "`eviction-policy`, but a client prolongs its check although the record has changed",
            EvictionModel { prolonging_needs_record: false, ..POLICY },
        ),
        holds(
            "eviction-restart",
            "`eviction` behind a proxy, with restarts that keep all data or none",
            RESTART,
        ),
        two_holders(
            "eviction-restart-at-once",
            "`eviction-restart`, but a server that has kept all data serves no quarantine",
            EvictionModel { quarantines_saved_data: false, ..RESTART },
        ),
        holds(
            "eviction-failover",
            "`eviction-restart` with restarts that lose recent writes",
            FAILOVER,
        ),
        holds(
            "eviction-failover-direct",
            "`eviction-failover` without a proxy, and with a `volatile` policy or `noeviction`",
            EvictionModel { has_proxy: false, ..FAILOVER_POLICY },
        ),
        two_holders(
            "eviction-failover-policy",
            "`eviction-failover-direct`, but a proxy hides a restart that undoes the end of the copies",
            FAILOVER_POLICY,
        ),
    ]
}
