//! Finds the scheduled runs of a job that have no attempt.
//!
//! Each scheduled attempt stores a [`Plan`]: the schedule, when its run was due, and when the next
//! run is due. A *gap* is the time from one plan's run to the next plan's run, or to the present.
//! No host has started the runs in a gap with a schedule.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use quorlock::seam::cli::history::Plan;
use quorlock::seam::cli::schedule::{Run, Schedule};

use crate::job::timeline::row::Row;

/// The most runs without an attempt that are listed for one job.
pub(crate) const MAX_MISSED: usize = 100;
/// The most runs that are examined in one gap. This leaves room for runs that were attempted with
/// `--once`.
const MAX_RUNS_PER_GAP: usize = 2 * MAX_MISSED + 1;

/// Returns up to `limit` scheduled runs that none of `rows` has attempted, newest first. `plans`
/// come from the job's attempts, oldest first.
///
/// An attempt with `--once` can name a scheduled run without knowing when it was due. This function
/// also fills in the due time of such rows.
pub(super) fn find_unattempted(
    rows: &mut [Row],
    plans: &[&Plan],
    now: Timestamp,
    limit: usize,
) -> Vec<Run> {
    // The ID of each attempted run, and its due time if that is known.
    let mut attempted: BTreeMap<String, Option<Timestamp>> = BTreeMap::new();
    for row in &*rows {
        let Some(id) = row.id() else { continue };
        let due = attempted.entry(id.to_owned()).or_default();
        if due.is_none() {
            *due = row.due;
        }
    }

    let mut unattempted = Vec::new();
    let mut seen = BTreeSet::new();
    for run in gaps(plans, now).iter().rev().flat_map(Gap::runs) {
        // Gaps overlap if the hosts' clocks disagree.
        if !seen.insert(run.id.clone()) {
            continue;
        }
        if let Some(due) = attempted.get_mut(&run.id) {
            due.get_or_insert(run.at);
            continue;
        }
        unattempted.push(run);
        if unattempted.len() == limit {
            break;
        }
    }

    for row in rows {
        if row.due.is_none()
            && let Some(id) = &row.run
        {
            row.due = attempted.get(id).copied().flatten();
        }
    }
    unattempted
}

/// The time between two scheduled attempts. Both bounds are in seconds since the Unix epoch.
struct Gap<'a> {
    plan_before: &'a Plan,
    /// The same as `plan_before` for the gap that ends at the present.
    plan_after: &'a Plan,
    /// The gap's runs are due after this time.
    start: i64,
    /// The gap's runs are due at this time or before.
    end: i64,
}

/// Returns the gaps that may contain a run, oldest first.
fn gaps<'a>(plans: &[&'a Plan], now: Timestamp) -> Vec<Gap<'a>> {
    let now = now.as_second();
    let mut gaps = Vec::new();
    // The latest due time so far that is not in the future.
    let mut latest_due: Option<i64> = None;
    for (index, &plan) in plans.iter().enumerate() {
        // A plan is in the future only if its host's clock was ahead of this host's.
        let is_in_future = plan.due > now;
        if !is_in_future {
            latest_due = latest_due.max(Some(plan.due));
        }
        let Some(start) = latest_due else { continue };
        let (plan_after, end) = match plans.get(index + 1) {
            Some(&following) => (following, following.due.saturating_sub(1).min(now)),
            None => (plan, now),
        };
        // Most gaps end before the next run is due. A plan from the future cannot tell.
        if plan.next <= end || is_in_future {
            gaps.push(Gap { plan_before: plan, plan_after, start, end });
        }
    }
    gaps
}

impl Gap<'_> {
    /// Returns the runs in the gap, newest first, or none if a schedule cannot be used.
    ///
    /// Nothing says when a schedule was changed between two attempts, so a run in such a gap counts
    /// only if both schedules have it.
    fn runs(&self) -> Vec<Run> {
        let Ok(schedule) = Schedule::of_plan(self.plan_after) else { return Vec::new() };
        let mut runs = self.runs_of(&schedule);
        let has_changed = self.plan_before.schedule != self.plan_after.schedule
            || self.plan_before.zone != self.plan_after.zone;
        if has_changed {
            let Ok(old_schedule) = Schedule::of_plan(self.plan_before) else { return Vec::new() };
            runs.retain(|run| old_schedule.has(run));
        }
        runs
    }

    /// Walks `schedule` backward from the end of the gap to its start.
    fn runs_of(&self, schedule: &Schedule) -> Vec<Run> {
        let mut runs = Vec::new();
        let Ok(mut time) = Timestamp::from_second(self.end) else { return runs };
        while runs.len() < MAX_RUNS_PER_GAP {
            let Ok(run) = schedule.latest(time) else { break };
            if run.at.as_second() <= self.start {
                break;
            }
            time = run.just_before();
            runs.push(run);
        }
        runs
    }
}
