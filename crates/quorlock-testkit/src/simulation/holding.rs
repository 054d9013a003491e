//! What a worker does with a lock that it holds: it writes and extends, hears of a loss, and goes
//! on as a reader or as another process.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quorlock::seam::{Clock, guard_of};
use quorlock::{Error, Guard, LostReason};
use tokio::time::sleep;

use super::deal::{Act, Deal, Ending, Wanted, validity};
use super::worker::{HeldLock, MS, Worker, time_limit};
use crate::history::{Event, Recorder, Verdict};

/// How early the loss of a lock is reported at least, from the documentation of promise G5.
const NOTICE_FLOOR: Duration = Duration::from_millis(5);

impl Worker {
    /// Does all acts of the deal, until the lock is lost.
    pub(super) async fn hold(&self, deal: &Deal, recorder: &Recorder, hold: &HeldLock) {
        let mut lost = pin!(hold.guard.lost());
        let mut acts = pin!(async {
            for (after, act) in &deal.acts {
                sleep(*after).await;
                if let Act::Extend(ttl, cancel) = *act {
                    self.extend(hold, ttl, cancel).await;
                }
                self.check_max_hold(hold);
                self.write(hold, recorder);
            }
            if let Some(period) = self.plan.gathering() {
                let since = self.record.now().as_millis() % period.as_millis();
                sleep(period.saturating_sub(MS * since as u32)).await;
            }
        });
        let (loss, acting) = if deal.listens_first {
            tokio::select! {
                biased;
                reason = &mut lost => (Some(reason), true),
                () = &mut acts => (None, false),
            }
        } else {
            tokio::select! {
                biased;
                // A loss at the same moment is recorded, too.
                () = &mut acts => (lost.as_mut().now_or_never(), false),
                reason = &mut lost => (Some(reason), true),
            }
        };
        let Some(reason) = loss else { return };
        self.counting.count_outcome(match reason {
            LostReason::Expired => "lost: expired",
            LostReason::MajorityGone => "lost: majority gone",
            LostReason::MaxHold => "lost: maximum hold",
            _ => "lost: other",
        });
        let (now, lag) = (self.record.now(), self.process.lag());
        for attempt in &hold.attempts {
            self.record.push(recorder.lost(*attempt, now, lag));
        }
        // Some workers go on for a while after the loss.
        self.check_loss(hold, reason);
        if acting && deal.carries_on {
            acts.await;
            self.check_stays_lost(hold);
        }
    }

    /// Checks that a lost lock does not become valid again.
    fn check_stays_lost(&self, hold: &HeldLock) {
        if hold.guard.is_valid() {
            self.report("lost and valid again", "its guard was lost, and is valid");
        }
    }

    /// Checks a reported loss: its reason is true, and it came in time.
    fn check_loss(&self, hold: &HeldLock, reason: LostReason) {
        self.check_stays_lost(hold);
        self.check_notice(hold, reason);
        if reason == LostReason::MajorityGone && self.record.is_held(&self.name) {
            let what = "heard that its majority is gone, and a quorum holds its lock";
            self.report("majority not gone", what);
        }
    }

    /// Checks that the loss was reported early enough before the deadline, by the clock of the
    /// process.
    fn check_notice(&self, hold: &HeldLock, reason: LostReason) {
        let Some(deadline) = self.record.deadline(&self.name) else { return };
        let validity = validity(hold.ttl);
        let notice = match reason {
            LostReason::Expired => NOTICE_FLOOR.max(hold.ttl / 100).min(validity / 2),
            LostReason::MaxHold => NOTICE_FLOOR.min(hold.max_hold.unwrap_or_default() / 2),
            _ => return,
        };
        // If a lock was acquired or resumed shortly before its end, the loss is reported at once.
        let due = (deadline - notice).max(hold.since) + 2 * MS + self.process.lag();
        let by = Clock::now(&self.process).saturating_duration_since(due);
        if !by.is_zero() {
            let what = format!("was told of a loss {by:?} too late for its notice");
            self.report("notice too short", &what);
        }
    }

    async fn extend(&self, hold: &HeldLock, ttl: Option<Duration>, cancel: Option<Duration>) {
        let called_at = Clock::now(&self.process);
        let limit = hold.limit.max(ttl.map_or(Duration::ZERO, time_limit));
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
        self.counting.count_outcome(match outcome {
            None => "extend cancelled",
            Some(Ok(())) => "extend ok",
            Some(Err(Error::NoQuorum { .. } | Error::TooLate { .. })) => "extend no quorum",
            Some(Err(Error::Lost { .. })) => "extend lost",
            Some(Err(_)) => "extend other error",
        });
    }

    /// Writes to the store of each locked resource, if the lock has a fencing token. Some workers
    /// do so after they have lost the lock: the store has to refuse them.
    pub(super) fn write(&self, hold: &HeldLock, recorder: &Recorder) {
        let Some(token) = hold.token else { return };
        for resource in hold.guard.resources().names() {
            let now = self.record.now();
            let verdict = self.record.write(resource, token);
            self.counting.count_outcome(match verdict {
                Verdict::Refused => "write refused",
                _ => "write accepted",
            });
            let write = recorder.write(resource, Some(token), now);
            self.record.push(write.answered(now, verdict));
        }
    }
}

impl Worker {
    /// Turns the guard into a lease and resumes it after a while. That succeeds only if a quorum
    /// still holds the lock.
    pub(super) async fn transfer(
        &self,
        deal: &Deal,
        recorder: &mut Recorder,
        guard: Arc<Guard>,
        released: Vec<Event>,
        after: Duration,
    ) {
        let lease = Arc::into_inner(guard).map(Guard::into_lease);
        self.ended(released);
        let Some(Ok(lease)) = lease else { return self.counting.count_outcome("hand over lost") };
        sleep(after).await;
        let inv = self.record.now();
        let begun: Vec<Event> =
            deal.resources.iter().map(|resource| recorder.acquire(resource, inv)).collect();
        begun.iter().for_each(|event| self.record.push(event.clone()));
        // A second round reaches nodes that were still connecting during the first one.
        let bound = self.connecting() + time_limit(deal.ttl) * 2;
        let taken =
            self.call("take up", bound, deal.cancel, self.redlock.resume_lease(&lease)).await;
        let ret = self.record.now();
        self.counting.count_outcome(match &taken {
            None => "take up cancelled",
            Some(Ok(_)) => "take up ok",
            Some(Err(Error::Lost { .. })) => "take up lost",
            Some(Err(Error::NoQuorum { .. } | Error::TooLate { .. })) => "take up no quorum",
            Some(Err(_)) => "take up other error",
        });
        let Some(Ok(guard)) = taken else {
            begun.into_iter().for_each(|event| self.record.push(event.refused(ret)));
            // Otherwise its keys could stay on nodes.
            drop(self.redlock.release_lease(&lease).await);
            return;
        };
        let mut hold = self.held(deal, recorder, begun, (guard, None), ret);
        // The check of the notice cannot know how much of the maximum hold time was left.
        hold.max_hold = None;
        let release = Deal { ending: Ending::Release, acts: Vec::new(), ..deal.clone() };
        self.hold(&release, recorder, &hold).await;
        Box::pin(self.end(&release, recorder, hold)).await;
    }

    /// Goes on with the lock as a reader. In the history it stays one lease, so that a writer that
    /// gets in between is found.
    pub(super) async fn downgrade(
        &self,
        deal: &Deal,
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
        self.counting.count_outcome(match &outcome {
            Some(Ok(_)) => "downgrade ok",
            _ => "downgrade lost",
        });
        let Some(Ok(guard)) = outcome else {
            self.check_downgrade(outcome.as_ref());
            let ended = attempts.iter().map(|attempt| recorder.release(*attempt, begun));
            return self.ended(ended.collect());
        };
        let guard = guard_of(guard);
        if let Some(until) = guard.valid_until() {
            // The call has moved the deadline, and so has a clock that stood still meanwhile.
            let until = self.record.time(until, &self.process);
            let extend =
                |attempt: &u64| recorder.extend(*attempt, begun).granted(begun, until, None);
            attempts.iter().for_each(|attempt| self.record.push(extend(attempt)));
        }
        let release = Deal {
            wanted: Wanted::Read,
            ending: Ending::Release,
            acts: vec![(reading, Act::Nothing)],
            ..deal.clone()
        };
        let ret = self.record.now();
        let mut hold = self.holding(&release, recorder, attempts, (guard, None), ret);
        hold.max_hold = None;
        self.hold(&release, recorder, &hold).await;
        Box::pin(self.end(&release, recorder, hold)).await;
    }
}
