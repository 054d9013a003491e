//! Refuses a scheduled run whose completion record may have been evicted along with its copy.

use std::time::Duration;

use crate::error::Error;
use crate::handle::Redlock;
use crate::job::schedule::runs::Run;
use crate::job::schedule::standby::to_system_time;
use crate::resources::Resources;

/// How long after a run is due its first host may start the copies. Otherwise, a cache that evicts them
/// between two runs would refuse every run.
const START_ALLOWANCE: Duration = Duration::from_mins(5);

/// Checks that the missing record of `run` shows that the run has not succeeded. Call this after a lookup.
///
/// # Errors
///
/// Returns [`Error::MayHaveSucceeded`] if fewer than a quorum of nodes would still have the record.
pub fn check_evictions(redlock: &Redlock, name: &Resources, run: &Run) -> Result<(), Error> {
    let due = to_system_time(run.at);
    let mut doubtful = Vec::new();
    for (node, since) in redlock.history().lossy_nodes() {
        if since.duration_since(due).is_ok_and(|delay| delay > START_ALLOWANCE) {
            doubtful.push(node.to_string());
        }
    }
    let nodes = &redlock.client.nodes;
    if nodes.len() - doubtful.len() >= nodes.quorum() {
        return Ok(());
    }
    Err(Error::MayHaveSucceeded {
        resources: name.clone(),
        run_id: run.id.clone(),
        nodes: doubtful,
    })
}
