//! `quorlock hold`, `extend` and `release`: a lock that spans several commands of a script, as a
//! lease that the script keeps.

mod file;
mod origin;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use quorlock::{Error, LockRequest};
use tokio::time::timeout;

use self::file::{Destination, Record, Stored};
use self::origin::{Match, Origin};
use crate::admin::{ConfirmArgs, force};
use crate::config::{Cluster, ClusterArgs, duration, set_some, warn_about_names};
use crate::failure::{Code, Failure};
use crate::nodes::{WaitArgs, on_nodes, told};
#[cfg(unix)]
use crate::unix::lock_info::{callers, check_not_nested};

/// Lock names for several commands of a script
///
/// Prints a lease, with which `quorlock extend` and `quorlock release` find the lock. The lock ends
/// after its TTL unless it is extended before, so prefer `quorlock run`, which does that by itself.
///
/// The lease is a secret: who reads it can release the lock.
#[derive(Args, Debug)]
pub(crate) struct HoldArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// For how long the lock is held without `quorlock extend` [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    ttl: Option<Duration>,
    /// Write the lease to this file, which only you can read, instead of standard output
    #[arg(short, long, value_name = "FILE")]
    lease: Option<PathBuf>,
    /// The names to lock, together or not at all
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
}

/// Extend a lock of `quorlock hold` by its TTL, from now on
///
/// Without --lease, reads the lease from standard input and prints the new one, which replaces it.
#[derive(Args, Debug)]
pub(crate) struct ExtendArgs {
    /// Read the lease from this file and update it. If FILE is a pipe, print the new lease instead
    #[arg(short, long, value_name = "FILE")]
    lease: Option<PathBuf>,
}

/// Release a lock of `quorlock hold`, or with --force that of another client
///
/// Without --lease, reads the lease from standard input.
#[derive(Args, Debug)]
#[command(
    override_usage = "quorlock release --lease FILE\n       quorlock release <LEASE\n       quorlock release --force NAME"
)]
pub(crate) struct ReleaseArgs {
    /// Read the lease from this file, and remove the file unless it is a pipe
    #[arg(short, long, value_name = "FILE", conflicts_with = "force")]
    lease: Option<PathBuf>,
    /// Delete the lock on this name, whoever holds it
    #[arg(long, value_name = "NAME")]
    force: Option<String>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// How long a lock waits for nodes that are not needed for it.
const OTHER_NODES: Duration = Duration::from_millis(500);

pub(crate) fn hold(cluster: &ClusterArgs, args: HoldArgs) -> Result<(), Failure> {
    let HoldArgs { wait, ttl, lease, names } = args;
    warn_about_names(&names);
    let cluster = cluster.resolve()?;
    // Before the lock, since a folder may refuse new files.
    let destination = Destination::open(lease)?;
    on_nodes(&cluster, async |redlock| {
        #[cfg(unix)]
        check_not_nested(redlock, &names, &callers()).await?;
        // All nodes that answer get the lock, not only the first ones: the next command may reach
        // others first.
        let begun = Instant::now();
        let _ = timeout(OTHER_NODES, redlock.connect()).await;
        let request = redlock.lock(names.clone()).without_auto_renew();
        let request = set_some(request, ttl, LockRequest::ttl);
        let limit = wait.limit().map(|limit| limit.saturating_sub(begun.elapsed()));
        let request = set_some(request, limit, LockRequest::wait_for);
        let lease = match told(redlock, &names, request.into_future()).await {
            Err(Error::Held { .. }) if wait.no_wait => return Err(Failure::new(Code::Held, "")),
            guard => guard?.into_lease()?,
        };
        let record = Record { lease, origin: Some(origin_of(&cluster)) };
        let written = destination.save(&record);
        if written.is_err() {
            redlock.release_lease(&record.lease).await?;
        }
        written
    })
}

pub(crate) fn extend(cluster: &ClusterArgs, args: ExtendArgs) -> Result<(), Failure> {
    let cluster = cluster.resolve()?;
    let mut stored = Stored::read(args.lease)?;
    let settings = check_settings(&stored.record, &cluster)?;
    on_nodes(&cluster, async |redlock| {
        let guard = match redlock.resume_lease(&stored.record.lease).await {
            Ok(guard) => guard,
            Err(error) => {
                return Err(
                    mismatch(&error, &stored.record, &settings).unwrap_or_else(|| error.into())
                );
            }
        };
        guard.extend().await?;
        stored.replace(&Record { lease: guard.into_lease()?, origin: stored.record.origin.clone() })
    })
}

pub(crate) fn release(cluster: &ClusterArgs, args: ReleaseArgs) -> Result<(), Failure> {
    let cluster = cluster.resolve()?;
    if let Some(name) = &args.force {
        return force(&cluster, name, &args.confirm);
    }
    let stored = Stored::read(args.lease)?;
    let settings = check_settings(&stored.record, &cluster)?;
    let mut may_be_held = false;
    let released = on_nodes(&cluster, async |redlock| {
        match redlock.resume_lease(&stored.record.lease).await {
            Ok(guard) => guard.release().await?,
            Err(error) => {
                if let Some(failure) = mismatch(&error, &stored.record, &settings) {
                    may_be_held = true;
                    return Err(failure);
                }
                // Where a node can be reached, the key need not last until it expires.
                redlock.release_lease(&stored.record.lease).await?;
                return Err(error.into());
            }
        };
        Ok(())
    });
    // With any other error, it may be worth a second attempt.
    if !may_be_held && released.as_ref().err().is_none_or(|failure| failure.is(Code::Lost)) {
        stored.remove()?;
    }
    released
}

const RETRY: &str = "The lease is unchanged; retry with the settings that `quorlock hold` used";

fn origin_of(cluster: &Cluster) -> Origin {
    let nodes = cluster.access().into_iter().map(|node| node.address.to_string()).collect();
    Origin::new(cluster.key(""), nodes, cluster.node_names.clone().unwrap_or_default())
}

/// Compares the current settings with those of a lease, before anything is sent to the nodes.
///
/// # Errors
///
/// The settings certainly lead to other keys.
fn check_settings(record: &Record, cluster: &Cluster) -> Result<Match, String> {
    match record.origin.as_ref().map_or(Match::Unknown, |it| it.compare(&origin_of(cluster))) {
        Match::Different(difference) => Err(format!("{difference}. {RETRY}")),
        settings => Ok(settings),
    }
}

/// Returns the failure to report if `error` may only mean that the settings lead to other keys.
fn mismatch(error: &Error, record: &Record, settings: &Match) -> Option<Failure> {
    let is_missing = matches!(error, Error::Lost { .. }) && !record.has_expired();
    let names = record.lease.resources();
    match settings {
        Match::OtherAddresses(difference) if is_missing => Some(Failure::new(
            Code::Misuse,
            format!("{difference}, where the lock on {names} was not found. {RETRY}"),
        )),
        Match::Unknown if is_missing => Some(Failure::new(
            Code::Lost,
            format!(
                "the lock on {names} was not found: either it is lost, or it was acquired with \
                 different nodes, database or prefix, which this lease does not record. The lease \
                 is unchanged"
            ),
        )),
        _ => None,
    }
}
