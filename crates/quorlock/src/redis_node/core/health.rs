//! Decides from a connected node's replies when it starts and stops failing requests.
//!
//! This never affects a lock. Every reply counts, including those that
//! arrive after a quorum has decided the round.

use std::time::{Duration, Instant};

use crate::error::{Failure, NodeErrorKind};
use crate::quorum::message::{NodeRequest, Reply, Verb};
use crate::resources::Keys;

/// How long replies must stay late or missing to count as a problem. A single batch of them may
/// come from a pause of this process, or from a connection that is replaced right away.
const MIN_SLOW_PERIOD: Duration = Duration::from_secs(1);

pub(super) enum HealthChange {
    Failing(Failure),
    Recovered,
}

/// The current problem of a node, if it has one.
#[derive(Default)]
pub(super) struct Health {
    problem: Option<Problem>,
    /// When the first of the current series of late or missing replies was seen.
    slow_since: Option<Instant>,
}

impl Health {
    /// Forgets the problem, because another event has described the node since. If the problem
    /// persists, the next failure reports it again.
    pub(super) fn forget_problem(&mut self) {
        self.problem = None;
    }

    /// Returns whether the latest reply was late or missing.
    pub(super) fn is_slow(&self) -> bool {
        self.slow_since.is_some()
    }

    pub(super) fn note_reply(
        &mut self,
        request: &NodeRequest,
        reply: &Reply,
        now: Instant,
    ) -> Option<HealthChange> {
        let operation = Operation::of(request.verb)?;
        if let Reply::Failed(failure) = reply {
            if failure.kind() == NodeErrorKind::Disconnected {
                return self.note_slow(request, failure, now);
            }
            return self.note_failure(request, failure);
        }
        if now.saturating_duration_since(request.asked) > request.time_limit {
            return self.note_slow(request, &NodeErrorKind::NoAnswer.into(), now);
        }
        if operation != Operation::Release {
            self.slow_since = None;
        }
        self.problem.take_if(|problem| problem.is_disproved(operation, request, reply))?;
        Some(HealthChange::Recovered)
    }

    pub(super) fn note_failure(
        &mut self,
        request: &NodeRequest,
        failure: &Failure,
    ) -> Option<HealthChange> {
        let operation = Operation::of(request.verb)?;
        let keys = request.keys.clone();
        if let Some(problem) = &mut self.problem
            && problem.failure.is_same_problem(failure)
        {
            problem.keys = keys;
            if !problem.operations.contains(&operation) {
                problem.operations.push(operation);
            }
            return None;
        }
        self.problem =
            Some(Problem { failure: failure.clone(), operations: vec![operation], keys });
        Some(HealthChange::Failing(failure.clone()))
    }

    fn note_slow(
        &mut self,
        request: &NodeRequest,
        failure: &Failure,
        now: Instant,
    ) -> Option<HealthChange> {
        // These requests are resent, so their age is not the time that the node took.
        if request.verb.needs_confirmation() {
            return None;
        }
        let since = *self.slow_since.get_or_insert(now);
        if request.asked.saturating_duration_since(since) < MIN_SLOW_PERIOD {
            return None;
        }
        self.note_failure(request, failure)
    }
}

struct Problem {
    failure: Failure,
    /// The operations that have failed in this way.
    operations: Vec<Operation>,
    /// The keys of the latest request that failed.
    keys: Keys,
}

impl Problem {
    /// Returns whether a reply that is neither late nor an error shows that the node has recovered.
    /// Many do not. For example, a server that is out of memory still renews and releases locks.
    fn is_disproved(&self, operation: Operation, request: &NodeRequest, reply: &Reply) -> bool {
        let kind = self.failure.kind();
        if matches!(kind, NodeErrorKind::NoAnswer | NodeErrorKind::Overloaded) {
            return true;
        }
        let has_worked = match reply {
            Reply::Granted | Reply::Counted(_) | Reply::Kept { .. } | Reply::Found(_) => true,
            Reply::Released { deleted, .. } => *deleted > 0,
            // Another client has set the keys that this one could not.
            Reply::Denied => request.keys() == self.keys.as_slice(),
            _ => false,
        };
        // A server that accepts new keys accepts everything else, unless a permission is missing.
        let proves_all = operation == Operation::Set && kind != NodeErrorKind::Misconfigured;
        has_worked && (proves_all || self.operations.contains(&operation))
    }
}

/// A kind of request that a server can reject while it accepts the others.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Set,
    Extend,
    Release,
    ReadRecord,
    WriteRecord,
}

impl Operation {
    /// Returns `None` for the requests of waiting calls, which locks can do without.
    fn of(verb: Verb) -> Option<Self> {
        match verb {
            Verb::Acquire | Verb::Certify | Verb::Repair => Some(Self::Set),
            Verb::Extend => Some(Self::Extend),
            Verb::Release | Verb::Undo | Verb::Expire { .. } => Some(Self::Release),
            Verb::ReadRecord => Some(Self::ReadRecord),
            Verb::WriteRecord | Verb::UpdateRecord { .. } => Some(Self::WriteRecord),
            _ => None,
        }
    }
}
