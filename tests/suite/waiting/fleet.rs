//! Tests that a fleet of handles recovers from a stall on servers with a finite capacity.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorlock::seam::overload_polls;
use quorlock::{Error, Guard, Redlock};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use quorlock_testkit::simulation::Dice;
use tokio::time::{Instant, sleep, timeout};

use crate::support::{MAX_TTL, MS, pipes};

const SECOND: Duration = Duration::from_secs(1);
const HOLD: Duration = Duration::from_millis(5);
const LEADER_TTL: Duration = Duration::from_secs(10);

/// A service whose instances share nothing but their servers.
#[derive(Clone, Copy)]
struct Fleet {
    nodes: usize,
    handles: usize,
    /// The time between two calls, which go to random handles for random names.
    interval: Duration,
    names: usize,
    /// How many calls may hold a name concurrently. With more than one, the calls use `any_of`.
    slots: usize,
    ttl: Duration,
    per_command: Duration,
    per_script: Duration,
    stall: Duration,
}

#[derive(Debug, Default)]
struct Tally {
    unfinished: u32,
    failed: u32,
    held: BTreeSet<String>,
    overlaps: u32,
}

type SharedTally = Arc<Mutex<Tally>>;

impl Fleet {
    /// Stalls the servers under steady arrivals. Asserts that the backlog drains `within` that time
    /// after the stall, without a failed call, a lost lock or a second holder.
    async fn assert_recovery(self, within: Duration) {
        let (nodes, ..) = pipes(self.nodes);
        for node in &nodes {
            node.add_native_delete("delex");
            node.limit_capacity(self.per_command, self.per_script);
        }
        let mut handles = Vec::new();
        let mut leaders: Vec<Guard> = Vec::new();
        for number in 0..self.handles {
            let redlock = connect(&nodes, self.ttl).await;
            leaders.push(redlock.lock(format!("leader{number}")).ttl(LEADER_TTL).await.unwrap());
            handles.push(redlock);
        }
        let tally = SharedTally::default();
        let arrivals = tokio::spawn(self.keep_calling(handles, Arc::clone(&tally)));
        let backlog = || self.interval * tally.lock().unwrap().unfinished;

        sleep(2 * SECOND).await;
        assert!(backlog() < 100 * MS, "the servers should keep up before the stall: {tally:?}");
        nodes.iter().for_each(EmbeddedNode::pause);
        sleep(self.stall).await;
        nodes.iter().for_each(EmbeddedNode::resume);
        let resumed = Instant::now();
        while backlog() > 250 * MS {
            assert!(resumed.elapsed() < within, "no recovery: {tally:?}");
            sleep(100 * MS).await;
        }
        arrivals.abort();

        assert!(leaders.iter().all(Guard::is_valid), "a held lock was lost");
        let tally = tally.lock().unwrap();
        assert_eq!((tally.failed, tally.overlaps), (0, 0));
    }

    async fn keep_calling(self, handles: Vec<Redlock>, tally: SharedTally) {
        let mut dice = Dice::new(1, "arrivals");
        let mut ticks = tokio::time::interval(self.interval);
        loop {
            ticks.tick().await;
            let redlock = handles[dice.below(handles.len())].clone();
            let name = format!("name{}", dice.below(self.names));
            let tally = Arc::clone(&tally);
            tally.lock().unwrap().unfinished += 1;
            tokio::spawn(async move {
                let result = call(&redlock, &name, self.slots, &tally).await;
                let mut tally = tally.lock().unwrap();
                tally.unfinished -= 1;
                tally.failed += u32::from(result.is_err());
            });
        }
    }
}

async fn connect(nodes: &[EmbeddedNode], ttl: Duration) -> Redlock {
    let builder = Redlock::builder(nodes.iter().map(EmbeddedNode::url));
    let builder = builder.max_ttl(MAX_TTL).ttl(ttl);
    let redlock = PipeNet::new(nodes.iter().cloned()).attach(builder).build().unwrap();
    redlock.connect().await.unwrap();
    redlock
}

async fn call(
    redlock: &Redlock,
    name: &str,
    slots: usize,
    tally: &SharedTally,
) -> Result<(), Error> {
    let guard = match slots {
        1 => redlock.lock(name).await?,
        _ => redlock.any_of((0..slots).map(|slot| format!("{name}:{slot}"))).await?,
    };
    let name = guard.resources().names().next().unwrap().to_owned();
    let is_alone = tally.lock().unwrap().held.insert(name.clone());
    sleep(HOLD).await;
    let mut tally = tally.lock().unwrap();
    tally.overlaps += u32::from(!is_alone);
    tally.held.remove(&name);
    Ok(())
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(full_scale), ignore = "needs QUORLOCK_SCALE=full")]
async fn the_queues_of_a_fleet_do_not_keep_a_small_server_saturated() {
    let fleet = Fleet {
        nodes: 1,
        handles: 10,
        interval: 5 * MS,
        names: 100,
        slots: 1,
        ttl: 10 * SECOND,
        per_command: Duration::from_micros(60),
        per_script: Duration::from_micros(1_000),
        stall: 3 * SECOND,
    };
    fleet.assert_recovery(8 * SECOND).await;
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(full_scale), ignore = "needs QUORLOCK_SCALE=full")]
async fn the_probes_of_a_fleet_do_not_keep_small_servers_saturated() {
    let fleet = Fleet {
        nodes: 3,
        handles: 16,
        interval: 12 * MS,
        names: usize::MAX,
        slots: 1,
        ttl: 2 * SECOND,
        per_command: Duration::from_micros(100),
        per_script: Duration::from_micros(400),
        stall: 4 * SECOND,
    };
    fleet.assert_recovery(6 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn the_semaphores_of_a_fleet_do_not_keep_a_small_server_saturated() {
    let fleet = Fleet {
        nodes: 1,
        handles: 10,
        interval: 6 * MS,
        names: 40,
        slots: 2,
        ttl: 10 * SECOND,
        per_command: Duration::from_micros(60),
        per_script: Duration::from_micros(1_000),
        stall: 3 * SECOND,
    };
    fleet.assert_recovery(6 * SECOND).await;
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(full_scale), ignore = "needs QUORLOCK_SCALE=full")]
async fn the_polls_of_fenced_locks_behind_long_holds_do_not_sustain_an_overload() {
    let (nodes, ..) = pipes(1);
    nodes[0].limit_capacity(Duration::from_micros(250), Duration::from_micros(2_200));
    let mut dice = Dice::new(1, "starts");
    let mut handles = Vec::new();
    for _ in 0..16 {
        let redlock = connect(&nodes, 10 * SECOND).await;
        // Let the handle measure the round trip of the idle server.
        redlock.lock("first").run(async {}).await.unwrap();
        handles.push(redlock);
    }
    for redlock in &handles {
        for name in 0..9 {
            let redlock = redlock.clone();
            let start = dice.millis(0, 5_000);
            tokio::spawn(async move {
                sleep(start).await;
                while let Ok(_guard) = redlock.lock(format!("name{name}")).fenced().await {
                    sleep(1_200 * MS).await;
                }
            });
        }
    }
    sleep(6 * SECOND).await;
    nodes[0].pause();
    // These calls let each handle measure the stall.
    for (number, redlock) in handles.iter().enumerate() {
        for name in 0..4 {
            tokio::spawn(redlock.lock(format!("free{number}:{name}")).run(async {}));
        }
    }
    sleep(300 * MS).await;
    nodes[0].resume();

    let polls = || handles.iter().map(overload_polls).sum::<u64>();
    let resumed = Instant::now();
    let mut earlier_polls = 0;
    sleep(2 * SECOND).await;
    assert!(polls() > 0, "the stall should start an overload");
    while polls() > earlier_polls {
        assert!(resumed.elapsed() < 20 * SECOND, "the handles are still polling");
        earlier_polls = polls();
        sleep(2 * SECOND).await;
    }
}

/// The queued calls must not make attempts during the stall. The servers would have to execute all
/// of those and their rollbacks afterward, so the next attempts would time out too.
#[tokio::test(start_paused = true)]
async fn g7_small_servers_recover_from_a_brief_stall_although_800_calls_are_queued() {
    let (nodes, ..) = pipes(3);
    for node in &nodes {
        node.add_native_delete("delex");
        node.limit_capacity(Duration::from_micros(250), Duration::from_micros(2_200));
    }
    let bystander = connect(&nodes, 10 * SECOND).await;
    let leader = bystander.lock("leader").await.unwrap();
    let mut handles = Vec::new();
    for _ in 0..8 {
        let redlock = connect(&nodes, 10 * SECOND).await;
        // Let the handle measure the round trip of the idle servers.
        redlock.lock("first").run(async {}).await.unwrap();
        handles.push(redlock);
    }
    let mut dice = Dice::new(1, "starts");
    for redlock in &handles {
        for _ in 0..100 {
            let redlock = redlock.clone();
            let start = dice.millis(0, 500);
            tokio::spawn(async move {
                sleep(start).await;
                while let Ok(_guard) = redlock.lock("popular").await {
                    sleep(100 * MS).await;
                }
            });
        }
    }
    sleep(1_500 * MS).await;
    nodes.iter().for_each(EmbeddedNode::pause);
    sleep(2 * SECOND).await;
    nodes.iter().for_each(EmbeddedNode::resume);

    for number in 0..30 {
        let call = bystander.lock(format!("free{number}")).run(async {});
        let result = timeout(3 * SECOND, call).await;
        assert!(matches!(result, Ok(Ok(()))), "call {number} after the stall: {result:?}");
        sleep(200 * MS).await;
    }
    assert!(leader.is_valid(), "a held lock was lost");
}
