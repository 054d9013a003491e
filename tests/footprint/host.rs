//! The parent process, which runs the nodes, starts the measured process, forwards its figures and
//! injects the faults that it requests.

use std::process::Stdio;

use quorlock_testkit::Cluster;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;

use crate::Outcome;
use crate::console::FAULT_PREFIX;
use crate::crowd;
use crate::plan::{MAX_TTL, Plan};

/// The first argument that makes this program act as the measured process.
pub(crate) const MEASURE: &str = "measure";

const ALL: [&str; 6] = ["held", "waiters", "frozen", "slope", "jobs", "crowd"];

/// Runs each scenario in a separate process, on fresh nodes.
pub(crate) async fn run(plan: &Plan) -> Outcome {
    let all: Vec<_> = ALL.iter().map(ToString::to_string).collect();
    let scenarios = if plan.scenarios.is_empty() { &all } else { &plan.scenarios };
    for scenario in scenarios {
        let cluster = Cluster::builder(plan.nodes_to_start.try_into()?).unpooled().start().await?;
        cluster.bootstrap("", MAX_TTL).await?;
        match scenario.as_str() {
            "crowd" => crowd::run(plan, &cluster).await?,
            scenario => measure(scenario, &cluster).await?,
        }
    }
    Ok(())
}

async fn measure(scenario: &str, cluster: &Cluster) -> Outcome {
    let options = std::env::args().skip_while(|arg| !arg.starts_with("--"));
    let mut child = Command::new(std::env::current_exe()?)
        .args([MEASURE, scenario])
        .args(cluster.urls())
        .args(options)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut stdin = child.stdin.take().ok_or("stdin should be piped")?;
    let stdout = child.stdout.take().ok_or("stdout should be piped")?;
    let mut lines = BufReader::new(stdout).lines();
    while let Some(line) = lines.next_line().await? {
        let Some(fault) = line.strip_prefix(FAULT_PREFIX) else {
            println!("{scenario}.{line}");
            continue;
        };
        let node = cluster.node(cluster.len() - 1);
        match fault {
            "freeze" => node.pause().await?,
            "thaw" => node.resume().await?,
            other => return Err(format!("unknown fault `{other}`").into()),
        }
        stdin.write_all(b"done\n").await?;
    }
    let status = child.wait().await?;
    if status.success() { Ok(()) } else { Err(format!("{scenario}: {status}").into()) }
}
