//! What a task does with one lock. Each feature of the library is one small function here, and one
//! line in [`DEEDS`].

use std::time::Duration;

use futures::future::BoxFuture;
use quorlock::{Error, Lease, Term};
use tokio::time::{sleep, timeout};

use super::worker::{Acquired, EXTENDED_BY_HAND, Worker};
use crate::{KEPT, LED, MAX_TTL, PASSED, RESOURCES, Result};

/// The TTLs of most locks.
const TTLS: [Duration; 4] =
    [Duration::from_millis(500), Duration::from_millis(1000), Duration::from_millis(2000), MAX_TTL];

/// How many times a leader acts before it resigns, and how long it waits before each.
const ACTS: u32 = 20;
const BETWEEN_ACTS: Duration = Duration::from_millis(50);

/// One thing that a task can do.
type Deed = for<'a> fn(&'a mut Worker) -> BoxFuture<'a, Result<()>>;

/// Everything that a task can do. What stands here twice is done twice as often.
const DEEDS: &[Deed] = &[
    |worker| Box::pin(worker.lock()),
    |worker| Box::pin(worker.lock()),
    |worker| Box::pin(worker.try_lock()),
    |worker| Box::pin(worker.fenced()),
    |worker| Box::pin(worker.fenced()),
    |worker| Box::pin(worker.several()),
    |worker| Box::pin(worker.any_of()),
    |worker| Box::pin(worker.read()),
    |worker| Box::pin(worker.read()),
    |worker| Box::pin(worker.downgraded()),
    |worker| Box::pin(worker.lead()),
    |worker| Box::pin(worker.hold_at_least()),
    |worker| Box::pin(worker.by_hand()),
    |worker| Box::pin(worker.short_ttl()),
    |worker| Box::pin(worker.max_hold()),
    |worker| Box::pin(worker.cancelled()),
    |worker| Box::pin(worker.hand_over()),
    |worker| Box::pin(worker.resume_lease()),
    |worker| Box::pin(worker.holders()),
];

impl Worker {
    /// Does one of them.
    pub(super) async fn turn(&mut self) -> Result<()> {
        match self.dice.pick(DEEDS) {
            Some(deed) => deed(self).await,
            None => Ok(()),
        }
    }

    /// What to lock, for how long, and how long to wait for it.
    fn draw(&mut self) -> (&'static str, Duration, Duration) {
        let name = self.dice.pick(&RESOURCES).unwrap_or(RESOURCES[0]);
        let ttl = self.dice.pick(&TTLS).unwrap_or(MAX_TTL);
        (name, ttl, self.dice.millis(0, 3_000))
    }

    /// Works with the lock that this request gets, and releases it.
    async fn hold<A: Acquired>(
        &mut self,
        deed: &str,
        names: &[&str],
        request: impl IntoFuture<Output = std::result::Result<A, Error>, IntoFuture: Send>,
    ) -> Result<()> {
        let asked = self.ask(names);
        let outcome = request.into_future().await;
        let Some(mut held) = self.got(deed, asked, outcome.map(Some)) else { return Ok(()) };
        self.work(&mut held).await?;
        self.release(held).await
    }

    async fn lock(&mut self) -> Result<()> {
        let (name, ttl, wait) = self.draw();
        let request = self.redlock.lock(name).ttl(ttl).wait_for(wait);
        self.hold("lock", &[name], request).await
    }

    async fn try_lock(&mut self) -> Result<()> {
        let (name, ttl, _) = self.draw();
        let asked = self.ask(&[name]);
        let outcome = self.redlock.try_lock(name).ttl(ttl).await;
        let Some(mut held) = self.got("try_lock", asked, outcome) else { return Ok(()) };
        self.work(&mut held).await?;
        self.release_by_drop(held);
        Ok(())
    }

    async fn fenced(&mut self) -> Result<()> {
        let (name, ttl, wait) = self.draw();
        let request = self.redlock.lock(name).ttl(ttl).wait_for(wait).fenced();
        self.hold("fenced", &[name], request).await
    }

    async fn several(&mut self) -> Result<()> {
        let (first, ttl, wait) = self.draw();
        let other = RESOURCES.into_iter().find(|name| *name != first).unwrap_or(KEPT);
        let request = self.redlock.lock([first, other]).ttl(ttl).wait_for(wait);
        self.hold("several names", &[first, other], request).await
    }

    async fn any_of(&mut self) -> Result<()> {
        let (_, ttl, wait) = self.draw();
        let request = self.redlock.any_of(RESOURCES).ttl(ttl).wait_for(wait);
        self.hold("any_of", &RESOURCES, request).await
    }

    async fn read(&mut self) -> Result<()> {
        let (name, ttl, wait) = self.draw();
        let request = self.redlock.read(name).ttl(ttl).wait_for(wait);
        self.hold("read", &[name], request).await
    }

    /// Writes first, and then reads.
    async fn downgraded(&mut self) -> Result<()> {
        let (name, ttl, wait) = self.draw();
        let asked = self.ask(&[name]);
        let outcome = self.redlock.lock(name).ttl(ttl).wait_for(wait).await;
        let Some(mut held) = self.got("lock", asked, outcome.map(Some)) else { return Ok(()) };
        self.work(&mut held).await?;
        let Some(mut reading) = self.downgrade(held).await else { return Ok(()) };
        self.work(&mut reading).await?;
        self.release(reading).await
    }

    /// Campaigns for a while, and acts if it leads.
    async fn lead(&mut self) -> Result<()> {
        let (_, ttl, patience) = self.draw();
        let (recorder, journal, clock) = (&self.recorder, &self.journal, self.clock);
        let work = async |term: Term| {
            for _ in 0..ACTS {
                sleep(BETWEEN_ACTS).await;
                journal.push(&recorder.leads(LED, term.fencing_token().get(), clock.now()));
            }
        };
        let campaign = self.redlock.lock(LED).ttl(ttl).lead(work);
        let outcome = timeout(patience, campaign).await;
        self.store.count(match outcome {
            Ok(Ok(())) => "lead: resigned",
            Ok(Err(_)) => "lead: failed",
            Err(_) => "lead: gave up",
        });
        Ok(())
    }

    async fn hold_at_least(&mut self) -> Result<()> {
        let asked = self.ask(&[KEPT]);
        let least = self.dice.millis(100, 2_000);
        let outcome = self.redlock.try_lock(KEPT).hold_at_least(least).await;
        let Some(mut held) = self.got("hold_at_least", asked, outcome) else { return Ok(()) };
        self.work(&mut held).await?;
        self.release(held).await
    }

    async fn by_hand(&mut self) -> Result<()> {
        let (name, _, wait) = self.draw();
        let asked = self.ask(&[name]);
        let request = self.redlock.lock(name).ttl(EXTENDED_BY_HAND).wait_for(wait);
        let outcome = request.without_auto_renew().await;
        let Some(mut held) = self.got("without_keeper", asked, outcome.map(Some)) else {
            return Ok(());
        };
        held.by_hand = true;
        self.work_for(&mut held, EXTENDED_BY_HAND * 3).await?;
        self.release(held).await
    }

    async fn short_ttl(&mut self) -> Result<()> {
        let (name, _, wait) = self.draw();
        let ttl = self.dice.millis(40, 150);
        let request = self.redlock.lock(name).ttl(ttl).wait_for(wait);
        self.hold("short TTL", &[name], request).await
    }

    /// Works for longer than the lock may be held.
    async fn max_hold(&mut self) -> Result<()> {
        let (name, ttl, wait) = self.draw();
        let asked = self.ask(&[name]);
        let longest = self.dice.millis(50, 700);
        let request = self.redlock.lock(name).ttl(ttl).wait_for(wait);
        let outcome = request.max_hold(longest).await;
        let Some(mut held) = self.got("max_hold", asked, outcome.map(Some)) else { return Ok(()) };
        self.work_for(&mut held, longest * 2).await?;
        self.release(held).await
    }

    /// Gives a call up before it returns.
    async fn cancelled(&mut self) -> Result<()> {
        let (name, ttl, _) = self.draw();
        let asked = self.ask(&[name]);
        let patience = self.dice.millis(0, 20);
        let request = self.redlock.lock(name).ttl(ttl);
        let Ok(outcome) = timeout(patience, request.into_future()).await else {
            self.refused(asked);
            self.store.count("lock: cancelled");
            return Ok(());
        };
        if let Some(held) = self.got("lock", asked, outcome.map(Some)) {
            self.release_by_drop(held);
        }
        Ok(())
    }

    /// Leaves the lock to any other process.
    async fn hand_over(&mut self) -> Result<()> {
        let asked = self.ask(&[PASSED]);
        let outcome = self.redlock.try_lock(PASSED).ttl(MAX_TTL).await;
        let Some(mut held) = self.got("try_lock", asked, outcome) else { return Ok(()) };
        self.work(&mut held).await?;
        let lease = self.part_with(held).into_lease();
        self.store.count(if lease.is_ok() { "into_lease: done" } else { "into_lease: lost" });
        match lease {
            Ok(lease) => self.store.leave(serde_json::to_string(&lease)?).await,
            Err(_) => Ok(()),
        }
    }

    /// Goes on with a lock that another process has left.
    async fn resume_lease(&mut self) -> Result<()> {
        let Some(lease) = self.store.fetch().await? else { return Ok(()) };
        let lease: Lease = serde_json::from_str(&lease)?;
        let asked = self.ask(&[PASSED]);
        let outcome = self.redlock.resume_lease(&lease).await;
        let Some(mut held) = self.got("take_up", asked, outcome.map(Some)) else {
            // Without this its keys stay until they expire.
            drop(self.redlock.release_lease(&lease).await);
            return Ok(());
        };
        self.work(&mut held).await?;
        self.release(held).await
    }

    async fn holders(&mut self) -> Result<()> {
        let (name, ..) = self.draw();
        let outcome = self.redlock.holders(name).await;
        self.store.count(match outcome {
            Ok(holders) if holders.by_quorum.is_empty() => "holders: none",
            Ok(_) => "holders: one",
            Err(_) => "holders: no quorum",
        });
        Ok(())
    }
}
