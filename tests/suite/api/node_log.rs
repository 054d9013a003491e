//! Tests that the log names each node's current problem and its end, in few lines.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorlock::{Redlock, TracingObserver};
use quorlock_testkit::embedded::{EmbeddedNode, Reply};
use tokio::time::sleep;
use tracing::subscriber::DefaultGuard;

use crate::support::{MINUTE, MS, pipes};

const SECOND: Duration = Duration::from_secs(1);
const DISK_FULL: &str = "MISCONF Redis is configured to save RDB snapshots";

#[derive(Clone, Default)]
struct Buffer(Arc<Mutex<Vec<u8>>>);

impl io::Write for Buffer {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).write(text)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A connected handle on three nodes, and its log at the `INFO` level.
struct Fixture {
    nodes: Vec<EmbeddedNode>,
    redlock: Redlock,
    log: Buffer,
    _subscriber: DefaultGuard,
}

impl Fixture {
    async fn new() -> Self {
        let log = Buffer::default();
        let writer = log.clone();
        let format = tracing_subscriber::fmt().without_time().with_writer(move || writer.clone());
        let _subscriber = tracing::subscriber::set_default(format.finish());
        let (nodes, _, builder) = pipes(3);
        let builder = builder.ttl(10 * SECOND).durable_nodes().observer(TracingObserver::new());
        let redlock = builder.build().expect("the settings are valid");
        let fixture = Self { nodes, redlock, log, _subscriber };
        fixture.use_locks(1).await;
        fixture.take_lines();
        fixture
    }

    /// Acquires and releases ten locks a second.
    async fn use_locks(&self, count: usize) {
        for number in 0..count {
            let request = self.redlock.lock(format!("order:{number}"));
            request.run(sleep(50 * MS)).await.expect("a quorum is healthy");
            sleep(50 * MS).await;
        }
    }

    fn take_lines(&self) -> Vec<String> {
        let text = std::mem::take(&mut *self.log.0.lock().unwrap_or_else(PoisonError::into_inner));
        String::from_utf8_lossy(&text).lines().map(str::to_owned).collect()
    }

    /// Asserts that there is one new line for each phrase.
    #[track_caller]
    fn assert_logged(&self, phrases: &[&str]) {
        let lines = self.take_lines();
        let is_match = lines.iter().zip(phrases).all(|(line, phrase)| line.contains(phrase));
        assert!(is_match && lines.len() == phrases.len(), "{phrases:?} in {lines:#?}");
    }

    /// Asserts that there are at most `count` new lines, of which the last contains `phrase`.
    #[track_caller]
    fn assert_ends_with(&self, count: usize, phrase: &str) {
        let lines = self.take_lines();
        let is_match = lines.last().is_some_and(|line| line.contains(phrase));
        assert!(is_match && lines.len() <= count, "{phrase} in {lines:#?}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_reason_is_logged_once_although_a_quorum_hides_it() {
    let fixture = Fixture::new().await;
    for reply in [DISK_FULL, "OOM command not allowed", "NOPERM no", "ERR quota", "ERR other"] {
        fixture.nodes[2].fail_with(Some(reply.to_owned()));
        fixture.use_locks(10).await;
        fixture.assert_logged(&[reply]);
    }
    fixture.nodes[2].fail_with(None);
    fixture.use_locks(10).await;
    fixture.assert_logged(&["INFO quorlock: node recovered node=node-2"]);
}

#[tokio::test(start_paused = true)]
async fn a_new_reason_is_logged_while_a_node_is_down_or_refused() {
    let fixture = Fixture::new().await;
    let node = &fixture.nodes[0];
    node.crash_intact();
    sleep(MINUTE).await;
    fixture.assert_logged(&["node down"]);
    node.restart().unwrap();
    node.pause();
    sleep(MINUTE).await;
    fixture.assert_logged(&["no reply"]);
    node.resume();
    for reply in [DISK_FULL, "OOM command not allowed"] {
        node.fail_with(Some(reply.to_owned()));
        sleep(MINUTE).await;
        fixture.assert_ends_with(3, reply);
    }
}

#[tokio::test(start_paused = true)]
async fn a_problem_that_outlasts_a_reconnect_is_logged_again() {
    let fixture = Fixture::new().await;
    let node = &fixture.nodes[0];
    for _ in 0..2 {
        node.fail_with(Some(DISK_FULL.to_owned()));
        fixture.use_locks(1).await;
        fixture.assert_ends_with(4, DISK_FULL);
        node.fail_with(None);
        node.crash_intact();
        node.restart().unwrap();
        sleep(SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_replies_stay_late_is_logged() {
    let fixture = Fixture::new().await;
    let use_locks = async |delay| {
        fixture.nodes[0].slow(delay);
        for number in 0..10 {
            // These locks have a shorter request timeout than the connection has seen.
            let request = fixture.redlock.lock(number.to_string()).ttl(SECOND);
            request.run(async {}).await.unwrap();
            sleep(SECOND).await;
        }
    };
    use_locks(200 * MS).await;
    fixture.assert_logged(&["no reply within the request timeout"]);
    use_locks(MS).await;
    fixture.assert_logged(&["node recovered"]);
}

#[tokio::test(start_paused = true)]
async fn flapping_refusals_take_few_lines_that_end_with_the_current_state() {
    for (changes, state) in [(100, "node recovered"), (101, DISK_FULL)] {
        let fixture = Fixture::new().await;
        for change in 0..changes {
            fixture.nodes[0].fail_with((change % 2 == 0).then(|| DISK_FULL.to_owned()));
            fixture.use_locks(1).await;
        }
        sleep(6 * SECOND).await;
        fixture.assert_ends_with(6, state);
    }
}

#[tokio::test(start_paused = true)]
async fn a_flapping_connection_is_summarized_once_a_minute() {
    let fixture = Fixture::new().await;
    let flap_for = async |minutes| {
        for _ in 0..6 * minutes {
            fixture.nodes[0].crash_intact();
            sleep(SECOND).await;
            fixture.nodes[0].restart().unwrap();
            sleep(9 * SECOND).await;
        }
    };
    flap_for(2).await;
    fixture.take_lines();
    flap_for(10).await;
    let lines = fixture.take_lines();
    let downs = lines.iter().filter(|line| line.contains("node down")).count();
    assert!((8..=10).contains(&downs) && lines.len() <= 3 * downs, "{lines:#?}");
    sleep(2 * MINUTE).await;
    fixture.take_lines();
    fixture.nodes[0].crash_intact();
    sleep(SECOND).await;
    fixture.assert_logged(&["node down"]);
}

#[tokio::test(start_paused = true)]
async fn the_length_of_the_log_does_not_depend_on_the_number_of_locks() {
    let mut lengths = Vec::new();
    for count in [5, 100] {
        let fixture = Fixture::new().await;
        let mut guards = Vec::new();
        for number in 0..count {
            guards.push(fixture.redlock.lock(format!("held:{number}")).await.unwrap());
        }
        for reply in [Some(DISK_FULL.to_owned()), None] {
            fixture.nodes[0].fail_with(reply.clone());
            fixture.nodes[1].fail_with(reply);
            sleep(5 * SECOND).await;
        }
        fixture.nodes[2].wipe();
        sleep(10 * SECOND).await;
        assert!(guards.iter().all(|guard| guard.is_valid()));
        lengths.push(fixture.take_lines().len());
    }
    assert!(lengths[0] == lengths[1] && lengths[0] <= 15, "{lengths:?}");
}

/// A server that is out of memory behaves like this.
#[tokio::test(start_paused = true)]
async fn renewals_and_releases_do_not_end_a_refusal_of_new_locks() {
    let fixture = Fixture::new().await;
    let guard = fixture.redlock.lock("kept").await.unwrap();
    sleep(MS).await;
    fixture.nodes[0].override_reply("set", Reply::Error("OOM command not allowed".to_owned()));
    fixture.use_locks(50).await;
    guard.release().await.unwrap();
    sleep(SECOND).await;
    fixture.assert_logged(&["OOM"]);
}
