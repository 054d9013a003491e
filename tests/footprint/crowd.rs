//! Processes that wait for one lock, of which each holds it for a moment: what a hand-over costs
//! them and the nodes.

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
use crate::console::{Console, tell};
use crate::plan::{Plan, on};

/// The first argument of a process that waits.
pub(crate) const WAIT: &str = "wait";

const HOLD: Duration = Duration::from_millis(10);

/// After the last process has begun to wait, until nobody sends anything any more.
const SETTLED: Duration = Duration::from_secs(1);

/// What a process says when it waits, and when it has had the lock.
const WAITS: &str = "waits";
const DONE: &str = "done";

/// Measures the hand-overs among so many processes, one number after the other.
pub(crate) async fn run(plan: &Plan, cluster: &Cluster) -> Outcome {
    if cluster.backend() == Backend::Embedded {
        return Ok(());
    }
    for count in [5, 50, 500].into_iter().filter(|count| *count <= plan.processes) {
        let redlock = on(cluster.urls()).build()?;
        let held = redlock.lock("one").await?;
        let mut crowd = Vec::new();
        for _ in 0..count {
            // One after the other, since a machine with few processors cannot start hundreds at
            // once.
            let mut waiter = Waiter::start(cluster)?;
            waiter.says(WAITS).await?;
            crowd.push(waiter);
        }
        sleep(SETTLED).await;
        let (before, begun) = (Used::look(&crowd, cluster).await?, Instant::now());
        held.release().await?;
        try_join_all(crowd.iter_mut().map(|waiter| waiter.says(DONE))).await?;
        let (took, after) = (begun.elapsed(), Used::look(&crowd, cluster).await?);
        let each = |what: &str, value: f64| {
            tell(&format!("crowd.{what}_of_{count}"), value / count as f64)
        };
        each("ms", took.as_secs_f64() * 1e3);
        each("commands", after.commands - before.commands);
        each("client_cpu_ms", after.clients_ms - before.clients_ms);
        each("server_cpu_ms", after.servers_ms - before.servers_ms);
    }
    Ok(())
}

/// One of the processes: waits for the lock, holds it, and stays until its input ends.
pub(crate) async fn wait(plan: &Plan) -> Outcome {
    let redlock = plan.usual().observer(Denied).build()?;
    let guard = redlock.lock("one").await?;
    sleep(HOLD).await;
    guard.release().await?;
    println!("{DONE}");
    Console::open().end().await
}

struct Denied;

impl Observer for Denied {
    fn observe(&self, event: &Event) {
        if matches!(event, Event::Denied { .. }) {
            println!("{WAITS}");
        }
    }
}

/// The host's end of such a process. It is killed when this is dropped.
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
        let stdout = child.stdout.take().ok_or("its output is piped")?;
        Ok(Self { child, lines: BufReader::new(stdout).lines() })
    }

    async fn says(&mut self, what: &str) -> Outcome {
        while let Some(line) = self.lines.next_line().await? {
            if line == what {
                return Ok(());
            }
        }
        Err("a process that waits has ended".into())
    }

    /// The processor time of its first thread, which does all the work.
    fn cpu_ms(&self) -> Outcome<f64> {
        let id = self.child.id().ok_or("a process that waits has ended")?;
        let stat = std::fs::read_to_string(format!("/proc/{id}/schedstat"))?;
        let nanos: f64 = stat.split(' ').next().unwrap_or_default().parse()?;
        Ok(nanos / 1e6)
    }
}

/// What was used so far.
struct Used {
    commands: f64,
    clients_ms: f64,
    servers_ms: f64,
}

impl Used {
    async fn look(crowd: &[Waiter], cluster: &Cluster) -> Outcome<Self> {
        let clients = crowd.iter().map(Waiter::cpu_ms).collect::<Outcome<Vec<_>>>()?;
        let mut used = Self { commands: 0.0, clients_ms: clients.iter().sum(), servers_ms: 0.0 };
        for node in cluster.nodes() {
            let info: String = redis::from_redis_value(node.command(&["INFO"]).await?)?;
            let fields: BTreeMap<_, _> =
                info.lines().filter_map(|line| line.split_once(':')).collect();
            let field = |name| fields.get(name).and_then(|value| value.trim().parse::<f64>().ok());
            let field = |name| field(name).ok_or_else(|| format!("the node does not say {name}"));
            used.commands += field("total_commands_processed")?;
            used.servers_ms += 1e3 * (field("used_cpu_user")? + field("used_cpu_sys")?);
        }
        Ok(used)
    }
}
