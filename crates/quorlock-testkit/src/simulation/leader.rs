//! The part of a worker that takes part in the leader election.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use quorlock::{Error, Term};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::operation_plan::{Call, OperationPlan};
use super::outcome::Finding;
use super::worker::Worker;
use crate::history::Recorder;

/// The resource used for leader election. No other lock uses this name.
const LEADER_RESOURCE: &str = "leader";

/// The number of actions that a leader performs before it resigns.
const LEADER_ACTIONS: u32 = 12;

impl Worker {
    /// Takes part in the leader election and acts while elected, until the work is done or a
    /// timeout elapses.
    pub(super) async fn lead(&self, op: &OperationPlan, recorder: &Recorder) {
        let outcome = match op.call {
            Call::TryLock => self.lead_until_dropped(op, recorder, op.ttl * 2).await,
            Call::Lock(wait) => self.lead_until_stopped(op, recorder, wait).await,
        };
        self.counters.count_outcome(outcome);
    }

    async fn lead_until_dropped(
        &self,
        op: &OperationPlan,
        recorder: &Recorder,
        limit: Duration,
    ) -> &'static str {
        let terms = AtomicU32::new(0);
        let work = async |term: Term| {
            terms.fetch_add(1, Ordering::Relaxed);
            self.counters.note_features(&op.features());
            for _ in 0..LEADER_ACTIONS {
                self.act(op, recorder, &term).await;
            }
        };
        let campaign = self.redlock.lock(LEADER_RESOURCE).ttl(op.ttl).lead(work);
        match (timeout(limit, campaign).await, terms.into_inner()) {
            (Ok(Ok(())), _) => "lead completed",
            (Ok(Err(error)), _) => outcome_of(&error),
            (Err(_), 0) => "lead never elected",
            (Err(_), _) => "lead timed out",
        }
    }

    /// Stops once the work is done or `limit` has passed. Some leaders ignore the stop, and keep acting
    /// until they are canceled.
    async fn lead_until_stopped(
        &self,
        op: &OperationPlan,
        recorder: &Recorder,
        limit: Duration,
    ) -> &'static str {
        let (done, is_stopped) = (Notify::new(), AtomicBool::new(false));
        let stop = async {
            let _ = timeout(limit, done.notified()).await;
            is_stopped.store(true, Ordering::Relaxed);
        };
        let terms = AtomicU32::new(0);
        let work = async |term: Term| {
            if is_stopped.load(Ordering::Relaxed) {
                let text = format!("{} began a term after its stop", self.name);
                self.record.add_finding(Finding::new("elected after the stop", text));
            }
            terms.fetch_add(1, Ordering::Relaxed);
            self.counters.note_features(&op.features());
            let mut actions = 0;
            while op.continues_after_loss || !term.is_stopping() {
                self.act(op, recorder, &term).await;
                actions += 1;
                if actions == LEADER_ACTIONS {
                    done.notify_one();
                }
            }
            Ok::<_, Infallible>(())
        };
        let on_error = |error| {
            if !matches!(error, Error::Lost { .. }) {
                self.counters.count_outcome(outcome_of(&error));
            }
        };
        self.redlock.lock(LEADER_RESOURCE).ttl(op.ttl).lead_until(stop, work, on_error).await;
        if terms.into_inner() == 0 { "lead never elected" } else { "lead stopped" }
    }

    async fn act(&self, op: &OperationPlan, recorder: &Recorder, term: &Term) {
        // Pause long enough between actions for a term to outlast a short TTL.
        sleep((op.ttl / 5).clamp(Duration::from_millis(1), Duration::from_millis(150))).await;
        let token = term.fencing_token().get();
        self.record.push(recorder.leads(LEADER_RESOURCE, token, self.record.now()));
    }
}

fn outcome_of(error: &Error) -> &'static str {
    match error {
        // A candidate does not keep waiting for nodes that reject the client.
        Error::NoQuorum { .. } => "lead refused",
        Error::LeaderFailed { is_panic: false, .. } => "lead canceled after the stop",
        _ => "lead failed",
    }
}
