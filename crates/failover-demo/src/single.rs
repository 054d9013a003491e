//! What the five nodes are compared with: one Redis with a replica that takes over, as hosted Redis
//! has it. Two clients take turns there while the script runs, and the first fault of the script
//! happens there too.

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
    picture::Note,
};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::{
    demo::{Demo, LEDGER},
    nodes::Conditions,
    options::TTL,
    record::{CLIENTS, Record},
};

/// The names of the servers in the picture.
pub(crate) const SERVERS: [&str; 2] = ["primary", "replica"];
/// How long a client holds the lock: long enough to be seen in a picture of the whole run.
const INSIDE: Duration = Duration::from_millis(400);
const AWAY: Duration = Duration::from_millis(40);
/// How long the monitor does not reach the primary, at least. A lock that the replica has received
/// runs out in that time.
const CUT_OFF: Duration = TTL.saturating_add(Duration::from_secs(1));

/// One Redis with a replica, beside the nodes of the script.
#[derive(Debug)]
pub(crate) struct Single {
    /// Its servers, or why there are none.
    lab: Result<Stage, String>,
    record: Record,
    clock: HostClock,
    conditions: Conditions,
    length: Duration,
}

/// What came of it.
#[derive(Debug)]
pub(crate) struct Comparison {
    pub(crate) summary: Summary,
    pub(crate) history: History,
    pub(crate) notes: Vec<Note>,
}

/// The comparison in the JSON report.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Summary {
    /// How often a client got the lock.
    pub(crate) turns: usize,
    /// How often a client got the lock while the other one held it.
    pub(crate) two_holders: usize,
    /// What happened, in plain words.
    pub(crate) seen: String,
    /// Why there was nothing to see, if so.
    pub(crate) skipped: Option<String>,
}

impl Single {
    /// Starts servers of the kind that the demo has, if the nodes are to be compared.
    pub(crate) async fn beside(demo: &Demo) -> Option<Self> {
        let record = demo.compared.clone()?;
        let lab = match demo.nodes.with_replicas() {
            Ok(backend) => start(backend).await.map_err(|error| error.to_string()),
            Err(reason) => Err(reason),
        };
        let (clock, length) = (demo.clock, demo.length);
        let conditions = demo.nodes.conditions().clone();
        Some(Self { lab, record, clock, conditions, length })
    }

    /// Plays it, for about as long as the script. It never fails: the script is what is judged.
    pub(crate) async fn play(self) -> Comparison {
        let played = match &self.lab {
            Ok(lab) => self.fail_over(lab).await.map_err(|error| error.to_string()),
            Err(reason) => Err(reason.clone()),
        };
        let history = self.record.history();
        match played {
            Ok(notes) => Comparison::new(history, notes),
            Err(reason) => {
                let seen = format!("One Redis with a replica was not shown: {reason}.");
                let summary = Summary { seen, skipped: Some(reason), ..Summary::default() };
                Comparison { summary, history, notes: Vec::new() }
            }
        }
    }

    /// The monitor cannot reach the primary and promotes the replica; client A still reaches the
    /// primary. Says what happened when.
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
        let note = |until: Duration, text: &str| {
            let length = (until - cut_off).as_millis();
            Note { at: cut_off, text: format!("{text} for {length} ms") }
        };
        Ok(vec![
            note(found, "unreachable for the monitor, but not for client A: primary"),
            note(self.clock.now(), "promoted: replica hears that it takes over"),
        ])
    }
}

/// Starts a primary with a replica.
async fn start(backend: Backend) -> lock_lab::Result<Stage> {
    let recipe = recipe::named("replica")
        .ok_or_else(|| lock_lab::Error::Scene("there is no such recipe".to_owned()))?;
    Stage::set(recipe, Needs { ttl: TTL, backend: Some(backend) }).await
}

/// One client of the recipe that writes down what it does.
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

    /// Takes the lock again and again until that is over, at least once.
    async fn take_turns(&mut self, is_over: impl Fn() -> bool) -> lock_lab::Result<()> {
        let mut turns = 0;
        while turns == 0 || !is_over() {
            turns += u32::from(self.take_turn().await?);
            sleep(AWAY).await;
        }
        Ok(())
    }

    /// Takes the lock if it is free, and says whether it was.
    async fn take_turn(&mut self) -> lock_lab::Result<bool> {
        let asked = self.clock.now();
        let begun = self.recorder.acquire(LEDGER, asked);
        if !self.actor.acquire().await? {
            self.record.push(begun.refused(self.clock.now()));
            return Ok(false);
        }
        self.record.push(begun.granted(self.clock.now(), asked + TTL, None));
        sleep(INSIDE).await;
        let released = self.recorder.release(self.recorder.attempt(), self.clock.now());
        self.actor.release().await?;
        self.record.push(released.done(self.clock.now()));
        Ok(true)
    }
}

impl Comparison {
    fn new(history: History, mut notes: Vec<Note>) -> Self {
        let found = Checker::new().losses(Losses::Unheard).check(&history);
        let overlaps = found.iter().filter_map(|violation| match violation {
            Violation::Overlap { first, second } => {
                Some((second.from, first.until.min(second.until)))
            }
            _ => None,
        });
        let overlaps: Vec<_> = overlaps.collect();
        notes.extend(overlaps.iter().map(|(from, until)| {
            let ([a, b], length) = (CLIENTS, (*until - *from).as_millis());
            Note { at: *from, text: format!("two holders: {a} and {b} for {length} ms") }
        }));
        let (turns, two_holders) = (holds(&history).len(), overlaps.len());
        let seen = format!(
            "One Redis with a replica: two clients held the lock at once, {two_holders} times. The monitor could not reach the \
             primary and promoted the replica, while client A still reached the primary: each of the two servers granted the lock."
        );
        let summary = Summary { turns, two_holders, seen, skipped: None };
        Self { summary, history, notes }
    }
}
