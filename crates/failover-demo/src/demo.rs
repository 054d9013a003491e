//! Everything that the script acts on: nodes, workers, the record, the demo's own clients.

use std::{sync::Arc, time::Duration};

use quorlock::{NodeStatus, Redlock};
use quorlock_testkit::{
    HostClock,
    checker::{Hold, Residue, Window, holds, longest_unavailability},
    history::History,
};
use tokio::time::{Instant, sleep};

use crate::{
    Result,
    client::Client,
    controls::Controls,
    ledger::{Audit, Ledger},
    live::View,
    nodes::{Access, Fault, LOOK_EVERY, Nodes},
    options::{Options, TTL},
    record::{Probe, Record},
    screen::{Screen, shows_picture},
    workers::{Assignment, Workers},
};

/// How long the last releases of the demo itself may take.
const CLOSE_WITHIN: Duration = Duration::from_secs(1);
/// How long keys may still be seen after the last release: far below the TTL, which would take them
/// away anyway.
const KEYS_GONE_WITHIN: Duration = Duration::from_millis(500);
/// How long nodes that come back may take until they vote: they are connected, and wait for one
/// TTL.
const VOTE_WITHIN: Duration = TTL.saturating_mul(3);
/// What the workers lock.
pub(crate) const LEDGER: &str = "ledger";

/// When a step began, and about how long it is to take.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slot {
    pub(crate) since: Duration,
    pub(crate) length: Duration,
}

/// A running demo.
#[derive(Debug)]
pub(crate) struct Demo {
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) controls: Controls,
    pub(crate) clock: HostClock,
    pub(crate) record: Record,
    /// What happens on the one Redis that the nodes are compared with, if they are.
    pub(crate) compared: Option<Record>,
    pub(crate) probe: Probe,
    workers: Workers,
    pub(crate) screen: Screen,
    pub(crate) length: Duration,
    pub(crate) access: Access,
    redlock: Redlock,
    ledger: Ledger,
    residue: Vec<Residue>,
}

/// What is left when everything is over.
#[derive(Debug)]
pub(crate) struct Results {
    pub(crate) backend: String,
    pub(crate) history: History,
    pub(crate) audit: Audit,
    pub(crate) residue: Vec<Residue>,
    /// The lock on the ledger.
    pub(crate) resource: String,
    /// The names of the nodes.
    pub(crate) nodes: Vec<String>,
    pub(crate) faults: Vec<Fault>,
}

impl Demo {
    /// Gets nodes, starts workers, begins to measure and to show.
    ///
    /// # Errors
    ///
    /// Something cannot be had.
    pub(crate) async fn start(options: &Options) -> Result<Self> {
        let mut screen = Screen::new(options);
        let clock = HostClock::new()?;
        // Only a person at the keyboard cuts nodes off, which takes proxies.
        let nodes = Arc::new(Nodes::get(options, clock, shows_picture(options)).await?);
        let access = nodes.access(format!("quorlock-demo:{:016x}:", rand::random::<u64>()));
        let redlock = access.handle("demo")?;
        nodes.bootstrap(&access, TTL).await?;
        redlock.connect().await?;
        until_voting(&redlock, nodes.count()).await?;
        let (mut ledger, record) = (Ledger::new()?, Record::default());
        let work = Assignment {
            name: String::new(),
            resource: LEDGER.to_owned(),
            ledger: ledger.path(),
            access: access.clone(),
        };
        let workers = Workers::start(options.workers.into(), &work, clock, &record).await?;
        ledger.hide();
        let probe = Probe::start(redlock.clone(), "probe".to_owned(), clock);
        screen.say(&format!("{} nodes: {}", nodes.count(), nodes.backend()));
        let controls = Controls::new(Arc::clone(&nodes), workers.processes());
        let compared = options.compare.map(|_| Record::default());
        screen.watch(View {
            nodes: Arc::clone(&nodes),
            redlock: redlock.clone(),
            key: access.key(LEDGER),
            workers: workers.names(),
            record: record.clone(),
            compared: compared.clone(),
            clock,
            controls: controls.clone(),
        });
        let (length, residue) = (Duration::from_secs(options.seconds), Vec::new());
        #[rustfmt::skip]
        let demo = Self { nodes, controls, clock, record, compared, probe, workers, screen, length, access, redlock, ledger, residue };
        Ok(demo)
    }

    /// A client of the demo's own, with a name that only it has.
    pub(crate) fn client(&self, name: &str) -> Client<Record> {
        self.client_on(name, self.redlock.clone())
    }

    /// The same with a handle of its own.
    pub(crate) fn client_on(&self, name: &str, redlock: Redlock) -> Client<Record> {
        Client::new(name, redlock, self.clock, self.record.clone())
    }

    /// The leases on the ledger so far, by their begin.
    pub(crate) fn holds(&self) -> Vec<Hold> {
        let mut holds = holds(&self.record.history());
        holds.retain(|hold| hold.resource == LEDGER);
        holds
    }

    /// Waits until that many nodes vote on new locks.
    ///
    /// # Errors
    ///
    /// They do not in time.
    pub(crate) async fn until_voting(&self, count: usize) -> Result<()> {
        until_voting(&self.redlock, count).await
    }

    /// The longest time, from then until now, in which nobody held the ledger.
    pub(crate) fn unavailable_since(&self, from: Duration) -> Duration {
        let window = Window {
            name: "now".to_owned(),
            resource: LEDGER.to_owned(),
            from,
            until: self.clock.now(),
            within: Duration::MAX,
        };
        longest_unavailability(&self.record.history(), &window)
    }

    /// Waits until somebody has had the ledger once more, and says how long that took.
    ///
    /// # Errors
    ///
    /// They do not get it in time.
    pub(crate) async fn until_acquired(&self, within: Duration) -> Result<Duration> {
        let begun = self.clock.now();
        let until = Instant::now() + within;
        while Instant::now() < until {
            if let Some(hold) = self.holds().last().filter(|hold| hold.from > begun) {
                return Ok(hold.from - begun);
            }
            sleep(LOOK_EVERY).await;
        }
        Err(format!("no worker got the lock within {within:?}").into())
    }

    /// Ends workers and measurement, gives everything back, and looks what is left on the nodes.
    ///
    /// # Errors
    ///
    /// Somebody does not end, or a node does not answer.
    pub(crate) async fn close(&mut self) -> Result<&[Residue]> {
        self.controls.resume_workers();
        // Where the person at the keyboard has left one that does not work.
        self.nodes.heal().await?;
        self.workers.stop().await?;
        self.probe.stop().await;
        self.redlock.close(CLOSE_WITHIN).await?;
        let until = Instant::now() + KEYS_GONE_WITHIN;
        loop {
            let keys = self.nodes.keys(&self.access.prefix).await?;
            self.residue = keys.into_iter().map(|(node, key)| Residue { node, key }).collect();
            if self.residue.is_empty() || Instant::now() > until {
                return Ok(&self.residue);
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// Heals what is not healed, ends who has not ended, and hands over what was recorded.
    ///
    /// # Errors
    ///
    /// Something does not heal or end; what the demo started is gone all the same.
    pub(crate) async fn finish(mut self) -> Result<Results> {
        self.screen.clear();
        self.controls.resume_workers();
        self.nodes.heal().await?;
        self.workers.stop().await?;
        self.probe.stop().await;
        drop(self.redlock);
        self.nodes.forget(&self.access.prefix).await?;
        Ok(Results {
            backend: self.nodes.backend(),
            history: self.record.history(),
            audit: self.ledger.audit(&self.controls.were_paused())?,
            resource: LEDGER.to_owned(),
            residue: self.residue,
            nodes: self.access.names,
            faults: self.nodes.conditions().faults(),
        })
    }
}

async fn until_voting(redlock: &Redlock, count: usize) -> Result<()> {
    let until = Instant::now() + VOTE_WITHIN;
    loop {
        let standings = redlock.nodes();
        let voting =
            standings.iter().filter(|(_, standing)| matches!(standing, NodeStatus::Voting));
        if voting.count() >= count {
            return Ok(());
        }
        if Instant::now() > until {
            return Err(
                format!("no {count} nodes vote within {VOTE_WITHIN:?}: {standings:?}").into()
            );
        }
        sleep(LOOK_EVERY).await;
    }
}
