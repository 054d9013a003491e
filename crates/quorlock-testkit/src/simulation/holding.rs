//! The operations of a worker on a held lock: writing, extending, handling a loss, downgrading and
//! transferring.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quorlock::seam::{Clock, guard_of};
use quorlock::{Error, Guard, LostReason};
use tokio::time::sleep;

use super::exemption::Exemption;
use super::ground_truth::Holding;
use super::operation_plan::{Ending, HoldAction, LockKind, OperationPlan, validity};
use super::worker::{HeldLock, MS, Worker, request_timeout};
use crate::history::{Event, Recorder, Verdict};

/// The minimum time by which the report of a loss precedes the deadline, as documented for G5.
const NOTICE_FLOOR: Duration = Duration::from_millis(5);

impl Worker {
    /// Performs the steps of `op` while watching for the loss of the lock.
    pub(super) async fn hold(&self, op: &OperationPlan, recorder: &Recorder, hold: &HeldLock) {
        let mut lost = pin!(hold.guard.lost());
        let mut steps = pin!(async {
            for (after, action) in &op.steps {
                sleep(*after).await;
                if let HoldAction::Extend(ttl, cancel) = *action {
                    self.extend(hold, ttl, cancel).await;
                }
                self.check_max_hold(hold);
                self.write(hold, recorder);
            }
            if let Some(period) = self.plan.release_interval() {
                let since = self.record.now().as_millis() % period.as_millis();
                sleep(period.saturating_sub(MS * since as u32)).await;
            }
        });
        let (loss, has_steps_left) = if op.polls_loss_first {
            tokio::select! {
                biased;
                reason = &mut lost => (Some(reason), true),
                () = &mut steps => (None, false),
            }
        } else {
            tokio::select! {
                biased;
                // Also record a loss that is reported at the same instant.
                () = &mut steps => (lost.as_mut().now_or_never(), false),
                reason = &mut lost => (Some(reason), true),
            }
        };
        let Some(reason) = loss else { return };
        self.counters.count_outcome(match reason {
            LostReason::Expired => "lost: expired",
            LostReason::MajorityGone => "lost: majority gone",
            LostReason::MaxHold => "lost: maximum hold",
            _ => "lost: other",
        });
        let (now, lag) = (self.record.now(), self.process.lag());
        for attempt in &hold.attempts {
            self.record.push(recorder.lost(*attempt, now, lag));
        }
        self.check_loss(hold, reason);
        // Some workers ignore the loss and finish their steps.
        if has_steps_left && op.continues_after_loss {
            steps.await;
            self.check_stays_lost(hold);
        }
    }

    /// Checks that a lost lock does not become valid again.
    fn check_stays_lost(&self, hold: &HeldLock) {
        if hold.guard.is_valid() {
            self.report("valid after loss", "the guard is valid after reporting a loss");
        }
    }

    /// Checks that a loss was reported in time and for the right reason.
    fn check_loss(&self, hold: &HeldLock, reason: LostReason) {
        self.check_stays_lost(hold);
        self.check_notice(hold, reason);
        if reason != LostReason::MajorityGone {
            return;
        }
        match self.record.holding(&self.name) {
            Some(Holding::Continuous) => {
                let what = "the guard reported a lost majority, but a quorum still holds the lock";
                self.report("false majority loss", what);
            }
            Some(Holding::Interrupted) => self.counters.count_exemption(Exemption::InterruptedKey),
            Some(Holding::NoQuorum) | None => {}
        }
    }

    /// Checks that a loss was reported far enough ahead of the deadline, as measured by the
    /// client's clock.
    fn check_notice(&self, hold: &HeldLock, reason: LostReason) {
        let Some(deadline) = self.record.deadline(&self.name) else { return };
        let validity = validity(hold.ttl);
        let notice = match reason {
            LostReason::Expired => NOTICE_FLOOR.max(hold.ttl / 100).min(validity / 2),
            LostReason::MaxHold => NOTICE_FLOOR.min(hold.max_hold.unwrap_or_default() / 2),
            _ => return,
        };
        // A lock that was acquired or resumed shortly before its deadline reports the loss
        // immediately.
        let due = (deadline - notice).max(hold.since) + 2 * MS;
        let late_by = Clock::now(&self.process).saturating_duration_since(due);
        let by = late_by.saturating_sub(self.process.lag());
        if !by.is_zero() {
            let what = format!("the loss was reported {by:?} later than the notice period allows");
            self.report("loss notice too short", &what);
        } else if !late_by.is_zero() {
            self.counters.count_exemption(Exemption::PausedNotice);
        }
    }

    async fn extend(&self, hold: &HeldLock, ttl: Option<Duration>, cancel: Option<Duration>) {
        let called_at = Clock::now(&self.process);
        let limit = hold.limit.max(ttl.map_or(Duration::ZERO, request_timeout));
        let extend = async {
            match ttl {
                Some(ttl) => hold.guard.extend_for(ttl).await,
                None => hold.guard.extend().await,
            }
        };
        let outcome = self.call("extend", limit, cancel, extend).await;
        if let Some(result) = &outcome {
            self.check_extend(hold, result, called_at, ttl.unwrap_or(hold.ttl));
        }
        self.counters.count_outcome(match outcome {
            None => "extend canceled",
            Some(Ok(())) => "extend ok",
            Some(Err(Error::NoQuorum { .. } | Error::TooLate { .. })) => "extend no quorum",
            Some(Err(Error::Lost { .. })) => "extend lost",
            Some(Err(_)) => "extend other error",
        });
    }

    /// Writes to the store of each locked resource, if the lock has a fencing token.
    ///
    /// Some workers also write after losing the lock. The store must reject such a write if it has
    /// already seen a newer token.
    pub(super) fn write(&self, hold: &HeldLock, recorder: &Recorder) {
        let Some(token) = hold.fencing_token else { return };
        for resource in hold.guard.resources().names() {
            let now = self.record.now();
            let verdict = self.record.write(resource, token);
            self.counters.count_outcome(match verdict {
                Verdict::Refused => "write refused",
                _ => "write accepted",
            });
            let write = recorder.write(resource, Some(token), now);
            self.record.push(write.answered(now, verdict));
        }
    }
}

impl Worker {
    /// Converts the guard to a lease and resumes it after a delay. Resuming only succeeds if a
    /// quorum still holds the lock.
    pub(super) async fn transfer(
        &self,
        op: &OperationPlan,
        recorder: &mut Recorder,
        guard: Arc<Guard>,
        released: Vec<Event>,
        after: Duration,
    ) {
        let lease = Arc::into_inner(guard).map(Guard::into_lease);
        self.finish_releases(released);
        let Some(Ok(lease)) = lease else { return self.counters.count_outcome("transfer lost") };
        sleep(after).await;
        let inv = self.record.now();
        let begun: Vec<Event> =
            op.resources.iter().map(|resource| recorder.acquire(resource, inv)).collect();
        begun.iter().for_each(|event| self.record.push(event.clone()));
        let resumed = self.resume(op, &lease).await;
        let ret = self.record.now();
        self.counters.count_outcome(match &resumed {
            None => "resume canceled",
            Some(Ok(_)) => "resume ok",
            Some(Err(Error::Lost { .. })) => "resume lost",
            Some(Err(Error::NoQuorum { .. } | Error::TooLate { .. })) => "resume no quorum",
            Some(Err(_)) => "resume other error",
        });
        let Some(Ok(guard)) = resumed else {
            begun.into_iter().for_each(|event| self.record.push(event.refused(ret)));
            // Release the lease, or its keys could remain on the nodes.
            drop(self.redlock.release_lease(&lease).await);
            return;
        };
        let mut hold = self.record_acquired(op, recorder, begun, (guard, None), ret);
        // The remaining hold time is unknown, so `check_notice` cannot take it into account.
        hold.max_hold = None;
        let release = OperationPlan { ending: Ending::Release, steps: Vec::new(), ..op.clone() };
        self.hold(&release, recorder, &hold).await;
        Box::pin(self.end(&release, recorder, hold)).await;
    }

    /// Downgrades to a read lock and holds it for `reading`. The history shows both parts as one
    /// lease, so the checker notices a writer that gets in between them.
    pub(super) async fn downgrade(
        &self,
        op: &OperationPlan,
        recorder: &mut Recorder,
        hold: HeldLock,
        reading: Duration,
    ) {
        let HeldLock { guard, attempts, limit, .. } = hold;
        self.record.drop_guard(&self.name);
        let Some(guard) = Arc::into_inner(guard) else { return };
        let begun = self.record.now();
        attempts.iter().for_each(|attempt| self.record.push(recorder.shares(*attempt, begun)));
        let outcome = self.call("downgrade", limit, None, guard.downgrade()).await;
        self.counters.count_outcome(match &outcome {
            Some(Ok(_)) => "downgrade ok",
            _ => "downgrade lost",
        });
        let Some(Ok(guard)) = outcome else {
            self.check_downgrade(outcome.as_ref());
            let ended = attempts.iter().map(|attempt| recorder.release(*attempt, begun));
            return self.finish_releases(ended.collect());
        };
        let guard = guard_of(guard);
        if let Some(until) = guard.valid_until() {
            // The downgrade moved the deadline, as did any suspension of the client in the
            // meantime.
            let until = self.record.time(until, &self.process);
            let extend =
                |attempt: &u64| recorder.extend(*attempt, begun).granted(begun, until, None);
            attempts.iter().for_each(|attempt| self.record.push(extend(attempt)));
        }
        let release = OperationPlan {
            kind: LockKind::Read,
            ending: Ending::Release,
            steps: vec![(reading, HoldAction::Nothing)],
            ..op.clone()
        };
        let ret = self.record.now();
        let mut hold = self.track_guard(&release, recorder, attempts, (guard, None), ret);
        hold.max_hold = None;
        self.hold(&release, recorder, &hold).await;
        Box::pin(self.end(&release, recorder, hold)).await;
    }
}
