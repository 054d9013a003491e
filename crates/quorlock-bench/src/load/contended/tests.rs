//! Checks the figures of the contended load against in-memory locks, in paused time.

use std::collections::BTreeMap;

use futures::future::select_all;
use tokio::sync::RwLock;

use super::*;

const HOLD: Duration = Duration::from_millis(50);
const ROUND_TRIP: Duration = Duration::from_millis(25);
const READ_WRITE: LockKind = LockKind::ReadWrite { readers: 6 };

/// A client of first-come, first-served locks. Its clones use the same locks.
#[derive(Default)]
struct Fifo {
    locks: Arc<Mutex<BTreeMap<String, Arc<RwLock<()>>>>>,
    /// How long a client needs to learn that it has a lock.
    grant_time: Duration,
    /// How long a release needs to take effect.
    release_time: Duration,
    /// Whether every exclusive request fails.
    is_denied: bool,
    held: Option<Box<dyn Send>>,
}

impl Clone for Fifo {
    fn clone(&self) -> Self {
        Self { locks: Arc::clone(&self.locks), held: None, ..*self }
    }
}

impl Fifo {
    /// Returns a client whose handovers take this many round trips.
    fn with_hand_over(round_trips: u32) -> Self {
        let grant_time = (round_trips - 1) * ROUND_TRIP;
        Self { grant_time, release_time: ROUND_TRIP, ..Self::default() }
    }

    fn lock(&self, name: &str) -> Arc<RwLock<()>> {
        Arc::clone(self.locks.lock().unwrap().entry(name.to_owned()).or_default())
    }

    async fn grant(&mut self, guard: impl Send + 'static) {
        self.held = Some(Box::new(guard));
        sleep(self.grant_time).await;
    }
}

impl Client for Fifo {
    async fn acquire(&mut self, resources: &[String]) -> Outcome {
        if self.is_denied {
            return Err("denied".into());
        }
        self.acquire_any_of(resources).await.map(drop)
    }

    async fn acquire_to_read(&mut self, resource: &str) -> Outcome {
        // The barrier wakes the clients in any order. Let the writers go first, so that the readers
        // are adjacent in the queue and share one turn.
        tokio::task::yield_now().await;
        let guard = self.lock(resource).read_owned().await;
        self.grant(guard).await;
        Ok(())
    }

    async fn acquire_any_of(&mut self, slots: &[String]) -> Outcome<usize> {
        let requests: Vec<_> =
            slots.iter().map(|slot| Box::pin(self.lock(slot).write_owned())).collect();
        let (guard, slot, others) = select_all(requests).await;
        drop(others);
        self.grant(guard).await;
        Ok(slot)
    }

    async fn release(&mut self) -> Outcome {
        sleep(self.release_time).await;
        self.held = None;
        Ok(())
    }
}

async fn measure(kind: LockKind, clients: Vec<Fifo>, seconds: u64) -> Figures {
    let competition = Competition::new(kind, clients.len(), HOLD);
    let window = Duration::from_secs(seconds);
    let (_, shared) = compete(clients, competition, window).await.unwrap();
    let mut figures = Figures::new();
    shared.seen().add_figures(&mut figures, window).unwrap();
    note(&mut figures, "round_trip_us", ROUND_TRIP.as_secs_f64() * 1e6);
    ideal::add_figures(&mut figures, &competition);
    figures
}

/// Measures eight clients whose handovers take this many round trips.
async fn measure_on_network(kind: LockKind, round_trips: u32) -> Figures {
    measure(kind, vec![Fifo::with_hand_over(round_trips); 8], 30).await
}

/// Measures clients that do not exclude each other, because each has its own set of locks.
async fn measure_without_exclusion(kind: LockKind, clients: usize) -> Figures {
    measure(kind, (0..clients).map(|_| Fifo::default()).collect(), 1).await
}

#[track_caller]
fn assert_near(figures: &Figures, name: &str, expected: f64) {
    let error = (figures[name] / expected - 1.0).abs();
    assert!(error < 0.01, "{name} should be {expected} in {figures:?}");
}

#[tokio::test(start_paused = true)]
async fn acquisitions_after_the_window_do_not_raise_the_rate() {
    let figures = measure(LockKind::Mutex, vec![Fifo::default(); 10], 1).await;
    assert_eq!((figures["holds_per_s"], figures["cycles"]), (20.0, 29.0));
    assert_eq!((figures["luckiest"], figures["unluckiest"]), (2.0, 2.0));
    assert_eq!(figures["fifo_wait_us"], 500_000.0);
    assert_near(&figures, "wait_p99_us", 450_000.0);
    assert_eq!((figures["gave_up"], figures["overlaps"]), (0.0, 0.0));
}

#[tokio::test(start_paused = true)]
async fn the_wait_of_a_client_that_never_gets_the_lock_is_counted() {
    let starved = Fifo { is_denied: true, ..Fifo::default() };
    let figures = measure(LockKind::Mutex, vec![Fifo::default(), starved], 1).await;
    assert!(figures["wait_p99_us"] >= 3_500_000.0, "{figures:?}");
    assert_eq!((figures["gave_up"], figures["unluckiest"]), (1.0, 0.0));
}

#[tokio::test(start_paused = true)]
async fn a_fair_lock_that_hands_over_in_two_round_trips_is_ideal() {
    for (kind, holds_per_s) in [
        (LockKind::Mutex, 10.0),
        (READ_WRITE, 80.0 / 3.0),
        (LockKind::Slots { slots: 3 }, 30.0),
        (LockKind::Slots { slots: 32 }, 80.0),
        (LockKind::Mutexes { clients_per_lock: 4 }, 20.0),
        (LockKind::Separate, 80.0),
    ] {
        let figures = measure_on_network(kind, 2).await;
        assert_near(&figures, "ideal_holds_per_s", holds_per_s);
        assert_near(&figures, "holds_to_ideal", 1.0);
        assert_near(&figures, "mean_holders", holds_per_s * HOLD.as_secs_f64());
        assert_eq!(figures["overlaps"], 0.0, "{kind:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_handover_shows_in_round_trips_and_in_the_rate() {
    for kind in [LockKind::Mutex, READ_WRITE, LockKind::Slots { slots: 3 }] {
        let figures = measure_on_network(kind, 4).await;
        assert_near(&figures, "hand_over_p50_round_trips", 4.0);
        assert_near(&figures, "hand_over_p99_round_trips", 4.0);
        assert_near(&figures, "holds_to_ideal", 2.0 / 3.0);
    }
}

#[tokio::test(start_paused = true)]
async fn writes_are_counted_apart_from_reads() {
    let figures = measure_on_network(READ_WRITE, 2).await;
    assert_near(&figures, "writes_per_s", figures["holds_per_s"] / 4.0);
}

#[tokio::test(start_paused = true)]
async fn readers_neither_overlap_nor_hand_over_to_each_other() {
    let figures = measure_without_exclusion(LockKind::ReadWrite { readers: 2 }, 2).await;
    assert_eq!(figures["overlaps"], 0.0);
    assert!(!figures.contains_key("hand_over_p50_us"), "{figures:?}");
}

#[tokio::test(start_paused = true)]
async fn a_second_holder_of_a_lock_or_of_a_slot_is_an_overlap() {
    for kind in [LockKind::Mutex, LockKind::ReadWrite { readers: 1 }, LockKind::Slots { slots: 2 }]
    {
        // Both clients take the first slot, so the number of holders does not exceed the slots.
        let figures = measure_without_exclusion(kind, 2).await;
        assert!(figures["overlaps"] > 0.0, "{kind:?}");
    }
}
