//! Defines the `network` workload, which contends for locks on three nodes behind delaying proxies.

use std::time::Duration;

use super::{Case, Contention, Scale, counted};
use crate::contender::Name;
use crate::load::{Competition, Load, LockKind};

const NODES: usize = 3;
const CLIENTS: usize = 8;
const READ_WRITE: LockKind = LockKind::ReadWrite { readers: 6 };
const SATURATED_SLOTS: LockKind = LockKind::Slots { slots: 3 };

/// The round trips within a data center and between regions.
const NEAR: Duration = Duration::from_millis(1);
const FAR: Duration = Duration::from_millis(20);
const SHORT_HOLD: Duration = Duration::from_millis(5);
const MEDIUM_HOLD: Duration = Duration::from_millis(50);
const LONG_HOLD: Duration = Duration::from_millis(200);

/// A warm-up that is long enough for the clients to connect to a slow node.
const SLOW_NODE_WARM_UP: Duration = Duration::from_secs(1);

const EXCLUSIVE_FIGURES: &[&str] = &[
    "holds_to_ideal",
    "hand_over_p50_round_trips",
    "p99_to_fifo",
    "holds_per_s",
    "round_trip_us",
    "most_to_fewest",
    "gave_up",
    "failures",
    "overlaps",
];
const READ_WRITE_FIGURES: &[&str] = &[
    "holds_to_ideal",
    "hand_over_p50_round_trips",
    "p99_to_fifo",
    "holds_per_s",
    "writes_per_s",
    "round_trip_us",
    "most_to_fewest",
    "gave_up",
    "failures",
    "overlaps",
];
/// The figures for clients that need not wait for each other, so that nothing is handed over.
const FREE_SLOT_FIGURES: &[&str] = &[
    "holds_to_ideal",
    "holds_per_s",
    "mean_holders",
    "wait_p50_us",
    "wait_p99_us",
    "round_trip_us",
    "gave_up",
    "failures",
    "overlaps",
];

/// Returns the cases. Those that are compared run next to each other, so that they see the same
/// background load.
pub(super) fn cases(scale: Scale, options: &Contention) -> Vec<Case> {
    let window = options.window.map(Duration::from_secs);
    let near = Network { scale, round_trip: NEAR, window };
    let far = Network { round_trip: FAR, ..near };
    let mut cases = Vec::new();
    cases.extend(with_slow_nodes(far.saturated(LockKind::Mutex, SHORT_HOLD)));
    // A slow node matters most if the others are near, so these two kinds only have it there.
    cases.push(far.saturated(READ_WRITE, SHORT_HOLD));
    cases.push(far.saturated(SATURATED_SLOTS, SHORT_HOLD));
    cases.extend(far.free_slots(SHORT_HOLD));
    if scale.quick {
        return cases;
    }
    cases.extend(far.free_slots(LONG_HOLD));
    cases.push(far.saturated(LockKind::Slots { slots: 1 }, SHORT_HOLD));
    cases.push(far.saturated(LockKind::Mutex, Duration::ZERO));
    cases.push(far.saturated(LockKind::Mutex, MEDIUM_HOLD));
    for kind in [LockKind::Mutex, READ_WRITE, SATURATED_SLOTS] {
        cases.extend(with_slow_nodes(near.saturated(kind, SHORT_HOLD)));
    }
    cases.extend(near.free_slots(SHORT_HOLD));
    cases.extend(near.free_slots(LONG_HOLD));
    cases
}

/// Returns `healthy`, followed by one case for each node in which that node is slow.
fn with_slow_nodes(healthy: Case) -> Vec<Case> {
    let slow = |node: usize| Case {
        name: format!("{}, node {} slow", healthy.name, node + 1),
        slow_node: Some(node),
        warm_up: SLOW_NODE_WARM_UP,
        // The clients of the rivals talk to only one server.
        contenders: vec![Name::Quorlock],
        healthy: Some(healthy.name.clone()),
        ..healthy.clone()
    };
    let mut cases: Vec<_> = (0..NODES).map(slow).collect();
    cases.insert(0, healthy);
    cases
}

/// The settings that all cases with the same round trip share.
#[derive(Clone, Copy)]
struct Network {
    scale: Scale,
    round_trip: Duration,
    /// The value of `--window`.
    window: Option<Duration>,
}

impl Network {
    /// Returns a case with more clients than can hold the lock concurrently.
    fn saturated(self, kind: LockKind, hold: Duration) -> Case {
        let case = self.case(Competition::new(kind, CLIENTS, hold));
        match kind {
            LockKind::Mutex => case.with_rivals(),
            LockKind::ReadWrite { .. } => Case { shown: READ_WRITE_FIGURES, ..case },
            LockKind::Mutexes { .. } | LockKind::Slots { .. } | LockKind::Separate => case,
        }
    }

    /// Returns a case with a separate lock for each task, and one in which a slot is always free.
    fn free_slots(self, hold: Duration) -> [Case; 2] {
        let case = |kind| {
            let competition = Competition { kind, clients: 16, handles: 4, hold };
            Case { shown: FREE_SLOT_FIGURES, ..self.case(competition) }
        };
        let separate = case(LockKind::Separate);
        let mut slots = case(LockKind::Slots { slots: 32 });
        slots.separate = Some(separate.name.clone());
        [separate, slots]
    }

    fn case(self, competition: Competition) -> Case {
        let Competition { kind, hold, .. } = competition;
        let lock = match kind {
            LockKind::Mutex => "mutex".to_owned(),
            LockKind::ReadWrite { .. } => "read-write".to_owned(),
            LockKind::Slots { slots } => counted(slots, "slot"),
            LockKind::Mutexes { .. } => "mutexes".to_owned(),
            LockKind::Separate => "separate locks".to_owned(),
        };
        let (round_trip_ms, hold_ms) = (self.round_trip.as_millis(), hold.as_millis());
        let name = format!("{round_trip_ms} ms, {lock}, hold {hold_ms} ms");
        Case {
            nodes: NODES,
            round_trip: self.round_trip,
            default_retry: true,
            window: self.window.unwrap_or_else(|| self.default_window(hold)),
            contenders: vec![Name::Quorlock],
            shown: EXCLUSIVE_FIGURES,
            ..Case::new("network", name, Load::Contended(competition), self.scale)
        }
    }

    fn default_window(self, hold: Duration) -> Duration {
        /// The number of consecutive holds that a window must span to resolve a rate to 5%.
        const MIN_HOLDS: u32 = 20;
        if self.scale.quick {
            return Duration::from_secs(1);
        }
        let seconds = if self.round_trip == NEAR { 2 } else { 4 };
        Duration::from_secs(seconds).max(MIN_HOLDS * hold)
    }
}
