//! `quorlock status`: who holds locks, which jobs have succeeded, and whether the nodes grant new
//! locks.

use std::io;
use std::time::Duration;

use clap::Args;
use futures::future::{join_all, try_join_all};
use quorlock::{Error, Holder, Holders, NodeErrorKind, NodeStatus, Redlock, Success};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::config::{Cluster, ClusterArgs};
use crate::doctor::refusals;
use crate::failure::{Code, Failure, in_own_words, without_node};
use crate::nodes::on_nodes;
use crate::print::{print, print_json, say};
use crate::run::{OnceArgs, time_of, when_and_where};

/// Show who holds locks, for how long, and on how many nodes, and when their jobs have succeeded
///
/// The successes are those of jobs that have to succeed once: `quorlock run --once` and
/// `--once-since`. Shown is the last planned run that has succeeded, and with --json each of the
/// last 35 dates that has. With --once or --once-since it is that run, and the exit code is 1 if it
/// has not succeeded.
///
/// Without a NAME, shows whether each node grants locks, and fails if too few do.
///
/// This is a hint: the answer may be outdated when you read it. To do something only if the lock is
/// free, use `quorlock run --no-wait`.
#[derive(Args, Debug)]
pub(crate) struct StatusArgs {
    /// Print one JSON object a line
    #[arg(long)]
    json: bool,
    /// Keep watching, and print a line whenever the holder changes, until Ctrl-C
    #[arg(long, requires = "names", conflicts_with_all = ["once", "once_since"])]
    watch: bool,
    #[command(flatten)]
    once: OnceArgs,
    /// The names that may be locked
    #[arg(value_name = "NAME")]
    names: Vec<String>,
}

pub(crate) fn status(cluster: &ClusterArgs, args: &StatusArgs) -> Result<(), Failure> {
    let cluster = cluster.resolve()?;
    on_nodes(&cluster, async |redlock| match args.names.as_slice() {
        [] => show_nodes(&cluster, redlock, args.json).await,
        names if args.watch => watch(redlock, names, args).await,
        names => show(redlock, names, args).await,
    })
}

/// The rights without which a lock cannot be acquired or kept.
const NEEDED: [&str; 3] = ["+set", "+pexpire", "+pttl"];
/// In what a server says to a user who has the right to a command, but not to the key.
const DENIED_KEY: &str = "permissions to access";

/// Shows whether each node grants new locks, and if not, why.
///
/// # Errors
///
/// Too few nodes do.
pub(crate) async fn show_nodes(
    cluster: &Cluster,
    redlock: &Redlock,
    is_json: bool,
) -> Result<(), Failure> {
    let standings = redlock.connect().await?;
    // A server may refuse to write although the library has found nothing against it yet.
    let refusals = standings
        .iter()
        .map(|(node, _)| timeout(redlock.time_limit(), refusal(redlock, node, cluster)));
    let mut granting = 0;
    for ((node, standing), refusal) in standings.iter().zip(join_all(refusals).await) {
        let why = match standing {
            NodeStatus::Voting => {
                refusal.unwrap_or_else(|_| Some(NodeErrorKind::NoAnswer.to_string()))
            }
            other => Some(other.to_string()),
        };
        granting += usize::from(why.is_none());
        let status = in_own_words(&why.unwrap_or_else(|| standing.to_string()));
        if is_json {
            print_json(&json!({ "node": node, "status": status }))?;
        } else {
            print(&format!("{node}: {status}"))?;
        }
    }
    if granting > standings.len() / 2 {
        return Ok(());
    }
    let mut why = "too few nodes grant new locks".to_owned();
    if redlock.can_bootstrap().await {
        why +=
            ". Wait, or run `quorlock bootstrap`, but only for nodes that have never held a lock";
    }
    Err(Failure::new(Code::NoQuorum, why))
}

/// Why a node would refuse a lock that this client has, or asks for.
async fn refusal(redlock: &Redlock, node: &str, cluster: &Cluster) -> Option<String> {
    let refused = refusals(redlock, node, &cluster.key("")).await.into_iter();
    let refused = refused.filter(|(right, _)| NEEDED.contains(right));
    // Without a prefix, the user may have rights to the names of its locks alone.
    let is_about_key = |said: &String| cluster.key("").is_empty() && said.contains(DENIED_KEY);
    refused.map(|(_, error)| without_node(&error)).find(|said| !is_about_key(said))
}

/// The time between two looks at the nodes.
const PAUSE: Duration = Duration::from_secs(1);

/// Shows the holder and the successes of each name.
///
/// # Errors
///
/// The run that is asked for has not succeeded.
async fn show(redlock: &Redlock, names: &[String], args: &StatusArgs) -> Result<(), Failure> {
    let holders = redlock.holders(names).await?;
    let successes = successes(redlock, &holders, &args.once).await?;
    print_all(&holders, &successes, args.json)?;
    let missing = holders.resources.names().zip(&successes);
    let missing: Vec<_> =
        missing.filter(|(_, found)| found.is_empty()).map(|(name, _)| name).collect();
    match args.once.label() {
        Some(label) if !missing.is_empty() => {
            let mut why = format!("`{}` has not succeeded for `{label}`", missing.join("`, `"));
            let is_missing = |holder: &&Holder| missing.iter().any(|name| holder.resource == *name);
            if let Some(holder) = holders.by_quorum.iter().find(is_missing)
                && let Some(client) = holder.label.as_ref().or(holder.client.as_ref())
            {
                why += &format!(" yet: `{client}` works on it");
            }
            Err(Failure::new(Code::NotSucceeded, why))
        }
        _ => Ok(()),
    }
}

/// Shows them whenever the holders are others. Goes on while the nodes cannot be reached.
async fn watch(redlock: &Redlock, names: &[String], args: &StatusArgs) -> Result<(), Failure> {
    let (mut clients, mut error) = (None, None);
    loop {
        let look = async {
            let holders = redlock.holders(names).await?;
            let client = |holder: &Holder| (holder.resource.clone(), holder.client.clone());
            let now: Vec<_> = holders.by_quorum.iter().map(client).collect();
            let mut news = None;
            if clients.as_ref() != Some(&now) {
                news = Some(successes(redlock, &holders, &args.once).await?);
            }
            Ok::<_, Error>((holders, now, news))
        };
        match look.await {
            Ok((holders, now, news)) => {
                if let Some(successes) = news {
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
        tokio::time::sleep(PAUSE).await;
        if is_unread() {
            return Err(io::Error::from(io::ErrorKind::BrokenPipe).into());
        }
    }
}

/// Whether the reader of standard output is gone. A write would show it as well, but the next one
/// may be far away.
#[cfg(unix)]
fn is_unread() -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let out = io::stdout();
    let mut pipe = [PollFd::new(&out, PollFlags::empty())];
    let polled = poll(&mut pipe, Some(&Timespec::default()));
    polled.is_ok() && pipe.iter().any(|pipe| pipe.revents().contains(PollFlags::ERR))
}

/// On Windows, only a write shows it.
#[cfg(windows)]
fn is_unread() -> bool {
    false
}

/// The successes of each name, the latest first.
async fn successes(
    redlock: &Redlock,
    holders: &Holders,
    once: &OnceArgs,
) -> Result<Vec<Vec<Success>>, Error> {
    let labels = once.labels();
    let of = async |name| match redlock.successes(name, &labels).await {
        // Whoever may not read them has no such jobs.
        Err(error) if once.label().is_none() && !error.is_worth_retrying() => Ok(Vec::new()),
        successes => successes,
    };
    try_join_all(holders.resources.names().map(of)).await
}

fn print_all(holders: &Holders, all: &[Vec<Success>], is_json: bool) -> io::Result<()> {
    let text = holders.to_string();
    for ((name, line), successes) in holders.resources.names().zip(text.lines()).zip(all) {
        if is_json {
            print_json(&lock(name, holders, successes))?;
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

fn lock(name: &str, holders: &Holders, successes: &[Success]) -> Value {
    let of = |holders: &[Holder], is_wanted: fn(&Holder) -> bool| {
        let holders = holders.iter().filter(|holder| holder.resource == name && is_wanted(holder));
        holders.map(object).collect::<Vec<_>>()
    };
    json!({
        "name": name,
        "holder": of(&holders.by_quorum, |_| true).pop(),
        "readers": of(&holders.by_quorum, |holder| holder.is_reader),
        "competing": of(&holders.by_fewer, |_| true),
        "nodes": holders.total,
        "succeeded": successes.iter().map(success).collect::<Vec<_>>(),
    })
}

fn object(holder: &Holder) -> Value {
    json!({
        "client": holder.client,
        "label": holder.label,
        "left_ms": holder.left.map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX)),
        "nodes": holder.nodes,
    })
}

fn success(success: &Success) -> Value {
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
    async fn the_object_of_a_lock_lists_all_that_read() -> Result<(), Error> {
        let memory = InMemory::new();
        let (one, other) = (memory.redlock(), memory.redlock());
        let _guards = (one.read("a").await?, other.read("a").await?, one.lock("b").await?);
        let holders = other.holders(["a", "b"]).await?;
        let [read, held] = ["a", "b"].map(|name| lock(name, &holders, &[]));
        let readers = read["readers"].as_array().unwrap();
        assert_eq!(readers.len(), 2);
        assert!(readers.contains(&read["holder"]), "{read}");
        assert_eq!((&held["readers"], &held["holder"]["client"]), (&json!([]), &one.id().into()));
        Ok(())
    }
}
