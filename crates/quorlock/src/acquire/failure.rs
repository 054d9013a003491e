//! Turns a failed attempt into an event, a decision on whether to retry, and an error.

use std::pin::pin;
use std::time::{Duration, Instant};

use crate::acquire::LockParams;
use crate::acquire::round::AcquireFailure;
use crate::acquire::split_vote::Occupancy;
use crate::client::Client;
use crate::error::{Error, NodeError, any_quarantined};
use crate::hold::no_quorum;
use crate::node_status::{may_vote_sooner, quarantine_left};
use crate::observe::Event;
use crate::wait::timing::WaitLimit;

impl Client {
    /// Emits the event for a failed attempt, and records the round-trip time of a denial.
    pub(crate) fn on_failure(
        &self,
        params: &LockParams,
        time_limit: Duration,
        failure: &AcquireFailure,
    ) {
        let resources = || params.spec.keys.resources().clone();
        match failure {
            AcquireFailure::Denied { took, .. } => {
                if let Some(took) = took {
                    self.round_trip.note(*took, time_limit);
                }
                self.nodes.events.emit(|| Event::Denied { resources: resources() });
            }
            AcquireFailure::NoQuorum(failures) | AcquireFailure::ForeignKey(failures) => {
                self.nodes.events.emit(|| Event::AcquireFailed {
                    resources: resources(),
                    failures: failures.clone(),
                })
            }
            AcquireFailure::TooLate { .. } => self
                .nodes
                .events
                .emit(|| Event::AcquireFailed { resources: resources(), failures: Vec::new() }),
        }
    }

    /// Returns `true` if no further attempt can succeed within the call's wait timeout.
    ///
    /// This is the case if foreign keys block the lock, if too many nodes are misconfigured, or if
    /// their quarantine outlasts the timeout.
    pub(crate) fn should_stop_retrying(
        &self,
        params: &LockParams,
        failure: &AcquireFailure,
        limit: &mut WaitLimit,
    ) -> bool {
        let AcquireFailure::NoQuorum(failures) = failure else {
            return matches!(failure, AcquireFailure::ForeignKey(_));
        };
        if failure.is_final(self.needed(params), &self.nodes) {
            return true;
        }
        // Keep trying if an unreachable node could recover and complete the quorum before any
        // quarantine ends.
        any_quarantined(failures)
            && !may_vote_sooner(&self.statuses(), self.needed(params))
            && self
                .quarantine_left(params)
                .is_some_and(|left| !limit.outlasts(left, self.nodes.clock.now()))
    }

    /// Returns the time until enough nodes can grant the lock, if quarantines are the only
    /// obstacle.
    fn quarantine_left(&self, params: &LockParams) -> Option<Duration> {
        quarantine_left(&self.statuses(), self.needed(params))
    }

    /// Checks whether a denial was caused by foreign keys, and if so returns the error for the
    /// caller.
    ///
    /// A foreign key has no expiry, so it is not a lock and waiting for it would be pointless. The
    /// replies to the rollback reveal such keys. This waits for those replies until `end`, and
    /// returns [`Error::Closed`] if the handle is closed in the meantime.
    pub(crate) async fn check_foreign_key(
        &self,
        params: &LockParams,
        failure: &mut AcquireFailure,
        end: Instant,
    ) -> Option<Error> {
        let AcquireFailure::Denied { undo, .. } = failure else { return None };
        if params.choice.is_some() {
            // With `any_of`, a foreign key only makes one of the locks unavailable.
            return None;
        }
        let needed = self.needed(params);
        let mut undo = undo.take()?;
        let survey = Occupancy::collect(
            &self.nodes,
            needed,
            &mut undo,
            end,
            Occupancy::is_foreign_key_decided,
        );
        match self.unless_closed(pin!(survey)).await {
            Ok(survey) => survey
                .reject_foreign_keys()
                .err()
                .map(|failures| self.foreign_key_error(params, failures)),
            Err(closed) => Some(closed),
        }
    }

    /// Emits the event and builds the error for a lock that is blocked by keys without an expiry.
    pub(crate) fn foreign_key_error(&self, params: &LockParams, failures: Vec<NodeError>) -> Error {
        let resources = params.spec.keys.resources();
        self.nodes.events.emit(|| Event::AcquireFailed {
            resources: resources.clone(),
            failures: failures.clone(),
        });
        Error::ForeignKey { resources: resources.clone(), failures }
    }

    /// Converts a failed attempt into the error that the caller sees.
    pub(crate) fn acquire_error(
        &self,
        params: &LockParams,
        failure: AcquireFailure,
        waited: Duration,
    ) -> Error {
        let resources = params.spec.keys.resources().clone();
        match failure {
            AcquireFailure::Denied { .. } => Error::Held { resources, waited, holders: Vec::new() },
            AcquireFailure::NoQuorum(failures) => match self.quarantine_left(params) {
                Some(ends_in) if any_quarantined(&failures) => {
                    Error::Quarantined { resources, ends_in, failures }
                }
                _ => no_quorum(&self.nodes, &params.spec, failures),
            },
            AcquireFailure::ForeignKey(failures) => Error::ForeignKey { resources, failures },
            AcquireFailure::TooLate { took } => {
                Error::TooLate { resources, took, validity: params.spec.validity.length() }
            }
        }
    }
}
