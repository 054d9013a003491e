//! Plans and injects faults.
//!
//! The seed determines which faults are planned and when they start. Faults can overlap in time.
//!
//! All faults respect the assumptions behind the guarantees: a node only loses keys through a
//! restart or a flush, both of which clients can detect, and no clock jumps forward. Any violation
//! is therefore a bug.

use std::fmt;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quorlock_testkit::embedded::ClockJump;
use quorlock_testkit::proxy::{Direction, Proxy};
use quorlock_testkit::simulation::Dice;
use quorlock_testkit::{Backend, Fault, USER};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, sleep_until};

use crate::testbed::Testbed;
use crate::{MAX_TTL, Result};

/// The range of intervals between faults, in milliseconds.
const INTERVAL_MS: (u64, u64) = (50, 3_000);
/// The range of fault durations, in milliseconds.
const DURATION_MS: (u64, u64) = (20, 5_000);

macro_rules! fault_kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal,)*) => {
        /// A kind of fault.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum FaultKind { $($(#[$doc])* $kind,)* }

        impl FaultKind {
            /// All kinds, in declaration order.
            const ALL: &[Self] = &[$(Self::$kind,)*];

            /// Returns the name used in reports.
            pub(crate) fn name(self) -> &'static str {
                match self { $(Self::$kind => $name,)* }
            }
        }
    };
}

fault_kinds! {
    /// A node receives commands but does not execute them until the fault ends.
    Pause = "pause",
    /// A node is killed, and later restarted without its data.
    Crash = "crash",
    /// A node restarts immediately, without its data.
    Restart = "restart",
    /// A node saves a snapshot and restarts with it. Later restarts also load this snapshot, which
    /// is stale by then.
    RestartWithData = "restart with data",
    /// All nodes restart, one at a time.
    RollingRestart = "rolling restart",
    /// A node loses all keys.
    Flush = "flush",
    /// A node's script cache is flushed.
    FlushScripts = "script flush",
    /// A node closes all client connections.
    KillConnections = "killed connections",
    /// The ACL permission for one command is revoked on a node.
    MissingPermission = "missing permission",
    /// A node rejects all writes.
    ReadOnly = "read-only",
    /// A node exceeds its `maxmemory` limit.
    OutOfMemory = "out of memory",
    /// A client that never reads its replies exhausts a node's memory.
    FullOutputBuffers = "full output buffers",
    /// A container is disconnected from its network.
    Unplug = "unplugged",
    /// A node's clock jumps backward.
    ClockBack = "clock set back",
    /// Traffic is dropped in both directions.
    Partition = "partition",
    /// Requests are dropped.
    LostRequests = "lost requests",
    /// Replies are dropped.
    LostReplies = "lost replies",
    /// Traffic is buffered, and delivered when the fault ends.
    Hold = "held back",
    /// Traffic is delayed.
    Delay = "delay",
    /// Connections are reset.
    Reset = "reset",
    /// A client process is paused, often for longer than the maximum TTL.
    PauseClient = "paused client",
    /// A client process is killed and replaced.
    KillClient = "killed client",
    /// A client process runs out of file descriptors, so it cannot open connections.
    OutOfFiles = "out of file descriptors",
}

/// The component that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    AllNodes,
    Node,
    Network,
    Client,
}

impl FaultKind {
    pub(crate) fn target(self) -> Target {
        match self {
            Self::RollingRestart => Target::AllNodes,
            Self::PauseClient | Self::KillClient | Self::OutOfFiles => Target::Client,
            Self::Partition
            | Self::LostRequests
            | Self::LostReplies
            | Self::Hold
            | Self::Delay
            | Self::Reset => Target::Network,
            _ => Target::Node,
        }
    }

    /// Returns `true` if the fault is a single event rather than a condition that lasts.
    fn is_instantaneous(self) -> bool {
        use FaultKind::{
            ClockBack, Flush, FlushScripts, KillClient, KillConnections, Reset, Restart,
            RollingRestart,
        };
        matches!(
            self,
            Restart
                | Self::RestartWithData
                | RollingRestart
                | Flush
                | FlushScripts
                | KillConnections
                | Reset
                | KillClient
                | ClockBack
        )
    }

    /// Returns the kinds of fault that `backend` supports.
    pub(crate) fn all(backend: Backend) -> Vec<Self> {
        let is_supported = |kind: &Self| match kind {
            Self::Unplug => backend == Backend::Containers,
            Self::ClockBack => backend == Backend::Embedded,
            // These need commands that embedded nodes do not implement.
            Self::RestartWithData
            | Self::MissingPermission
            | Self::ReadOnly
            | Self::OutOfMemory
            | Self::FullOutputBuffers => backend != Backend::Embedded,
            _ => true,
        };
        Self::ALL.iter().copied().filter(is_supported).collect()
    }
}

/// The connections that a network fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Between one node and all clients.
    Node,
    /// Between one client and all nodes.
    Client,
    /// Between one client and one node.
    Link,
}

/// A fault whose random parameters have all been chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PlannedFault {
    /// The time since the start of the previous fault.
    pub(crate) after: Duration,
    pub(crate) kind: FaultKind,
    pub(crate) node: usize,
    pub(crate) client: usize,
    pub(crate) scope: Scope,
    pub(crate) length: Duration,
    /// A random number that selects details, such as which permission to revoke.
    pub(crate) variant: usize,
    /// Whether to inject the fault even if the healthy nodes only just form a quorum.
    pub(crate) may_break_quorum: bool,
}

impl PlannedFault {
    /// Returns the time that a delay fault adds in each direction, which is at most 250 ms. Some
    /// delays exceed the request timeout of locks with short TTLs, while others only slow the
    /// clients down.
    fn delay(self) -> Duration {
        self.length / 20
    }

    /// Returns the client and the node that the fault affects. `None` means all of them.
    fn affected(self) -> (Option<usize>, Option<usize>) {
        match (self.kind.target(), self.scope) {
            (Target::AllNodes, _) => (None, None),
            (Target::Node, _) | (Target::Network, Scope::Node) => (None, Some(self.node)),
            (Target::Client, _) | (Target::Network, Scope::Client) => (Some(self.client), None),
            (Target::Network, Scope::Link) => (Some(self.client), Some(self.node)),
        }
    }
}

/// Returns the infinite sequence of faults for `seed`.
///
/// A planned fault is skipped if it conflicts with an active one, so the faults that actually occur
/// also depend on the speed of the host.
pub(crate) fn plan_faults(
    seed: u64,
    (nodes, clients): (usize, usize),
    kinds: Vec<FaultKind>,
) -> impl Iterator<Item = PlannedFault> {
    let mut dice = Dice::new(seed, "nemesis");
    std::iter::from_fn(move || {
        let kind = dice.pick(&kinds)?;
        let length = match kind {
            FaultKind::PauseClient if dice.chance(0.6) => MAX_TTL + dice.millis(0, 3_000),
            _ => dice.millis(DURATION_MS.0, DURATION_MS.1),
        };
        Some(PlannedFault {
            after: dice.millis(INTERVAL_MS.0, INTERVAL_MS.1),
            kind,
            node: dice.below(nodes),
            client: dice.below(clients),
            scope: dice.pick(&[Scope::Node, Scope::Client, Scope::Link])?,
            length: if kind.is_instantaneous() { Duration::ZERO } else { length },
            variant: dice.below(1_000),
            may_break_quorum: dice.chance(0.2),
        })
    })
}

impl fmt::Display for PlannedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind.name())?;
        match (self.kind.target(), self.scope) {
            (Target::AllNodes, _) => {}
            (Target::Node, _) | (Target::Network, Scope::Node) => write!(f, " of n{}", self.node)?,
            // The caller appends the client's name, which changes when its process is replaced.
            (Target::Client, _) | (Target::Network, Scope::Client) => {}
            (Target::Network, Scope::Link) => write!(f, " to n{}", self.node)?,
        }
        Ok(())
    }
}

/// The number of nodes that can be faulty while the rest still form a quorum. A fault with
/// `may_break_quorum` set ignores this limit.
const SPARE_NODES: usize = 2;
/// The commands whose ACL permission may be revoked temporarily.
const REVOCABLE_COMMANDS: [&str; 5] = ["set", "get", "evalsha", "info", "del"];
/// The limit on a backward clock jump, in milliseconds. The node's keys live longer by the size of
/// the jump.
const MAX_CLOCK_JUMP_MS: usize = 1_000;
/// The size in bytes and the number of the unread replies that fill a node's output buffer.
const UNREAD_REPLY_SIZE: usize = 256 << 10;
const UNREAD_REPLIES: usize = 128;

/// Injects faults until `stop` completes, then waits for the active faults to end.
///
/// # Errors
///
/// Returns an error if a fault cannot be injected or healed.
pub(crate) async fn inject_faults(testbed: &Testbed, stop: impl Future<Output = ()>) -> Result<()> {
    let size = (testbed.cluster.len(), testbed.slots.len());
    let plan = plan_faults(testbed.seed, size, FaultKind::all(testbed.cluster.backend()));
    let mut active = FuturesUnordered::new();
    let mut stop = std::pin::pin!(stop);
    let mut due = Instant::now();
    'plan: for planned in plan {
        due += planned.after;
        loop {
            tokio::select! {
                biased;
                () = &mut stop => break 'plan,
                Some(ended) = active.next() => ended?,
                () = sleep_until(due) => break,
            }
        }
        active.push(run_fault(testbed, planned));
    }
    while let Some(ended) = active.next().await {
        ended?;
    }
    Ok(())
}

/// Injects one fault and heals it after its duration. Skips the fault if it conflicts with active
/// ones.
async fn run_fault(testbed: &Testbed, planned: PlannedFault) -> Result<()> {
    let is_allowed = planned.may_break_quorum || testbed.unavailable_nodes() < SPARE_NODES;
    match planned.kind.target() {
        // A rolling restart keeps one node unavailable for a long time.
        Target::AllNodes if !planned.may_break_quorum => Ok(()),
        Target::AllNodes => rolling_restart(testbed).await,
        Target::Client => run_client_fault(testbed, planned).await,
        Target::Network if planned.scope != Scope::Node => {
            run_network_fault(testbed, planned).await
        }
        Target::Network | Target::Node => {
            let Ok(_busy) = testbed.busy[planned.node].try_lock() else { return Ok(()) };
            match planned.kind.target() {
                _ if !is_allowed => Ok(()),
                Target::Network => run_network_fault(testbed, planned).await,
                _ => run_node_fault(testbed, planned).await,
            }
        }
    }
}

fn note(testbed: &Testbed, planned: PlannedFault, client: &str) {
    let length = match planned.length.as_millis() {
        0 => String::new(),
        millis => format!(" for {millis} ms"),
    };
    let name = planned.kind.name();
    testbed.note(name, format!("{planned}{client}{length}"));
    let (client, node) = planned.affected();
    let until = testbed.clock.now() + planned.length;
    testbed.progress().note_fault(client, node, until);
    if planned.kind == FaultKind::Delay {
        testbed.progress().note_delay(2 * planned.delay(), until);
    }
}

/// Performs a rolling restart as an operator would, waiting out each node's quarantine before
/// restarting the next node.
async fn rolling_restart(testbed: &Testbed) -> Result<()> {
    let Ok(_only) = testbed.rolling.try_lock() else { return Ok(()) };
    testbed.note(FaultKind::RollingRestart.name(), FaultKind::RollingRestart.name().to_owned());
    for (node, busy) in testbed.busy.iter().enumerate() {
        let _busy = busy.lock().await;
        Fault::Bounce(node).inject(&testbed.cluster).await?;
        sleep(MAX_TTL).await;
    }
    Ok(())
}

async fn run_node_fault(testbed: &Testbed, planned: PlannedFault) -> Result<()> {
    let PlannedFault { node, length, variant, .. } = planned;
    let back = Duration::from_millis((variant % MAX_CLOCK_JUMP_MS) as u64);
    let fault = match planned.kind {
        FaultKind::Pause => Fault::Pause(node),
        FaultKind::Crash => Fault::Crash(node),
        FaultKind::Restart | FaultKind::RestartWithData => Fault::Bounce(node),
        FaultKind::Flush => Fault::Wipe(node),
        FaultKind::FlushScripts => Fault::FlushScripts(node),
        FaultKind::Unplug => Fault::Partition(node),
        FaultKind::ClockBack => Fault::JumpClock(node, ClockJump::Backward, back),
        _ => return run_command_fault(testbed, planned).await,
    };
    if planned.kind == FaultKind::RestartWithData {
        testbed.cluster.node(node).command(&["SAVE"]).await?;
    }
    note(testbed, planned, "");
    fault.inject(&testbed.cluster).await?;
    if !length.is_zero() {
        sleep(length).await;
        fault.heal(&testbed.cluster).await?;
    }
    if matches!(fault, Fault::Crash(_) | Fault::Bounce(_) | Fault::Wipe(_)) {
        // Keep the node marked as unavailable until its quarantine ends.
        sleep(MAX_TTL).await;
    }
    Ok(())
}

/// Injects a fault by sending the node an administrative command, and reverts it afterward.
async fn run_command_fault(testbed: &Testbed, planned: PlannedFault) -> Result<()> {
    // Clients have a dedicated ACL user only on the `processes` backend.
    let user = if testbed.cluster.backend() == Backend::Processes { USER } else { "default" };
    let command = REVOCABLE_COMMANDS[planned.variant % REVOCABLE_COMMANDS.len()];
    let (without, with) = (format!("-{command}"), format!("+{command}"));
    let replicas = "min-replicas-to-write";
    let (begin, end): (&[&str], &[&str]) = match planned.kind {
        FaultKind::KillConnections => {
            (&["CLIENT", "KILL", "TYPE", "pubsub"], &["CLIENT", "KILL", "TYPE", "normal"])
        }
        FaultKind::MissingPermission => {
            (&["ACL", "SETUSER", user, &without], &["ACL", "SETUSER", user, &with])
        }
        FaultKind::ReadOnly => {
            (&["CONFIG", "SET", replicas, "1"], &["CONFIG", "SET", replicas, "0"])
        }
        FaultKind::OutOfMemory => {
            (&["CONFIG", "SET", "maxmemory", "1"], &["CONFIG", "SET", "maxmemory", "0"])
        }
        FaultKind::FullOutputBuffers => {
            (&["CONFIG", "SET", "maxmemory", "16mb"], &["CONFIG", "SET", "maxmemory", "0"])
        }
        _ => return Ok(()),
    };
    let node = testbed.cluster.node(planned.node);
    note(testbed, planned, "");
    node.command(begin).await?;
    let slow_reader = match planned.kind {
        FaultKind::FullOutputBuffers => Some(fill_output_buffer(node.addr()).await?),
        _ => None,
    };
    sleep(planned.length).await;
    drop(slow_reader);
    node.command(end).await?;
    Ok(())
}

/// Requests large replies and returns the connection without reading them.
async fn fill_output_buffer(node: std::net::SocketAddr) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(node).await?;
    let request = format!(
        "*2\r\n$4\r\nECHO\r\n${UNREAD_REPLY_SIZE}\r\n{}\r\n",
        "x".repeat(UNREAD_REPLY_SIZE)
    );
    for _ in 0..UNREAD_REPLIES {
        stream.write_all(request.as_bytes()).await?;
    }
    Ok(stream)
}

async fn run_network_fault(testbed: &Testbed, planned: PlannedFault) -> Result<()> {
    let slot = &testbed.slots[planned.client];
    let proxies: Vec<&Proxy> = match planned.scope {
        Scope::Node => testbed.slots.iter().map(|slot| &slot.proxies[planned.node]).collect(),
        Scope::Client => slot.proxies.iter().collect(),
        Scope::Link => vec![&slot.proxies[planned.node]],
    };
    let client = match planned.scope {
        Scope::Client | Scope::Link => format!(" of {}", slot.name()),
        Scope::Node => String::new(),
    };
    note(testbed, planned, &client);
    proxies.iter().for_each(|proxy| match planned.kind {
        FaultKind::Partition => proxy.partition(),
        FaultKind::LostRequests => proxy.partition_oneway(Direction::Requests),
        FaultKind::LostReplies => proxy.partition_oneway(Direction::Replies),
        FaultKind::Hold => proxy.hold(),
        FaultKind::Delay => proxy.slow(planned.delay()),
        _ => proxy.reset(),
    });
    sleep(planned.length).await;
    // This also heals any other faults on the same proxies.
    proxies.iter().for_each(|proxy| proxy.repair());
    Ok(())
}

async fn run_client_fault(testbed: &Testbed, planned: PlannedFault) -> Result<()> {
    let slot = &testbed.slots[planned.client];
    let Ok(mut child) = slot.child.try_lock() else { return Ok(()) };
    // The first client must survive the whole run, because its memory use is measured.
    if planned.kind == FaultKind::KillClient && planned.client == 0 {
        return Ok(());
    }
    if child.has_exited() {
        testbed.record_violation(format!("{} exited unexpectedly", child.name));
        return testbed.replace(slot, &mut child).await;
    }
    note(testbed, planned, &format!(" {}", child.name));
    match planned.kind {
        FaultKind::PauseClient => {
            child.pause(testbed.clock.now())?;
            sleep(planned.length).await;
            child.resume()
        }
        FaultKind::KillClient => testbed.replace(slot, &mut child).await,
        _ => {
            child.exhaust_file_descriptors(planned.length).await?;
            sleep(planned.length).await;
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plan_is_deterministic_and_covers_every_kind() {
        let drawn = |seed| -> Vec<PlannedFault> {
            plan_faults(seed, (5, 4), FaultKind::all(Backend::Processes)).take(500).collect()
        };
        assert_eq!(drawn(1), drawn(1));
        assert_ne!(drawn(1), drawn(2));
        for kind in FaultKind::all(Backend::Processes) {
            assert!(drawn(1).iter().any(|planned| planned.kind == kind), "{kind:?}");
        }
    }
}
