//! Limits the CPU time of a node that runs in a container.

use std::net::IpAddr;
use std::process::Stdio;
use std::time::{Duration, Instant};

use quorlock_testkit::{Backend, Error as KitError, Node};
use tokio::process::Command;

use crate::Outcome;
use crate::servers::ServerStats;
use crate::stage::one_line;

/// Selects the containers that the test kit has started.
const TEST_KIT_FILTER: &str = "label=quorlock-testkit.run";
const ADDRESS_FORMAT: &str = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
/// A script that keeps a server busy for a few milliseconds.
const BUSY_SCRIPT: &str = "for _ = 1, 1000000 do end";
/// How long the check of a quota lasts. The kernel applies a quota in periods of 100 ms.
const CHECK_TIME: Duration = Duration::from_secs(1);

/// Limits `node` to this many `cores`.
///
/// Fails with [`KitError::BackendUnavailable`] if the engine rejects or ignores the quota.
pub(crate) async fn apply(node: &Node, cores: f64) -> Outcome {
    let container = container_at(node.peer_addr().ip()).await?;
    if let Err(error) = docker(&["update", "--cpus", &cores.to_string(), &container]).await {
        return Err(unavailable(format!("cannot set a CPU quota: {error}")).into());
    }
    let used = cores_when_busy(node).await?;
    Ok(check_enforced(cores, used)?)
}

/// Returns the ID of the test kit's container that has this address.
async fn container_at(address: IpAddr) -> Outcome<String> {
    let containers = docker(&["ps", "--quiet", "--filter", TEST_KIT_FILTER]).await?;
    for container in containers.lines() {
        // Another program's container may have been removed since it was listed.
        let found = docker(&["inspect", "--format", ADDRESS_FORMAT, container]).await;
        if found.is_ok_and(|found| found.parse() == Ok(address)) {
            return Ok(container.to_owned());
        }
    }
    Err(format!("no container has the address {address}").into())
}

/// Keeps `node` busy, and returns how many cores it used.
async fn cores_when_busy(node: &Node) -> Outcome<f64> {
    let before = ServerStats::at(&[node]).await?;
    let begin = Instant::now();
    while begin.elapsed() < CHECK_TIME {
        node.command(&["EVAL", BUSY_SCRIPT, "0"]).await?;
    }
    let after = ServerStats::at(&[node]).await?;
    Ok(after.cpu_since(&before) / begin.elapsed().as_secs_f64())
}

/// Fails if a busy server has `used` clearly more cores than its `quota`. An engine without access
/// to cgroups may accept a quota and then ignore it.
fn check_enforced(quota: f64, used: f64) -> Result<(), KitError> {
    /// Allows for the partial periods at the start and the end of the check.
    const TOLERANCE: f64 = 1.5;
    if used <= quota * TOLERANCE {
        return Ok(());
    }
    Err(unavailable(format!("the server used {used:.2} cores despite a CPU quota of {quota}")))
}

fn unavailable(reason: String) -> KitError {
    KitError::BackendUnavailable { backend: Backend::Containers, reason }
}

/// Runs the `docker` command, and returns its output.
async fn docker(arguments: &[&str]) -> Outcome<String> {
    let mut command = Command::new("docker");
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let output = command.output().await?;
    if !output.status.success() {
        return Err(one_line(&String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_is_unavailable_if_a_busy_server_clearly_exceeds_it() {
        for (used, expected) in [(0.1, false), (0.18, false), (0.3, true), (1.0, true)] {
            let outcome = check_enforced(0.15, used);
            let is_unavailable = matches!(outcome, Err(KitError::BackendUnavailable { .. }));
            assert_eq!(is_unavailable, expected, "{used}");
        }
    }
}
