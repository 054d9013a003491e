//! Takes the locks of a group episode, and checks their exclusion, their tokens and their timing.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::future::select_all;
use quorlock::{Fenced, Guard, Redlock};
use tokio::time::{sleep, timeout};

use super::events::Stage;
use super::{PAUSE, RECOVERY, Report, TTL};
use crate::embedded::{EmbeddedNode, PipeNet};
use crate::proxy::Relay;
use crate::simulation::jitter::Jitter;
use crate::simulation::plan::Dice;
use crate::simulation::process::{Process, WallClock};

/// A hold or a wait that outlasts every episode.
const FOREVER: Duration = Duration::from_hours(1);

/// The handles of an episode.
pub(super) struct Clients<'a> {
    /// The handles that wait for the quarantine. The last one only probes, so it is mostly idle.
    strict: [Redlock; 4],
    /// The handle with `quarantine=off`, which uses its own lock name.
    waiving: Redlock,
    process: Process,
    max_ttl: Duration,
    report: &'a Report,
    /// The guard that was last acquired for each name, until its holder drops it.
    guards: RefCell<BTreeMap<&'static str, Rc<Fenced<Guard>>>>,
    tokens: RefCell<BTreeMap<&'static str, u64>>,
}

impl<'a> Clients<'a> {
    pub(super) fn new(
        stage: &Stage,
        max_ttl: Duration,
        jitter: Jitter,
        report: &'a Report,
        dice: &mut Dice,
    ) -> Self {
        let process = Process::new(WallClock::accurate());
        let mut handle = |query: &str| {
            let servers = || stage.sentinels.servers.iter().chain(&stage.independent);
            let net = PipeNet::new(servers().cloned());
            let to_sentinels = Relay::new();
            let to_servers = servers().map(|server| net.relay(&server.name()));
            for relay in to_servers.chain([to_sentinels.clone()]) {
                relay.slow(dice.millis(0, 10));
            }
            let seed = dice.number();
            jitter.apply(&to_sentinels, &format!("{seed} to the sentinels"));
            for host in servers().map(EmbeddedNode::name) {
                jitter.apply(&net.relay(&host), &format!("{seed} to {host}"));
            }
            let builder = Redlock::builder(stage.urls().into_iter().map(|url| url + query))
                .connector(stage.sentinels.connector(net, to_sentinels))
                .spawner(Arc::new(process.clone()))
                .clock(Arc::new(process.clone()))
                .ttl(TTL)
                .max_ttl(max_ttl)
                .seed(seed);
            builder.build().expect("the episode's client settings are valid")
        };
        let strict = [(); 4].map(|()| handle(""));
        let waiving = handle("?quarantine=off");
        let (guards, tokens) = Default::default();
        Self { strict, waiving, process, max_ttl, report, guards, tokens }
    }

    /// Lets two clients compete for a lock that is never released, and two for a busy one.
    pub(super) async fn work(&self, mut dice: Dice) -> ! {
        let [first, second, third, _] = &self.strict;
        let busy = dice.millis(500, 8_000);
        let tasks = [
            self.hold_repeatedly(first, "kept", FOREVER),
            self.hold_repeatedly(second, "kept", FOREVER),
            self.hold_repeatedly(second, "busy", busy),
            self.hold_repeatedly(third, "busy", busy),
        ];
        select_all(tasks.map(Box::pin)).await.0
    }

    async fn hold_repeatedly(&self, redlock: &Redlock, name: &'static str, hold: Duration) -> ! {
        loop {
            let guard = match redlock.lock(name).wait_for(FOREVER).fenced().await {
                Ok(guard) => Rc::new(guard),
                Err(error) => {
                    self.report.fail("call gave up", &error.to_string());
                    sleep(FOREVER).await;
                    continue;
                }
            };
            self.check_acquisition(name, &guard);
            if timeout(hold, guard.lost()).await.is_ok() && name == "kept" {
                self.report.note_loss();
            }
            self.guards.borrow_mut().retain(|_, other| !Rc::ptr_eq(other, &guard));
        }
    }

    fn check_acquisition(&self, name: &'static str, guard: &Rc<Fenced<Guard>>) {
        let previous = self.guards.borrow_mut().insert(name, Rc::clone(guard));
        if previous.is_some_and(|previous| previous.is_valid()) {
            self.report.fail("two holders", &format!("`{name}` was acquired while it was held"));
        }
        let token = guard.fencing_token().get();
        if let Some(previous) = self.tokens.borrow_mut().insert(name, token)
            && previous >= token
        {
            let text = format!("`{name}` got the token {token} after {previous}");
            self.report.fail("fencing tokens out of order", &text);
        }
    }

    /// Checks that an idle client acquires a free lock once a whole quarantine has passed.
    pub(super) async fn expect_lock_after_quarantine(&self) {
        let [.., idle] = &self.strict;
        self.expect_lock(idle, "probe", self.max_ttl + PAUSE + RECOVERY).await;
    }

    /// Checks that the client with `quarantine=off` acquires a free lock soon.
    pub(super) async fn expect_lock_without_quarantine(&self) {
        self.expect_lock(&self.waiving, "own", RECOVERY).await;
    }

    async fn expect_lock(&self, redlock: &Redlock, prefix: &str, limit: Duration) {
        // A failover can lose the release of an earlier probe, so each has its own name.
        let name = format!("{prefix} {:?}", self.report.begun.elapsed());
        if let Err(error) = redlock.lock(name).wait_for(limit).await {
            self.report.fail("free lock not taken", &format!("after {limit:?}, {error}"));
        }
    }

    pub(super) fn panics(&self) -> Vec<String> {
        self.process.panics()
    }
}
