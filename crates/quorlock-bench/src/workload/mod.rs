//! Defines the workloads. Each one is a list of cases, and each case runs a load under certain
//! conditions.

mod network;

use std::collections::BTreeSet;
use std::time::Duration;

use clap::value_parser;
use quorlock_testkit::group::Topology;

use crate::contender::Name;
use crate::load::{Arrivals, Call, Competition, Load, LockKind, Single, Threads};
use crate::servers::Memory;

/// The customary size of a Redlock deployment.
const NODES: usize = 5;
/// The TTL that most libraries use in their examples.
const TTL: Duration = Duration::from_secs(10);
/// The length of the quarantine, which the benchmark skips by bootstrapping its new nodes.
const MAX_TTL: Duration = Duration::from_secs(60);

/// Selects between the quick and the full benchmark.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scale {
    pub(crate) quick: bool,
}

impl Scale {
    fn window(self) -> Duration {
        Duration::from_millis(if self.quick { 400 } else { 3_000 })
    }

    fn warm_up(self) -> Duration {
        Duration::from_millis(if self.quick { 150 } else { 500 })
    }

    /// Returns `quick` in a quick run, and `all` otherwise.
    fn some<T: Copy>(self, all: &[T], quick: &[T]) -> Vec<T> {
        if self.quick { quick.to_vec() } else { all.to_vec() }
    }
}

/// The options that select the cases of the `contended` workload. The window also applies to
/// `network`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Contention {
    /// Contend with these numbers of clients [default: 2,8,32,128, or 2,32 with --quick]
    #[arg(long, value_delimiter = ',', value_name = "N,..")]
    #[arg(value_parser = value_parser!(u64).range(1..=1_000))]
    clients: Vec<u64>,
    /// Hold a contended lock for these times [default: 0,5, or 5 with --quick]
    #[arg(long, value_delimiter = ',', value_name = "MS,..")]
    #[arg(value_parser = value_parser!(u64).range(..=1_000))]
    hold: Vec<u64>,
    /// Measure each contended or network case for this long [default: 2 to 6, less with --quick]
    #[arg(long, value_name = "SECONDS", value_parser = value_parser!(u64).range(1..=50))]
    window: Option<u64>,
}

/// The fault that is injected after the warm-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    None,
    Frozen(usize),
    /// This many nodes are frozen, and resume after this time.
    Stalled(usize, Duration),
    Dead(usize),
    /// One node crashes during the measurement, and restarts without its data shortly afterwards.
    Restarted,
}

/// A load and the conditions under which every contender runs it.
#[derive(Clone, Debug)]
pub(crate) struct Case {
    pub(crate) workload: &'static str,
    pub(crate) name: String,
    pub(crate) load: Load,
    pub(crate) fault: Fault,
    /// The number of independent nodes, or of etcd members.
    pub(crate) nodes: usize,
    /// The kind of group that is the only node, or `None` for independent nodes.
    pub(crate) group: Option<Topology>,
    /// The number of cores that each node may use. Nodes with a quota run in containers, without a
    /// proxy.
    pub(crate) cpu_quota: Option<f64>,
    pub(crate) memory: Memory,
    /// The round-trip delay that a proxy adds for each node. If it is zero, no proxy is used.
    pub(crate) round_trip: Duration,
    /// The node that is [much further away](crate::network::SLOW_ROUND_TRIP) than the others, from
    /// the start of the warm-up.
    pub(crate) slow_node: Option<usize>,
    /// See [`Settings::default_retry`](crate::contender::Settings::default_retry).
    pub(crate) default_retry: bool,
    pub(crate) ttl: Duration,
    pub(crate) max_ttl: Duration,
    pub(crate) warm_up: Duration,
    pub(crate) window: Duration,
    pub(crate) contenders: Vec<Name>,
    /// The figures that tables show, with the most important first.
    pub(crate) shown: &'static [&'static str],
    /// The name of the fault-free case in the same workload that this case is compared with.
    pub(crate) healthy: Option<String>,
    /// The name of the case with a separate lock for each task that this case is compared with.
    pub(crate) separate: Option<String>,
}

impl Case {
    fn new(workload: &'static str, name: impl Into<String>, load: Load, scale: Scale) -> Self {
        Self {
            workload,
            name: name.into(),
            load,
            fault: Fault::None,
            nodes: NODES,
            group: None,
            cpu_quota: None,
            memory: Memory::Unlimited,
            round_trip: Duration::ZERO,
            slow_node: None,
            default_retry: false,
            ttl: TTL,
            max_ttl: MAX_TTL,
            warm_up: scale.warm_up(),
            window: scale.window(),
            contenders: Name::ON_REDIS.to_vec(),
            shown: &["acquire_p50_us", "acquire_p99_us", "release_p50_us", "cycles_per_s"],
            healthy: None,
            separate: None,
        }
    }

    /// Removes `floor`, which only works with healthy nodes and uncontended locks.
    fn without_floor(mut self) -> Self {
        self.contenders.retain(|name| *name != Name::Floor);
        self
    }

    /// Adds etcd and PostgreSQL. PostgreSQL needs a server process for each client, so it is left
    /// out of cases with more clients than a server is usually configured for.
    fn with_rivals(mut self) -> Self {
        const MAX_POSTGRES_CLIENTS: usize = 256;
        self.contenders.push(Name::Etcd);
        self.contenders.extend((self.clients() <= MAX_POSTGRES_CLIENTS).then_some(Name::Postgres));
        self
    }

    /// Returns whether this case needs a particular backend, and is skipped without it.
    pub(crate) fn may_be_skipped(&self) -> bool {
        self.group.is_some() || self.cpu_quota.is_some()
    }

    /// Returns whether the figures of this case are divided by those of `other`.
    pub(crate) fn is_compared_with(&self, other: &Self) -> bool {
        let mut references = self.healthy.iter().chain(&self.separate);
        self.workload == other.workload && references.any(|name| *name == other.name)
    }

    /// Returns the number of clients that request locks concurrently.
    pub(crate) fn clients(&self) -> usize {
        match self.load {
            Load::Cycles { tasks, .. } | Load::Single(Single { tasks, .. }) => tasks,
            Load::Contended(competition) => competition.clients,
            Load::Paced { handles } => handles,
            Load::Waiting { names, .. } => 2 * names,
            Load::Arrivals(arrivals) => {
                arrivals.per_second as usize * arrivals.outage.as_secs() as usize
            }
            Load::Held { .. } => 1,
        }
    }

    /// Returns the number of resources in each lock.
    pub(crate) fn resources(&self) -> usize {
        match self.load {
            Load::Cycles { resources, .. } => resources,
            Load::Single(_)
            | Load::Arrivals(_)
            | Load::Contended(_)
            | Load::Held { .. }
            | Load::Paced { .. }
            | Load::Waiting { .. } => 1,
        }
    }
}

/// Formats a count with a singular or plural noun, such as `1 task` or `2 tasks`.
fn counted(count: usize, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

/// One task that acquires and releases a lock on one resource.
const ONE: Load = Load::Cycles { tasks: 1, resources: 1 };

/// Returns the cases of all workloads, in the order in which they run.
pub(crate) fn all(scale: Scale, contention: &Contention) -> Vec<Case> {
    let contended = |scale| contended(scale, contention);
    let network = |scale| network::cases(scale, contention);
    let workloads: [&dyn Fn(Scale) -> Vec<Case>; 15] = [
        &latency,
        &throughput,
        &single,
        &faults,
        &outage,
        &fenced,
        &contended,
        &handover,
        &queues,
        &many,
        &delay,
        &network,
        &held,
        &waiting,
        &groups,
    ];
    workloads.into_iter().flat_map(|cases| cases(scale)).collect()
}

/// Measures the latency of one task's uncontended locks on healthy nodes.
fn latency(scale: Scale) -> Vec<Case> {
    let shown = &[
        "acquire_p50_us",
        "acquire_p99_us",
        "release_p50_us",
        "commands_per_cycle",
        "client_cpu_per_10k_s",
        "server_cpu_per_10k_s",
    ];
    vec![Case { shown, ..Case::new("latency", "1 task", ONE, scale) }.with_rivals()]
}

/// Measures many tasks that share one set of connections and lock separate resources.
fn throughput(scale: Scale) -> Vec<Case> {
    let shown = &[
        "cycles_per_s",
        "acquire_p50_us",
        "acquire_p99_us",
        "commands_per_cycle",
        "client_cpu_per_10k_s",
        "server_cpu_per_10k_s",
    ];
    let case = |tasks: usize| {
        let load = Load::Cycles { tasks, resources: 1 };
        Case { shown, ..Case::new("throughput", format!("{tasks} tasks"), load, scale) }
            .with_rivals()
    };
    scale.some(&[8, 64, 256, 1_024], &[8, 64, 256, 1_024]).into_iter().map(case).collect()
}

/// Compares each kind of call with handwritten code on one server. RESP2 rules out client tracking.
fn single(scale: Scale) -> Vec<Case> {
    const NO_TRACKING: &str = "?protocol=resp2";
    /// The time after which a waiter begins to send fewer commands.
    const FIRST_SECONDS: Duration = Duration::from_secs(5);
    let on = |threads: Threads, call: Call, tasks: usize, suffix: &str, url_query: &str| {
        let load = Load::Single(Single { call, tasks, threads, url_query: url_query.to_owned() });
        Case {
            shown: &[
                "cycles_per_s",
                "client_cpu_per_10k_s",
                "server_cpu_per_10k_s",
                "executed_per_cycle",
            ],
            nodes: 1,
            default_retry: true,
            contenders: vec![Name::Raw, Name::Quorlock],
            ..Case::new("single", counted(tasks, "task") + suffix, load, scale)
        }
    };
    let case = |call, tasks, suffix, query| on(Threads::Workers, call, tasks, suffix, query);
    let mut cases = Vec::new();
    for tasks in [1, 8, 64, 256] {
        cases.extend([
            case(Call::Lock, tasks, ", tracking", ""),
            on(Threads::One, Call::Lock, tasks, ", one thread", ""),
            on(Threads::Blocking, Call::Lock, tasks, ", blocking", ""),
            case(Call::Irregular, tasks, ", irregular", ""),
            case(Call::Fenced, tasks, ", fenced", ""),
            case(Call::Several, tasks, ", three names", ""),
        ]);
    }
    for tasks in [1, 64] {
        cases.extend([
            Case { memory: Memory::MayEvict, ..case(Call::Lock, tasks, ", may evict", "") },
            Case { memory: Memory::Full, ..case(Call::Lock, tasks, ", full cache", "") },
            case(Call::Denied, tasks, ", denied", ""),
            case(Call::Read, tasks, ", read lock", ""),
            case(Call::Lock, tasks, ", no tracking", NO_TRACKING),
        ]);
    }
    let waiter = case(Call::Wait, 1, ", waiting without tracking", NO_TRACKING);
    cases.extend([
        case(Call::Lock, 64, ", no tracking, quarantine=off", "?protocol=resp2&quarantine=off"),
        Case { shown: &["executed_per_s", "server_cpu_share"], window: FIRST_SECONDS, ..waiter },
    ]);
    cases
}

/// Measures one task while some of the five nodes are frozen, dead or restarting.
fn faults(scale: Scale) -> Vec<Case> {
    const HEALTHY: &str = "healthy";
    /// A TTL so short that a restarted node leaves quarantine within the window.
    const SHORT_TTL: Duration = Duration::from_secs(1);
    let shown = &["acquire_p50_us", "acquire_p99_us", "acquire_max_us", "cycles_per_s", "failures"];
    let case = |name: &'static str, fault| {
        let case = Case::new("faults", name, ONE, scale).without_floor();
        let healthy = (fault != Fault::None).then(|| HEALTHY.to_owned());
        // Double the window, because it includes the time that it takes to detect the failure.
        Case { shown, fault, healthy, window: 2 * case.window, ..case }
    };
    let restarted = Case {
        shown: &[
            "acquire_p50_us",
            "acquire_p99_us",
            "acquire_max_us",
            "asked_again_s",
            "votes_late_s",
            "failures",
        ],
        ttl: SHORT_TTL,
        max_ttl: SHORT_TTL,
        window: Duration::from_secs(if scale.quick { 3 } else { 8 }),
        ..case("1 restarted", Fault::Restarted)
    };
    vec![
        case(HEALTHY, Fault::None).with_rivals(),
        case("1 frozen", Fault::Frozen(1)).with_rivals(),
        case("2 frozen", Fault::Frozen(2)),
        case("1 dead", Fault::Dead(1)),
        case("2 dead", Fault::Dead(2)),
        restarted,
    ]
}

/// Measures how a service with steady arrivals recovers after a majority of its nodes was frozen.
fn outage(scale: Scale) -> Vec<Case> {
    /// The default CPU limit of Bitnami's Redis chart.
    const SMALL_SERVER_CORES: f64 = 0.15;
    let case = |nodes: usize, arrivals: Arrivals| Case {
        // The first two figures are plotted, which rules out a time that can be infinite.
        shown: &["failures", "peak_memory_mb", "recovery_s", "calls", "unfinished"],
        nodes,
        fault: Fault::Stalled(nodes / 2 + 1, arrivals.outage),
        default_retry: true,
        window: arrivals.outage + Duration::from_secs(if scale.quick { 8 } else { 20 }),
        contenders: vec![Name::Raw, Name::Quorlock, Name::Rslock],
        ..Case::new("outage", outage_name(nodes, arrivals), Load::Arrivals(arrivals), scale)
    };
    let distinct = Arrivals {
        per_second: 5_000,
        instances: 1,
        outage: Duration::from_secs(8),
        hold: Duration::from_millis(5),
        names: None,
        limit: None,
    };
    let repeated = Arrivals { names: Some(2_000), ..distinct };
    let mut cases = Vec::new();
    for arrivals in [distinct, repeated, repeated.with_advised_limit()] {
        for nodes in scale.some(&[1, 3], &[3]) {
            cases.push(case(nodes, arrivals));
        }
    }
    if !scale.quick {
        let slow = Arrivals { hold: Duration::from_millis(50), ..repeated };
        cases.push(case(3, slow.with_advised_limit()));
    }
    let fleet = Arrivals {
        per_second: 1_000,
        instances: 20,
        outage: Duration::from_secs(4),
        names: Some(300),
        ..distinct
    };
    cases.push(Case {
        name: format!("fleet of {}, 1 node with {SMALL_SERVER_CORES} cores", fleet.instances),
        cpu_quota: Some(SMALL_SERVER_CORES),
        contenders: vec![Name::SetNx, Name::SetNxNoTimeout, Name::Quorlock],
        ..case(1, fleet)
    });
    cases
}

fn outage_name(nodes: usize, arrivals: Arrivals) -> String {
    let nodes = counted(nodes, "node");
    let Some(names) = arrivals.names else { return format!("{nodes}, distinct names") };
    let hold = arrivals.hold.as_millis();
    let limit = match arrivals.limit {
        Some(limit) => format!("limit {limit}"),
        None => "no limit".to_owned(),
    };
    format!("{nodes}, {names} names, hold {hold} ms, {limit}")
}

/// Compares locks with and without a fencing token.
fn fenced(scale: Scale) -> Vec<Case> {
    let case = |tasks: usize| {
        let load = Load::Cycles { tasks, resources: 1 };
        let contenders = vec![Name::Raw, Name::Quorlock, Name::QuorlockFenced];
        Case { contenders, ..Case::new("fenced", counted(tasks, "task"), load, scale) }
    };
    // A quick run can omit cases here, because `latency` and `throughput` also cover both.
    scale.some(&[1, 64], &[64]).into_iter().map(case).collect()
}

/// Measures clients with separate connections that contend for one lock.
fn contended(scale: Scale, options: &Contention) -> Vec<Case> {
    let shown = &[
        "holds_per_s",
        "wait_p99_us",
        "fifo_wait_us",
        "p99_to_fifo",
        "wait_max_us",
        "luckiest",
        "unluckiest",
        "most_to_fewest",
        "commands_per_hand_over",
        "executed_per_hand_over",
        "gave_up",
        "failures",
        "overlaps",
    ];
    let chosen = |given: &[u64], all: &[u64], quick: &[u64]| {
        BTreeSet::from_iter(if given.is_empty() { scale.some(all, quick) } else { given.to_vec() })
    };
    // Double the window, because a wait is hundreds of times longer than an uncontended cycle.
    let window = options.window.map_or_else(|| 2 * scale.window(), Duration::from_secs);
    let mut cases = Vec::new();
    for clients in chosen(&options.clients, &[2, 8, 32, 128], &[2, 32]) {
        for hold in chosen(&options.hold, &[0, 5], &[5]) {
            let clients = clients as usize;
            let competition =
                Competition::new(LockKind::Mutex, clients, Duration::from_millis(hold));
            let load = Load::Contended(competition);
            let name = format!("{}, hold {hold} ms", counted(clients, "client"));
            let case = Case::new("contended", name, load, scale).without_floor().with_rivals();
            cases.push(Case { shown, window, ..case });
        }
    }
    cases
}

/// Measures tasks that contend for one lock on one server, with a shared handle or with one each.
fn handover(scale: Scale) -> Vec<Case> {
    const TASKS: usize = 8;
    /// The proxy's timer rounds each direction up to a millisecond, so this gives about 2 ms.
    const MINIMAL_DELAY: Duration = Duration::from_micros(2);
    let shown = &[
        "holds_per_s",
        "commands_per_hand_over",
        "executed_per_hand_over",
        "round_trip_us",
        "most_to_fewest",
        "gave_up",
        "failures",
        "overlaps",
    ];
    let mut cases = Vec::new();
    for (network, round_trip) in [("loopback", Duration::ZERO), ("about 2 ms", MINIMAL_DELAY)] {
        for hold_ms in scale.some(&[0, 5], &[0]) {
            let case = |handles, contenders| {
                let hold = Duration::from_millis(hold_ms);
                let competition =
                    Competition { kind: LockKind::Mutex, clients: TASKS, handles, hold };
                let name = format!("{network}, {}, hold {hold_ms} ms", counted(handles, "handle"));
                Case {
                    shown,
                    nodes: 1,
                    round_trip,
                    default_retry: true,
                    contenders,
                    ..Case::new("handover", name, Load::Contended(competition), scale)
                }
            };
            cases.push(case(1, vec![Name::Raw, Name::Quorlock]));
            cases.push(case(TASKS, vec![Name::Quorlock]));
        }
    }
    cases
}

/// Measures the CPU time of a lock when many names are contended, so that every call has to queue.
fn queues(scale: Scale) -> Vec<Case> {
    const NAMES: usize = 100;
    const CLIENTS_PER_LOCK: usize = 4;
    let mut cases = Vec::new();
    for nodes in scale.some(&[1, 3, NODES], &[3]) {
        for handles in [1, CLIENTS_PER_LOCK] {
            let competition = Competition {
                kind: LockKind::Mutexes { clients_per_lock: CLIENTS_PER_LOCK },
                clients: NAMES * CLIENTS_PER_LOCK,
                handles,
                hold: Duration::from_millis(5),
            };
            let name = format!("{}, {}", counted(nodes, "node"), counted(handles, "handle"));
            cases.push(Case {
                shown: &[
                    "client_cpu_per_10k_s",
                    "server_cpu_per_10k_s",
                    "holds_per_s",
                    "executed_per_hand_over",
                    "gave_up",
                    "failures",
                ],
                nodes,
                default_retry: true,
                contenders: vec![Name::Quorlock],
                ..Case::new("queues", name, Load::Contended(competition), scale)
            });
        }
    }
    cases
}

/// Measures locks on several resources, for the contenders that support them.
fn many(scale: Scale) -> Vec<Case> {
    let case = |resources: usize| {
        let load = Load::Cycles { tasks: 1, resources };
        let name = counted(resources, "resource");
        let case = Case::new("many", name, load, scale).without_floor();
        let can = |name: &Name| resources == 1 || name.supports_many_resources();
        Case { contenders: case.contenders.iter().copied().filter(can).collect(), ..case }
    };
    scale.some(&[1, 4, 16], &[4, 16]).into_iter().map(case).collect()
}

/// Simulates distant nodes with a proxy that delays all traffic to and from each node.
fn delay(scale: Scale) -> Vec<Case> {
    /// The number of cycles that is needed for a median. Each cycle takes two round trips.
    const CYCLES: u32 = 40;
    let shown =
        &["acquire_p50_us", "acquire_p99_us", "release_p50_us", "echo_p50_us", "acquire_to_echo"];
    let case = |milliseconds: u64| {
        let name = format!("{milliseconds} ms round trip");
        let case = Case::new("delay", name, ONE, scale).without_floor();
        let round_trip = Duration::from_millis(milliseconds);
        Case { shown, round_trip, window: case.window.max(2 * CYCLES * round_trip), ..case }
    };
    scale.some(&[1, 10, 50], &[10]).into_iter().map(case).collect()
}

/// Measures ten thousand locks that are held together and renewed automatically.
fn held(scale: Scale) -> Vec<Case> {
    const LOCKS: usize = 10_000;
    let shown = &[
        "bytes_per_lock",
        "extends_per_s",
        "commands_per_s",
        "client_cpu_share",
        "server_cpu_share",
        "cpu_per_keeper_extend_us",
        "cpu_per_hand_extend_us",
        "failures",
    ];
    let case = Case::new("held", format!("{LOCKS} locks"), Load::Held { locks: LOCKS }, scale);
    let (ttl, window) = if scale.quick { (12, 4) } else { (30, 30) };
    vec![Case {
        shown,
        ttl: Duration::from_secs(ttl),
        window: Duration::from_secs(window),
        contenders: vec![Name::Quorlock],
        ..case
    }]
}

/// Measures a thousand locks on three nodes, each with a holder and a waiter.
fn waiting(scale: Scale) -> Vec<Case> {
    const NAMES: usize = 1_000;
    let shown = &[
        "hand_over_p50_us",
        "hand_over_p99_us",
        "bytes_per_lock",
        "client_cpu_share",
        "server_cpu_share",
    ];
    let case = |is_staggered: bool| {
        let timing = if is_staggered { "staggered" } else { "together" };
        let load = Load::Waiting { names: NAMES, is_staggered };
        Case {
            shown,
            nodes: 3,
            default_retry: true,
            window: Duration::from_secs(if scale.quick { 5 } else { 11 }),
            contenders: vec![Name::Quorlock],
            ..Case::new("waiting", format!("{NAMES} names, {timing}"), load, scale)
        }
    };
    scale.some(&[false, true], &[false]).into_iter().map(case).collect()
}

/// Measures the throughput with a Sentinel group or a cluster as the only node, and the load on its
/// witnesses.
fn groups(scale: Scale) -> Vec<Case> {
    /// A short TTL, because each case has to wait for the end of the quarantine.
    const SHORT_TTL: Duration = Duration::from_secs(1);
    /// Enough handles that their load stands out from a witness's background activity.
    const HANDLES: usize = 50;
    let throughput = &["group_to_direct", "cycles_per_s", "direct_cycles_per_s", "failures"];
    let witnesses =
        &["witness_commands_per_s", "witness_bytes_per_s", "witness_cpu_us_per_s", "failures"];
    let mut cases = Vec::new();
    for topology in [Topology::Sentinel, Topology::Cluster] {
        let case = |name: String, load, shown| Case {
            shown,
            group: Some(topology),
            ttl: SHORT_TTL,
            max_ttl: SHORT_TTL,
            contenders: vec![Name::Quorlock],
            ..Case::new("groups", format!("{topology}, {name}"), load, scale)
        };
        for tasks in scale.some(&[1, 64], &[64]) {
            let load = Load::Cycles { tasks, resources: 1 };
            cases.push(case(counted(tasks, "task"), load, throughput));
        }
        cases.push(case(counted(HANDLES, "handle"), Load::Paced { handles: HANDLES }, witnesses));
    }
    cases
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raw_is_behind_a_mutex_only_in_the_handover_workload() {
        let options = Contention { clients: vec![1, 8], ..Contention::default() };
        for case in all(Scale { quick: false }, &options) {
            if let Load::Contended(competition) = case.load
                && case.contenders.contains(&Name::Raw)
            {
                let expected = case.workload == "handover";
                assert_eq!(competition.is_one_lock_in_one_handle(), expected, "{case:?}");
            }
        }
    }

    #[test]
    fn case_names_are_unique_and_the_cases_to_compare_with_exist() {
        for quick in [false, true] {
            let all = all(Scale { quick }, &Contention::default());
            let names: Vec<_> = all.iter().map(|case| (case.workload, &case.name)).collect();
            let different: BTreeSet<_> = names.iter().collect();
            assert_eq!(names.len(), different.len());
            for case in &all {
                assert!(!case.contenders.is_empty() && !case.shown.is_empty(), "{case:?}");
                let found = all.iter().filter(|other| case.is_compared_with(other)).count();
                assert_eq!(found, case.healthy.iter().chain(&case.separate).count(), "{case:?}");
            }
        }
    }
}
