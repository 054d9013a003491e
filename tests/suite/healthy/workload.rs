//! Describes the handles, tasks and calls of a busy service, and derives them from a seed.

use std::time::Duration;

use quorlock_testkit::simulation::Dice;

use crate::support::MS;

/// The library's default TTL.
pub(super) const DEFAULT_TTL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Lock,
    TryLock,
    Read,
    TryRead,
    AnyOf,
    TryAnyOf,
    Job,
    TryJob,
    Lead,
    Holders,
}

impl Kind {
    pub(super) const ALL: [Self; 10] = [
        Self::Lock,
        Self::TryLock,
        Self::Read,
        Self::TryRead,
        Self::AnyOf,
        Self::TryAnyOf,
        Self::Job,
        Self::TryJob,
        Self::Lead,
        Self::Holders,
    ];

    pub(super) fn waits(self) -> bool {
        matches!(self, Self::Lock | Self::Read | Self::AnyOf | Self::Job | Self::Lead)
    }

    pub(super) fn is_semaphore(self) -> bool {
        matches!(self, Self::AnyOf | Self::TryAnyOf)
    }
}

/// An option of a request, or something that a call does with its guard. A call ignores the variations
/// that its kind lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Variation {
    Fenced,
    SeveralNames,
    OtherTtl,
    MaxHold,
    HoldAtLeast,
    WithoutAutoRenew,
    Canceled,
    Extended,
    Downgraded,
    Transferred,
    Run,
    Released,
}

impl Variation {
    const ALL: [Self; 12] = [
        Self::Fenced,
        Self::SeveralNames,
        Self::OtherTtl,
        Self::MaxHold,
        Self::HoldAtLeast,
        Self::WithoutAutoRenew,
        Self::Canceled,
        Self::Extended,
        Self::Downgraded,
        Self::Transferred,
        Self::Run,
        Self::Released,
    ];
}

#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) kind: Kind,
    pub(super) names: Vec<String>,
    pub(super) variations: Vec<Variation>,
    pub(super) wait_for: Option<Duration>,
    pub(super) ttl: Duration,
    /// How long the call works under the lock.
    pub(super) work: Duration,
    /// When the call is canceled, and its `hold_at_least`, if it has those variations.
    pub(super) span: Duration,
    pub(super) run_id: usize,
    /// How long the task pauses after the call.
    pub(super) pause: Duration,
}

impl Call {
    /// Returns a call with the default options, which requests the first name and releases it immediately.
    pub(super) fn new(kind: Kind) -> Self {
        Self {
            kind,
            names: names(1),
            variations: Vec::new(),
            wait_for: None,
            ttl: DEFAULT_TTL,
            work: Duration::ZERO,
            span: Duration::ZERO,
            run_id: 0,
            pause: Duration::ZERO,
        }
    }

    pub(super) fn has(&self, variation: Variation) -> bool {
        self.variations.contains(&variation)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Task {
    pub(super) handle: usize,
    pub(super) start: Duration,
    pub(super) calls: Vec<Call>,
}

#[derive(Clone, Debug)]
pub(super) struct Workload {
    /// The seed of the handles and the network.
    pub(super) seed: u64,
    /// The round trip from each handle to each node.
    pub(super) round_trips: Vec<Vec<Duration>>,
    /// The fraction by which the network may shorten a delay.
    pub(super) jitter: f64,
    pub(super) has_tracking: bool,
    /// Whether the handles connect before the first task starts.
    pub(super) is_connected: bool,
    pub(super) tasks: Vec<Task>,
}

impl Workload {
    /// Returns a workload without tasks, in which all nodes are equally far from all handles.
    pub(super) fn new(handles: usize, nodes: usize, round_trip: Duration) -> Self {
        Self {
            seed: quorlock_testkit::seed(),
            round_trips: vec![vec![round_trip; nodes]; handles],
            jitter: 0.1,
            has_tracking: true,
            is_connected: true,
            tasks: Vec::new(),
        }
    }

    pub(super) fn random(seed: u64) -> Self {
        let dice = &mut Dice::new(seed, "workload");
        let nodes = pick(dice, &[1, 3, 3, 5]);
        let handles = pick(dice, &[1, 2, 2, 3]);
        // Timers count whole milliseconds, so zero stands for any shorter time.
        let round_trip = pick(dice, &[0, 2, 4, 8, 8, 20, 40, 80, 200, 400]) * MS;
        let mut workload = Self::new(handles, nodes, round_trip);
        workload.seed = seed;
        workload.jitter = pick(dice, &[0.0, 0.3, 0.8]);
        workload.has_tracking = dice.chance(0.8);
        workload.is_connected = dice.chance(0.85);
        if dice.chance(0.3) {
            for link in workload.round_trips.iter_mut().flatten() {
                *link /= pick(dice, &[1, 2, 8]);
            }
        }

        let tasks = handles * pick(dice, &[2, 3, 5, 10, 10, 20, 30, 30, 100, 300]);
        let is_crowded = tasks >= 100;
        let calls_per_task = pick(dice, if is_crowded { &[1, 1, 1, 2] } else { &[1, 1, 3, 8] });
        let mix = Mix::random(dice, round_trip, is_crowded);
        let bursts = pick(dice, &[1, 1, 3]);
        let window = pick(dice, &[3, 20, 100, 500, 3_000]) * MS;
        let burst_starts: Vec<_> = (0..bursts).map(|it| it * (2 * window + 700 * MS)).collect();
        for number in 0..tasks {
            let start = pick(dice, &burst_starts) + dice.duration_below(window);
            let calls = (0..calls_per_task).map(|_| mix.call(dice)).collect();
            workload.tasks.push(Task { handle: number % handles, start, calls });
        }
        if dice.chance(0.4) {
            workload.start_with_writer(pick(dice, &[300, 2_000]) * MS);
        }
        workload
    }

    /// Adds `count` tasks to each handle, which start within `window` and make `call` once.
    pub(super) fn add_burst(&mut self, count: usize, window: Duration, call: &Call) {
        let mut dice = Dice::new(self.seed, &format!("burst {}", self.tasks.len()));
        for handle in 0..self.round_trips.len() {
            for _ in 0..count {
                let start = dice.duration_below(window);
                self.tasks.push(Task { handle, start, calls: vec![call.clone()] });
            }
        }
    }

    /// Adds a task that acquires the first name before the others start, and holds it for `work`.
    pub(super) fn start_with_writer(&mut self, work: Duration) {
        let head_start = 2 * self.longest_round_trip() + 2 * MS;
        for task in &mut self.tasks {
            task.start += head_start;
        }
        let calls = vec![Call { work, ..Call::new(Kind::Lock) }];
        self.tasks.insert(0, Task { handle: 0, start: Duration::ZERO, calls });
    }

    pub(super) fn longest_round_trip(&self) -> Duration {
        self.round_trips.iter().flatten().copied().max().unwrap_or_default()
    }

    pub(super) fn calls(&self) -> impl Iterator<Item = &Call> {
        self.tasks.iter().flat_map(|task| &task.calls)
    }
}

/// What the calls of one workload choose from. Most workloads have only a few kinds of call, because some
/// faults need many calls of the same kind.
struct Mix {
    round_trip: Duration,
    kinds: Vec<Kind>,
    variations: Vec<Variation>,
    wait_timeouts: Vec<Option<Duration>>,
    names: usize,
    run_ids: usize,
    longest_work: Duration,
    longest_pause: Duration,
}

impl Mix {
    fn random(dice: &mut Dice, round_trip: Duration, is_crowded: bool) -> Self {
        let mut wait_timeouts = vec![None, None];
        wait_timeouts.extend([0, 5, 30, 100, 300, 1_000, 5_000].map(|millis| Some(millis * MS)));
        let work: &[u32] =
            if is_crowded { &[0, 2, 20, 200] } else { &[0, 2, 20, 200, 1_000, 4_000] };
        Self {
            round_trip,
            kinds: pick_several(dice, &Kind::ALL, &[1, 2, 2, 2, 3, 3, 4, 10]),
            variations: pick_several(dice, &Variation::ALL, &[0, 0, 1, 1, 2, 3, 8]),
            wait_timeouts: pick_several(dice, &wait_timeouts, &[1, 1, 2, 4]),
            names: pick(dice, &[1, 1, 1, 2, 3, 4, 16, 64]),
            run_ids: pick(dice, &[2, 10_000, 10_000]),
            longest_work: pick(dice, work) * MS,
            longest_pause: pick(dice, &[0, 5, 100]) * MS,
        }
    }

    fn call(&self, dice: &mut Dice) -> Call {
        let mut call = Call::new(pick(dice, &self.kinds));
        call.variations = self.variations.iter().copied().filter(|_| dice.chance(0.5)).collect();
        call.names = self.names_for(&call, dice);
        if call.kind.waits() && call.kind != Kind::Lead {
            call.wait_for = pick(dice, &self.wait_timeouts);
        }
        if call.has(Variation::OtherTtl) {
            // The manual asks for a TTL of thirty round trips.
            let ttl = pick(dice, &[1_000, 2_000, 5_000, 30_000]) * MS;
            call.ttl = ttl.max(30 * self.round_trip);
        }
        call.work = dice.duration_below(self.longest_work);
        if call.has(Variation::WithoutAutoRenew) {
            call.work = call.work.min(call.ttl / 3);
        }
        let longest_span = pick(dice, &[2, 10]) * (self.round_trip + MS);
        call.span = dice.duration_below(longest_span);
        call.run_id = dice.below(self.run_ids);
        call.pause = dice.duration_below(self.longest_pause);
        call
    }

    fn names_for(&self, call: &Call, dice: &mut Dice) -> Vec<String> {
        let at_least_two = self.names.max(2);
        if call.kind.is_semaphore() {
            return names(at_least_two);
        }
        let first = dice.below(self.names);
        let is_job = matches!(call.kind, Kind::Job | Kind::TryJob);
        if is_job || !call.has(Variation::SeveralNames) {
            return vec![name(first)];
        }
        let second = (first + 1 + dice.below(at_least_two - 1)) % at_least_two;
        vec![name(first), name(second)]
    }
}

pub(super) fn names(count: usize) -> Vec<String> {
    (0..count).map(name).collect()
}

fn name(number: usize) -> String {
    format!("name-{number}")
}

fn pick<T: Copy>(dice: &mut Dice, choices: &[T]) -> T {
    dice.pick(choices).expect("there is a choice")
}

/// Picks as many of the `choices` as one of the `counts`, possibly with repetitions.
fn pick_several<T: Copy>(dice: &mut Dice, choices: &[T], counts: &[usize]) -> Vec<T> {
    let count = pick(dice, counts);
    (0..count).map(|_| pick(dice, choices)).collect()
}
