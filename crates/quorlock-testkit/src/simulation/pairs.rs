//! Lists the pairs of a feature and a fault or setting, so that a run can show that it has tried them all.
//!
//! The patterns in this file name every field and variant of the plans. A new one therefore does not
//! compile until it has its place here.

use clap::ValueEnum;

use super::fault::{Assumptions, Kind};
use super::operation_plan::{Call, Ending, HoldAction, LONG_HOLD, LockKind, OperationPlan};
use super::servers::{Fullness, InfoInScripts, Persistence, Policy, Server, Tracking};

/// A feature of the library that the regular workload uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Feature {
    Lock,
    Read,
    AnyOf,
    Lead,
    SeveralNames,
    TryLock,
    Wait,
    Fencing,
    AutoRenew,
    Extend,
    MaxHold,
    ShortHold,
    LongHold,
    Release,
    Drop,
    ReleaseNow,
    Force,
    Transfer,
    Downgrade,
    RunJob,
    SchedulerJob,
    CliJob,
    RememberFor,
}

/// Returns the names of the features that the workload uses.
#[must_use]
pub fn features() -> Vec<String> {
    Feature::value_variants().iter().map(name).collect()
}

/// Returns the names of the faults and server settings with which each of the [`features`] can occur.
#[must_use]
pub fn conditions(assumptions: Assumptions) -> Vec<String> {
    let faults = Kind::all(assumptions).map(|kind| kind.to_string());
    let settings =
        [Policy::all(), Fullness::all(), Tracking::all(), InfoInScripts::all(), Persistence::all()];
    faults.chain(settings.into_iter().flatten()).collect()
}

/// Returns the name of an enum's variant.
pub(super) fn name(variant: &impl ValueEnum) -> String {
    variant.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// A setting of a server.
pub(super) trait Setting: ValueEnum {
    const NAME: &str;

    fn condition(&self) -> String {
        format!("{} {}", Self::NAME, name(self))
    }

    fn all() -> Vec<String> {
        Self::value_variants().iter().map(Self::condition).collect()
    }
}

impl Setting for Policy {
    const NAME: &str = "policy";
}

impl Setting for Fullness {
    const NAME: &str = "memory";
}

impl Setting for Tracking {
    const NAME: &str = "tracking";
}

impl Setting for InfoInScripts {
    const NAME: &str = "script INFO";
}

impl Setting for Persistence {
    const NAME: &str = "persistence";
}

impl Server {
    /// Returns the names of this server's settings.
    pub(super) fn conditions(self) -> [String; 5] {
        let Self { policy, fullness, tracking, info_in_scripts, persistence } = self;
        [
            policy.condition(),
            fullness.condition(),
            tracking.condition(),
            info_in_scripts.condition(),
            persistence.condition(),
        ]
    }
}

impl OperationPlan {
    /// Returns the features that a worker uses if it acquires this lock.
    pub(super) fn features(&self) -> Vec<Feature> {
        let Self {
            kind,
            resources: _,
            call,
            auto_renew,
            fenced,
            max_hold,
            hold_at_least,
            steps,
            ending,
            // These fields only decide when things happen. A cancellation counts as a fault.
            think_time: _,
            ttl: _,
            cancel: _,
            continues_after_loss: _,
            polls_loss_first: _,
        } = self;
        let kind = match kind {
            LockKind::Lock => Feature::Lock,
            LockKind::Read => Feature::Read,
            LockKind::AnyOf(_) => Feature::AnyOf,
            // A leader ignores the rest of its plan.
            LockKind::Lead => return vec![Feature::Lead],
        };
        let call = match call {
            Call::TryLock => Feature::TryLock,
            Call::Lock(_) => Feature::Wait,
        };
        let ending = match ending {
            Ending::Release | Ending::ReleaseCanceled(_) => Feature::Release,
            Ending::Drop => Feature::Drop,
            Ending::ReleaseNow => Feature::ReleaseNow,
            Ending::Force(_) => Feature::Force,
            Ending::Transfer(_) => Feature::Transfer,
            Ending::Downgrade(_) => Feature::Downgrade,
        };
        let mut features = vec![kind, call, ending];
        for (_, action) in steps {
            match action {
                HoldAction::Nothing => {}
                HoldAction::Extend(..) => features.push(Feature::Extend),
            }
        }
        let options = [
            (self.locks().any(|names| names.len() > 1), Feature::SeveralNames),
            (*auto_renew, Feature::AutoRenew),
            (*fenced, Feature::Fencing),
            (max_hold.is_some(), Feature::MaxHold),
            (!hold_at_least.is_zero() && *hold_at_least < LONG_HOLD, Feature::ShortHold),
            (*hold_at_least >= LONG_HOLD, Feature::LongHold),
        ];
        features.extend(options.into_iter().filter_map(|(is_used, it)| is_used.then_some(it)));
        features
    }
}
