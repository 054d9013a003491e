//! Draws the tasks of a progress episode.

use std::time::Duration;

use super::call::{NAMES, Request};
use crate::simulation::plan::Dice;

/// The kind of lock that the tasks compete for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Workload {
    /// Plain and fenced locks on one name.
    Mutex,
    /// Readers, writers, and tasks that switch between both.
    ReadWrite,
    /// `any_of` calls.
    Slots,
    /// A writer needs two names, which other tasks use separately.
    SeveralNames,
    /// One reader never leaves, so that writers wait indefinitely.
    PermanentReader,
    /// One task keeps downgrading and retaking the lock, and only one writer ever waits for it.
    DowngradingHolder,
    /// Calls for different pairs of names, most of which include the first name.
    OverlappingSets,
    /// More calls than one lock can serve, most of which their callers cancel after the same time.
    CanceledWaits,
    /// The tasks of one handle pass the lock between them, and other clients rarely want it.
    BusyHandle,
}

/// How a task uses its lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    Plain,
    Fenced,
    /// The task downgrades the lock immediately, and then holds it as a reader.
    Downgrading,
    /// Every second call is a read.
    Alternating,
}

/// A task that acquires a lock repeatedly.
#[derive(Clone, Copy, Debug)]
pub(super) struct Task {
    pub(super) client: usize,
    pub(super) request: Request,
    pub(super) style: Style,
    pub(super) wait_for: Option<Duration>,
    /// Whether the task drops its call after `wait_for`, instead of passing that timeout to it.
    pub(super) cancels: bool,
    /// The delay before the first call.
    pub(super) start: Duration,
    pub(super) hold: Duration,
    /// Whether the task waits for the replies to its release, instead of dropping the guard.
    pub(super) awaits_release: bool,
    /// The delay between two calls.
    pub(super) pause: Duration,
    pub(super) calls: usize,
}

/// A hold that outlasts every episode.
pub(super) const FOREVER: Duration = Duration::from_hours(1);

impl Task {
    /// Returns a task that makes one call.
    pub(super) fn once(client: usize, request: Request, start: Duration, hold: Duration) -> Self {
        Self {
            client,
            request,
            style: Style::Plain,
            wait_for: None,
            cancels: false,
            start,
            hold,
            awaits_release: false,
            pause: Duration::ZERO,
            calls: 1,
        }
    }

    /// Returns a task that keeps making calls, and holds the lock for about `usual_hold`.
    fn looping(client: usize, request: Request, usual_hold: Duration, dice: &mut Dice) -> Self {
        let hold = if dice.chance(0.7) { usual_hold } else { dice.millis(0, 300) };
        let pause = if dice.chance(0.7) { Duration::ZERO } else { dice.millis(1, 1_000) };
        Self {
            wait_for: dice.chance(0.1).then(|| dice.millis(0, 3_000)),
            awaits_release: dice.chance(0.3),
            pause,
            calls: usize::MAX,
            ..Self::once(client, request, dice.millis(0, 1_500), hold)
        }
    }
}

impl Workload {
    pub(super) fn draw(dice: &mut Dice) -> Self {
        match dice.below(12) {
            0..4 => Self::Mutex,
            4..6 => Self::ReadWrite,
            6 if dice.chance(0.3) => Self::DowngradingHolder,
            6 => Self::ReadWrite,
            7..10 => Self::Slots,
            10 => Self::SeveralNames,
            _ => Self::PermanentReader,
        }
    }

    /// Draws a workload in which many calls want the same name.
    pub(super) fn draw_popular(dice: &mut Dice) -> Self {
        if dice.chance(0.5) { Self::OverlappingSets } else { Self::CanceledWaits }
    }

    /// Returns the key under which the census counts episodes with this workload.
    pub(super) fn outcome(self) -> &'static str {
        match self {
            Self::Mutex => "progress of a mutex",
            Self::ReadWrite => "progress of readers and writers",
            Self::Slots => "progress of slots",
            Self::SeveralNames => "progress on several names",
            Self::PermanentReader => "progress with a permanent reader",
            Self::DowngradingHolder => "progress with a downgrading holder",
            Self::OverlappingSets => "progress on overlapping sets",
            Self::CanceledWaits => "progress with canceled waits",
            Self::BusyHandle => "progress with a busy handle",
        }
    }

    /// Draws the tasks of `clients` clients, which usually hold the lock for `hold`.
    pub(super) fn tasks(self, clients: usize, hold: Duration, dice: &mut Dice) -> Vec<Task> {
        if self == Self::BusyHandle {
            return Self::busy_handle_tasks(clients, dice);
        }
        let mut tasks = self.special_tasks(dice);
        if self == Self::DowngradingHolder {
            return tasks;
        }
        let slots = 2 + dice.below(NAMES.len() - 1);
        let cancels_after = (self == Self::CanceledWaits).then(|| dice.millis(500, 2_000));
        let most = match self {
            Self::CanceledWaits => 12,
            Self::Slots | Self::OverlappingSets => 5,
            _ => 2,
        };
        for client in 0..clients {
            for _ in 0..=dice.below(most) {
                let (request, style) = self.draw_request(slots, dice);
                let mut task = Task { style, ..Task::looping(client, request, hold, dice) };
                if cancels_after.is_some() && dice.chance(0.9) {
                    task.wait_for = cancels_after;
                    task.cancels = true;
                }
                tasks.push(task);
            }
        }
        tasks
    }

    fn busy_handle_tasks(clients: usize, dice: &mut Dice) -> Vec<Task> {
        let busy = dice.below(clients);
        let mut tasks = Vec::new();
        for client in 0..clients {
            let count = if client == busy { 3 + dice.below(6) } else { 1 };
            for _ in 0..count {
                let (request, style) = Self::Mutex.draw_request(1, dice);
                let hold = dice.millis(0, 30);
                let mut task = Task { style, hold, ..Task::looping(client, request, hold, dice) };
                if client != busy {
                    task.pause = dice.millis(2_000, 6_000);
                }
                tasks.push(task);
            }
        }
        tasks
    }

    /// Returns the tasks that make the workload what it is, in addition to the looping ones.
    fn special_tasks(self, dice: &mut Dice) -> Vec<Task> {
        let soon = dice.millis(300, 1_500);
        let brief = dice.millis(0, 100);
        match self {
            Self::Mutex
            | Self::ReadWrite
            | Self::Slots
            | Self::CanceledWaits
            | Self::BusyHandle => Vec::new(),
            // Calls that need this name must not keep other calls from the popular one.
            Self::OverlappingSets => {
                vec![Task::once(0, Request::Write(1), Duration::ZERO, dice.millis(500, 9_000))]
            }
            Self::SeveralNames => vec![
                Task::once(0, Request::Write(1), dice.millis(0, 2_000), dice.millis(500, 9_000)),
                Task::once(1, Request::AllOf(2), soon, brief),
            ],
            Self::PermanentReader => vec![
                Task::once(0, Request::Read(0), Duration::ZERO, FOREVER),
                Task::once(1, Request::Write(0), soon, brief),
                // This reader arrives when the writer has already waited for a while.
                Task::once(0, Request::Read(0), soon + dice.millis(2_000, 9_000), brief),
            ],
            Self::DowngradingHolder => {
                let hold = dice.millis(1_000, 4_000);
                let once = Task::once(0, Request::Write(0), Duration::ZERO, hold);
                let holder = Task { style: Style::Downgrading, calls: usize::MAX, ..once };
                vec![holder, Task::once(1, Request::Write(0), soon, brief)]
            }
        }
    }

    fn draw_request(self, slots: usize, dice: &mut Dice) -> (Request, Style) {
        let exclusive = if dice.chance(0.2) { Style::Fenced } else { Style::Plain };
        match (self, dice.below(6)) {
            (Self::Slots, _) => (Request::AnyOf(slots), exclusive),
            (Self::OverlappingSets, 0) => (Request::Write(0), exclusive),
            (Self::OverlappingSets, 1) => (Request::Pair(1, 2 + dice.below(3)), exclusive),
            (Self::OverlappingSets, 2) => (Request::ReadPair(0, 1 + dice.below(4)), Style::Plain),
            (Self::OverlappingSets, _) => (Request::Pair(0, 1 + dice.below(4)), exclusive),
            (Self::Mutex | Self::CanceledWaits, _) | (Self::ReadWrite, 0 | 1) => {
                (Request::Write(0), exclusive)
            }
            (Self::ReadWrite, 2) => (Request::Write(0), Style::Downgrading),
            (Self::ReadWrite, 3) => (Request::Write(0), Style::Alternating),
            (Self::PermanentReader, 0) => (Request::Write(0), Style::Plain),
            _ => (Request::Read(0), Style::Plain),
        }
    }
}
