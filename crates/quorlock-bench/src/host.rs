//! Runs one benchmark case with one contender.
//!
//! This module starts the nodes and the measured process, injects the case's faults, and reads the
//! servers' statistics before and after the measurement.

use std::process::Stdio;
use std::time::{Duration, Instant};

use quorlock_testkit::{Cluster, Node};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::{sleep, timeout};

use crate::Outcome;
use crate::contender::{Name, Settings};
use crate::load::{Job, Load};
use crate::options::CHILD_ARG;
use crate::servers::{ServerStats, commandstats};
use crate::stage::{DONE, FAILED, NOTED, READY, RESULT, one_line};
use crate::stats::{Figures, note};
use crate::workload::{Case, Fault};

/// The number of nodes. Five is the customary size of a Redlock deployment.
const NODES: usize = 5;
/// The time that a working contender may need in addition to its warm-up and measurement window.
const TIME_MARGIN: Duration = Duration::from_secs(20);
/// How long to wait for requests that are still in flight when the measurement ends.
const DRAIN_TIME: Duration = Duration::from_millis(50);
/// How often a restarted node is polled to see whether it receives lock requests again.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The number of `SET` commands that proves that a node receives lock requests. Connecting alone
/// can cause one or two.
const MIN_SETS: u64 = 5;

/// The figures of one run along with any non-fatal error, or the reason why the run failed.
pub(crate) type RunResult = Result<(Figures, Option<String>), String>;

pub(crate) async fn run_case(case: &Case, contender: Name) -> RunResult {
    let limit = TIME_MARGIN + 2 * (case.warm_up + case.window);
    match timeout(limit, measure_case(case, contender)).await {
        Ok(Ok(result)) => Ok(result),
        Ok(Err(error)) => Err(format!("failed: {}", one_line(&error.to_string()))),
        // The timeout drops the future, which kills the child process and stops the nodes.
        Err(_) => Err(format!("> {} s", limit.as_secs())),
    }
}

async fn measure_case(case: &Case, contender: Name) -> Outcome<(Figures, Option<String>)> {
    let cluster = start(case).await?;
    let settings = Settings { urls: cluster.urls(), ttl: case.ttl, max_ttl: case.max_ttl };
    cluster.bootstrap("", case.max_ttl).await?;
    let job = Job {
        contender,
        settings,
        load: case.load.clone(),
        warm_up: case.warm_up,
        window: case.window,
        echo: !case.round_trip.is_zero(),
    };
    let mut child = ChildProcess::start(&job)?;
    child.line(READY).await?;
    let nodes = healthy_nodes(case, &cluster);
    let before = ServerStats::at(&nodes).await?;
    inject(case.fault, &cluster).await?;
    child.resume().await?;
    let (done, recovery) = tokio::join!(child.line(DONE), restart_node(case, &cluster));
    done?;
    let recovery = recovery?;
    sleep(DRAIN_TIME).await;
    let after = ServerStats::at(&nodes).await?;
    child.resume().await?;
    let (mut figures, noted) = child.result().await?;
    recovery.add_figures(&mut figures, case.max_ttl);
    derive(&mut figures, case, contender, &before, &after);
    Ok((figures, noted))
}

async fn start(case: &Case) -> Outcome<Cluster> {
    let builder = Cluster::builder(NODES).unpooled();
    if case.round_trip.is_zero() {
        return Ok(builder.start().await?);
    }
    let cluster = builder.proxied().start().await?;
    (0..NODES).for_each(|node| cluster.proxy(node).slow(case.round_trip / 2));
    Ok(cluster)
}

/// Returns how many nodes are affected by the fault. These are always the last nodes.
fn faulty_nodes(fault: Fault) -> usize {
    match fault {
        Fault::None => 0,
        Fault::Frozen(count) | Fault::Dead(count) => count,
        Fault::Restarted => 1,
    }
}

fn healthy_nodes<'a>(case: &Case, cluster: &'a Cluster) -> Vec<&'a Node> {
    cluster.nodes().iter().take(NODES - faulty_nodes(case.fault)).collect()
}

async fn inject(fault: Fault, cluster: &Cluster) -> Outcome {
    for node in cluster.nodes().iter().skip(NODES - faulty_nodes(fault)) {
        match fault {
            Fault::Frozen(_) => node.pause().await?,
            Fault::Dead(_) => node.crash().await?,
            Fault::None | Fault::Restarted => {}
        }
    }
    Ok(())
}

/// The timeline of a restarted node's recovery.
#[derive(Clone, Copy, Debug, Default)]
struct Recovery {
    /// The time from the start of the measurement until the node was running again.
    back: Option<Duration>,
    /// The time from the restart until the node received lock requests again.
    requested: Option<Duration>,
}

impl Recovery {
    fn add_figures(self, figures: &mut Figures, max_ttl: Duration) {
        if let Some(requested) = self.requested {
            note(figures, "asked_again_s", requested.as_secs_f64());
        }
        // For quorlock, record how long after the end of its quarantine the node voted again. The
        // two processes started their clocks within a millisecond of each other.
        if let (Some(back), Some(votes)) = (self.back, figures.get("votes_s").copied()) {
            let may_vote = (back + max_ttl).as_secs_f64();
            note(figures, "votes_late_s", votes - may_vote);
        }
    }
}

/// Restarts a node during the measurement, if the case calls for it, and times its recovery.
async fn restart_node(case: &Case, cluster: &Cluster) -> Outcome<Recovery> {
    let begin = Instant::now();
    let mut recovery = Recovery::default();
    if case.fault != Fault::Restarted {
        return Ok(recovery);
    }
    let node = cluster.node(NODES - 1);
    sleep(case.window / 8).await;
    node.crash().await?;
    sleep(case.window / 8).await;
    node.restart().await?;
    let (back, left) = (Instant::now(), case.window * 5 / 8);
    recovery.back = Some(begin.elapsed());
    while back.elapsed() < left {
        let info: String = redis::from_redis_value(node.command(&["INFO", "commandstats"]).await?)?;
        if commandstats(&info).get("set").is_some_and(|sets| *sets >= MIN_SETS) {
            recovery.requested = Some(back.elapsed());
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(recovery)
}

/// Adds the figures that are computed from server statistics or from other figures.
fn derive(
    figures: &mut Figures,
    case: &Case,
    contender: Name,
    before: &ServerStats,
    after: &ServerStats,
) {
    let cycles = figures.get("cycles").copied().unwrap_or(0.0);
    let window = case.window.as_secs_f64();
    let client = figures.get("client_cpu_s").copied().unwrap_or(0.0);
    let server = after.cpu_since(before);
    note(figures, "server_cpu_s", server);
    note(figures, "client_cpu_share", client / window);
    note(figures, "server_cpu_share", server / window);
    let renews = matches!(case.load, Load::Held { .. });
    let inside = renews || contender.acquires_by_script(case.resources());
    let sent = after.sent_since(before, inside) as f64;
    note(figures, "commands_per_s", sent / window);
    if cycles > 0.0 {
        note(figures, "client_cpu_per_10k_s", client / cycles * 1e4);
        note(figures, "server_cpu_per_10k_s", server / cycles * 1e4);
        note(figures, "commands_per_cycle", sent / cycles);
    }
    if let (Some(acquire), Some(echo)) = (figures.get("acquire_p50_us"), figures.get("echo_p50_us"))
    {
        let ratio = acquire / echo;
        note(figures, "acquire_to_echo", ratio);
    }
}

/// The measured child process, which is killed when this value is dropped.
struct ChildProcess {
    _child: Child,
    stdin: ChildStdin,
    lines: Lines<BufReader<ChildStdout>>,
}

impl ChildProcess {
    fn start(job: &Job) -> Outcome<Self> {
        let mut child = Command::new(std::env::current_exe()?)
            .args([CHILD_ARG, &serde_json::to_string(job)?])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let stdin = child.stdin.take().ok_or("stdin should be piped")?;
        let stdout = child.stdout.take().ok_or("stdout should be piped")?;
        Ok(Self { _child: child, stdin, lines: BufReader::new(stdout).lines() })
    }

    /// Reads the next line from the process, and fails unless it equals `expected`.
    async fn line(&mut self, expected: &str) -> Outcome {
        match self.next().await? {
            line if line == expected => Ok(()),
            line => Err(line.strip_prefix(FAILED).unwrap_or(&line).to_owned().into()),
        }
    }

    async fn result(&mut self) -> Outcome<(Figures, Option<String>)> {
        let (mut line, mut noted) = (self.next().await?, None);
        if let Some(why) = line.strip_prefix(NOTED) {
            noted = Some(why.to_owned());
            line = self.next().await?;
        }
        match line.strip_prefix(RESULT) {
            Some(figures) => Ok((serde_json::from_str(figures)?, noted)),
            None => Err(line.strip_prefix(FAILED).unwrap_or(&line).to_owned().into()),
        }
    }

    async fn resume(&mut self) -> Outcome {
        self.stdin.write_all(b"\n").await?;
        Ok(self.stdin.flush().await?)
    }

    async fn next(&mut self) -> Outcome<String> {
        self.lines
            .next_line()
            .await?
            .ok_or_else(|| "the measured process exited unexpectedly".into())
    }
}
