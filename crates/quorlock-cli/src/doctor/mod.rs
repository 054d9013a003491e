//! `quorlock doctor`: finds out what is wrong with the nodes, and how to mend it.

mod facts;
mod findings;
mod refusals;
mod rules;
mod usage;

use std::process::ExitCode;

use clap::Args;

pub(crate) use self::facts::refusals;
use self::findings::{Weight, show_json, show_text};
use crate::config::ClusterArgs;
use crate::failure::{Failure, end};
use crate::nodes::on_nodes;

/// Find out what is wrong with the nodes, and how to mend it
///
/// Looks at the settings, the state and the clock of every server, as the user that the clients log
/// in as. It takes no lock. Like each client, it writes the list of the nodes to servers that have
/// none.
///
/// Some fixes are safe only on a server that is dedicated to locks, and say so. If a server holds
/// other data, is a replica or belongs to a cluster, the report suggests an alternative instead.
///
/// Each finding is an error (locks cannot be acquired or cannot be trusted), a warning (they work
/// today, and it will hurt) or a note. The exit code is 2 if there are errors, 1 if there are
/// warnings, 0 if there is nothing or notes, and 125 if the command itself fails.
#[derive(Args, Debug)]
pub(crate) struct DoctorArgs {
    /// Print the facts and the findings as one JSON object
    #[arg(long)]
    json: bool,
}

pub(crate) fn doctor(cluster: &ClusterArgs, args: &DoctorArgs) -> ExitCode {
    match diagnose(cluster, args) {
        Ok(worst) => ExitCode::from(match worst {
            Some(Weight::Error) => 2,
            Some(Weight::Warning) => 1,
            Some(Weight::Note) | None => 0,
        }),
        Err(failure) => end(Err(failure)),
    }
}

/// Prints the findings, and returns the weight of the worst.
fn diagnose(cluster: &ClusterArgs, args: &DoctorArgs) -> Result<Option<Weight>, Failure> {
    let cluster = cluster.resolve()?;
    let mut worst = None;
    on_nodes(&cluster, async |redlock| {
        let facts = facts::examine(redlock, &cluster).await?;
        let findings = rules::judge(&facts);
        worst = findings.first().map(|finding| finding.problem.weight);
        let show = if args.json { show_json } else { show_text };
        Ok(show(&facts, &findings, &cluster.places())?)
    })?;
    Ok(worst)
}
