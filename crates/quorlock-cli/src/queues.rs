//! Reads which clients are in the wait queues of locks.
//!
//! The result is a lower bound. A handle has one entry for all of its calls. Calls that poll have
//! none, and calls for several names or for one of several slots are in other queues.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use quorlock::Redlock;
use quorlock::seam::cli::queue_keys;
use serde_json::{Value, json};
use tokio::time::timeout;

/// The number of queues that one script reads.
const BATCH_SIZE: usize = 200;
/// The number of scripts that are in flight on one node at the same time.
const CONCURRENT_BATCHES: usize = 2;

/// A lock name, and the keys of its queue.
type QueueKeys<'a> = (&'a str, [String; 2]);

/// The ID of each client that is queued for one lock, and for how long its oldest call has waited.
#[derive(Default)]
pub(crate) struct Queue(BTreeMap<String, Duration>);

impl Queue {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn contains(&self, client: &str) -> bool {
        self.0.contains_key(client)
    }

    /// Returns the longest wait, or `None` if the queue is empty.
    pub(crate) fn longest_wait(&self) -> Option<Duration> {
        self.0.values().max().copied()
    }

    /// Returns the clients, longest wait first.
    pub(crate) fn json(&self) -> Value {
        let mut clients = Vec::from_iter(&self.0);
        clients.sort_by_key(|(_, waited)| Reverse(*waited));
        let object = |(client, waited): (_, &Duration)| json!({ "client": client, "waited_ms": waited.as_millis() });
        clients.into_iter().map(object).collect()
    }

    fn add(&mut self, client: &str, waited: Duration) {
        let longest = self.0.entry(client.to_owned()).or_default();
        *longest = waited.max(*longest);
    }
}

/// Returns the queue of each name. A name is missing if its queue could not be read on any node.
pub(crate) async fn read_queues<'a>(
    redlock: &Redlock,
    prefix: &str,
    names: impl IntoIterator<Item = &'a str>,
) -> BTreeMap<String, Queue> {
    // A name that is not UTF-8 has been converted, so it no longer leads to its queue.
    let names = names.into_iter().filter(|name| !name.contains(char::REPLACEMENT_CHARACTER));
    let keys = Vec::from_iter(names.filter_map(|name| Some((name, queue_keys(prefix, name)?))));
    // A queue is normally on one node only, so ask all of them.
    let nodes = redlock.nodes();
    let replies = join_all(nodes.iter().map(|(node, _)| ask(redlock, node, &keys))).await;
    let mut queues = BTreeMap::<&str, Queue>::new();
    for (batch, reply) in replies.into_iter().flatten() {
        for (name, _) in batch {
            queues.entry(name).or_default();
        }
        for [index, client, millis] in reply.as_chunks().0 {
            if let Some((name, _)) = index.parse().ok().and_then(|index: usize| batch.get(index))
                && let Ok(millis) = millis.parse()
            {
                queues.entry(name).or_default().add(client, Duration::from_millis(millis));
            }
        }
    }
    queues.into_iter().map(|(name, queue)| (name.to_owned(), queue)).collect()
}

/// Returns each batch of `keys` that `node` has answered, with the reply. A frozen node costs only one
/// request timeout, because no batch follows one that has timed out.
async fn ask<'k, 'a>(
    redlock: &Redlock,
    node: &str,
    keys: &'k [QueueKeys<'a>],
) -> Vec<(&'k [QueueKeys<'a>], Vec<String>)> {
    let read = async |batch: &'k [QueueKeys<'a>]| {
        let key_count = (batch.len() * 2).to_string();
        let mut command = vec!["EVAL", include_str!("queues.lua"), &key_count];
        command.extend(batch.iter().flat_map(|(_, keys)| keys).map(String::as_str));
        (batch, timeout(redlock.time_limit(), redlock.raw_command(node, &command)).await)
    };
    let mut replies =
        pin!(stream::iter(keys.chunks(BATCH_SIZE)).map(read).buffered(CONCURRENT_BATCHES));
    let mut answered = Vec::new();
    while let Some((batch, Ok(reply))) = replies.next().await {
        answered.extend(reply.ok().map(|reply| (batch, reply)));
    }
    answered
}
