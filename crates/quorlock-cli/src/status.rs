//! Implements `quorlock status`, which shows lock holders, completed jobs and the status of the
//! nodes.

use std::io;
use std::time::Duration;

use clap::Args;
use futures::future::{join_all, try_join_all};
use quorlock::{Error, Holder, Holders, NodeErrorKind, NodeStatus, Redlock, Success};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::config::{Cluster, ClusterArgs, duration};
use crate::doctor::refusals;
use crate::failure::{Code, Failure, describe_status, without_node};
use crate::nodes::with_handle;
use crate::print::{print, print_json, say};
use crate::run::{OnceArgs, time_of, when_and_where};

/// Show lock holders, completed jobs, or the status of the nodes
///
/// For each NAME, shows who holds the lock, for how much longer, and on how many nodes. Without a
/// NAME, shows each node's status, which is `voting` if the node grants new locks, and fails if too
/// few nodes do.
///
/// For jobs started with `quorlock run --once` or `--schedule`, it also shows the most recent
/// date for which the job succeeded. With --json, it lists every such date in the last 35 days. To
/// check a specific run, pass --once or --schedule. The exit status is then 1 if that run has not
/// succeeded.
///
/// The output may be out of date by the time you read it. To run a command only if the lock is
/// free, use `quorlock run --no-wait`.
#[derive(Args, Debug)]
// These options are shared with `quorlock run`, where their help describes running a command.
#[command(
    mut_arg("once", |arg| arg.help(ONCE_HELP).long_help(None)),
    mut_arg("schedule", |arg| arg.help(SCHEDULE_HELP).long_help(None))
)]
pub(crate) struct StatusArgs {
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
    /// Keep running, and print a line whenever the holder changes
    #[arg(long, requires = "names", conflicts_with_all = ["once", "schedule"])]
    watch: bool,
    #[command(flatten)]
    once: OnceArgs,
    /// Accept the previous run's success until DURATION after a run is due
    #[arg(long, value_name = "DURATION", value_parser = duration, requires = "schedule", conflicts_with_all = ["once", "watch"])]
    grace: Option<Duration>,
    /// The lock names to show
    #[arg(value_name = "NAME")]
    names: Vec<String>,
}

pub(crate) fn status(cluster: &ClusterArgs, args: &StatusArgs) -> Result<(), Failure> {
    args.once.check()?;
    let cluster = cluster.resolve()?;
    with_handle(&cluster, async |redlock| match args.names.as_slice() {
        [] => show_nodes(&cluster, redlock, args.json).await,
        names if args.watch => watch(redlock, names, args).await,
        names => show(redlock, names, args).await,
    })
}

const ONCE_HELP: &str = "Exit with status 1 unless the run with this run ID has succeeded";
const SCHEDULE_HELP: &str = "Check the most recent scheduled run, given as for `quorlock run`";

/// The ACL permissions that a client needs to acquire and renew a lock.
const REQUIRED_PERMISSIONS: [&str; 3] = ["+set", "+pexpire", "+pttl"];
/// A phrase in the server's error reply when the user may run a command but not access its key.
const KEY_DENIED_PHRASE: &str = "permissions to access";

/// Prints whether each node grants new locks, and the reason if it does not.
///
/// # Errors
///
/// Fails if the nodes that grant new locks do not form a quorum.
pub(crate) async fn show_nodes(
    cluster: &Cluster,
    redlock: &Redlock,
    is_json: bool,
) -> Result<(), Failure> {
    let statuses = redlock.connect().await?;
    // A node that passed the handshake may still reject writes, so send it test commands.
    let refusals = statuses
        .iter()
        .map(|(node, _)| timeout(redlock.time_limit(), refusal(redlock, node, cluster)));
    let mut granting = 0;
    for ((node, node_status), refusal) in statuses.iter().zip(join_all(refusals).await) {
        let why = match node_status {
            NodeStatus::Voting => {
                refusal.unwrap_or_else(|_| Some(NodeErrorKind::NoAnswer.to_string()))
            }
            other => Some(describe_status(other)),
        };
        granting += usize::from(why.is_none());
        let status = why.unwrap_or_else(|| node_status.to_string());
        if is_json {
            print_json(&json!({ "node": node, "status": status }))?;
        } else {
            print(&format!("{node}: {status}"))?;
        }
    }
    if granting > statuses.len() / 2 {
        return Ok(());
    }
    let mut why = "too few nodes grant new locks".to_owned();
    if redlock.can_bootstrap().await {
        why += ". Wait for the quarantine to end, or run `quorlock bootstrap` if the nodes have \
                never held a lock";
    }
    Err(Failure::new(Code::NoQuorum, why))
}

/// Returns the error with which `node` rejects a command that is needed to acquire or renew a lock,
/// if there is one.
async fn refusal(redlock: &Redlock, node: &str, cluster: &Cluster) -> Option<String> {
    let refused = refusals(redlock, node, &cluster.key("")).await.into_iter();
    let refused = refused.filter(|(permission, _)| REQUIRED_PERMISSIONS.contains(permission));
    // Without a prefix, the user's ACL may cover only specific lock names, and not the test key.
    let is_about_key =
        |message: &String| cluster.key("").is_empty() && message.contains(KEY_DENIED_PHRASE);
    refused.map(|(_, error)| without_node(&error)).find(|message| !is_about_key(message))
}

/// The interval at which `--watch` queries the nodes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Prints the holder and the completion records of each name.
///
/// # Errors
///
/// Fails if the nodes cannot be queried, or if the run given with `--once` or `--schedule` has
/// not succeeded.
async fn show(redlock: &Redlock, names: &[String], args: &StatusArgs) -> Result<(), Failure> {
    let holders = redlock.holders(names).await?;
    args.once.check_clock(redlock).await?;
    let labels = args.once.labels(args.grace.unwrap_or_default())?;
    let mut successes = successes(redlock, &holders, &labels, &args.once).await?;
    let other_time = successes.iter().flatten().find_map(|it| args.once.other_time(it));
    for found in &mut successes {
        found.retain(|success| args.once.other_time(success).is_none());
    }
    print_all(&holders, &successes, args.json)?;
    let missing = holders.resources.names().zip(&successes);
    let missing: Vec<_> =
        missing.filter(|(_, found)| found.is_empty()).map(|(name, _)| name).collect();
    match labels.last().filter(|_| args.once.is_set()) {
        Some(label) if !missing.is_empty() => {
            let mut why = format!("`{}` has not succeeded for `{label}`", missing.join("`, `"));
            let is_missing = |holder: &&Holder| missing.iter().any(|name| holder.resource == *name);
            if let Some(other_time) = other_time {
                why += &format!(": that date has a record, but {other_time}");
            } else if let Some(holder) = holders.by_quorum.iter().find(is_missing)
                && let Some(client) = holder.label.as_ref().or(holder.client.as_ref())
            {
                why += &format!(" yet: `{client}` is working on it");
            }
            Err(Failure::new(Code::NotSucceeded, why))
        }
        _ => Ok(()),
    }
}

/// Prints the status of `names` whenever their holders change. Keeps running while the nodes are
/// unreachable.
async fn watch(redlock: &Redlock, names: &[String], args: &StatusArgs) -> Result<(), Failure> {
    let (mut clients, mut error) = (None, None);
    loop {
        let labels = args.once.labels(Duration::ZERO)?;
        let poll = async {
            let holders = redlock.holders(names).await?;
            let client = |holder: &Holder| (holder.resource.clone(), holder.client.clone());
            let now: Vec<_> = holders.by_quorum.iter().map(client).collect();
            let mut update = None;
            if clients.as_ref() != Some(&now) {
                update = Some(successes(redlock, &holders, &labels, &args.once).await?);
            }
            Ok::<_, Error>((holders, now, update))
        };
        match poll.await {
            Ok((holders, now, update)) => {
                if let Some(successes) = update {
                    print_all(&holders, &successes, args.json)?;
                }
                (clients, error) = (Some(now), None);
            }
            Err(failed) if failed.is_worth_retrying() => {
                let code = Some(Code::of(&failed));
                if error != code {
                    say(Failure::from(failed));
                }
                error = code;
            }
            Err(failed) => return Err(failed.into()),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        if is_stdout_closed() {
            return Err(io::Error::from(io::ErrorKind::BrokenPipe).into());
        }
    }
}

/// Returns `true` if the reader of standard output has closed the pipe. A write would detect this
/// too, but the next write may not happen for a long time.
#[cfg(unix)]
fn is_stdout_closed() -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let out = io::stdout();
    let mut pipe = [PollFd::new(&out, PollFlags::empty())];
    let polled = poll(&mut pipe, Some(&Timespec::default()));
    polled.is_ok() && pipe.iter().any(|pipe| pipe.revents().contains(PollFlags::ERR))
}

/// Always returns `false`, because only a write detects a closed pipe on Windows.
#[cfg(windows)]
fn is_stdout_closed() -> bool {
    false
}

/// Returns the completion records of each name, most recent first.
async fn successes(
    redlock: &Redlock,
    holders: &Holders,
    labels: &[String],
    once: &OnceArgs,
) -> Result<Vec<Vec<Success>>, Error> {
    let of = async |name| match redlock.successes(name, labels).await {
        // A user who is not allowed to read completion records has no run-once jobs.
        Err(error) if !once.is_set() && !error.is_worth_retrying() => Ok(Vec::new()),
        successes => successes,
    };
    try_join_all(holders.resources.names().map(of)).await
}

fn print_all(holders: &Holders, all: &[Vec<Success>], is_json: bool) -> io::Result<()> {
    let text = holders.to_string();
    for ((name, line), successes) in holders.resources.names().zip(text.lines()).zip(all) {
        if is_json {
            print_json(&lock_json(name, holders, successes))?;
            continue;
        }
        print(line)?;
        if let Some(success) = successes.first() {
            let (name, when) = (name.escape_debug(), when_and_where(success));
            print(&format!("`{name}`: succeeded for {}{when}", success.label))?;
        }
    }
    Ok(())
}

fn lock_json(name: &str, holders: &Holders, successes: &[Success]) -> Value {
    let of = |holders: &[Holder], is_wanted: fn(&Holder) -> bool| {
        let holders = holders.iter().filter(|holder| holder.resource == name && is_wanted(holder));
        holders.map(holder_json).collect::<Vec<_>>()
    };
    json!({
        "name": name,
        "holder": of(&holders.by_quorum, |_| true).pop(),
        "readers": of(&holders.by_quorum, |holder| holder.is_reader),
        "competing": of(&holders.by_fewer, |_| true),
        "nodes": holders.total,
        "succeeded": successes.iter().map(success_json).collect::<Vec<_>>(),
    })
}

fn holder_json(holder: &Holder) -> Value {
    json!({
        "client": holder.client,
        "label": holder.label,
        "left_ms": holder.left.map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX)),
        "nodes": holder.nodes,
    })
}

fn success_json(success: &Success) -> Value {
    json!({
        "label": success.label,
        "at": time_of(success).map(|at| at.to_string()),
        "by": success.by,
        "program": success.program,
    })
}

#[cfg(test)]
mod tests {
    use quorlock::InMemory;

    use super::*;

    #[tokio::test]
    async fn the_json_for_a_lock_lists_all_readers() -> Result<(), Error> {
        let memory = InMemory::new();
        let (one, other) = (memory.redlock(), memory.redlock());
        let _guards = (one.read("a").await?, other.read("a").await?, one.lock("b").await?);
        let holders = other.holders(["a", "b"]).await?;
        let [read, held] = ["a", "b"].map(|name| lock_json(name, &holders, &[]));
        let readers = read["readers"].as_array().unwrap();
        assert_eq!(readers.len(), 2);
        assert!(readers.contains(&read["holder"]), "{read}");
        assert_eq!((&held["readers"], &held["holder"]["client"]), (&json!([]), &one.id().into()));
        Ok(())
    }
}
