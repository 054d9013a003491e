//! Owns the state that the steps act on: the nodes, the workers and the recorded history.

use std::{sync::Arc, time::Duration};

use quorlock::{NodeStatus, Redlock};
use quorlock_testkit::{
    HostClock,
    checker::{Hold, Residue, Window, holds, longest_unavailability},
    history::{History, Recording},
};
use tokio::time::{Instant, sleep};

use crate::{
    Result,
    client::Client,
    controls::Controls,
    ledger::{Audit, Ledger},
    live::View,
    nodes::{Fault, NodeAccess, Nodes, POLL_INTERVAL},
    options::{Compared, Options, TTL, is_svg},
    record::{Probe, Record},
    screen::Screen,
    workers::{Assignment, Pace, Workers},
};

/// The timeout for the demo's own pending releases at shutdown.
const CLOSE_WITHIN: Duration = Duration::from_secs(1);
/// How long keys may remain after the last release. This is much shorter than the TTL, so that
/// expiry cannot hide a leaked key.
const KEYS_GONE_WITHIN: Duration = Duration::from_millis(500);
/// How long restarted nodes may take to vote again. This covers reconnecting and a quarantine of
/// one TTL.
const VOTE_WITHIN: Duration = TTL.saturating_mul(3);
/// The name of the lock that the workers compete for.
pub(crate) const LEDGER: &str = "ledger";

/// A step's position in the script, its start time and its planned duration.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slot {
    /// The number of the step, starting at 1.
    pub(crate) number: usize,
    pub(crate) since: Duration,
    pub(crate) length: Duration,
}

impl Slot {
    /// Returns the name of a client that exists only in this step, such as `step 4 client`.
    pub(crate) fn name(self, role: &str) -> String {
        format!("step {} {role}", self.number)
    }
}

/// A running demo.
#[derive(Debug)]
pub(crate) struct Demo {
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) controls: Controls,
    pub(crate) clock: HostClock,
    pub(crate) record: Record,
    /// The history of the single-server comparison, if it was requested.
    pub(crate) compared: Option<Record>,
    pub(crate) probe: Probe,
    workers: Workers,
    pub(crate) screen: Screen,
    pub(crate) length: Duration,
    pub(crate) access: NodeAccess,
    redlock: Redlock,
    /// Adds the guards of the steps' own clients to `record`.
    recording: Recording,
    ledger: Ledger,
    residue: Vec<Residue>,
}

/// The data collected during a run.
#[derive(Debug)]
pub(crate) struct Results {
    pub(crate) backend: String,
    pub(crate) history: History,
    pub(crate) audit: Audit,
    pub(crate) residue: Vec<Residue>,
    /// The name of the lock that protects the ledger.
    pub(crate) resource: String,
    /// The names of the nodes.
    pub(crate) nodes: Vec<String>,
    pub(crate) faults: Vec<Fault>,
}

impl Demo {
    /// Connects to the nodes, and then starts the workers, the latency probe and the display.
    pub(crate) async fn start(
        nodes: Arc<Nodes>,
        options: &Options,
        clock: HostClock,
    ) -> Result<Self> {
        let mut screen = Screen::new(options);
        let access = nodes.access();
        let redlock = access.handle("demo")?;
        nodes.bootstrap(&access, TTL).await?;
        redlock.connect().await?;
        wait_until_voting(&redlock, nodes.count()).await?;
        let (mut ledger, record) = (Ledger::new()?, Record::default());
        let work = Assignment {
            name: String::new(),
            resource: LEDGER.to_owned(),
            ledger: ledger.path(),
            access: access.clone(),
            pace: if options.report.as_deref().is_some_and(is_svg) {
                Pace::visible(options.workers)
            } else {
                Pace::FAST
            },
        };
        let workers = Workers::start(options.workers.into(), &work, clock, &record).await?;
        ledger.unlink();
        let probe = Probe::start(redlock.clone(), "probe".to_owned(), clock);
        screen.print_line(&format!("using {} nodes ({})", nodes.count(), nodes.backend()));
        for line in nodes.addresses() {
            screen.print_line(&format!("  {line}"));
        }
        let controls = Controls::new(Arc::clone(&nodes), workers.processes());
        let compared = (options.compare == Some(Compared::Single)).then(Record::default);
        screen.watch(View {
            nodes: Arc::clone(&nodes),
            redlock: redlock.clone(),
            resource: LEDGER,
            key: access.key(LEDGER),
            workers: workers.names(),
            record: record.clone(),
            compared: compared.clone(),
            clock,
            controls: controls.clone(),
        });
        let sink = record.clone();
        let recording = Recording::with_sink(clock, move |event| sink.push(event));
        let (length, residue) = (Duration::from_secs(options.seconds), Vec::new());
        #[rustfmt::skip]
        let demo = Self { nodes, controls, clock, record, compared, probe, workers, screen, length, access, redlock, recording, ledger, residue };
        Ok(demo)
    }

    /// Creates a client that shares the demo's handle. `name` must be unique.
    pub(crate) fn client(&self, name: &str) -> Client {
        self.client_on(name, self.redlock.clone())
    }

    /// Creates a client that uses the given handle. `name` must be unique.
    pub(crate) fn client_on(&self, name: &str, redlock: Redlock) -> Client {
        Client { name: name.to_owned(), redlock, recording: self.recording.clone() }
    }

    /// Returns the leases on the ledger so far, ordered by start time.
    pub(crate) fn holds(&self) -> Vec<Hold> {
        let mut holds = holds(&self.record.history());
        holds.retain(|hold| hold.resource == LEDGER);
        holds
    }

    /// Waits until at least `count` nodes vote on new locks. Fails after [`VOTE_WITHIN`].
    pub(crate) async fn wait_until_voting(&self, count: usize) -> Result<()> {
        wait_until_voting(&self.redlock, count).await
    }

    /// Returns the longest interval since `from` in which no client held the ledger's lock.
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

    /// Waits for the next acquisition of the ledger's lock, and returns how long that took. Fails
    /// after `within`.
    pub(crate) async fn wait_until_acquired(&self, within: Duration) -> Result<Duration> {
        let begun = self.clock.now();
        let until = Instant::now() + within;
        while Instant::now() < until {
            if let Some(hold) = self.holds().last().filter(|hold| hold.from > begun) {
                return Ok(hold.from - begun);
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(format!("no worker acquired the lock within {within:?}").into())
    }

    /// Stops the workers and the probe, releases all locks, and returns the keys left on the nodes.
    pub(crate) async fn close(&mut self) -> Result<&[Residue]> {
        self.controls.resume_workers();
        // The user may have left a node down.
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
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Restores all nodes, stops whatever is still running, and returns the collected data.
    ///
    /// Everything that the demo started is shut down even if this returns an error.
    pub(crate) async fn finish(mut self) -> Result<Results> {
        self.screen.clear();
        if let Some(left) = self.nodes.pause_left() {
            eprintln!(
                "failover-demo: waiting {:.0} s for CLIENT PAUSE to expire, because a frozen node \
                 cannot be resumed early; the demo will then remove its keys",
                left.as_secs_f64().ceil()
            );
        }
        self.controls.resume_workers();
        let healed = self.nodes.heal().await;
        let stopped = self.workers.stop().await;
        self.probe.stop().await;
        // A release that stays pending does no harm, because the demo removes its keys anyway.
        self.redlock.close(CLOSE_WITHIN).await.ok();
        healed?;
        stopped?;
        Ok(Results {
            backend: self.nodes.backend(),
            history: self.record.history(),
            audit: self.ledger.audit(&self.controls.ever_paused())?,
            resource: LEDGER.to_owned(),
            residue: self.residue,
            nodes: self.access.names,
            faults: self.nodes.conditions().faults(),
        })
    }
}

async fn wait_until_voting(redlock: &Redlock, count: usize) -> Result<()> {
    let until = Instant::now() + VOTE_WITHIN;
    loop {
        let statuses = redlock.nodes();
        let voting = statuses.iter().filter(|(_, status)| matches!(status, NodeStatus::Voting));
        if voting.count() >= count {
            return Ok(());
        }
        if Instant::now() > until {
            return Err(format!(
                "fewer than {count} nodes are voting after {VOTE_WITHIN:?}: {statuses:?}"
            )
            .into());
        }
        sleep(POLL_INTERVAL).await;
    }
}
