//! Tests that a held lock survives an outage of a majority for as long as `docs/reference.md`
//! states: six seconds with a TTL of ten seconds.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quorlock::{Error, Event, Guard, Redlock};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use quorlock_testkit::proxy::Direction;
use quorlock_testkit::scaled;
use tokio::time::{sleep, timeout};

use crate::support::embedded::PausedClock;
use crate::support::{Events, MAX_TTL, MS, pipes};

const TTL: Duration = Duration::from_secs(10);
const OUTAGE: Duration = Duration::from_secs(6);

/// A way for a node to be unavailable without losing its keys.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Frozen,
    Partitioned,
    RepliesLost,
    Restarted,
    Loading,
}

/// Three nodes and a connected handle.
struct Fixture {
    nodes: Vec<EmbeddedNode>,
    net: PipeNet,
    redlock: Redlock,
    events: Events,
}

impl Fixture {
    async fn new(can_track: bool) -> Self {
        let ((nodes, net, builder), events) = (pipes(3), Events::default());
        if !can_track {
            nodes.iter().for_each(EmbeddedNode::refuse_tracking);
        }
        let clock = Arc::new(PausedClock(tokio::time::Instant::now(), SystemTime::now()));
        let redlock = builder
            .clock(clock)
            .ttl(TTL)
            .observer(events.clone())
            .build()
            .expect("the settings should be valid");
        redlock.connect().await.expect("all nodes should be healthy");
        Self { nodes, net, redlock, events }
    }

    fn begin(&self, index: usize, fault: Fault) {
        let node = &self.nodes[index];
        match fault {
            Fault::Frozen => node.pause(),
            Fault::Partitioned => self.net.partition(&node.name()),
            Fault::RepliesLost => self.net.partition_oneway(&node.name(), Direction::Replies),
            Fault::Restarted => node.crash_intact(),
            Fault::Loading => node.fail_with(Some("LOADING the dataset".to_owned())),
        }
    }

    fn end(&self, index: usize) {
        let node = &self.nodes[index];
        node.resume();
        node.restart().expect("restarting a pipe node should not fail");
        node.fail_with(None);
        self.net.repair(&node.name());
    }

    /// Makes nodes 0 and 1 unavailable for `length`.
    async fn outage(&self, fault: Fault, length: Duration) {
        (0..2).for_each(|index| self.begin(index, fault));
        sleep(length).await;
        (0..2).for_each(|index| self.end(index));
    }
}

async fn survives(guard: &Guard) -> bool {
    timeout(TTL, guard.lost()).await.is_err()
}

#[tokio::test(start_paused = true)]
async fn a_lock_survives_six_seconds_of_every_fault_at_every_phase() {
    use Fault::{Frozen, Loading, Partitioned, RepliesLost, Restarted};
    for fault in [Frozen, Partitioned, RepliesLost, Restarted, Loading] {
        // The first renewal is due between 3,000 and 3,333 ms.
        let phases = [10, 1_500, 2_900, 3_000, 3_100, 3_200, 3_300, 3_400, 5_000, 6_200];
        for phase in phases.into_iter().step_by(scaled(3, 1)) {
            let fixture = Fixture::new(true).await;
            let guard = fixture.redlock.lock("a").await.unwrap();
            sleep(phase * MS).await;
            fixture.outage(fault, OUTAGE).await;
            assert!(survives(&guard).await, "the lock was lost: {fault:?} starting at {phase} ms");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_granted_after_the_verdict_keeps_the_lock_alive_after_a_restart() {
    let fixture = Fixture::new(true).await;
    fixture.net.relay("node-0").slow(5 * MS);
    let guard = fixture.redlock.lock("a").hold_at_least(3 * TTL).await.unwrap();
    sleep(2_900 * MS).await;
    fixture.nodes[2].crash();
    fixture.outage(Fault::Restarted, 5_000 * MS).await;
    assert!(survives(&guard).await);
}

#[tokio::test(start_paused = true)]
async fn a_lease_with_hold_at_least_can_be_resumed_in_its_last_third() {
    for can_track in [true, false] {
        let fixture = Fixture::new(can_track).await;
        let guard = fixture.redlock.lock("a").hold_at_least(3 * TTL).await.unwrap();
        let lease = guard.into_lease().unwrap();
        sleep(TTL * 9 / 10).await;
        assert!(survives(&fixture.redlock.resume_lease(&lease).await.unwrap()).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_can_be_resumed_after_an_earlier_attempt_timed_out() {
    for can_track in [true, false] {
        let fixture = Fixture::new(can_track).await;
        let lease = fixture.redlock.lock("a").await.unwrap().into_lease().unwrap();
        sleep(TTL / 2).await;
        let outage = fixture.outage(Fault::RepliesLost, TTL / 3);
        let ((), failed) = tokio::join!(biased; outage, fixture.redlock.resume_lease(&lease));
        assert!(matches!(failed, Err(Error::NoQuorum { .. })), "{failed:?}");
        sleep(200 * MS).await;
        assert!(survives(&fixture.redlock.resume_lease(&lease).await.unwrap()).await);
    }
}

/// The test's own `SET` simulates a delayed request that recreates the key after a flush.
#[tokio::test(start_paused = true)]
async fn g1_a_late_key_on_a_node_that_lost_its_data_does_not_count_toward_resuming_a_lease() {
    for can_track in [true, false] {
        let fixture = Fixture::new(can_track).await;
        let lease = fixture.redlock.lock("a").await.unwrap().into_lease().unwrap();
        sleep(TTL * 8 / 10).await;
        let value = fixture.nodes[0].run(&["GET", "a"]).text().unwrap().to_owned();
        fixture.nodes[0].wipe();
        fixture.nodes[0].run(&["SET", "a", &value, "PX", "10000"]);
        fixture.begin(1, Fault::Partitioned);
        let error = fixture.redlock.resume_lease(&lease).await.unwrap_err();
        assert!(error.to_string().contains("set too late"), "{error}");
    }
}

/// The test's own `SET` simulates a backup from before the node's last quarantine.
#[tokio::test(start_paused = true)]
async fn g1_an_old_key_on_a_node_that_lost_its_data_counts_only_if_it_cannot_outlast_max_ttl() {
    for (hold, counts) in [(MAX_TTL / 2, true), (2 * MAX_TTL, false)] {
        let fixture = Fixture::new(true).await;
        let guard = fixture.redlock.lock("a").hold_at_least(hold).await.unwrap();
        let lease = guard.into_lease().unwrap();
        sleep(TTL * 8 / 10).await;
        let value = fixture.nodes[0].run(&["GET", "a"]).text().unwrap().to_owned();
        fixture.nodes[0].wipe();
        fixture.nodes[0].run(&["SET", "a", &value, "PX", "2000"]);
        fixture.begin(1, Fault::Partitioned);
        assert_eq!(fixture.redlock.resume_lease(&lease).await.is_ok(), counts, "{hold:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_downgraded_lock_survives_a_restart_of_a_majority() {
    let fixture = Fixture::new(true).await;
    let guard = fixture.redlock.lock("a").hold_at_least(3 * TTL).await.unwrap();
    sleep(2_900 * MS).await;
    let outage = fixture.outage(Fault::Restarted, 5_000 * MS);
    let ((), reading) = tokio::join!(biased; outage, guard.downgrade());
    assert!(timeout(TTL, reading.unwrap().lost()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn g7_connection_attempts_are_frequent_only_while_a_renewal_fails() {
    let fixture = Fixture::new(true).await;
    let relay = fixture.net.relay("node-0");
    let guard = fixture.redlock.lock("a").await.unwrap();
    let most_attempts = async |seconds: u32| {
        let mut most = 0;
        for _ in 0..seconds * 20 {
            sleep(50 * MS).await;
            most = most.max(relay.connections());
        }
        most
    };
    fixture.begin(0, Fault::Frozen);
    assert_eq!(most_attempts(20).await, 3, "the silent connection and two attempts");
    fixture.begin(1, Fault::Frozen);
    assert_eq!(most_attempts(13).await, 9, "the silent connection and eight attempts");
    assert!(!guard.is_valid());
    sleep(3_000 * MS).await;
    assert_eq!(most_attempts(10).await, 2, "attempts should be rare once the lock is lost");
    assert_eq!(fixture.events.count(|event| matches!(event, Event::NodeDown { .. })), 2);
}

#[tokio::test(start_paused = true)]
async fn frequent_connection_attempts_do_not_starve_a_slow_handshake() {
    let fixture = Fixture::new(true).await;
    let guard = fixture.redlock.lock("a").await.unwrap();
    sleep(2_900 * MS).await;
    (0..2).for_each(|index| fixture.begin(index, Fault::Restarted));
    sleep(2_000 * MS).await;
    for node in &fixture.nodes[..2] {
        // A round trip takes 300 ms, and a handshake needs several.
        fixture.net.relay(&node.name()).slow(150 * MS);
        node.restart().unwrap();
    }
    assert!(survives(&guard).await);
}
