//! Runs clients that compete for one lock in real time.
//!
//! A race counts acquisitions, commands and violations of mutual exclusion.

use std::fmt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use crate::Result;
use crate::actor::Actor;
use crate::monitor::commands;
use crate::recipe::{RecipeInfo, WaitStrategy};
use crate::stage::{LONG_TTL, Needs, Stage};

/// The delay between attempts for recipes that do not specify one.
const DEFAULT_RETRY_DELAY: Duration = Duration::from_millis(5);

/// How often a holder checks that it still holds the lock. quorlock reports a loss shortly before
/// the deadline, and this interval must be shorter than that margin.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The parameters of a race.
#[derive(Debug, Clone, Copy)]
pub struct Race {
    /// The number of competing clients.
    pub clients: usize,
    /// The duration of the race.
    pub length: Duration,
    /// How long a client holds the lock after each acquisition.
    pub hold: Duration,
    /// The TTL of the lock.
    pub ttl: Duration,
}

/// The results of a race.
#[derive(Debug, Clone, Copy)]
pub struct Outcome {
    /// The number of acquisitions.
    pub acquired: u64,
    /// The number of acquisitions that happened while another client was in the critical section.
    pub violations: u64,
    /// The number of commands that were sent to the servers.
    pub commands: u64,
    /// The elapsed time.
    pub took: Duration,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rate = |count: u64| count as f64 / self.took.as_secs_f64();
        let each = self.commands as f64 / self.acquired.max(1) as f64;
        writeln!(f, "{:>10}  acquisitions, {:.0} per second", self.acquired, rate(self.acquired))?;
        writeln!(
            f,
            "{:>10}  commands, {:.0} per second, {each:.1} per acquisition",
            self.commands,
            rate(self.commands)
        )?;
        write!(f, "{:>10}  violations of mutual exclusion", self.violations)
    }
}

/// Tracks how many clients are in the critical section, independently of the lock.
#[derive(Debug, Default)]
struct Oracle {
    inside: AtomicUsize,
    acquired: AtomicU64,
    violations: AtomicU64,
}

impl Race {
    /// Starts servers for `info` and runs the race on them.
    ///
    /// # Errors
    ///
    /// Returns an error if the servers cannot be started or a request to them fails.
    pub async fn run(self, info: &'static RecipeInfo) -> Result<Outcome> {
        let stage = Stage::set(info, Needs { ttl: self.ttl, ..LONG_TTL }).await?;
        let mut clients = Vec::new();
        for number in 0..self.clients {
            clients.push(stage.client(&format!("client-{number}")).await?);
        }
        stage.log.stop();
        stage.run_clock();
        let before = commands(&stage, &clients).await?;
        let (oracle, begun) = (Oracle::default(), Instant::now());
        let end = begun + self.length;
        try_join_all(
            clients.iter_mut().map(|client| self.compete(client, info.wait_strategy, &oracle, end)),
        )
        .await?;
        let took = begun.elapsed();
        let [acquired, violations] =
            [&oracle.acquired, &oracle.violations].map(|count| count.load(Ordering::SeqCst));
        Ok(Outcome {
            acquired,
            violations,
            commands: commands(&stage, &clients).await? - before,
            took,
        })
    }

    async fn compete(
        self,
        client: &mut Actor,
        wait_strategy: WaitStrategy,
        oracle: &Oracle,
        end: Instant,
    ) -> Result<()> {
        while Instant::now() < end {
            let left = end.saturating_duration_since(Instant::now());
            let held = match wait_strategy {
                WaitStrategy::BuiltIn => client.wait(left).await?,
                _ => client.acquire().await?,
            };
            if !held {
                match wait_strategy {
                    // The recipe retries immediately. All clients share one task here, so yield to
                    // let the others run.
                    WaitStrategy::Spin => tokio::task::yield_now().await,
                    WaitStrategy::Sleep(delay) => sleep(delay.min(left)).await,
                    WaitStrategy::Unspecified | WaitStrategy::BuiltIn => {
                        sleep(DEFAULT_RETRY_DELAY).await
                    }
                }
                continue;
            }
            oracle.acquired.fetch_add(1, Ordering::SeqCst);
            if oracle.inside.fetch_add(1, Ordering::SeqCst) > 0 {
                oracle.violations.fetch_add(1, Ordering::SeqCst);
            }
            work(client, self.hold).await;
            oracle.inside.fetch_sub(1, Ordering::SeqCst);
            client.release().await?;
        }
        Ok(())
    }
}

/// Simulates work until `hold` has elapsed or the client finds that it has lost the lock.
async fn work(client: &Actor, hold: Duration) {
    let end = Instant::now() + hold;
    while client.holds() && Instant::now() < end {
        sleep(POLL_INTERVAL.min(end.saturating_duration_since(Instant::now()))).await;
    }
}
