//! The commands after which two clients may hold one lock, so that the user has to agree:
//! `bootstrap` and `release --force`.

use std::io::{IsTerminal, Write, stderr, stdin};
use std::time::{Duration, Instant};

use clap::Args;
use futures::future::join_all;
use quorlock::{Error, Holder, NodeErrorKind, Redlock};
use tokio::time::{sleep, timeout};

use crate::config::{Cluster, ClusterArgs};
use crate::failure::{Code, Failure, in_own_words, without_node};
use crate::nodes::on_nodes;
use crate::print::{plain, print, say};
use crate::status::show_nodes;

#[derive(Args, Debug)]
pub(crate) struct ConfirmArgs {
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
}

impl ConfirmArgs {
    /// Shows what is about to happen, and returns if the user agrees.
    ///
    /// # Errors
    ///
    /// The user does not agree, or cannot be asked.
    pub(crate) async fn confirm(&self, warning: &str) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        if !stdin().is_terminal() {
            let warning = warning.replace('\n', " ");
            return Err(format!("{warning} Add --yes if that is right").into());
        }
        let warning: Vec<_> = warning.lines().map(plain).collect();
        write!(stderr(), "{}\nContinue? [y/N] ", warning.join("\n"))?;
        // On a thread of its own, so that Ctrl-C ends the program.
        let answer = tokio::task::spawn_blocking(|| {
            let mut answer = String::new();
            stdin().read_line(&mut answer).map(|_| answer)
        });
        let answer = answer.await.map_err(std::io::Error::from)??;
        match answer.trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(Failure::new(Code::Misuse, "nothing was changed")),
        }
    }
}

/// Let new servers grant locks at once, when they are installed
///
/// A server that has just started may have forgotten locks, so it refuses new ones for the longest
/// TTL (60s, or `max_ttl`). With this command you state that there were none. Run it once, after
/// the first start of new servers, and never from a script that also runs after a power failure:
/// then two clients could hold the same lock. Waiting for a minute does the same without a risk.
#[derive(Args, Debug)]
pub(crate) struct BootstrapArgs {
    #[command(flatten)]
    confirm: ConfirmArgs,
}

const OF_BOOTSTRAP: &str = "This is only for servers that have never held a lock. After a restart or a power failure, two \
    clients could hold the same lock.";

/// How long a server may take from its start until it can be reached.
const START: Duration = Duration::from_secs(5);

/// Whether nothing but servers that cannot be reached yet is in the way.
fn is_starting(error: &Error) -> bool {
    let Error::NotNew { failures, .. } = error else { return false };
    !failures.is_empty() && failures.iter().all(|failure| failure.kind() == NodeErrorKind::Down)
}

pub(crate) fn bootstrap(cluster: &ClusterArgs, args: &BootstrapArgs) -> Result<(), Failure> {
    let cluster = cluster.resolve()?;
    on_nodes(&cluster, async |redlock| {
        args.confirm.confirm(OF_BOOTSTRAP).await?;
        let begun = Instant::now();
        while let Err(error) = redlock.bootstrap().await {
            if !is_starting(&error) || begun.elapsed() > START {
                return Err(error.into());
            }
            sleep(Duration::from_millis(100)).await;
        }
        show_nodes(&cluster, redlock, false).await
    })
}

const OF_FORCE: &str = "\
If its holder still works, another client works at the same time from now on: the holder notices nothing until it extends the lock.
It is safer to stop the holder, and to wait until the lock expires.";

/// How long a node may take to answer.
const LIMIT: Duration = Duration::from_secs(2);

/// Deletes the lock on `name` on all nodes, once the user agrees.
///
/// # Errors
///
/// The user does not agree, the key is no lock, too few nodes answer, or the holder has the lock
/// afterwards.
pub(crate) fn force(cluster: &Cluster, name: &str, confirm: &ConfirmArgs) -> Result<(), Failure> {
    let key = cluster.key(name);
    on_nodes(cluster, async |redlock| {
        let holders = redlock.holders(name).await?;
        let found: Vec<&Holder> = holders.by_quorum.iter().chain(&holders.by_fewer).collect();
        if found.iter().any(|holder| holder.left.is_none()) {
            let why = "That is no lock: `redis-cli DEL` deletes it, if no program needs it";
            return Err(format!("{holders}. {why}").into());
        }
        let id = |holder: &Holder| holder.client.clone().unwrap_or_default();
        let ids: Vec<_> = found.into_iter().map(id).collect();
        if !ids.is_empty() {
            confirm.confirm(&format!("{holders}.\n{OF_FORCE}")).await?;
            let nodes = redlock.nodes();
            join_all(nodes.iter().map(|(node, _)| delete(redlock, node, &key, &ids))).await;
        }
        let after = redlock.holders(name).await?;
        print(&after.to_string())?;
        if after.by_quorum.iter().any(|holder| ids.contains(&id(holder))) {
            let why = "the lock was not deleted, or its holder has it again";
            return Err(Failure::new(Code::Held, why));
        }
        Ok(())
    })
}

/// Deletes the key if one of these clients has set it.
async fn delete(redlock: &Redlock, node: &str, key: &str, ids: &[String]) {
    let mut script = vec!["EVAL", include_str!("force.lua"), "1", key];
    script.extend(ids.iter().map(String::as_str));
    let why = match timeout(LIMIT, redlock.raw_command(node, &script)).await {
        Ok(Ok(_)) => return,
        Ok(Err(error)) => in_own_words(&without_node(&error)),
        Err(_) => "no answer".to_owned(),
    };
    say(format_args!("{node}: {why}. There, the lock expires by itself"));
}
