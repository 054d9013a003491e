//! Runs the code of `docs/migration.md` alongside the hand-written lock that it replaces.
//!
//! In each situation, the new code must do as well, or the page must state the difference.

use std::future::pending;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use quorlock::{Builder, Error, Redlock};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use redis::aio::{ConnectionLike, MultiplexedConnection};
use redis::{AsyncConnectionConfig, RedisResult, Value};
use tokio::time::{Instant, sleep};

use self::Situation::{
    CrashedHolder, EmptyRestart, HungHolder, LongStall, NewServer, Overrun, Restart, Stall,
};
use crate::support::{MINUTE, MS};

const PAGE: &str = include_str!("../../../docs/migration.md");
const SECOND: Duration = Duration::from_secs(1);
/// One TTL that the page keeps, and one that it shortens.
const OLD_TTLS: [Duration; 2] = [Duration::from_secs(20), Duration::from_secs(100)];
/// How often a client that wants the lock tries again.
const POLL: Duration = SECOND;

async fn sync_by_hand(
    redis: &mut impl ConnectionLike,
    value: &str,
    ttl: Duration,
    work: impl Future<Output = ()>,
) -> RedisResult<bool> {
    let mut set = redis::cmd("SET");
    set.arg("sync").arg(value).arg("NX").arg("PX").arg(ttl.as_millis() as u64);
    if !set.query_async::<bool>(redis).await? {
        return Ok(false);
    }
    work.await;
    let release = "if redis.call('GET', KEYS[1]) == ARGV[1] then redis.call('DEL', KEYS[1]) end";
    redis::cmd("EVAL").arg(release).arg(1).arg("sync").arg(value).exec_async(redis).await?;
    Ok(true)
}

async fn sync(
    redlock: &Redlock,
    old_ttl: Duration,
    work: impl Future<Output = ()>,
) -> Result<bool, Error> {
    let ttl = old_ttl.min(Duration::from_secs(40));
    let output = redlock.try_lock("sync").ttl(ttl).run(work).await?;
    Ok(output.is_some())
}

#[test]
fn the_two_functions_above_are_the_listings_of_the_page() {
    let this_file = include_str!("migration_page.rs");
    let listings: Vec<_> = PAGE.split("```rust\n").skip(1).collect();
    assert_eq!(listings.len(), 2);
    for listing in listings {
        let function = &listing[listing.find("async fn").unwrap()..listing.find("```").unwrap()];
        assert!(this_file.contains(function), "{function}");
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Situation {
    /// The work outlasts the old TTL.
    Overrun,
    CrashedHolder,
    HungHolder,
    /// The server stalls for as long as the page promises that a lock survives.
    Stall,
    LongStall,
    NewServer,
    Restart,
    EmptyRestart,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Lock {
    ByHand,
    Page,
    /// The page's code with `?quarantine=off`.
    QuarantineOff,
    /// The page's code with a `max_hold` of the old TTL.
    MaxHold,
    /// Earlier advice, which cancels work that outlasts the old TTL.
    WithoutAutoRenew,
    /// Earlier advice, which loses a long lock in a short outage.
    MaxHoldWithDefaultTtl,
}

/// A process that uses a lock, on its own network.
#[derive(Clone)]
struct Client {
    lock: Lock,
    old_ttl: Duration,
    net: PipeNet,
    redlock: Redlock,
}

impl Client {
    fn new(lock: Lock, old_ttl: Duration, node: &EmbeddedNode) -> Self {
        let net = PipeNet::new([node.clone()]);
        let query = if lock == Lock::QuarantineOff { "?quarantine=off" } else { "" };
        let mut builder = net.attach(Redlock::builder([node.url() + query]));
        if lock == Lock::MaxHold {
            builder = builder.max_hold(old_ttl);
        }
        Self { lock, old_ttl, net, redlock: builder.build().expect("the settings are valid") }
    }

    async fn try_once(&self, value: &str, work: impl Future<Output = ()>) {
        let request = self.redlock.try_lock("sync");
        let old_ttl = self.old_ttl;
        match self.lock {
            Lock::ByHand => {
                drop(sync_by_hand(&mut Reconnecting(self.net.clone()), value, old_ttl, work).await);
            }
            Lock::Page | Lock::QuarantineOff | Lock::MaxHold => {
                drop(sync(&self.redlock, old_ttl, work).await);
            }
            Lock::WithoutAutoRenew => {
                drop(request.ttl(old_ttl.min(MINUTE)).without_auto_renew().run(work).await);
            }
            Lock::MaxHoldWithDefaultTtl => drop(request.max_hold(old_ttl).run(work).await),
        }
    }

    /// Keeps trying until the work has started, and records when it starts and finishes.
    async fn run(self, value: &'static str, length: Option<Duration>, times: Arc<Times>) {
        while times.started.get().is_none() {
            let work = async {
                times.started.get_or_init(Instant::now);
                match length {
                    Some(length) => sleep(length).await,
                    None => pending().await,
                }
                times.finished.get_or_init(Instant::now);
            };
            self.try_once(value, work).await;
            if times.started.get().is_none() {
                sleep(POLL).await;
            }
        }
        times.ended.get_or_init(Instant::now);
    }
}

#[derive(Default)]
struct Times {
    started: OnceLock<Instant>,
    finished: OnceLock<Instant>,
    /// When the call returned, whether or not its work had finished.
    ended: OnceLock<Instant>,
}

/// Opens a connection for each command, so that the hand-written lock recovers as soon as it can.
struct Reconnecting(PipeNet);

impl Reconnecting {
    async fn connect(&self) -> RedisResult<MultiplexedConnection> {
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let pipe = self.0.connect("node")?;
        let (connection, driver) =
            MultiplexedConnection::new_with_config(&Default::default(), pipe, config).await?;
        tokio::spawn(driver);
        Ok(connection)
    }
}

impl ConnectionLike for Reconnecting {
    fn req_packed_command<'a>(
        &'a mut self,
        command: &'a redis::Cmd,
    ) -> BoxFuture<'a, RedisResult<Value>> {
        async { self.connect().await?.req_packed_command(command).await }.boxed()
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        pipeline: &'a redis::Pipeline,
        offset: usize,
        count: usize,
    ) -> BoxFuture<'a, RedisResult<Vec<Value>>> {
        async move { self.connect().await?.req_packed_commands(pipeline, offset, count).await }
            .boxed()
    }

    fn get_db(&self) -> i64 {
        0
    }
}

/// What a situation costs the users of a lock.
#[derive(Debug)]
struct Cost {
    is_unfinished: bool,
    has_overlap: bool,
    /// The time in which no work ran, before the holder's start and before its rival's.
    idle: Duration,
}

impl Cost {
    fn is_worse_than(&self, other: &Self) -> bool {
        self.is_unfinished && !other.is_unfinished
            || self.has_overlap && !other.has_overlap
            || self.idle > other.idle + 2 * POLL
    }
}

/// Lets one client work through `situation`, while a rival polls for the lock.
async fn cost(lock: Lock, old_ttl: Duration, situation: Situation) -> Cost {
    let node = EmbeddedNode::pipe("node");
    node.has_run_for(60 * MINUTE);
    if situation == NewServer {
        node.bounce().expect("the node restarts");
    }
    let length = match situation {
        Overrun => Some(old_ttl + 5 * SECOND),
        CrashedHolder | HungHolder => None,
        Stall | LongStall => Some(old_ttl - SECOND),
        NewServer | Restart | EmptyRestart => Some(15 * SECOND),
    };
    let [holder, rival]: [Arc<Times>; 2] = Default::default();
    let client = Client::new(lock, old_ttl, &node);
    let begun = Instant::now();
    let holding = tokio::spawn(client.clone().run("holder", length, Arc::clone(&holder)));
    while holder.started.get().is_none() {
        sleep(100 * MS).await;
    }
    let started = Instant::now();
    let competing = Client::new(lock, old_ttl, &node).run("rival", None, Arc::clone(&rival));
    let competing = tokio::spawn(competing);
    sleep(SECOND / 2).await;
    inject(situation, &node, &client).await;

    let give_up_at = started + 2 * old_ttl + MINUTE;
    let is_over =
        || rival.started.get().is_some() && (length.is_none() || holder.ended.get().is_some());
    while !is_over() && Instant::now() < give_up_at {
        sleep(POLL).await;
    }
    holding.abort();
    competing.abort();
    let stopped = holder.finished.get().or_else(|| holder.ended.get());
    // Work that has crashed or hangs does nothing useful, and cannot overlap.
    let stopped = stopped.filter(|_| length.is_some()).copied().unwrap_or(started);
    let rival_started = rival.started.get().copied().unwrap_or(give_up_at);
    Cost {
        is_unfinished: holder.finished.get().is_none(),
        has_overlap: rival_started < stopped,
        idle: (started - begun) + rival_started.saturating_duration_since(stopped),
    }
}

async fn inject(situation: Situation, node: &EmbeddedNode, holder: &Client) {
    let ttl = holder.old_ttl.min(40 * SECOND);
    match situation {
        Overrun | HungHolder | NewServer => {}
        CrashedHolder => holder.net.partition("node"),
        Stall | LongStall => {
            node.pause();
            sleep(if situation == Stall { ttl * 6 / 10 } else { ttl + SECOND }).await;
            node.resume();
        }
        Restart | EmptyRestart => {
            if situation == Restart {
                node.crash_intact();
            } else {
                node.crash();
            }
            sleep(2 * SECOND).await;
            node.restart().expect("the node restarts");
        }
    }
}

async fn is_ever_worse(lock: Lock, situation: Situation) -> bool {
    let mut is_worse = false;
    for old_ttl in OLD_TTLS {
        let by_hand = cost(Lock::ByHand, old_ttl, situation).await;
        let ours = cost(lock, old_ttl, situation).await;
        println!("{lock:?}, {situation:?}, {old_ttl:?}: {ours:?} against {by_hand:?}");
        is_worse |= ours.is_worse_than(&by_hand);
    }
    is_worse
}

#[tokio::test(start_paused = true)]
async fn the_pages_code_does_as_well_as_the_old_lock_or_the_page_states_the_difference() {
    let hangs = Some("It keeps the lock, unless you set `max_hold`.");
    let stalls = Some("`run` cancels the work after [a long outage]");
    let pauses = Some("New locks wait for the pause that you chose.");
    let forgets = Some("`run` cancels the work, even with `?quarantine=off`.");
    for (lock, situation, difference) in [
        (Lock::Page, Overrun, None),
        (Lock::Page, CrashedHolder, None),
        (Lock::Page, HungHolder, hangs),
        (Lock::MaxHold, HungHolder, None),
        (Lock::MaxHold, Overrun, Some("**both cancel the work of `run`**")),
        (Lock::Page, Stall, None),
        (Lock::Page, LongStall, stalls),
        (Lock::Page, NewServer, pauses),
        (Lock::QuarantineOff, NewServer, None),
        (Lock::Page, Restart, pauses),
        (Lock::QuarantineOff, Restart, None),
        (Lock::Page, EmptyRestart, forgets),
        (Lock::QuarantineOff, EmptyRestart, forgets),
    ] {
        let is_worse = is_ever_worse(lock, situation).await;
        assert_eq!(is_worse, difference.is_some(), "{lock:?}, {situation:?}");
        assert!(PAGE.contains(difference.unwrap_or_default()), "{difference:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_comparison_rejects_both_earlier_pieces_of_advice() {
    assert!(is_ever_worse(Lock::WithoutAutoRenew, Overrun).await);
    assert!(is_ever_worse(Lock::MaxHoldWithDefaultTtl, Stall).await);
}

#[tokio::test(start_paused = true)]
async fn each_choice_has_the_pause_after_a_restart_that_the_page_states() {
    type Setting = fn(Builder) -> Builder;
    let choices: [(&str, usize, &str, Setting, u32); 5] = [
        ("| The default | 60 seconds |", 1, "", |it| it, 60),
        ("`.max_ttl(ttl).ttl(ttl)`", 1, "", |it| it.max_ttl(5 * SECOND).ttl(5 * SECOND), 5),
        ("`?quarantine=off` in the URL | Up to a second", 1, "?quarantine=off", |it| it, 0),
        ("on the builder | Up to a second", 1, "", Builder::durable_nodes, 0),
        ("| None, if they restart one at a time |", 3, "", |it| it, 0),
    ];
    for (text, size, query, setting, seconds) in choices {
        assert!(PAGE.contains(text), "{text}");
        let nodes: Vec<_> = (0..size).map(|it| EmbeddedNode::pipe(format!("node-{it}"))).collect();
        nodes.iter().for_each(|node| node.has_run_for(60 * MINUTE));
        let builder = Redlock::builder(nodes.iter().map(|node| node.url() + query));
        let redlock = setting(PipeNet::new(nodes.clone()).attach(builder)).build().unwrap();
        drop(redlock.lock("sync").await.unwrap());
        nodes[0].crash_intact();
        sleep(2 * SECOND).await;
        nodes[0].restart().unwrap();
        let restarted_at = Instant::now();
        while !matches!(redlock.try_lock("next").await, Ok(Some(_))) {
            sleep(100 * MS).await;
        }
        let expected = seconds * SECOND..=seconds * SECOND + 1_200 * MS;
        assert!(expected.contains(&restarted_at.elapsed()), "{text}: {:?}", restarted_at.elapsed());
    }
}
