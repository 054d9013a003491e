//! Simulates a year of an hourly job on three instances.
//!
//! The instances are replaced in rolling deployments, some of which move the schedule by half an hour, and
//! their clocks step. The nodes fail at due times. The work fails, panics, is slow or kills its instance.
//! Some deployments happen while another holder blocks a run.
//!
//! A year takes minutes, so the test covers four days, or a month at full scale. `.ci/release` sets
//! `QUORLOCK_DAYS` to a year. `QUORLOCK_SEED` selects other faults.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::ops::Range;
use std::panic::resume_unwind;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use quorlock::seam::Clock;
use quorlock::{Error, InMemory, JobRun, LockRequest, MissCause};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{HOUR, HostClock, MINUTE, SECOND, memory_at, utc};
use crate::scale::scaled;

/// The most by which a clock can be ahead without the nodes noticing.
const TOLERANCE: Duration = Duration::from_mins(5);

/// The message of the errors and panics that are injected.
const BUG: &str = "a bad row";

struct World {
    memory: InMemory,
    log: Mutex<Log>,
}

struct Log {
    random: StdRng,
    /// The work fails for every run that is due before this time.
    broken_until: SystemTime,
    /// The work kills its instance this many more times.
    kills: u32,
    /// Whether the next attempt is slow.
    is_slow: bool,
    /// The start and the end of each deployment that has moved the schedule.
    edits: Vec<Range<SystemTime>>,
    attempted: BTreeSet<SystemTime>,
    succeeded: BTreeSet<SystemTime>,
    /// The first and last run of each report.
    reports: Vec<(SystemTime, SystemTime)>,
    /// The start and end of the latest outage.
    outage: Range<SystemTime>,
    /// The due times of runs whose reports were being delayed when the schedule was moved. If such
    /// a run was never attempted, only the history reports it, which `InMemory` does not have.
    excused: Vec<Range<SystemTime>>,
    /// The due times of runs that an outage or a lasting bug has kept from succeeding.
    impossible: Vec<Range<SystemTime>>,
    seen: BTreeMap<&'static str, usize>,
    /// The assertions that have failed inside the work, where `run_until` catches them.
    violations: Vec<String>,
}

impl World {
    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().expect("no instance has panicked")
    }

    fn count(&self, event: &'static str) {
        *self.log().seen.entry(event).or_default() += 1;
    }

    fn below(&self, limit: u32) -> u32 {
        self.log().random.random_range(0..limit)
    }

    /// The work borrows the world, which shows that such a job can be spawned.
    async fn work(
        &self,
        run: JobRun,
        clock: &HostClock,
        death: &CancellationToken,
    ) -> Result<(), &'static str> {
        let due = run.scheduled_at();
        let last_success = self.log().succeeded.last().copied();
        assert!((due..due + HOUR).contains(&clock.wall()), "it is not the latest run");
        assert!(due <= self.memory.wall_clock() + TOLERANCE, "it is early");
        assert!(last_success < Some(due), "the run at {last_success:?} has already succeeded");
        self.log().attempted.insert(due);

        if due < self.log().broken_until {
            self.log().impossible.push(due..due + SECOND);
        }
        if self.log().kills > 0 {
            self.log().kills -= 1;
            self.count("died");
            // Without its lock, the instance writes nothing more.
            self.memory.lose("a");
            death.cancel();
            return pending().await;
        }
        let is_slow = std::mem::take(&mut self.log().is_slow);
        let is_slow = is_slow || self.below(200) == 0;
        sleep(if is_slow { (30 + self.below(150)) * MINUTE } else { self.below(3) * SECOND }).await;
        if self.below(20) == 0 {
            resume_unwind(Box::new(BUG));
        }
        if self.below(10) == 0 || due < self.log().broken_until {
            return Err(BUG);
        }
        let is_first = self.log().succeeded.insert(due);
        assert!(is_first, "it has succeeded twice");
        self.count(if self.memory.wall_clock() > due + HOUR { "slow" } else { "succeeded" });
        Ok(())
    }

    /// Runs the job, and starts it afresh after each death, as a process manager would.
    async fn serve(
        &self,
        request: LockRequest,
        schedule: &str,
        clock: &HostClock,
        stop: CancellationToken,
    ) {
        while !stop.is_cancelled() {
            let job = request.clone().schedule(schedule).expect("the schedule is valid");
            let death = stop.child_token();
            let work = |run| self.work(run, clock, &death);
            job.run_until(death.cancelled(), work, |error| self.note_error(&error)).await;
            stop.run_until_cancelled(sleep(5 * SECOND)).await;
        }
    }

    /// Records which reports are being delayed by a holder, or by the pause after an error.
    async fn excuse_delayed_reports(&self) {
        let holders = self.memory.redlock().holders("a").await.expect("the nodes are up");
        let now = self.memory.wall_clock();
        let mut log = self.log();
        if !holders.by_quorum.is_empty() {
            log.excused.push(now - 2 * HOUR - MINUTE..now - HOUR + MINUTE);
        }
        if now <= log.outage.end + MINUTE {
            let runs = log.outage.start - HOUR..now - HOUR + MINUTE;
            log.excused.push(runs);
        }
    }

    fn note_error(&self, error: &Error) {
        self.count(match error {
            Error::Missed { first, last, cause, .. } => {
                self.log().reports.push((*first, *last));
                match cause {
                    MissCause::Held(_) => "missed: held",
                    MissCause::Error(_) => "missed: error",
                    MissCause::Failed => "missed: failed",
                    MissCause::Abandoned => "missed: abandoned",
                    _ => "missed: not waiting",
                }
            }
            Error::JobFailed { message, .. } if message != BUG => {
                self.log().violations.push(error.to_string());
                "violation"
            }
            Error::JobFailed { is_panic: true, .. } => "panicked",
            Error::JobFailed { .. } => "failed",
            Error::Lost { .. } => "lost",
            Error::OtherTime { reason, .. } => {
                self.log().note_obsolete(reason);
                "obsolete"
            }
            Error::NoQuorum { .. } => "no quorum",
            Error::WrongClock { .. } => "wrong clock",
            _ => panic!("unexpected error: {error}"),
        });
    }
}

struct Instance {
    clock: Arc<HostClock>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Instance {
    fn start(world: &Arc<World>) -> Self {
        let (clock, redlock) = HostClock::start(&world.memory);
        let request = redlock.lock("a").ttl(MINUTE).max_hold(170 * MINUTE);
        let schedule = ["@hourly", "30 * * * *"][world.log().edits.len() % 2];
        let stop = CancellationToken::new();
        let (world, own_clock, stopped) = (Arc::clone(world), Arc::clone(&clock), stop.clone());
        let task =
            tokio::spawn(async move { world.serve(request, schedule, &own_clock, stopped).await });
        Self { clock, stop, task }
    }

    /// Stops the instance gracefully, or interrupts its work if it `is_killed`.
    async fn stop(self, is_killed: bool) {
        self.stop.cancel();
        if is_killed {
            self.task.abort();
        }
        if let Err(error) = self.task.await {
            assert!(error.is_cancelled(), "{error}");
        }
    }
}

/// Replaces the instances one after another.
async fn deploy(world: &Arc<World>, instances: &mut Vec<Instance>) {
    let start = world.memory.wall_clock();
    let is_edit = world.below(3) == 0;
    world.count(if is_edit { "edit" } else { "deployment" });
    world.log().edits.extend(is_edit.then_some(start..start));
    if world.log().has_new_schedule() {
        world.excuse_delayed_reports().await;
    }
    for _ in 0..instances.len() {
        instances.remove(0).stop(world.below(2) == 0).await;
        sleep(world.below(5) * SECOND).await;
        instances.push(Instance::start(world));
    }
    if is_edit && let Some(edit) = world.log().edits.last_mut() {
        edit.end = world.memory.wall_clock();
    }
}

impl Log {
    /// Records the report of a run that is skipped because another schedule's later run has succeeded.
    fn note_obsolete(&mut self, reason: &str) {
        let Some(rest) = reason.strip_prefix("this schedule's run at ") else { return };
        let (due, _) = rest.split_once(' ').expect("the reason continues");
        let due: jiff::Timestamp = due.parse().expect("it is a time");
        let due = SystemTime::UNIX_EPOCH + due.as_duration().unsigned_abs();
        assert!(self.succeeded.last() >= Some(&due), "the run at {due:?} is not obsolete");
        self.reports.push((due, due));
    }

    /// Returns whether no run has been attempted that was due after the latest edit.
    fn has_new_schedule(&self) -> bool {
        self.edits.last().is_some_and(|edit| self.attempted.last() <= Some(&edit.end))
    }

    /// Returns whether the schedule had a run at `due` throughout the following hour.
    fn was_scheduled(&self, due: SystemTime, is_half_hour: bool) -> bool {
        let begun = self.edits.iter().filter(|edit| edit.start <= due + HOUR).count();
        let finished = self.edits.iter().filter(|edit| edit.end <= due).count();
        begun == finished && finished % 2 == usize::from(is_half_hour)
    }
}

/// Holds the lock as an on-demand run would, and deploys when a run has waited for over an hour.
async fn deploy_while_blocked(world: &Arc<World>, instances: &mut Vec<Instance>) {
    let holder = world.memory.redlock().lock("a").ttl(MINUTE).await.expect("the nodes are up");
    sleep(130 * MINUTE).await;
    deploy(world, instances).await;
    sleep(10 * MINUTE).await;
    drop(holder);
}

/// Injects a fault around the due time that is a minute away.
async fn disturb(world: &Arc<World>, instances: &mut Vec<Instance>) {
    sleep((50 + world.below(20)) * SECOND).await;
    match world.below(30) {
        0 => deploy(world, instances).await,
        1 => {
            let start = world.memory.wall_clock();
            world.memory.go_down();
            let longest = if world.below(4) == 0 { 300 } else { 10 };
            sleep(world.below(longest) * MINUTE + SECOND).await;
            world.memory.come_back();
            let end = world.memory.wall_clock();
            world.log().outage = start..end;
            world.log().impossible.push(start..end - HOUR);
        }
        2 => {
            let clock = &instances[world.below(3) as usize].clock;
            let steps = [-86_400, -3_600, -200, -2, 2, 200, 3_600, 40 * 86_400];
            clock.set_offset(steps[world.below(8) as usize]);
            sleep(world.below(150) * MINUTE).await;
            clock.set_offset(0);
        }
        3 if world.below(5) == 0 => {
            world.log().broken_until = world.memory.wall_clock() + 2 * HOUR;
        }
        4 => world.log().kills = 5,
        // Deploy during a run that is slow, or that keeps failing.
        5 if world.below(3) == 0 => {
            if world.below(2) == 0 {
                world.log().is_slow = true;
            } else {
                world.log().broken_until = world.memory.wall_clock() + HOUR;
            }
            sleep((30 + world.below(120)) * MINUTE).await;
            deploy(world, instances).await;
        }
        _ => {}
    }
}

#[tokio::test(start_paused = true)]
async fn every_run_succeeds_once_or_is_reported() {
    let seed = std::env::var("QUORLOCK_SEED").map_or(1, |seed| seed.parse().unwrap());
    let hours: u32 = 24
        * std::env::var("QUORLOCK_DAYS")
            .map_or_else(|_| scaled(4, 30), |days| days.parse().unwrap());
    let start = utc("01-01T00:00");
    let log = Log {
        random: StdRng::seed_from_u64(seed),
        broken_until: start,
        kills: 0,
        is_slow: false,
        edits: Vec::new(),
        attempted: BTreeSet::new(),
        violations: Vec::new(),
        succeeded: BTreeSet::new(),
        reports: Vec::new(),
        outage: start..start,
        excused: Vec::new(),
        impossible: Vec::new(),
        seen: BTreeMap::new(),
    };
    let world = Arc::new(World { memory: memory_at("01-01T00:00"), log: Mutex::new(log) });
    let mut instances: Vec<_> = (0..3).map(|_| Instance::start(&world)).collect();
    for hour in 1..hours {
        let offset = [Duration::ZERO, HOUR / 2][world.log().edits.len() % 2];
        let fault_at = start + hour * HOUR + offset - MINUTE;
        let Ok(wait) = fault_at.duration_since(world.memory.wall_clock()) else { continue };
        sleep(wait).await;
        if hour % 300 == 1 {
            deploy_while_blocked(&world, &mut instances).await;
        } else {
            disturb(&world, &mut instances).await;
        }
    }
    sleep(12 * HOUR).await;
    for instance in instances {
        instance.stop(false).await;
    }

    let log = world.log();
    assert_eq!(log.violations, [""; 0]);
    let runs = (0..2 * hours).filter_map(|half| {
        let due = start + half * HOUR / 2;
        (log.attempted.contains(&due) || log.was_scheduled(due, half % 2 == 1)).then_some(due)
    });
    let missed: BTreeSet<_> = runs.filter(|due| !log.succeeded.contains(due)).collect();
    let mut excused = 0;
    for due in &missed {
        if !log.reports.iter().any(|(first, last)| (first..=last).contains(&due)) {
            let is_excused =
                !log.attempted.contains(due) && log.excused.iter().any(|runs| runs.contains(due));
            assert!(is_excused, "the run at {due:?} has neither succeeded nor been reported");
            excused += 1;
        }
    }
    println!("of {hours} runs, {} were missed, and {excused} of those excused", missed.len());
    println!("{:?}", log.seen);
    // Slow work and other holders block about 2% of the runs, in clusters of up to three.
    let was_possible = |due: &&SystemTime| !log.impossible.iter().any(|runs| runs.contains(due));
    let blocked = missed.iter().filter(was_possible).count();
    println!("{blocked} of the missed runs were possible");
    assert!(blocked < 12 + hours as usize / 30, "too many runs were missed");
    // The rarest outcomes need more than a month.
    let expected = if hours >= 365 * 24 { 16 } else { scaled(6, 12) };
    assert!(log.seen.len() >= expected, "too few outcomes have occurred: {:?}", log.seen);
}
