//! Reports how an attempt at a run-once job relates to the previous one.

use jiff::Timestamp;
use quorlock::Redlock;
use quorlock::seam::cli::history::{Attempt, Plan, RESERVED_ATTEMPTS};
use quorlock::seam::cli::schedule::Schedule;

use crate::job::once::SHARING_ADVICE;
use crate::job::timeline::{Row, State};
use crate::output::print::say;

/// The current attempt at a run-once job.
pub(crate) struct CurrentAttempt {
    pub(crate) name: String,
    pub(crate) run: String,
    pub(crate) subject: String,
    pub(crate) plan: Option<Plan>,
    pub(crate) is_verbose: bool,
}

impl CurrentAttempt {
    /// Reads the job's previous attempt. Reports if this one takes over from it, or if their schedules
    /// suggest a mistake.
    pub(crate) async fn compare(self, redlock: Redlock) {
        let Self { name, run, subject, plan, is_verbose } = self;
        let Some(previous) = earlier_attempts(&redlock, &name, 2).await.pop() else { return };
        if is_verbose && previous.run.as_ref() == Some(&run) && !previous.has_succeeded() {
            let Row { host, state, .. } = Row::of_attempt(&previous, State::Died);
            say(format_args!("{subject}: took over from {}: {state}", host.unwrap_or_default()));
        }
        let Some((before, plan)) = previous.plan.as_ref().zip(plan) else { return };
        let Ok(schedule) = Schedule::of_plan(&plan) else { return };
        let is_same_schedule = |other: &Plan| schedule.has_consecutive_runs(other.due, other.next);
        if is_shifted(before, &plan) == Some(true) {
            say(format_args!(
                "{subject}: the previous attempt used the time zone {}, but this one uses {}, so \
                 runs may be repeated. Set the same --timezone on every host",
                before.zone.escape_debug(),
                plan.zone
            ));
        } else if before.due == plan.due && previous.run != Some(run) && previous.has_succeeded() {
            say(format_args!(
                "{subject}: the run at this time has already succeeded with the schedule {:?} in {}, \
                 which has other run IDs, so it is being repeated. Use the same schedule and time \
                 zone on every host",
                before.schedule,
                before.zone.escape_debug()
            ));
        } else if !is_same_schedule(before) {
            // One change is an edit. A change back means that two schedules share the name.
            let earlier = earlier_attempts(&redlock, &name, RESERVED_ATTEMPTS).await;
            let mut plans = earlier.iter().filter_map(|attempt| attempt.plan.as_ref());
            if plans.any(|it| it.schedule == plan.schedule && before.schedule != plan.schedule) {
                say(format_args!(
                    "{subject}: this schedule alternates with {:?} under the same name, so a success \
                     of one hides a failure of the other. {SHARING_ADVICE}",
                    before.schedule
                ));
            }
        }
    }
}

/// Returns the attempts before this client's among the latest `limit`, oldest first.
async fn earlier_attempts(redlock: &Redlock, name: &str, limit: usize) -> Vec<Attempt> {
    let recent = redlock.history().attempts(name, limit).await.value.recent;
    let own = redlock.id();
    recent.into_iter().take_while(|attempt| attempt.client != own).collect()
}

/// Returns whether the run in `plan` exists only because its time zone differs from that of `before`.
fn is_shifted(before: &Plan, plan: &Plan) -> Option<bool> {
    let run = Schedule::of_plan(plan).ok()?.latest(Timestamp::from_second(plan.due).ok()?).ok()?;
    let is_zone_changed = before.schedule == plan.schedule && before.zone != plan.zone;
    Some(is_zone_changed && !Schedule::of_plan(before).ok()?.has(&run))
}
