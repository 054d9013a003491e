//! Checks two invariants of the data on a node: a released lock never returns, and what the server cannot
//! evict is bounded.

use std::time::Duration;

use super::copies::{self, Member, PERMANENT_KEYS};
use super::exemption::Exemption;
use super::outcome::Finding;
use super::world::{Key, World};

/// The kind of finding for data that the server cannot evict.
pub(super) const UNBOUNDED_MEMORY: &str = "unbounded memory";
/// How long the copy of a fencing counter lasts.
const COUNTER_COPY_TTL: Duration = Duration::from_secs(60);

/// Returns each lock that `node` has although it has executed its release, or a forced release. The result
/// has either the exemption that allows that, or a finding.
pub(super) fn returned_locks(world: &World, node: usize) -> Vec<(Key, Result<Exemption, Finding>)> {
    let embedded = &world.nodes[node];
    let mut keys = if embedded.is_up() { world.keys(node) } else { Vec::new() };
    keys.retain(|key| embedded.has_deleted(&key.key, &key.lock_value));
    let judge = |key: &Key| {
        if world.is_restored(node, key) {
            return Ok(Exemption::RestoredKey);
        }
        if world.has_copy(node, key) && !world.unsettled_for(node).is_zero() {
            return Ok(Exemption::StaleCopy);
        }
        let Key { key, left, .. } = key;
        let text = format!("a released lock on {key} is back on n{node}, for {left:?}");
        Err(Finding::new("released lock returned", text))
    };
    keys.into_iter().map(|key| (key.clone(), judge(&key))).collect()
}

/// Checks that the only keys without an expiry are the documented ones, that each key has at most one copy,
/// and that the copy of a lock expires within `max_ttl`.
pub(super) fn unbounded_memory(world: &World, node: usize) -> Option<Finding> {
    let embedded = &world.nodes[node];
    let finding = |what: String| Some(Finding::new(UNBOUNDED_MEMORY, format!("n{node} {what}")));
    let permanent = embedded.permanent_keys();
    if let Some(key) = permanent.iter().find(|key| !PERMANENT_KEYS.contains(&key.as_str())) {
        return finding(format!("has the key {key}, which never expires"));
    }
    let now = world.latest_time(node);
    for copy in copies::members(embedded).chunks(2) {
        let Member { key, expires_at, .. } = &copy[0];
        if !is_whole(copy) {
            return finding(format!("has a leftover part of a copy of {key}"));
        }
        let left = Duration::from_millis(u64::try_from(expires_at - now).unwrap_or_default());
        if longest_copy(key, world.max_ttl).is_some_and(|longest| left > longest) {
            return finding(format!("keeps a copy of {key} for {left:?}"));
        }
    }
    None
}

fn is_whole(copy: &[Member]) -> bool {
    let [name, content] = copy else { return false };
    name.key == content.key && name.value.is_none() && content.value.is_some()
}

/// Returns how long the copy of `key` may last, or `None` for a completion record. The number of those is
/// limited instead.
fn longest_copy(key: &str, max_ttl: Duration) -> Option<Duration> {
    if key.starts_with("quorlock:done:") {
        None
    } else if key.starts_with("quorlock:fence:") {
        Some(COUNTER_COPY_TTL)
    } else {
        Some(max_ttl)
    }
}
