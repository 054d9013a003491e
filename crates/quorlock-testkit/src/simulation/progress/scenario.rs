//! Draws the network and the faults of a progress episode, and derives the bounds that apply.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use super::call::Request;
use super::workload::{Task, Workload};
use crate::simulation::episode::REQUEST_TIMEOUT;
use crate::simulation::plan::Dice;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The TTL of every lock. It is short, so that an episode can outlast ten of them.
pub(super) const TTL: Duration = Duration::from_secs(2);
/// For how many TTLs a waiting writer may block readers.
pub(super) const BLOCKING_TTLS: u32 = 10;
/// How long a leftover key lasts.
pub(super) const LEFTOVER_TTL: Duration = Duration::from_secs(9);
/// How long dead waiters may keep others from a free lock, in addition to some round trips.
pub(super) const AFTER_A_DEATH: Duration = Duration::from_secs(3);
/// The same for any other fault.
const AFTER_A_FAULT: Duration = Duration::from_secs(4);
/// How long clients may wait for a slow node before they do without it.
const SLOW_NODE_ALLOWANCE: Duration = Duration::from_millis(50);

/// What goes wrong in an episode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    None,
    /// Each link between a client and a node has its own latency.
    UnequalLatencies,
    /// A minority of the nodes becomes slow or silent for all clients.
    SlowMinority,
    /// Some clients cannot reach a minority of the nodes, permanently or now and then.
    PartialPartition,
    /// Waiters are killed, frozen or no longer polled, one after another.
    StaggeredDeaths,
    /// The nodes reject this command.
    MissingPermission(&'static str),
    /// A minority of the nodes is down from the start, and calls begin simultaneously.
    FailedMinority,
    /// All servers pause now and then, for less than the request timeout.
    ServerPauses,
}

impl Trouble {
    fn draw(nodes: usize, dice: &mut Dice) -> Self {
        let commands = ["subscribe", "publish", "zadd", "tracking"];
        match dice.below(12) {
            2 | 3 => Self::UnequalLatencies,
            4 | 5 if nodes >= 3 => Self::SlowMinority,
            6 | 7 if nodes >= 3 => Self::PartialPartition,
            8 | 9 => Self::StaggeredDeaths,
            10 | 11 => Self::MissingPermission(commands[dice.below(commands.len())]),
            _ => Self::None,
        }
    }

    /// Returns the key under which the census counts episodes with this trouble.
    pub(super) fn outcome(self) -> &'static str {
        match self {
            Self::None => "progress without faults",
            Self::UnequalLatencies => "progress with unequal latencies",
            Self::SlowMinority => "progress with a slow minority",
            Self::PartialPartition => "progress in a partial partition",
            Self::StaggeredDeaths => "progress with staggered deaths",
            Self::MissingPermission(_) => "progress without a permission",
            Self::FailedMinority => "progress with a failed minority",
            Self::ServerPauses => "progress with server pauses",
        }
    }
}

/// Something that happens during an episode.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// Changes the round-trip time of a link.
    Slow {
        client: usize,
        node: usize,
        round_trip: Duration,
    },
    /// Cuts a link, either silently or by closing its connections.
    Cut {
        client: usize,
        node: usize,
        is_silent: bool,
    },
    Repair {
        client: usize,
        node: usize,
    },
    PauseServers,
    ResumeServers,
    /// Gives a node a key for the first name, as if a release had missed it.
    Leftover {
        node: usize,
    },
    Stop {
        client: usize,
        is_frozen: bool,
    },
    /// Stops polling a task.
    Abandon {
        task: usize,
    },
}

/// A limit on how long a call may stay grantable.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bound {
    pub(super) limit: Duration,
    /// A node counts only if the client's round trip to it is at most this long.
    pub(super) within: Duration,
    /// The time from which the bound applies.
    pub(super) from: Duration,
}

/// Everything that determines an episode, apart from the clients' own random choices.
pub(super) struct Scenario {
    pub(super) trouble: Trouble,
    pub(super) workload: Workload,
    /// The initial round-trip times, by client and node.
    pub(super) round_trips: Vec<Vec<Duration>>,
    pub(super) tasks: Vec<Task>,
    /// The faults, in the order of their times.
    pub(super) faults: Vec<(Duration, Fault)>,
    pub(super) length: Duration,
    /// Whether each handle connects only when it makes its first call.
    pub(super) has_new_handles: bool,
}

impl Scenario {
    pub(super) fn draw(nodes: usize, workload: fn(&mut Dice) -> Workload, dice: &mut Dice) -> Self {
        let trouble = Trouble::draw(nodes, dice);
        let workload = workload(dice);
        let clients = 2 + dice.below(4);
        // Direct handovers need several round trips within 100 ms.
        let longest_delay = if workload == Workload::BusyHandle { 8 } else { 50 };
        // A round trip of zero stands for a local network, because timers count milliseconds.
        let usual = 2 * dice.millis(0, longest_delay);
        let mut link = || match trouble {
            Trouble::UnequalLatencies => 2 * dice.millis(0, longest_delay),
            _ => usual,
        };
        let mut round_trips: Vec<Vec<_>> =
            (0..clients).map(|_| (0..nodes).map(|_| link()).collect()).collect();
        if dice.chance(0.4) {
            // One client is further away from all nodes, so it loses every race.
            let further = 2 * dice.millis(1, 20);
            round_trips[clients - 1].iter_mut().for_each(|round_trip| *round_trip += further);
        }
        let hold = match dice.below(8) {
            0 => dice.millis(2_500, 4_000),
            1 | 2 => dice.millis(0, 20),
            _ => dice.millis(20, 400),
        };
        let tasks = workload.tasks(clients, hold, dice);
        let length = match workload {
            Workload::PermanentReader => 38 * SECOND,
            Workload::DowngradingHolder => 20 * SECOND,
            _ => 8 * SECOND + 5 * hold,
        };
        let mut scenario = Self {
            trouble,
            workload,
            round_trips,
            tasks,
            faults: Vec::new(),
            length,
            has_new_handles: false,
        };
        match trouble {
            Trouble::SlowMinority => scenario.slow_down_a_minority(dice),
            Trouble::PartialPartition => scenario.cut_links(dice),
            Trouble::StaggeredDeaths => scenario.add_dying_waiters(dice),
            _ => {}
        }
        scenario.faults.sort_by_key(|(at, _)| *at);
        scenario
    }

    pub(super) fn nodes(&self) -> usize {
        self.round_trips[0].len()
    }

    pub(super) fn quorum(&self) -> usize {
        self.nodes() / 2 + 1
    }

    pub(super) fn draw_minority(&self, dice: &mut Dice) -> Vec<usize> {
        let first = dice.below(self.nodes());
        let count = 1 + dice.below(self.nodes() - self.quorum());
        (first..first + count).map(|node| node % self.nodes()).collect()
    }

    fn slow_down_a_minority(&mut self, dice: &mut Dice) {
        let at = dice.millis(0, 1_500);
        for node in self.draw_minority(dice) {
            let round_trip = self.longest_round_trip() + 2 * dice.millis(5, 150);
            let is_silent = dice.chance(0.3);
            for client in 0..self.round_trips.len() {
                let fault = if is_silent {
                    Fault::Cut { client, node, is_silent }
                } else {
                    Fault::Slow { client, node, round_trip }
                };
                self.faults.push((at, fault));
            }
        }
    }

    fn cut_links(&mut self, dice: &mut Dice) {
        let clients = self.round_trips.len();
        for client in (0..clients).rev().take(1 + dice.below(2)) {
            let is_silent = dice.chance(0.5);
            let period = dice.chance(0.3).then(|| dice.millis(1_000, 4_000));
            let first = dice.millis(0, 2_000);
            for node in self.draw_minority(dice) {
                let mut at = first;
                while at < self.length {
                    self.faults.push((at, Fault::Cut { client, node, is_silent }));
                    let Some(period) = period else { break };
                    self.faults.push((at + period, Fault::Repair { client, node }));
                    at += period + period / 2;
                }
            }
        }
        if dice.chance(0.4) {
            let node = dice.below(self.nodes());
            self.faults.push((dice.millis(0, 2_000), Fault::Leftover { node }));
        }
    }

    /// Queues waiters behind a holder and ahead of the other tasks. They start to die, oldest
    /// first, shortly before the holder releases the lock.
    fn add_dying_waiters(&mut self, dice: &mut Dice) {
        let request = match self.workload {
            Workload::Slots => self.tasks[0].request,
            Workload::OverlappingSets => Request::Pair(0, 5),
            _ => Request::Write(0),
        };
        let spacing = 4 * self.longest_round_trip() + MS;
        let victims = 2 + dice.below(9);
        let all_queued = spacing * (victims as u32 + 2);
        let first_death = all_queued + 2 * SECOND;
        self.tasks.iter_mut().for_each(|task| task.start += all_queued);
        for _ in request.locks() {
            self.tasks.push(Task::once(0, request, Duration::ZERO, first_death));
        }
        let gap = dice.millis(100, 2_500);
        let are_unpolled = dice.chance(0.3);
        if are_unpolled {
            // Unpolled calls delay only their own handle, which other handles would hide by taking
            // the lock.
            self.tasks.retain(|task| task.client == 1 || task.calls == 1);
        }
        for number in 0..victims as u32 {
            let client = if are_unpolled { 1 } else { self.round_trips.len() };
            let fault = if are_unpolled {
                Fault::Abandon { task: self.tasks.len() }
            } else {
                self.round_trips.push(self.round_trips[0].clone());
                Fault::Stop { client, is_frozen: dice.chance(0.5) }
            };
            let start = spacing * (number + 2);
            self.tasks.push(Task::once(client, request, start, Duration::ZERO));
            self.faults.push((first_death + gap * number, fault));
        }
        self.length += first_death;
    }

    /// Returns whether every quorum that `client` reaches includes a node that has a leftover key at
    /// the time `now`, or had it so recently that the order may still be suspended.
    pub(super) fn cannot_avoid_leftover(&self, client: usize, now: Duration) -> bool {
        let mut has_leftover = false;
        let mut useless = BTreeSet::new();
        for (at, fault) in self.faults.iter().filter(|(at, _)| *at <= now) {
            match *fault {
                Fault::Leftover { node } if now <= *at + LEFTOVER_TTL + SECOND => {
                    has_leftover = true;
                    useless.insert(node);
                }
                Fault::Cut { client: cut, node, .. } if cut == client => _ = useless.insert(node),
                _ => {}
            }
        }
        has_leftover && self.nodes() - useless.len() < self.quorum()
    }

    /// Returns when the servers resumed after the last pause that began by the time `at`, or zero.
    pub(super) fn last_pause_end(&self, at: Duration) -> Duration {
        let mut last_end = Duration::ZERO;
        for pair in self.faults.windows(2) {
            if let [(start, Fault::PauseServers), (end, Fault::ResumeServers)] = pair
                && *start <= at
            {
                last_end = *end;
            }
        }
        last_end
    }

    /// Returns the longest round trip between any client and any node, before any fault.
    pub(super) fn longest_round_trip(&self) -> Duration {
        self.round_trips.iter().flatten().copied().max().unwrap_or_default().max(MS)
    }

    /// Returns the longest round trip that any client needs for its fastest quorum.
    fn quorum_round_trip(&self) -> Duration {
        let of_client = |round_trips: &Vec<Duration>| {
            let mut sorted = round_trips.clone();
            sorted.sort();
            sorted[self.quorum() - 1]
        };
        self.round_trips.iter().map(of_client).max().unwrap_or_default().max(MS)
    }

    /// Returns the bound that applies whatever the trouble is.
    pub(super) fn general_limit(&self) -> Duration {
        AFTER_A_FAULT + 8 * self.longest_round_trip()
    }

    /// Returns the bounds on how long a call may stay grantable. All of them must hold.
    pub(super) fn bounds(&self) -> Vec<Bound> {
        let longest = self.longest_round_trip();
        let over_all = |limit| Bound { limit, within: longest, from: Duration::ZERO };
        let over_fastest = |from| {
            let within = self.quorum_round_trip();
            Bound { limit: 16 * within + SLOW_NODE_ALLOWANCE, within, from }
        };
        // Free slots are handed out in batches, and a call may just have missed one.
        let handover = if self.workload == Workload::Slots { 16 * longest } else { 8 * longest };
        match self.trouble {
            Trouble::None => vec![over_all(handover)],
            Trouble::UnequalLatencies => vec![over_all(handover), over_fastest(Duration::ZERO)],
            Trouble::SlowMinority => {
                let noticed = self.faults[0].0 + 2 * REQUEST_TIMEOUT;
                vec![over_all(self.general_limit()), over_fastest(noticed)]
            }
            Trouble::StaggeredDeaths => vec![over_all(AFTER_A_DEATH + 8 * longest)],
            Trouble::FailedMinority if !self.has_new_handles => {
                vec![over_all(16 * longest + SLOW_NODE_ALLOWANCE)]
            }
            Trouble::PartialPartition
            | Trouble::MissingPermission(_)
            | Trouble::FailedMinority
            | Trouble::ServerPauses => {
                vec![over_all(self.general_limit())]
            }
        }
    }

    /// Returns the interval at which the nodes' keys are read. It is a small part of every bound.
    pub(super) fn tick(&self) -> Duration {
        let shortest = self.bounds().iter().map(|bound| bound.limit).min().unwrap_or_default();
        let millis = (shortest / 32).as_millis().clamp(1, 20);
        MS * millis as u32
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { trouble, workload, .. } = self;
        let nodes = self.nodes();
        let longest = self.longest_round_trip();
        write!(f, "{workload:?}, {trouble:?}, {nodes} nodes, round trips of up to {longest:?}")
    }
}
