//! Implements `quorlock bootstrap` and `quorlock release --force`.
//!
//! If misused, either command can let two clients hold the same lock, so both require confirmation.

use std::io::{IsTerminal, Write, stderr, stdin};
use std::time::{Duration, Instant};

use clap::Args;
use futures::future::join_all;
use quorlock::seam::scripts::FORCE;
use quorlock::{Error, Holder, NodeErrorKind, Redlock};
use tokio::time::{sleep, timeout};

use crate::commands::status::show_nodes;
use crate::config::{Config, ConfigArgs};
use crate::failure::{Code, Failure, with_login_advice, without_node};
use crate::nodes::with_handle;
use crate::output::print::{escape_controls, print, say};
use crate::threads::run_blocking;

#[derive(Args, Debug)]
pub(crate) struct ConfirmArgs {
    /// Skip the confirmation prompt
    #[arg(short, long)]
    yes: bool,
}

impl ConfirmArgs {
    /// Shows `warning` and prompts for confirmation, unless `--yes` was given.
    ///
    /// # Errors
    ///
    /// Fails if the user declines, or if standard input is not a terminal.
    pub(crate) async fn confirm(&self, warning: &str) -> Result<(), Failure> {
        if self.yes {
            return Ok(());
        }
        if !stdin().is_terminal() {
            let warning = warning.replace('\n', " ");
            return Err(format!("{warning} Pass --yes to confirm").into());
        }
        let warning: Vec<_> = warning.lines().map(escape_controls).collect();
        write!(stderr(), "{}\nContinue? [y/N] ", warning.join("\n"))?;
        // Read on a separate thread, so that Ctrl-C is still handled.
        let answer = run_blocking(|| {
            let mut answer = String::new();
            stdin().read_line(&mut answer).map(|_| answer)
        });
        let answer =
            answer.await.flatten().map_err(|error| format!("cannot read the answer: {error}"))?;
        match answer.trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(Failure::new(Code::Misuse, "canceled; nothing was changed")),
        }
    }
}

/// Let newly installed servers grant locks immediately
///
/// A server that has just started may have lost locks that clients still hold. It therefore refuses
/// new locks until those have expired, which takes 60 seconds by default (the max_ttl setting).
/// This command skips that quarantine by declaring that the servers have never held a lock. It
/// then prints each node's status, which is `voting` if the node grants new locks.
///
/// Run it once, after starting new servers for the first time. Never put it in a script that also
/// runs after a restart or power failure, because two clients could then hold the same lock. If in
/// doubt, wait for the quarantine to end, which is always safe.
#[derive(Args, Debug)]
pub(crate) struct BootstrapArgs {
    #[command(flatten)]
    confirm: ConfirmArgs,
}

const BOOTSTRAP_WARNING: &str = "\
Bootstrap only servers that have never held a lock.
After a restart or power failure, it could let two clients hold the same lock.";

/// How long `bootstrap` keeps retrying while servers are still starting up.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns `true` if bootstrapping failed only because some servers are not reachable yet.
fn is_starting(error: &Error) -> bool {
    let Error::NotNew { failures, .. } = error else { return false };
    !failures.is_empty() && failures.iter().all(|failure| failure.kind() == NodeErrorKind::Down)
}

pub(crate) fn bootstrap(config: &ConfigArgs, args: &BootstrapArgs) -> Result<(), Failure> {
    let config = config.resolve()?;
    with_handle(&config, async |redlock| {
        args.confirm.confirm(BOOTSTRAP_WARNING).await?;
        let started = Instant::now();
        while let Err(error) = redlock.bootstrap().await {
            if !is_starting(&error) || started.elapsed() > STARTUP_TIMEOUT {
                return Err(error.into());
            }
            sleep(Duration::from_millis(100)).await;
        }
        show_nodes(&config, redlock, false).await.map(drop)
    })
}

const FORCE_WARNING: &str = "\
If the holder is still running, another client can start working alongside it.
The holder will not notice until it next renews the lock.
It is safer to stop the holder and wait for the lock to expire.";

/// How long to wait for a node to confirm a forced release.
const DELETE_TIMEOUT: Duration = Duration::from_secs(2);

/// Deletes the lock `name` from all nodes, after asking for confirmation.
///
/// # Errors
///
/// Fails if the user does not confirm, the key is not a lock, too few nodes reply, or the same
/// client may still hold the lock afterward.
pub(crate) fn force(config: &Config, name: &str, confirm: &ConfirmArgs) -> Result<(), Failure> {
    let key = config.key(name);
    with_handle(config, async |redlock| {
        // Unlike a query, this also shortens any quarantine that the new connections have started.
        redlock.connect().await?;
        let holders = redlock.holders(name).await?;
        let found: Vec<&Holder> = holders.by_quorum.iter().chain(&holders.by_fewer).collect();
        if found.iter().any(|holder| holder.left.is_none()) {
            let why = format!(
                "This key is not a lock, because it has no expiry. If no program needs it, delete \
                 the key `{key}` on each node"
            );
            return Err(format!("{holders}. {why}").into());
        }
        let id = |holder: &Holder| holder.client.clone().unwrap_or_default();
        let ids: Vec<_> = found.into_iter().map(id).collect();
        if !ids.is_empty() {
            confirm.confirm(&format!("{holders}.\n{FORCE_WARNING}")).await?;
            let nodes = redlock.nodes();
            join_all(nodes.iter().map(|(node, _)| delete(redlock, node, &key, &ids))).await;
        }
        let after = redlock.holders(name).await?;
        print(&after.to_string())?;
        // The nodes that did not reply may have the key too.
        let no_reply = after.total - after.answered;
        let may_hold = |holder: &&Holder| holder.nodes + no_reply >= after.needed;
        let mut remaining = after.by_quorum.iter().chain(after.by_fewer.iter().filter(may_hold));
        if remaining.any(|holder| ids.contains(&id(holder))) {
            let why = "the lock was not deleted, or its holder has acquired it again";
            return Err(Failure::new(Code::Held, why));
        }
        Ok(())
    })
}

/// Deletes `key` from `node` if one of the clients in `ids` holds it. Prints a warning if the
/// request fails.
async fn delete(redlock: &Redlock, node: &str, key: &str, ids: &[String]) {
    let mut script = vec!["EVAL", FORCE, "1", key];
    script.extend(ids.iter().map(String::as_str));
    let why = match timeout(DELETE_TIMEOUT, redlock.raw_command(node, &script)).await {
        Ok(Ok(_)) => return,
        Ok(Err(error)) => with_login_advice(without_node(&error), [&error]),
        Err(_) => "no reply".to_owned(),
    };
    say(format_args!("{node}: {why}. The lock on this node is left to expire"));
}
