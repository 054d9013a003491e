//! Runs a conventional lock on one Redis primary that fails over to a replica, as in a managed
//! service.
//!
//! Two clients take turns holding a lock while the main script runs. The failover happens at the
//! script's first fault.
//!
//! The clients use lock-lab's `replica` recipe, a single-server `SET NX` lock with a compare-and-
//! delete script.

use std::time::Duration;

use lock_lab::{
    actor::Actor,
    recipe,
    stage::{Needs, Stage},
};
use quorlock_testkit::{
    Backend, HostClock,
    checker::{Checker, Losses, Violation, holds},
    history::{History, Recorder},
    picture::{Beside, Note},
};
use tokio::time::{Instant, sleep};

use crate::{
    comparison::{Comparison, SERVERS, Summary, lasting, two_holders},
    demo::{Demo, LEDGER},
    nodes::Conditions,
    options::TTL,
    record::{CLIENTS, Record},
};

const HEADING: &str = "Why not use a single Redis server?";
const TITLE: &str = "For comparison, without quorlock: \
    one Redis primary that fails over to a replica\n\
    The failover monitor cannot reach the primary and promotes the replica. \
    Client A can still reach the primary, so both servers grant the lock.";
/// How long a client holds the lock. This is long enough to be visible in a timeline of the whole
/// run.
const HOLD_TIME: Duration = Duration::from_millis(400);
const IDLE_TIME: Duration = Duration::from_millis(40);
/// The minimum time for which the failover monitor cannot reach the primary. This is long enough
/// for a lock that was already replicated to expire.
const CUT_OFF: Duration = TTL.saturating_add(Duration::from_secs(1));

/// A primary and its replica, which run alongside the script's nodes.
#[derive(Debug)]
pub(crate) struct Single {
    /// The servers, or the reason why they could not be started.
    lab: Result<Stage, String>,
    record: Record,
    clock: HostClock,
    conditions: Conditions,
    length: Duration,
}

impl Single {
    /// Starts the servers on the same backend as the demo's nodes. Returns `None` if no comparison
    /// was requested.
    pub(crate) async fn start_if_requested(demo: &Demo) -> Option<Self> {
        let record = demo.compared.clone()?;
        let lab = match demo.nodes.replica_backend() {
            Ok(backend) => start(backend).await.map_err(|error| error.to_string()),
            Err(reason) => Err(reason),
        };
        let (clock, length) = (demo.clock, demo.length);
        let conditions = demo.nodes.conditions().clone();
        Some(Self { lab, record, clock, conditions, length })
    }

    /// Runs the comparison for about as long as the script. An error only marks the comparison as
    /// skipped, since the exit status depends on the script alone.
    pub(crate) async fn play(self) -> Comparison {
        let played = match &self.lab {
            Ok(lab) => self.fail_over(lab).await.map_err(|error| error.to_string()),
            Err(reason) => Err(reason.clone()),
        };
        match played {
            Ok(notes) => compare(self.record.history(), notes),
            Err(reason) => Comparison::skipped("single-server", HEADING, reason),
        }
    }

    /// Simulates a failover monitor that loses contact with the primary and promotes the replica,
    /// while client A can still reach the primary. Returns the notes for the timeline.
    async fn fail_over(&self, lab: &Stage) -> lock_lab::Result<Vec<Note>> {
        let begun = Instant::now();
        let mut a = Client::new(CLIENTS[0], lab, self.clock, &self.record).await?;
        let mut b = Client::new(CLIENTS[1], lab, self.clock, &self.record).await?;
        let is_cut_off =
            || !self.conditions.faults().is_empty() || begun.elapsed() > self.length / 4;
        tokio::try_join!(a.take_turns(is_cut_off), b.take_turns(is_cut_off))?;

        let cut_off = self.clock.now();
        lab.promote().await?;
        lab.fail_over();
        b.actor = lab.client(CLIENTS[1]).await?;
        let healed = Instant::now() + CUT_OFF.max(self.length / 5);
        let is_healed = || Instant::now() >= healed;
        tokio::try_join!(a.take_turns(is_healed), b.take_turns(is_healed))?;

        let found = self.clock.now();
        a.actor = lab.client(CLIENTS[0]).await?;
        let is_over = || begun.elapsed() >= self.length;
        tokio::try_join!(a.take_turns(is_over), b.take_turns(is_over))?;
        Ok(vec![
            lasting(
                "unreachable: the failover monitor (but not client A) lost the primary",
                cut_off,
                found,
            ),
            lasting("promoted: the replica served clients", cut_off, self.clock.now()),
        ])
    }
}

/// Starts a primary with a replica.
async fn start(backend: Backend) -> lock_lab::Result<Stage> {
    let recipe = recipe::named("replica")
        .ok_or_else(|| lock_lab::Error::Scene("the `replica` recipe is missing".to_owned()))?;
    Stage::set(recipe, Needs { ttl: TTL, backend: Some(backend) }).await
}

/// A client of the single-server lock that records its operations.
struct Client<'a> {
    actor: Actor,
    recorder: Recorder,
    clock: HostClock,
    record: &'a Record,
}

impl<'a> Client<'a> {
    async fn new(
        name: &str,
        lab: &Stage,
        clock: HostClock,
        record: &'a Record,
    ) -> lock_lab::Result<Self> {
        let (actor, recorder) = (lab.client(name).await?, Recorder::new(name));
        Ok(Self { actor, recorder, clock, record })
    }

    /// Acquires and releases the lock until `is_over` returns true, and at least once.
    async fn take_turns(&mut self, is_over: impl Fn() -> bool) -> lock_lab::Result<()> {
        let mut turns = 0;
        while turns == 0 || !is_over() {
            turns += u32::from(self.take_turn().await?);
            sleep(IDLE_TIME).await;
        }
        Ok(())
    }

    /// Briefly holds the lock if it is free, and returns whether it was acquired.
    async fn take_turn(&mut self) -> lock_lab::Result<bool> {
        let asked = self.clock.now();
        let begun = self.recorder.acquire(LEDGER, asked);
        if !self.actor.acquire().await? {
            self.record.push(begun.refused(self.clock.now()));
            return Ok(false);
        }
        self.record.push(begun.granted(self.clock.now(), asked + TTL, None));
        sleep(HOLD_TIME).await;
        let released = self.recorder.release(self.recorder.attempt(), self.clock.now());
        self.actor.release().await?;
        self.record.push(released.done(self.clock.now()));
        Ok(true)
    }
}

/// Finds the periods in which both clients held the lock, and describes them.
fn compare(history: History, mut notes: Vec<Note>) -> Comparison {
    let found = Checker::new().losses(Losses::Unheard).check(&history);
    let overlaps = found.iter().filter_map(|violation| match violation {
        Violation::Overlap { first, second } => Some((second.from, first.until.min(second.until))),
        _ => None,
    });
    let overlaps: Vec<_> = overlaps.collect();
    notes.extend(overlaps.iter().map(|(from, until)| two_holders(CLIENTS, *from, *until)));
    let (turns, two_holders) = (holds(&history).len(), overlaps.len());
    let seen = format!(
        "With one Redis primary and a replica, two clients held the lock simultaneously \
             {two_holders} times. The failover monitor lost contact with the primary and promoted \
             the replica. Client A could still reach the primary, so both servers granted the lock."
    );
    let summary = Summary { heading: HEADING, turns, two_holders, seen, ..Summary::default() };
    let [workers, nodes] = [CLIENTS, SERVERS].map(|names| names.map(str::to_owned).to_vec());
    Comparison {
        summary,
        history,
        notes,
        lanes: Some(Beside { title: TITLE.to_owned(), workers, nodes }),
    }
}
