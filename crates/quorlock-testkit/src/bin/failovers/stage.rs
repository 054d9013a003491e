//! Runs the group and the competing clients of one scenario, and provides the steps that scripts
//! share.
//!
//! In a partition, side A stays with the old primary, and side B with the majority.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures::future::{LocalBoxFuture, join_all};
use quorlock_testkit::group::competition::{Competition, Locker};
use quorlock_testkit::group::{Group, GroupBuilder, Host, Member, Side};
use quorlock_testkit::{Backend, HostClock};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::Result;

pub(crate) const A: Host = Host::Clients(Side::A);
pub(crate) const B: Host = Host::Clients(Side::B);

/// A TTL that ends during a failover.
pub(crate) const SHORT_TTL: Duration = Duration::from_secs(2);
/// A TTL that outlasts a failover.
pub(crate) const LONG_TTL: Duration = Duration::from_secs(10);
/// The locks that each side keeps for as long as it can.
pub(crate) const KEPT: [(&str, Side); 2] = [("kept-by-a", Side::A), ("kept-by-b", Side::B)];

/// The documented time by which a group's quarantine exceeds `max_ttl`.
const PAUSE: Duration = Duration::from_millis(1200);
/// How long the group itself may take to get a working primary.
const GROUP_TIMEOUT: Duration = Duration::from_mins(2);
const POLL_EVERY: Duration = Duration::from_millis(500);

/// Injects the faults of a scenario.
pub(crate) type Script = for<'a> fn(&'a Stage) -> LocalBoxFuture<'a, Result>;

/// The command-line settings that apply to every scenario.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) backend: Backend,
    pub(crate) length: Duration,
    pub(crate) seed: u64,
    pub(crate) allowance: Duration,
    pub(crate) is_verbose: bool,
}

/// The clients of one locker and TTL.
#[derive(Debug)]
pub(crate) struct Entrant {
    pub(crate) locker: Locker,
    pub(crate) ttl: Duration,
    pub(crate) clients: Competition,
}

#[derive(Debug)]
pub(crate) struct Stage {
    pub(crate) entrants: Vec<Entrant>,
    pub(crate) group: Group,
    pub(crate) settings: Settings,
    pub(crate) clock: HostClock,
    /// When the script started.
    pub(crate) began: Cell<Duration>,
    /// The longest time for which a working group granted no lock, minus `max_ttl`.
    pub(crate) slowest_recovery: Cell<Option<Duration>>,
    /// The longest time by which this process woke up late.
    pub(crate) longest_stall: Cell<Duration>,
    /// The checks that quorlock has failed so far.
    pub(crate) failures: RefCell<Vec<String>>,
    /// Details for the report.
    pub(crate) notes: RefCell<Vec<String>>,
}

impl Stage {
    /// Starts the group and the clients.
    pub(crate) async fn new(group: GroupBuilder, settings: Settings) -> Result<Self> {
        let group = group.backend(settings.backend).proxied().start().await?;
        let clock = HostClock::new()?;
        let mut entrants = Vec::new();
        for locker in [Locker::Plain, Locker::Quorlock] {
            for ttl in [SHORT_TTL, LONG_TTL] {
                let clients = Competition::new(&group, locker, ttl, clock)?;
                clients.take_turns("shared");
                KEPT.into_iter().for_each(|(name, first)| clients.keep(name, first));
                entrants.push(Entrant { locker, ttl, clients });
            }
        }
        let (began, slowest_recovery, longest_stall, failures, notes) = Default::default();
        Ok(Self {
            entrants,
            group,
            settings,
            clock,
            began,
            slowest_recovery,
            longest_stall,
            failures,
            notes,
        })
    }

    /// Waits until all clients hold their locks, and then runs `script`. If the group
    /// `is_refused` by quorlock, this waits only for the clients of the plain lock.
    pub(crate) async fn play(&self, script: Script, is_refused: bool) -> Result {
        let is_ready = |entrant: &Entrant| {
            let spans = entrant.clients.spans();
            (is_refused && entrant.locker == Locker::Quorlock)
                || KEPT
                    .iter()
                    .all(|(name, _)| spans.iter().any(|it| it.name == *name && it.is_held))
        };
        let deadline = Instant::now() + GROUP_TIMEOUT;
        while let Some(entrant) = self.entrants.iter().find(|entrant| !is_ready(entrant)) {
            if Instant::now() > deadline {
                let reason = entrant.clients.probe(Side::A).await.err().unwrap_or_default();
                return Err(format!("{} never got its locks: {reason}", entrant.locker).into());
            }
            sleep(POLL_EVERY).await;
        }
        self.began.set(self.clock.now());
        tokio::select! {
            biased;
            played = script(self) => played,
            never = self.measure_stalls() => never,
        }
    }

    async fn measure_stalls(&self) -> ! {
        loop {
            let due = Instant::now() + POLL_EVERY;
            sleep_until(due).await;
            self.longest_stall.set(self.longest_stall.get().max(due.elapsed()));
        }
    }

    /// Returns the server that was the primary at the start.
    pub(crate) fn old(&self) -> &Member {
        &self.group.servers()[0]
    }

    /// Cuts `members` and side A off from everything else. Side A then takes a lock that the majority
    /// never learns of.
    pub(crate) async fn strand<'a>(&self, members: impl IntoIterator<Item = &'a Member>) -> Result {
        self.group.isolate(&[hosts(members), vec![A]].concat())?;
        self.take_new_locks(Side::A).await;
        Ok(())
    }

    /// Stops replication from the old primary, on which side A then takes a lock.
    pub(crate) async fn stall_replication(&self) -> Result {
        let replicas = self.group.replicas_of(self.old()).await;
        self.group.cut(&[self.old().host()], &hosts(replicas))?;
        self.take_new_locks(Side::A).await;
        Ok(())
    }

    pub(crate) async fn take_new_locks(&self, side: Side) {
        join_all(self.entrants.iter().map(|entrant| entrant.clients.take_new_lock(side))).await;
    }

    /// Waits until the old primary has been replaced and side B gets locks from its successor. The
    /// clients then compete for a little longer.
    pub(crate) async fn await_failover(&self) -> Result<&Member> {
        let new = self.group.successor_of(self.old()).await?;
        self.expect_locks(&[Side::B], LONG_TTL).await?;
        wait(3).await;
        Ok(new)
    }

    /// Ends all partitions, and checks that both sides get locks.
    pub(crate) async fn heal(&self) -> Result {
        self.group.heal();
        self.expect_locks(&Side::ALL, LONG_TTL).await?;
        wait(3).await;
        Ok(())
    }

    /// Checks that quorlock grants locks to `sides` in time, for each TTL up to `longest`. The time
    /// counts only while the group has one and the same working primary.
    pub(crate) async fn expect_locks(&self, sides: &[Side], longest: Duration) -> Result {
        let (mut view, since) = (self.group.serving_view().await, Cell::new(Instant::now()));
        let entrants = self.entrants.iter();
        let entrants = entrants.filter(|it| it.locker == Locker::Quorlock && it.ttl <= longest);
        let since = &since;
        let checks = entrants
            .flat_map(|it| sides.iter().map(move |side| self.expect_lock(it, *side, since)));
        let watch_group = async {
            loop {
                sleep(POLL_EVERY).await;
                let current = self.group.serving_view().await;
                if current.is_none() || current != view {
                    view = current;
                    since.set(Instant::now());
                }
            }
        };
        tokio::select! {
            biased;
            _ = join_all(checks) => Ok(()),
            _ = timeout(GROUP_TIMEOUT + self.settings.allowance, watch_group) => {
                Err("the group has not recovered".into())
            }
        }
    }

    /// Waits for a lock. The group has been working `since` that time.
    async fn expect_lock(&self, entrant: &Entrant, side: Side, since: &Cell<Instant>) {
        let Entrant { ttl, clients, .. } = entrant;
        let limit = *ttl + PAUSE + self.settings.allowance;
        // A grant from the previous primary, which is possible until the pause ends, proves nothing.
        sleep(PAUSE).await;
        while let Err(reason) = clients.probe(side).await {
            if since.get().elapsed() > limit {
                return self.fail(format!("side {side:?} got no lock within {limit:?}: {reason}"));
            }
            sleep(POLL_EVERY).await;
        }
        let waited = since.get().elapsed();
        self.log(&format!("side {side:?}, TTL {ttl:?}: granted after {waited:.1?}"));
        let excess = Some(waited.saturating_sub(*ttl));
        self.slowest_recovery.set(self.slowest_recovery.get().max(excess));
    }

    pub(crate) fn fail(&self, failure: String) {
        self.log(&failure);
        self.failures.borrow_mut().push(format!("at {:.1?}: {failure}", self.elapsed()));
    }

    pub(crate) fn log(&self, message: &str) {
        if self.settings.is_verbose {
            println!(
                "  {:8} {:7.1} s  {message}",
                self.group.topology(),
                self.elapsed().as_secs_f64()
            );
        }
    }

    /// Returns the time since the script started.
    pub(crate) fn elapsed(&self) -> Duration {
        self.clock.now().saturating_sub(self.began.get())
    }
}

pub(crate) fn hosts<'a>(members: impl IntoIterator<Item = &'a Member>) -> Vec<Host> {
    members.into_iter().map(Member::host).collect()
}

pub(crate) async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}
