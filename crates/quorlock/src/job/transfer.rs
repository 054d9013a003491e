//! Gives `quorlock export` and `quorlock import` access to the records on each node.

use std::sync::Arc;

use crate::error::{Error, Failure, NodeError, NodeErrorKind};
use crate::handle::Redlock;
use crate::job::completion::Success;
use crate::lock::client::Client;

/// One node, as a store of records.
#[derive(Debug)]
pub struct RecordStore {
    client: Arc<Client>,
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
        Ok((0..count).map(|index| Self { client: Arc::clone(client), index }).collect())
    }

    /// Returns the name of the node.
    pub fn node_name(&self) -> &str {
        &self.client.nodes.names[self.index]
    }

    /// Runs a script that replies with an array of strings, which need not be UTF-8.
    ///
    /// # Errors
    ///
    /// Fails if the script does, or if the node is down or refused. The script may have run.
    pub async fn run_script(
        &self,
        script: &str,
        keys: &[&[u8]],
        args: &[Vec<u8>],
    ) -> Result<Vec<Vec<u8>>, NodeError> {
        let reply = match self.client.nodes.list[self.index].history() {
            Ok(store) => store.eval(script, keys, args).await,
            Err(failure) => Err(failure),
        };
        reply.map_err(|failure| NodeError::new(&self.client.nodes.names[self.index], failure))
    }

    /// Returns an error for a problem that the caller has found on this node.
    pub fn node_error(&self, kind: NodeErrorKind, why: &str) -> NodeError {
        let failure = Failure::with_source(kind, why.to_owned());
        NodeError::new(&self.client.nodes.names[self.index], failure)
    }
}

/// Returns whether the completion record `record` is for a later success than `other`.
pub fn is_later_success(record: &str, other: &str) -> bool {
    Success::read(String::new(), record).at > Success::read(String::new(), other).at
}
