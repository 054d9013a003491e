//! Tests which replies to a renewal count as votes, and when a clock anomaly is reported.

use proptest::prelude::*;

use crate::error::NodeError;
use crate::lock::hold::extend::{ExtendFailure, Extended, extend_round, repair};
use crate::lock::scripted::{KEPT, Scripted, after, lock_value, nodes, spec};
use crate::observe::{EventSink, Observer};
use crate::quorum::message::Verb;
use crate::runtime::clock::{Clock, SystemClock};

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

/// A set of nodes that have just confirmed a lock.
struct Fixture {
    nodes: Arc<Nodes>,
    scripted: Vec<Arc<Scripted>>,
    baselines: Arc<Baselines>,
    anomalies: Arc<Anomalies>,
}

impl Fixture {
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

    /// Runs a renewal for a lock whose deadline is `left` from now.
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

async fn advance_ms(ms: u64) {
    tokio::time::advance(Duration::from_millis(ms)).await;
}

fn kinds(errors: &[NodeError]) -> Vec<NodeErrorKind> {
    errors.iter().map(NodeError::kind).collect()
}

#[tokio::test(start_paused = true)]
async fn a_node_that_stops_before_its_check_does_not_hold_up_a_healthy_quorum() {
    let fixture = Fixture::of(3);
    advance_ms(1_000).await;
    fixture.find([0], 900);
    fixture.find([1, 2], 100);
    *lock(&fixture.scripted[0].has_data) = None;
    assert!(fixture.extend_before(100 * MS).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn fast_clocks_on_a_minority_are_reported_and_the_renewal_succeeds() {
    let fixture = Fixture::of(5);
    advance_ms(300).await;
    fixture.find(0..2, 200);
    fixture.find(2..5, 700);
    fixture.extend().await.unwrap();
    // The one-second TTL allows 12 ms for drift and 1 ms for rounding.
    let missing = 487 * MS;
    assert_eq!(
        fixture.anomalies(),
        [("node-0".to_owned(), missing), ("node-1".to_owned(), missing)]
    );
}

#[tokio::test(start_paused = true)]
async fn fast_clocks_on_a_majority_fail_the_renewal_without_losing_the_lock() {
    for gone in 0..=2 {
        let fixture = Fixture::of(5);
        advance_ms(300).await;
        fixture.find(0..3, 200);
        for node in &fixture.scripted[3..3 + gone] {
            node.plan(Verb::Extend, [after(0, Reply::Missing)]);
        }
        let Err(ExtendFailure::NoQuorum(errors)) = fixture.extend().await else {
            panic!("expected NoQuorum with {gone} nodes missing the keys")
        };
        let (ahead, others) = errors.split_at(3);
        assert_eq!(kinds(ahead), [NodeErrorKind::ClockRanAhead; 3]);
        assert_eq!(kinds(others), vec![NodeErrorKind::KeyGone; gone]);
        assert!(errors[0].to_string().contains("check this node's clock"), "{}", errors[0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_vote_counts_at_the_threshold_but_not_a_millisecond_below() {
    for (found, votes) in [(687, true), (686, false)] {
        let fixture = Fixture::of(1);
        advance_ms(300).await;
        fixture.find([0], found);
        assert_eq!(fixture.extend().await.is_ok(), votes, "{found} ms");
        assert_eq!(fixture.anomalies().is_empty(), votes);
    }
}

#[tokio::test(start_paused = true)]
async fn a_reply_that_is_read_late_is_not_a_clock_anomaly() {
    let fixture = Fixture::of(1);
    for late in [0, 20, 45] {
        advance_ms(300).await;
        fixture.scripted[0].plan(Verb::Extend, [after(late, kept(700 - 12))]);
        fixture.extend().await.unwrap();
        // The node read and extended the key as soon as the request arrived.
        advance_ms(700 - late).await;
        fixture.find([0], 300);
        fixture.extend().await.unwrap();
    }
    assert_eq!(fixture.anomalies(), []);
}

#[tokio::test(start_paused = true)]
async fn no_clock_anomaly_is_reported_without_a_baseline() {
    let fixture = Fixture::of(3);
    (0..3).for_each(|index| fixture.baselines.set(index, None));
    fixture.find(0..3, 0);
    fixture.extend().await.unwrap();
    assert_eq!(fixture.anomalies(), []);
    // That renewal has set the baseline for the next one.
    advance_ms(100).await;
    assert!(matches!(fixture.extend().await, Err(ExtendFailure::NoQuorum(_))));
}

/// A third of the TTL is 333 ms.
#[tokio::test(start_paused = true)]
async fn in_the_last_third_of_a_lock_a_key_that_may_have_been_set_late_does_not_count() {
    for (is_known, left, found, counts) in [
        (false, 300, 633, true),
        (false, 300, 634, false),
        (false, 334, 999, true),
        (true, 300, 999, true),
    ] {
        let fixture = Fixture::of(1);
        *lock(&fixture.scripted[0].has_data) = Some(false);
        if !is_known {
            fixture.baselines.set(0, None);
        }
        // A rejected reply sets no baseline, so it is rejected the second time too.
        for _ in 0..if counts { 1 } else { 2 } {
            fixture.find([0], found);
            let extended = fixture.extend_before(left * MS).await;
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
        let (fixture, begun) = (Fixture::of(3), SystemClock.now());
        fixture.baselines.set(1, None);
        *lock(&fixture.scripted[1].has_data) = has_data;
        fixture.scripted[2].plan(Verb::Extend, [after(20, last)]);
        assert_eq!(fixture.extend_before(300 * MS).await.is_ok(), is_won, "{has_data:?}");
        assert_eq!(SystemClock.now() - begun, took * MS, "{has_data:?}");
        assert_eq!(fixture.known()[1].is_some(), has_data == Some(true));
    }
}

#[tokio::test(start_paused = true)]
async fn a_repair_confirmed_in_the_last_third_of_the_lock_sets_no_baseline() {
    for (late, is_known) in [(600, true), (700, false)] {
        let fixture = Fixture::of(3);
        fixture.find(1..3, 1_000);
        fixture.scripted[0].plan(Verb::Extend, [after(0, Reply::Missing)]);
        fixture.scripted[0].plan(Verb::Repair, [after(late, Reply::Granted)]);
        let kept = fixture.extend().await.unwrap();
        fixture.repair(kept);
        tokio::time::sleep(Duration::from_millis(late + 1)).await;
        assert_eq!(fixture.known()[0].is_some(), is_known, "after {late} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_clock_anomaly_still_updates_the_baseline() {
    let fixture = Fixture::of(1);
    advance_ms(300).await;
    fixture.find([0], 200);
    assert!(fixture.extend().await.is_err());
    advance_ms(50).await;
    fixture.find([0], 950);
    fixture.extend().await.unwrap();
    assert_eq!(fixture.anomalies().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_key_that_outlasts_the_ttl_sets_a_later_baseline() {
    let fixture = Fixture::of(1);
    fixture.find([0], 60_000);
    fixture.extend().await.unwrap();
    advance_ms(500).await;
    fixture.find([0], 50_000);
    assert!(fixture.extend().await.is_err());
    // A one-minute TTL allows 602 ms for drift.
    assert_eq!(fixture.anomalies(), [("node-0".to_owned(), 8_897 * MS)]);
}

#[tokio::test(start_paused = true)]
async fn a_reply_after_the_verdict_still_reveals_a_clock_anomaly() {
    let fixture = Fixture::of(3);
    advance_ms(300).await;
    fixture.find(0..2, 700);
    fixture.scripted[2].plan(Verb::Extend, [after(5, kept(200))]);
    let kept = fixture.extend().await.unwrap();
    fixture.repair(kept);
    tokio::time::sleep(6 * MS).await;
    assert_eq!(fixture.anomalies(), [("node-2".to_owned(), 482 * MS)]);
}

#[tokio::test(start_paused = true)]
async fn a_reply_is_not_compared_with_a_baseline_newer_than_its_request() {
    let fixture = Fixture::of(1);
    advance_ms(300).await;
    fixture.scripted[0].plan(Verb::Extend, [after(10, kept(700))]);
    let extend = fixture.extend();
    let confirmed = spec().validity.deadline(SystemClock.now() + 5 * MS);
    let other = async {
        tokio::time::sleep(5 * MS).await;
        fixture.baselines.set(0, Some(confirmed));
    };
    let (kept, ()) = tokio::join!(extend, other);
    kept.unwrap();
    assert_eq!(fixture.anomalies(), []);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_lost_the_keys_has_no_baseline_until_it_is_repaired() {
    let fixture = Fixture::of(5);
    advance_ms(300).await;
    fixture.find(2..5, 700);
    let denied = after(0, Reply::Denied);
    fixture.scripted[0].plan(Verb::Extend, [after(0, Reply::Missing)]);
    fixture.scripted[0].plan(Verb::Repair, [denied]);
    fixture.scripted[1].plan(Verb::Extend, [after(0, Reply::Missing)]);
    let confirmed = Some(spec().validity.deadline(SystemClock.now()));
    let kept = fixture.extend().await.unwrap();
    assert_eq!(fixture.known(), [None, None, confirmed, confirmed, confirmed]);
    advance_ms(20).await;
    fixture.repair(kept);
    tokio::time::sleep(MS).await;
    assert_eq!(fixture.known(), [None, confirmed, confirmed, confirmed, confirmed]);
    fixture.scripted[2].plan(Verb::Extend, [after(0, Reply::Failed(NodeErrorKind::Down.into()))]);
    fixture.scripted[3].plan(Verb::Extend, [None]);
    drop(fixture.extend().await);
    let now = fixture.known();
    assert_eq!(
        (now[2], now[3]),
        (confirmed, confirmed),
        "a failure or timeout should not change the baseline"
    );
}

const US: Duration = Duration::from_micros(1);

fn validity(ms: u64) -> Validity {
    Validity::new(Duration::from_millis(ms), 0.01).unwrap()
}

#[test]
fn a_baseline_takes_at_most_sixteen_bytes_per_node() {
    assert!(size_of::<Option<Instant>>() <= 16);
}

#[test]
fn time_is_missing_only_below_the_threshold() {
    // A ten-second TTL allows 102 ms for drift and 1 ms for rounding. Three seconds have passed.
    let sent = SystemClock.now();
    let (confirmed, read) = (validity(10_000).deadline(sent), sent + 3_000 * MS);
    assert_eq!(missing(confirmed, 7_000 * MS, read), None);
    assert_eq!(missing(confirmed, 6_897 * MS, read), None);
    assert_eq!(missing(confirmed, 6_896 * MS, read), Some(MS));
    assert_eq!(missing(confirmed, 6_897 * MS, read - US), Some(US));
    assert_eq!(missing(confirmed, Duration::ZERO, read), Some(6_897 * MS));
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
fn a_very_distant_expiry_is_not_a_clock_anomaly() {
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
    fn a_correct_clock_is_never_reported_as_an_anomaly(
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
    fn a_clock_jump_beyond_the_drift_is_detected_if_the_reply_is_read_promptly(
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

#[tokio::test(start_paused = true)]
async fn g1_a_late_grant_is_a_baseline_only_before_the_last_third() {
    for (left, counts) in [(400 * MS, true), (300 * MS, false)] {
        let (nodes, _) = nodes(1);
        let now = SystemClock.now();
        let value = lock_value();
        value.note_late_grant(0);
        let baselines = Arc::new(Baselines::new(NodeSet::EMPTY, now + left, spec().validity));
        let audit = Audit::begin(&nodes, &value, &baselines, now, now + left);
        advance_ms(100).await;
        let judgment = audit.judge(&nodes, &spec(), 0, kept(900));
        assert_eq!(matches!(judgment, Judgment::Counts), counts, "{left:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn g1_an_expired_baseline_does_not_vouch_for_a_key_that_was_set_late() {
    let fixture = Fixture::of(1);
    advance_ms(1_000).await;
    fixture.find([0], 900);
    *lock(&fixture.scripted[0].has_data) = Some(false);
    assert!(fixture.extend_before(100 * MS).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn g1_a_long_key_that_returns_after_a_data_loss_does_not_count_in_the_last_third() {
    for found in [239_000, 100] {
        let fixture = Fixture::of(1);
        fixture.baselines.note_long_keys();
        fixture.find([0], 60_900 + found);
        fixture.extend().await.unwrap();
        advance_ms(60_900).await;
        fixture.find([0], found);
        *lock(&fixture.scripted[0].has_data) = Some(false);
        assert!(fixture.extend_before(100 * MS).await.is_err(), "{found}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_with_a_baseline_needs_no_check_in_the_last_third() {
    let fixture = Fixture::of(1);
    fixture.scripted[0].state().can_fail_over = true;
    *lock(&fixture.scripted[0].has_data) = None;
    assert!(fixture.extend_before(100 * MS).await.is_ok());
}
