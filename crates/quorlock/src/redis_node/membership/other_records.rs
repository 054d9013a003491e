//! Reads the membership records of a handle's other nodes, before it writes a missing one.
//!
//! A client whose list adds empty nodes could otherwise form a quorum from those alone, while the
//! clients with the old list still hold locks (hazard H4 in `docs/internals/how-it-works.md`).
//!
//! The reads use each connection as soon as it has logged in. Waiting for its node check would
//! deadlock if several nodes lacked a record.

use std::pin::pin;
use std::sync::{Arc, Mutex, Weak};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::Notify;

use crate::error::Failure;
use crate::quorum::membership::ExpectedMembership;
use crate::redis_node::protocol::values::{read, words};
use crate::redis_node::wire::in_flight::NodePipeline;
use crate::runtime::lock;

/// The connections of all nodes of a handle.
pub(crate) struct OtherRecords {
    names: Vec<String>,
    /// Each node's latest connection, or `None` until its first one has logged in or failed.
    pipelines: Mutex<Vec<Option<Weak<NodePipeline>>>>,
    changed: Notify,
}

impl OtherRecords {
    pub(crate) fn new(names: Vec<String>) -> Self {
        Self { pipelines: Mutex::new(vec![None; names.len()]), names, changed: Notify::new() }
    }

    /// Records the connection of node `index`, or that it has none.
    pub(super) fn set_connection(&self, index: usize, pipeline: Option<&Arc<NodePipeline>>) {
        lock(&self.pipelines)[index] = Some(pipeline.map(Arc::downgrade).unwrap_or_default());
        self.changed.notify_waiters();
    }

    /// Returns why node `own` must not get a record, if another node has a different list of nodes
    /// and none has the expected one. Nodes that have not replied by the `timeout` are ignored.
    ///
    /// One matching record is enough, so that a set with one wrong and one empty node recovers.
    pub(super) async fn conflict(
        &self,
        own: usize,
        expected: &ExpectedMembership,
        timeout: impl Future<Output = ()>,
    ) -> Option<Failure> {
        let others = (0..self.names.len()).filter(|index| *index != own);
        let records: FuturesUnordered<_> =
            others.map(|index| self.read_record(index, &expected.record_key)).collect();
        let mut records = pin!(records.take_until(timeout));
        let mut conflict = None;
        while let Some(reply) = records.next().await {
            let Some((name, record)) = reply else { continue };
            match expected.has_same_nodes(&record) {
                Some(true) => return None,
                Some(false) => conflict = Some(expected.conflict(name, &record)),
                None => {}
            }
        }
        conflict
    }

    /// Returns the name and the record of node `index`, unless it is unreachable or has no record.
    async fn read_record(&self, index: usize, key: &str) -> Option<(&str, String)> {
        let pipeline = loop {
            let changed = self.changed.notified();
            let pipeline = lock(&self.pipelines)[index].clone();
            match pipeline {
                Some(pipeline) => break pipeline.upgrade()?,
                None => changed.await,
            }
        };
        let record = read(&pipeline.ask(words(&["GET", key])).await)?;
        Some((&self.names[index], record))
    }
}
