//! Tests which replies to a renewal count as votes, and when a clock anomaly is reported.

use proptest::prelude::*;

use crate::error::NodeError;
use crate::hold::extend::{ExtendFailure, Extended, extend_round, repair};
use crate::observe::{EventSink, Observer};
use crate::quorum::message::Verb;
use crate::runtime::clock::{Clock, SystemClock};
use crate::scripted::{KEPT, Scripted, after, lock_value, nodes, spec};

use super::*;

const MS: Duration = Duration::from_millis(1);

/// Records each reported clock anomaly as the node's name and the missing time.
#[derive(Debug, Default)]
struct Anomalies(Mutex<Vec<(String, Duration)>>);

impl Observer for Anomalies {
    fn observe(&self, event: &Event) {
        if let Event::ClockAnomaly { node, resources, missing } = event {
            assert_eq!(*resources, "a".into());
            lock(&self.0).push((node.to_string(), *missing));
        }
    }
}

/// A set of nodes that have just confirmed a lease.
struct Scene {
    nodes: Arc<Nodes>,
    scripted: Vec<Arc<Scripted>>,
    baselines: Arc<Baselines>,
    anomalies: Arc<Anomalies>,
}

impl Scene {
    fn of(count: usize) -> Self {
        let (mut nodes, scripted) = nodes(count);
        let anomalies = Arc::<Anomalies>::default();
        let observer: Arc<dyn Observer> = Arc::clone(&anomalies) as _;
        Arc::get_mut(&mut nodes).unwrap().events = EventSink::new(observer);
        let acknowledged = spec().validity.deadline(SystemClock.now());
        let baselines = Arc::new(Baselines::new(nodes.all(), acknowledged, spec().validity));
        baselines.snapshot(count, NodeSet::EMPTY);
        Self { nodes, scripted, baselines, anomalies }
    }

    /// Makes these nodes report that their keys have `ms` milliseconds left.
    fn find(&self, which: impl IntoIterator<Item = usize>, ms: u64) {
        for index in which {
            self.scripted[index].plan(Verb::Extend, [after(0, kept(ms))]);
        }
    }

    async fn extend(&self) -> Result<Extended, ExtendFailure> {
        self.extend_before(spec().validity.length()).await
    }

    /// Runs a renewal for a lease whose deadline is `left` from now.
    async fn extend_before(&self, left: Duration) -> Result<Extended, ExtendFailure> {
        let now = SystemClock.now();
        let old = now + left;
        extend_round(&self.nodes, &spec(), &lock_value(), &self.baselines, now, old, NodeSet::EMPTY)
            .await
    }

    fn repair(&self, extended: Extended) {
        repair(&self.nodes, &spec(), &lock_value(), extended);
    }

    fn known(&self) -> Vec<Option<Instant>> {
        self.baselines.snapshot(self.nodes.len(), NodeSet::EMPTY).to_vec()
    }

    fn anomalies(&self) -> Vec<(String, Duration)> {
        std::mem::take(&mut *lock(&self.anomalies.0))
    }
}

fn kept(ms: u64) -> Reply {
    Reply::Kept { found: Duration::from_millis(ms) }
}

async fn pass(ms: u64) {
    tokio::time::advance(Duration::from_millis(ms)).await;
}

fn kinds(errors: &[NodeError]) -> Vec<NodeErrorKind> {
    errors.iter().map(NodeError::kind).collect()
}

#[tokio::test(start_paused = true)]
async fn a_minority_whose_clocks_ran_ahead_is_named_and_the_others_extend() {
    let scene = Scene::of(5);
    pass(300).await;
    scene.find(0..2, 200);
    scene.find(2..5, 700);
    scene.extend().await.unwrap();
    // The one-second TTL allows 12 ms for drift and 1 ms for rounding.
    let missing = 487 * MS;
    assert_eq!(scene.anomalies(), [("node-0".to_owned(), missing), ("node-1".to_owned(), missing)]);
}

#[tokio::test(start_paused = true)]
async fn a_majority_whose_clocks_ran_ahead_does_not_extend_and_is_not_gone() {
    for gone in 0..=2 {
        let scene = Scene::of(5);
        pass(300).await;
        scene.find(0..3, 200);
        for node in &scene.scripted[3..3 + gone] {
            node.plan(Verb::Extend, [after(0, Reply::Missing)]);
        }
        let Err(ExtendFailure::NoQuorum(errors)) = scene.extend().await else {
            panic!("{gone} are gone")
        };
        let (ahead, others) = errors.split_at(3);
        assert_eq!(kinds(ahead), [NodeErrorKind::ClockRanAhead; 3]);
        assert_eq!(kinds(others), vec![NodeErrorKind::KeyGone; gone]);
        assert!(errors[0].to_string().contains("check the clock"), "{}", errors[0]);
    }
}

#[tokio::test(start_paused = true)]
async fn at_the_edge_a_vote_counts_and_a_millisecond_below_it_is_void() {
    for (found, votes) in [(687, true), (686, false)] {
        let scene = Scene::of(1);
        pass(300).await;
        scene.find([0], found);
        assert_eq!(scene.extend().await.is_ok(), votes, "{found} ms");
        assert_eq!(scene.anomalies().is_empty(), votes);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_is_not_accused_however_late_its_reply_is_read() {
    let scene = Scene::of(1);
    for late in [0, 20, 45] {
        pass(300).await;
        scene.scripted[0].plan(Verb::Extend, [after(late, kept(700 - 12))]);
        scene.extend().await.unwrap();
        // The node read and extended the key as soon as the request arrived.
        pass(700 - late).await;
        scene.find([0], 300);
        scene.extend().await.unwrap();
    }
    assert_eq!(scene.anomalies(), []);
}

#[tokio::test(start_paused = true)]
async fn without_a_baseline_no_node_is_accused() {
    let scene = Scene::of(3);
    (0..3).for_each(|index| scene.baselines.set(index, None));
    scene.find(0..3, 0);
    scene.extend().await.unwrap();
    assert_eq!(scene.anomalies(), []);
    // That renewal has set the baseline for the next one.
    pass(100).await;
    assert!(matches!(scene.extend().await, Err(ExtendFailure::NoQuorum(_))));
}

/// A third of the TTL is 333 ms.
#[tokio::test(start_paused = true)]
async fn in_the_last_third_of_a_lease_a_key_that_may_have_been_set_late_does_not_count() {
    for (is_known, left, found, counts) in [
        (false, 300, 633, true),
        (false, 300, 634, false),
        (false, 334, 999, true),
        (true, 300, 999, true),
    ] {
        let scene = Scene::of(1);
        *lock(&scene.scripted[0].has_data) = Some(false);
        if !is_known {
            scene.baselines.set(0, None);
        }
        // A rejected reply sets no baseline, so it is rejected the second time too.
        for _ in 0..if counts { 1 } else { 2 } {
            scene.find([0], found);
            let extended = scene.extend_before(left * MS).await;
            let case = format!("known: {is_known}, {left} ms left, {found} ms found");
            assert_eq!(extended.is_ok(), counts, "{case}");
            if let Err(ExtendFailure::NoQuorum(errors)) = extended {
                assert!(errors[0].to_string().contains("set too late"), "{errors:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_may_have_been_set_late_counts_on_a_node_that_has_kept_its_data() {
    // Node 0 has a baseline, and node 1 may have a late key. Node 2 replies after 20 ms.
    for (has_data, last, took, is_won) in [
        (Some(true), Reply::Missing, 0, true),
        (Some(false), KEPT, 20, true),
        (Some(false), Reply::Missing, 20, false),
        (None, Reply::Missing, 50, false),
    ] {
        let (scene, begun) = (Scene::of(3), SystemClock.now());
        scene.baselines.set(1, None);
        *lock(&scene.scripted[1].has_data) = has_data;
        scene.scripted[2].plan(Verb::Extend, [after(20, last)]);
        assert_eq!(scene.extend_before(300 * MS).await.is_ok(), is_won, "{has_data:?}");
        assert_eq!(SystemClock.now() - begun, took * MS, "{has_data:?}");
        assert_eq!(scene.known()[1].is_some(), has_data == Some(true));
    }
}

#[tokio::test(start_paused = true)]
async fn a_repair_that_is_answered_in_the_last_third_of_the_lease_acknowledges_nothing() {
    for (late, is_known) in [(600, true), (700, false)] {
        let scene = Scene::of(3);
        scene.find(1..3, 1_000);
        scene.scripted[0].plan(Verb::Extend, [after(0, Reply::Missing)]);
        scene.scripted[0].plan(Verb::Repair, [after(late, Reply::Granted)]);
        let kept = scene.extend().await.unwrap();
        scene.repair(kept);
        tokio::time::sleep(Duration::from_millis(late + 1)).await;
        assert_eq!(scene.known()[0].is_some(), is_known, "after {late} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_void_vote_a_node_is_measured_by_the_extend_of_that_vote() {
    let scene = Scene::of(1);
    pass(300).await;
    scene.find([0], 200);
    assert!(scene.extend().await.is_err());
    pass(50).await;
    scene.find([0], 950);
    scene.extend().await.unwrap();
    assert_eq!(scene.anomalies().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_key_that_lasts_longer_than_the_ttl_is_measured_by_its_own_time() {
    let scene = Scene::of(1);
    scene.find([0], 60_000);
    scene.extend().await.unwrap();
    pass(500).await;
    scene.find([0], 50_000);
    assert!(scene.extend().await.is_err());
    // A one-minute TTL allows 602 ms for drift.
    assert_eq!(scene.anomalies(), [("node-0".to_owned(), 8_897 * MS)]);
}

#[tokio::test(start_paused = true)]
async fn a_reply_that_is_too_late_for_a_vote_shows_a_wrong_clock_too() {
    let scene = Scene::of(3);
    pass(300).await;
    scene.find(0..2, 700);
    scene.scripted[2].plan(Verb::Extend, [after(5, kept(200))]);
    let kept = scene.extend().await.unwrap();
    scene.repair(kept);
    tokio::time::sleep(6 * MS).await;
    assert_eq!(scene.anomalies(), [("node-2".to_owned(), 482 * MS)]);
}

#[tokio::test(start_paused = true)]
async fn a_reply_is_not_measured_by_what_was_acknowledged_after_its_request() {
    let scene = Scene::of(1);
    pass(300).await;
    scene.scripted[0].plan(Verb::Extend, [after(10, kept(700))]);
    let extend = scene.extend();
    let backed = spec().validity.deadline(SystemClock.now() + 5 * MS);
    let other = async {
        tokio::time::sleep(5 * MS).await;
        scene.baselines.set(0, Some(backed));
    };
    let (kept, ()) = tokio::join!(extend, other);
    kept.unwrap();
    assert_eq!(scene.anomalies(), []);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_lost_the_keys_has_no_baseline_until_it_is_repaired() {
    let scene = Scene::of(5);
    pass(300).await;
    scene.find(2..5, 700);
    let denied = after(0, Reply::Denied);
    scene.scripted[0].plan(Verb::Extend, [after(0, Reply::Missing)]);
    scene.scripted[0].plan(Verb::Repair, [denied]);
    scene.scripted[1].plan(Verb::Extend, [after(0, Reply::Missing)]);
    let backed = Some(spec().validity.deadline(SystemClock.now()));
    let kept = scene.extend().await.unwrap();
    assert_eq!(scene.known(), [None, None, backed, backed, backed]);
    pass(20).await;
    scene.repair(kept);
    tokio::time::sleep(MS).await;
    assert_eq!(scene.known(), [None, backed, backed, backed, backed]);
    scene.scripted[2].plan(Verb::Extend, [after(0, Reply::Failed(NodeErrorKind::Down.into()))]);
    scene.scripted[3].plan(Verb::Extend, [None]);
    drop(scene.extend().await);
    let now = scene.known();
    assert_eq!((now[2], now[3]), (backed, backed), "a failure or silence changes nothing");
}

const US: Duration = Duration::from_micros(1);

fn validity(ms: u64) -> Validity {
    Validity::new(Duration::from_millis(ms), 0.01).unwrap()
}

#[test]
fn a_baseline_takes_sixteen_bytes_a_node() {
    assert!(size_of::<Option<Instant>>() <= 16);
}

#[test]
fn exactly_at_the_edge_nothing_is_missing_and_a_moment_below_it_is() {
    // A ten-second TTL allows 102 ms for drift and 1 ms for rounding. Three seconds have passed.
    let sent = SystemClock.now();
    let (backed, read) = (validity(10_000).deadline(sent), sent + 3_000 * MS);
    assert_eq!(missing(backed, 7_000 * MS, read), None);
    assert_eq!(missing(backed, 6_897 * MS, read), None);
    assert_eq!(missing(backed, 6_896 * MS, read), Some(MS));
    assert_eq!(missing(backed, 6_897 * MS, read - US), Some(US));
    assert_eq!(missing(backed, Duration::ZERO, read), Some(6_897 * MS));
}

#[test]
fn only_a_node_that_has_acknowledged_has_a_baseline() {
    let moment = SystemClock.now();
    let baselines = Baselines::new(NodeSet::EMPTY.with(1), moment, spec().validity);
    assert_eq!(*baselines.snapshot(3, NodeSet::EMPTY.with(2)), [None, Some(moment), Some(moment)]);
    baselines.set(2, None);
    baselines.set(3, Some(moment));
    assert_eq!(*baselines.snapshot(3, NodeSet::first(3)), [None, Some(moment), None]);
}

#[test]
fn a_key_that_lasts_forever_lacks_nothing() {
    let sent = SystemClock.now();
    for found in [Duration::MAX, validity(1 << 53).ttl()] {
        assert_eq!(missing(validity(1 << 53).deadline(sent), found, sent), None);
    }
}

/// A node's clock, which initially reads `shows` microseconds and runs at `rate` times real time.
struct Node {
    shows: u64,
    rate: f64,
}

impl Node {
    fn ms(&self, after_us: u64) -> i64 {
        let shown = self.shows + (after_us as f64 * self.rate) as u64;
        i64::try_from(shown / 1_000).unwrap()
    }

    /// Returns the remaining time of a key that was set `set_us` after the request and read
    /// `found_us` after that, or `None` if the key has expired.
    fn found(&self, ttl_ms: u64, set_us: u64, found_us: u64, jump_ms: i64) -> Option<Duration> {
        let ends = self.ms(set_us) + i64::try_from(ttl_ms).unwrap();
        let left = ends - (self.ms(set_us + found_us) + jump_ms);
        u64::try_from(left).ok().map(Duration::from_millis)
    }
}

/// Generates a TTL of any magnitude and three delays as fractions of that TTL.
fn cases() -> impl Strategy<Value = (u64, f64, f64, f64)> {
    (1.1..18.0f64, 0.0..1.2f64, 0.0..1.2f64, 0.0..1.2f64)
        .prop_map(|(magnitude, a, b, c)| (magnitude.exp() as u64, a, b, c))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4_000, ..ProptestConfig::default() })]

    #[test]
    fn a_node_whose_clock_is_right_is_never_accused(
        (ttl, set, found, read) in cases(), shows in 1u64 << 40..1 << 50, rate in 0.1..1.01f64,
    ) {
        let us = |share: f64| (share * ttl as f64 * 1_000.0) as u64;
        let node = Node { shows, rate };
        let Some(left) = node.found(ttl, us(set), us(found), 0) else { return Ok(()) };
        let sent = SystemClock.now();
        // The reply can be read at any time after the node has read the key.
        let read = sent + Duration::from_micros(us(set) + us(found) + us(read));
        prop_assert_eq!(missing(validity(ttl).deadline(sent), left, read), None);
    }

    #[test]
    fn a_jump_beyond_the_drift_is_seen_where_the_reply_is_fresh(
        (ttl, _, found, _) in cases(), shows in 1u64 << 40..1 << 50, jump in 1.0..60.0f64,
    ) {
        let node = Node { shows, rate: 1.0 };
        let after = (found * ttl as f64 * 1_000.0) as u64;
        // The jump exceeds drift, rounding and one more millisecond that the node may round up.
        let jump = ttl as f64 * 0.01 + 5.0 + jump * ttl as f64 / 100.0;
        let Some(left) = node.found(ttl, 0, after, jump as i64) else { return Ok(()) };
        let sent = SystemClock.now();
        let read = sent + Duration::from_micros(after);
        prop_assert!(missing(validity(ttl).deadline(sent), left, read).is_some());
    }
}
