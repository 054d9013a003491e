//! Defines a scenario: a group, a script of faults, and the results that it must produce.

use quorlock_testkit::group::GroupBuilder;

use crate::stage::Script;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    pub(crate) group: fn() -> GroupBuilder,
    pub(crate) script: Script,
    pub(crate) expected: Expected,
}

/// What a scenario must show. Unless stated otherwise, quorlock must never have two holders, and must
/// grant locks again in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expected {
    /// The plain lock has two holders, which shows that the fault is a dangerous one.
    PlainOverlaps,
    /// The plain lock has two holders only by chance, if at all.
    Exclusion,
    /// The locks with the long TTL that quorlock held at the start are still held at the end.
    LocksSurvive,
    /// quorlock refuses the group, and grants no lock.
    Refusal,
    /// The script violates an assumption, so quorlock's overlaps are only counted.
    BeyondAssumptions,
}

/// Creates a [`Scenario`] from its name, group, script, expected result and description.
macro_rules! scenario {
    ($name:literal, $group:expr, $script:expr, $expected:ident, $description:literal) => {
        $crate::scenario::Scenario {
            name: $name,
            description: $description,
            group: || $group,
            script: |stage| Box::pin($script(stage)),
            expected: $crate::scenario::Expected::$expected,
        }
    };
}
pub(crate) use scenario;
