//! The variants of the model of evictions, each with its rules and expected result.

use super::{EvictionModel, RECHECK, TTL};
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
        report::explore(self.model, EvictionModel::lines)
    }
}

const CORRECT: EvictionModel = EvictionModel {
    has_older_client: false,
    quarantine: RECHECK + 2 * TTL,
    restores: true,
    renews_copy: true,
    needs_mark: true,
    needs_same_start: true,
};
const MIXED: EvictionModel = EvictionModel { has_older_client: true, ..CORRECT };

/// Returns all variants.
pub fn all() -> Vec<Variant> {
    let holds =
        |name, description, model| Variant { name, description, model, expected: Expected::Holds };
    let two_holders = |name, description, model| Variant {
        expected: Expected::Violates(EXCLUSIVE),
        ..holds(name, description, model)
    };
    vec![
        holds("eviction", "1 server evicts any key at any time", CORRECT),
        holds("eviction-mixed", "`eviction` with a client that keeps no copies", MIXED),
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
            "eviction-short-quarantine",
            "`eviction`, but the quarantine omits the renewal that overtakes a node check",
            EvictionModel { quarantine: RECHECK + TTL, ..CORRECT },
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
    ]
}
