//! Simulates a year of an hourly job on three replicas.
//!
//! The replicas are replaced in rolling deployments, and their clocks step. The nodes fail at due
//! times, and the work fails or is slow.
//!
//! A year takes minutes, so the test covers four days, or a month at full scale. `.ci/release` sets
//! `QUORLOCK_DAYS` to a year. `QUORLOCK_SEED` selects other faults.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use quorlock::seam::Clock;
use quorlock::{Error, InMemory, JobOutcome, MissCause, ScheduledJob};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{HOUR, HostClock, MINUTE, SECOND, memory_at, utc};
use crate::scale::scaled;

/// The most by which a clock can be ahead without the nodes noticing.
const TOLERANCE: Duration = Duration::from_secs(5 * 60);

struct World {
    memory: InMemory,
    log: Mutex<Log>,
}

struct Log {
    random: StdRng,
    /// The work fails for every run that is due before this time.
    broken_until: SystemTime,
    succeeded: BTreeSet<SystemTime>,
    /// The first and last run of each report.
    reports: Vec<(SystemTime, SystemTime)>,
    /// The start and end of the latest outage.
    outage: Range<SystemTime>,
    /// The due times of runs whose reports were being delayed when all replicas were replaced. Only
    /// the history, which `InMemory` does not have, reports such a run.
    excused: Vec<Range<SystemTime>>,
    seen: BTreeMap<&'static str, usize>,
}

impl World {
    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().expect("no replica has panicked")
    }

    fn count(&self, event: &'static str) {
        *self.log().seen.entry(event).or_default() += 1;
    }

    fn below(&self, limit: u32) -> u32 {
        self.log().random.random_range(0..limit)
    }

    /// The work borrows the world, which shows that such a loop can be spawned.
    async fn work(&self, due: SystemTime) -> Result<(), ()> {
        let is_slow = self.below(200) == 0;
        sleep(if is_slow { (30 + self.below(150)) * MINUTE } else { self.below(3) * SECOND }).await;
        if self.below(10) == 0 || due < self.log().broken_until {
            return Err(());
        }
        assert!(self.log().succeeded.insert(due), "the run at {due:?} has succeeded twice");
        Ok(())
    }

    async fn serve(&self, mut job: ScheduledJob, clock: &HostClock, stop: CancellationToken) {
        while let Some(next) = stop.run_until_cancelled(job.next()).await {
            let attempt = match next {
                Ok(attempt) => attempt,
                Err(error) => {
                    self.note_error(&error);
                    continue;
                }
            };
            let due = attempt.scheduled_at();
            assert!((due..due + HOUR).contains(&clock.wall()), "{attempt:?} is not the latest run");
            assert!(due <= self.memory.wall_clock() + TOLERANCE, "{attempt:?} is early");
            assert!(!self.log().succeeded.contains(&due), "{attempt:?} has already succeeded");
            self.count(match attempt.run(self.work(due)).await {
                Ok(JobOutcome::Succeeded(())) if self.memory.wall_clock() > due + HOUR => "slow",
                Ok(JobOutcome::Succeeded(())) => "succeeded",
                Ok(_) => "failed",
                Err(_) => "lost",
            });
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
                    _ => "missed: not waiting",
                }
            }
            Error::NoQuorum { .. } => "no quorum",
            Error::WrongClock { .. } => "wrong clock",
            _ => panic!("unexpected error: {error}"),
        });
    }
}

struct Replica {
    clock: Arc<HostClock>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Replica {
    fn start(world: &Arc<World>) -> Self {
        let (clock, redlock) = HostClock::start(&world.memory);
        let request = redlock.lock("a").ttl(MINUTE).max_hold(170 * MINUTE);
        let job = request.schedule("@hourly").expect("the schedule is valid");
        let stop = CancellationToken::new();
        let (world, own_clock, stopped) = (Arc::clone(world), Arc::clone(&clock), stop.clone());
        let task = tokio::spawn(async move { world.serve(job, &own_clock, stopped).await });
        Self { clock, stop, task }
    }

    /// Stops the replica gracefully, or interrupts its work if it `is_killed`.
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

/// Injects a fault around the due time that is a minute away.
async fn disturb(world: &Arc<World>, replicas: &mut Vec<Replica>) {
    sleep((50 + world.below(20)) * SECOND).await;
    match world.below(30) {
        0 => {
            world.count("deployment");
            world.excuse_delayed_reports().await;
            for _ in 0..replicas.len() {
                replicas.remove(0).stop(world.below(2) == 0).await;
                sleep(world.below(5) * SECOND).await;
                replicas.push(Replica::start(world));
            }
        }
        1 => {
            let start = world.memory.wall_clock();
            world.memory.go_down();
            let longest = if world.below(4) == 0 { 300 } else { 10 };
            sleep(world.below(longest) * MINUTE + SECOND).await;
            world.memory.come_back();
            world.log().outage = start..world.memory.wall_clock();
        }
        2 => {
            let clock = &replicas[world.below(3) as usize].clock;
            let steps = [-86_400, -3_600, -200, -2, 2, 200, 3_600, 40 * 86_400];
            clock.set_offset(steps[world.below(8) as usize]);
            sleep(world.below(150) * MINUTE).await;
            clock.set_offset(0);
        }
        3 if world.below(5) == 0 => {
            world.log().broken_until = world.memory.wall_clock() + 2 * HOUR;
        }
        _ => {}
    }
}

#[tokio::test(start_paused = true)]
async fn every_run_succeeds_once_or_is_reported() {
    let seed = std::env::var("QUORLOCK_SEED").map_or(0, |seed| seed.parse().unwrap());
    let hours: u32 = 24
        * std::env::var("QUORLOCK_DAYS")
            .map_or_else(|_| scaled(4, 30), |days| days.parse().unwrap());
    let start = utc("01-01T00:00");
    let log = Log {
        random: StdRng::seed_from_u64(seed),
        broken_until: start,
        succeeded: BTreeSet::new(),
        reports: Vec::new(),
        outage: start..start,
        excused: Vec::new(),
        seen: BTreeMap::new(),
    };
    let world = Arc::new(World { memory: memory_at("01-01T00:00"), log: Mutex::new(log) });
    let mut replicas: Vec<_> = (0..3).map(|_| Replica::start(&world)).collect();
    for hour in 1..hours {
        let fault_at = start + hour * HOUR - MINUTE;
        let Ok(wait) = fault_at.duration_since(world.memory.wall_clock()) else { continue };
        sleep(wait).await;
        disturb(&world, &mut replicas).await;
    }
    sleep(12 * HOUR).await;
    for replica in replicas {
        replica.stop(false).await;
    }

    let log = world.log();
    let runs = (0..hours).map(|hour| start + hour * HOUR);
    let missed: BTreeSet<_> = runs.filter(|due| !log.succeeded.contains(due)).collect();
    let mut excused = 0;
    for due in &missed {
        if !log.reports.iter().any(|(first, last)| (first..=last).contains(&due)) {
            let is_excused = log.excused.iter().any(|runs| runs.contains(due));
            assert!(is_excused, "the run at {due:?} has neither succeeded nor been reported");
            excused += 1;
        }
    }
    println!("of {hours} runs, {} were missed, and {excused} of those excused", missed.len());
    println!("{:?}", log.seen);
    assert!(missed.len() < hours as usize / 20, "{} runs were missed", missed.len());
    // The rarest outcomes need more than a month.
    let expected = if hours >= 365 * 24 { 11 } else { scaled(4, 8) };
    assert!(log.seen.len() >= expected, "too few outcomes have occurred: {:?}", log.seen);
}
