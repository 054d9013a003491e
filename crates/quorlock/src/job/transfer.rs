//! Gives the commands that scan or import keys access to each node.

use std::collections::BTreeSet;

use futures::TryFutureExt;

use crate::error::{Error, Failure, NodeError, NodeErrorKind};
use crate::handle::Redlock;
use crate::job::completion::Success;
use crate::quorum::settings::NO_QUORUM_LIMIT;
use crate::runtime::clock::saturating_add;

/// One node, as a store of records.
#[derive(Debug)]
pub struct RecordStore {
    redlock: Redlock,
    index: usize,
}

impl RecordStore {
    /// Connects to the nodes, and returns all of them. Unlike [`Redlock::connect`], this never
    /// shortens a quarantine.
    ///
    /// # Errors
    ///
    /// Fails if the handle was closed or inherited across a fork.
    pub async fn connect(redlock: &Redlock) -> Result<Vec<Self>, Error> {
        let client = &redlock.client;
        client.check_open()?;
        let count = client.nodes.len();
        client.nodes.connect(count).await;
        Ok((0..count).map(|index| Self { redlock: redlock.clone(), index }).collect())
    }

    /// Returns the name of the node.
    pub fn node_name(&self) -> &str {
        &self.redlock.client.nodes.names[self.index]
    }

    /// Runs a script that replies with an array of strings, which need not be UTF-8.
    ///
    /// # Errors
    ///
    /// Fails if the script does, or if the node is down, is refused or does not reply in time. The
    /// script may have run.
    pub async fn run_script(
        &self,
        script: &str,
        keys: &[&[u8]],
        args: &[Vec<u8>],
    ) -> Result<Vec<Vec<u8>>, NodeError> {
        let nodes = &self.redlock.client.nodes;
        let to_error = |failure| NodeError::new(&nodes.names[self.index], failure);
        let store = nodes.list[self.index].history().map_err(to_error)?;
        let reply = store.eval(script, keys, args).map_err(to_error);
        unless_frozen(&self.redlock, self.node_name(), reply).await
    }

    /// Returns the keys that begin with `start` and that a scan may miss, because they have been
    /// evicted. A script that uses such a key finds it restored from its copy.
    ///
    /// # Errors
    ///
    /// Fails if the node is down or does not reply in time.
    pub async fn copied_keys(&self, start: &str) -> Result<BTreeSet<Vec<u8>>, NodeError> {
        let node = &self.redlock.client.nodes.list[self.index];
        // A node that is refused has not told this client about its copies.
        let Ok(store) = node.history() else { return Ok(BTreeSet::new()) };
        let keys = store.copied_keys(start).map_err(|failure| NodeError::new(node.name(), failure));
        unless_frozen(&self.redlock, self.node_name(), keys).await
    }

    /// Returns an error for a problem that the caller has found on this node.
    pub fn node_error(&self, kind: NodeErrorKind, why: &str) -> NodeError {
        let failure = Failure::with_source(kind, why.to_owned());
        NodeError::new(&self.redlock.client.nodes.names[self.index], failure)
    }
}

/// Awaits the `reply` of `node` to a step of a scan or an import. The connection itself notices a
/// frozen server only while lock requests are in flight.
///
/// # Errors
///
/// Fails if the reply is an error, or does not arrive in time.
pub async fn unless_frozen<T>(
    redlock: &Redlock,
    node: &str,
    reply: impl Future<Output = Result<T, NodeError>>,
) -> Result<T, NodeError> {
    let clock = &redlock.client.nodes.clock;
    let end = saturating_add(clock.now(), redlock.time_limit().max(NO_QUORUM_LIMIT));
    tokio::select! {
        biased;
        reply = reply => reply,
        () = clock.sleep_until(end) => {
            Err(NodeError::new(&node.into(), Failure::from(NodeErrorKind::NoAnswer)))
        }
    }
}

/// Returns whether the completion record `record` is for a later success than `other`.
pub fn is_later_success(record: &str, other: &str) -> bool {
    Success::read(String::new(), record).at > Success::read(String::new(), other).at
}
