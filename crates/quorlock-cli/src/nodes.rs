//! How a command works with the nodes: it has a handle that is closed cleanly, and says what it
//! waits for.

use std::future::pending;
use std::time::Duration;

use clap::Args;
use quorlock::{NodeStatus, Redlock};
use serde::{Deserialize, Serialize};
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::config::{Cluster, ClusterArgs, duration, environment};
use crate::failure::{Failure, Signal, in_own_words};
use crate::print::{SILENCE, is_read, say};
#[cfg(unix)]
use crate::unix::lock_info::withheld;

/// How long the last releases may take on nodes that were not needed for them.
pub(crate) const LAST_RELEASES: Duration = Duration::from_millis(500);

impl ClusterArgs {
    /// Finds the settings, and checks them. Says which ones are not used although they look as if
    /// they were.
    ///
    /// # Errors
    ///
    /// What is missing or wrong, and what to do, for the user. Shows no password.
    pub(crate) fn resolve(&self) -> Result<Cluster, String> {
        #[cfg(unix)]
        let caller = withheld();
        // Elsewhere there is no `quorlock run`, which may have withheld some.
        #[cfg(not(unix))]
        let caller = None;
        let (cluster, notice) = self.resolve_in(environment(), caller)?;
        notice.into_iter().for_each(say);
        Ok(cluster)
    }
}

/// Runs `work` with a handle. Ctrl-C and SIGTERM drop it: what it was about to lock is released.
///
/// # Errors
///
/// Those of `work`, or of the handle.
pub(crate) fn on_nodes(
    cluster: &Cluster,
    work: impl AsyncFnOnce(&Redlock) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let redlock = cluster.builder().build()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(async {
        #[cfg(unix)]
        let signals = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        #[cfg(windows)]
        let signals = (tokio::signal::windows::ctrl_c()?, tokio::signal::windows::ctrl_close()?);
        let (mut interrupted, mut terminated) = signals;
        let outcome = tokio::select! {
            biased;
            outcome = work(&redlock) => outcome,
            _ = interrupted.recv() => Err(Failure::signal(Signal::Interrupt)),
            _ = terminated.recv() => Err(Failure::signal(Signal::Terminate)),
        };
        // An error only means that a node is down: the keys expire there.
        let _ = redlock.close(LAST_RELEASES).await;
        outcome
    });
    // Neither a name server that does not answer nor an open question to the user must delay the
    // end.
    runtime.shutdown_background();
    outcome
}

#[derive(Args, Debug, Deserialize, Serialize)]
pub(crate) struct WaitArgs {
    /// Do not wait if another client holds the lock: end without a message
    #[arg(short, long, conflicts_with = "wait")]
    pub(crate) no_wait: bool,
    /// Wait for at most this time [default: without limit, and 10s if too few nodes can be reached]
    #[arg(short, long, value_name = "DURATION", value_parser = duration)]
    wait: Option<Duration>,
}

impl WaitArgs {
    /// How long to wait. `None` for the library's own limits.
    pub(crate) fn limit(&self) -> Option<Duration> {
        if self.no_wait { Some(Duration::ZERO) } else { self.wait }
    }
}

/// Waits for the lock. If that takes long and somebody reads it, says once who has the lock, or
/// which nodes are missing.
pub(crate) async fn told<T>(
    redlock: &Redlock,
    names: &[String],
    lock: impl Future<Output = T>,
) -> T {
    let tell = async {
        while is_read() {
            sleep(SILENCE).await;
            if let Some(reason) = reason(redlock, names).await {
                say(format_args!("waiting: {}", in_own_words(&reason)));
                break;
            }
        }
        pending().await
    };
    tokio::select! {
        biased;
        lock = lock => lock,
        never = tell => never,
    }
}

/// `None` if the lock is free by now.
async fn reason(redlock: &Redlock, names: &[String]) -> Option<String> {
    if !redlock.has_quorum() {
        let mut nodes = redlock.nodes();
        nodes.retain(|(_, standing)| !matches!(standing, NodeStatus::Voting));
        let missing: Vec<_> = nodes.iter().map(|(node, why)| format!("{node}: {why}")).collect();
        return Some(format!("too few nodes grant locks. Failures: {}", missing.join("; ")));
    }
    let holders = redlock.holders(names).await.ok()?.by_quorum;
    let held = holders.iter().map(|holder| format!("`{}` is held by {holder}", holder.resource));
    Some(held.collect::<Vec<_>>().join("; ")).filter(|held| !held.is_empty())
}
