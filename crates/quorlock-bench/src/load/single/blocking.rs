//! The variant of the load in which each task is a thread.
//!
//! The threads share one quorlock handle. With the handwritten lock, each has its own connection.

use std::time::{Duration, Instant};

use quorlock::blocking::Redlock;
use redis::{Connection, Script};

use super::{expect, random_value};
use crate::Outcome;
use crate::contender::by_hand::RELEASE;
use crate::contender::{Name, libraries};
use crate::load::Job;

/// One locker for each thread.
pub(super) struct BlockingLockers(Vec<Locker>);

enum Locker {
    Quorlock(Redlock),
    Raw { connection: Box<Connection>, release: Script, ttl_ms: u64 },
}

impl BlockingLockers {
    pub(super) fn new(job: &Job, threads: usize) -> Outcome<Self> {
        if job.contender == Name::Quorlock {
            let redlock = libraries::builder(&job.settings).build_blocking()?;
            return Ok(Self((0..threads).map(|_| Locker::Quorlock(redlock.clone())).collect()));
        }
        let client = redis::Client::open(job.settings.urls[0].as_str())?;
        let ttl_ms = u64::try_from(job.settings.ttl.as_millis())?;
        let connect = |_| {
            let connection = Box::new(client.get_connection()?);
            Ok(Locker::Raw { connection, release: Script::new(RELEASE), ttl_ms })
        };
        (0..threads).map(connect).collect::<Outcome<_>>().map(Self)
    }

    /// Returns how many locks the threads acquire and release in `window`.
    pub(super) fn count_cycles(&mut self, window: Duration) -> Outcome<u64> {
        let until = Instant::now() + window;
        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for (task, locker) in self.0.iter_mut().enumerate() {
                threads.push(scope.spawn(move || locker.count_cycles(task, until)));
            }
            threads.into_iter().map(|it| it.join().map_err(|_| "a thread has panicked")?).sum()
        })
    }
}

impl Locker {
    fn count_cycles(&mut self, task: usize, until: Instant) -> Outcome<u64> {
        let mut cycles = 0;
        while Instant::now() < until {
            self.lock(format!("bench:{task}:{cycles}"))?;
            cycles += 1;
        }
        Ok(cycles)
    }

    fn lock(&mut self, name: String) -> Outcome {
        match self {
            Self::Quorlock(redlock) => Ok(redlock.lock(name).run(|_| ())?),
            Self::Raw { connection, release, ttl_ms } => {
                let value = random_value();
                let mut set = redis::cmd("SET");
                set.arg(&name).arg(&value).arg("NX").arg("PX").arg(*ttl_ms);
                expect(set.query(&mut **connection)?)?;
                expect(release.key(&name).arg(&value).invoke(&mut **connection)?)
            }
        }
    }
}
