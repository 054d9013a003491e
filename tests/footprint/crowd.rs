//! The `crowd` scenario, which measures what a lock handover costs clients and nodes when many
//! processes are waiting.
//!
//! Each process waits for the same lock, holds it briefly, and releases it.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use futures::future::try_join_all;
use quorlock::{Event, Observer};
use quorlock_testkit::{Backend, Cluster};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::{Instant, sleep};

use crate::Outcome;
use crate::console::{Console, report};
use crate::plan::{Plan, shared_builder};

/// The first argument that makes this program act as a waiting process.
pub(crate) const WAIT: &str = "wait";

const HOLD: Duration = Duration::from_millis(10);

/// How long to wait for the traffic to die down after the last process has started waiting.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// The lines that a process prints when it is denied the lock, and after it has released it.
const WAITS: &str = "waits";
const DONE: &str = "done";

/// Measures the cost per handover with 5, 50 and 500 processes, up to the `--processes` limit, and
/// at that limit.
pub(crate) async fn run(plan: &Plan, cluster: &Cluster) -> Outcome {
    if cluster.backend() == Backend::Embedded {
        return Ok(());
    }
    let smaller_counts = [5, 50, 500].into_iter().filter(|count| *count < plan.processes);
    for count in smaller_counts.chain([plan.processes]) {
        let redlock = shared_builder(cluster.urls()).build()?;
        let held = redlock.lock("one").await?;
        let mut crowd = Vec::new();
        for _ in 0..count {
            // Start the processes one at a time, because a host with few cores cannot start
            // hundreds concurrently.
            let mut waiter = Waiter::start(cluster)?;
            waiter.wait_for_line(WAITS).await?;
            crowd.push(waiter);
        }
        sleep(SETTLE_TIME).await;
        let (before, started) = (Usage::sample(&crowd, cluster).await?, Instant::now());
        held.release().await?;
        try_join_all(crowd.iter_mut().map(|waiter| waiter.wait_for_line(DONE))).await?;
        let (took, after) = (started.elapsed(), Usage::sample(&crowd, cluster).await?);
        let each = |what: &str, value: f64| {
            report(&format!("crowd.{what}_of_{count}"), value / count as f64)
        };
        each("ms", took.as_secs_f64() * 1e3);
        each("commands", after.commands - before.commands);
        each("client_cpu_ms", after.clients_ms - before.clients_ms);
        each("server_cpu_ms", after.servers_ms - before.servers_ms);
    }
    Ok(())
}

/// Runs one waiting process, which acquires the lock, holds it briefly, and then idles until its
/// standard input is closed.
pub(crate) async fn wait(plan: &Plan) -> Outcome {
    let redlock = plan.with_defaults().observer(Denied).build()?;
    let guard = redlock.lock("one").await?;
    sleep(HOLD).await;
    guard.release().await?;
    println!("{DONE}");
    Console::open().end().await
}

/// An observer that notifies the parent process whenever an attempt is denied.
struct Denied;

impl Observer for Denied {
    fn observe(&self, event: &Event) {
        if matches!(event, Event::Denied { .. }) {
            println!("{WAITS}");
        }
    }
}

/// A waiting child process, which is killed when this value is dropped.
struct Waiter {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Waiter {
    fn start(cluster: &Cluster) -> Outcome<Self> {
        let mut child = Command::new(std::env::current_exe()?)
            .arg(WAIT)
            .args(cluster.urls())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let stdout = child.stdout.take().ok_or("stdout should be piped")?;
        Ok(Self { child, lines: BufReader::new(stdout).lines() })
    }

    async fn wait_for_line(&mut self, what: &str) -> Outcome {
        while let Some(line) = self.lines.next_line().await? {
            if line == what {
                return Ok(());
            }
        }
        Err("a waiting process exited unexpectedly".into())
    }

    /// Returns the CPU time of the process's main thread, which does all of the work.
    fn cpu_ms(&self) -> Outcome<f64> {
        let id = self.child.id().ok_or("a waiting process exited unexpectedly")?;
        let stat = std::fs::read_to_string(format!("/proc/{id}/schedstat"))?;
        let nanos: f64 = stat.split(' ').next().unwrap_or_default().parse()?;
        Ok(nanos / 1e6)
    }
}

/// The cumulative number of commands, and the CPU time of the clients and servers.
struct Usage {
    commands: f64,
    clients_ms: f64,
    servers_ms: f64,
}

impl Usage {
    async fn sample(crowd: &[Waiter], cluster: &Cluster) -> Outcome<Self> {
        let clients = crowd.iter().map(Waiter::cpu_ms).collect::<Outcome<Vec<_>>>()?;
        let mut used = Self { commands: 0.0, clients_ms: clients.iter().sum(), servers_ms: 0.0 };
        for node in cluster.nodes() {
            let info: String = redis::from_redis_value(node.command(&["INFO"]).await?)?;
            let fields: BTreeMap<_, _> =
                info.lines().filter_map(|line| line.split_once(':')).collect();
            let field = |name| fields.get(name).and_then(|value| value.trim().parse::<f64>().ok());
            let field = |name| field(name).ok_or_else(|| format!("`INFO` does not report {name}"));
            used.commands += field("total_commands_processed")?;
            used.servers_ms += 1e3 * (field("used_cpu_user")? + field("used_cpu_sys")?);
        }
        Ok(used)
    }
}
