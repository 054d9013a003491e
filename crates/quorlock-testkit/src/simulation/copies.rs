//! Reads and prepares the keys that clients keep on a server that may evict: the set of copies, and
//! the count of evictions. The library's `copy_format.lua` defines their format.

use std::time::Duration;

use quorlock::seam::MEMBERSHIP_KEY_PREFIX;

use crate::embedded::{EmbeddedNode, Reply};

pub(super) const EVICTIONS: &str = "quorlock:queue::evictions";
pub(super) const COPIES: &str = "quorlock:queue::copies";
/// The keys that the library stores without an expiry.
pub(super) const PERMANENT_KEYS: [&str; 3] = [MEMBERSHIP_KEY_PREFIX, EVICTIONS, COPIES];
/// The longest time between two checks of a node that may evict.
pub(super) const EVICTION_RECHECK: Duration = Duration::from_secs(30);

/// One of the two members of a copy.
#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) key: String,
    /// This is `None` for the first member, which only names the key.
    pub(super) value: Option<String>,
    /// The expiry, in milliseconds since the Unix epoch.
    pub(super) expires_at: i64,
}

/// Returns how long a set of copies takes to become complete, which is the longest quarantine.
pub(super) fn eviction_quarantine(max_ttl: Duration) -> Duration {
    EVICTION_RECHECK + max_ttl * 2
}

/// Returns the members of all copies on `node`, including those that have expired.
pub(super) fn members(node: &EmbeddedNode) -> Vec<Member> {
    let Reply::Array(items) = node.run(&["ZRANGE", COPIES, "0", "-1", "WITHSCORES"]) else {
        return Vec::new();
    };
    let member = |[member, score]: &[Reply; 2]| {
        let (length, rest) = member.text()?.split_once(':')?;
        let (key, value) = rest.split_at(length.parse().ok()?);
        // Only the scores of records are in milliseconds.
        let score: f64 = score.text()?.parse().ok()?;
        let expiry = if score < 1e11 { (score * 1000.0).round() } else { score };
        let value = value.strip_prefix(' ').map(str::to_owned);
        Some(Member { key: key.to_owned(), value, expires_at: expiry as i64 })
    };
    items.as_chunks().0.iter().filter_map(member).collect()
}

/// Returns the key, value and remaining time of each copy on `node` that has not expired.
pub(super) fn unexpired(node: &EmbeddedNode) -> Vec<(String, String, Duration)> {
    let now = node.now_ms();
    let copy = |member: Member| {
        let left = u64::try_from(member.expires_at - now).ok().filter(|left| *left > 0)?;
        Some((member.key, member.value?, Duration::from_millis(left)))
    };
    members(node).into_iter().filter_map(copy).collect()
}

/// Returns whether the count of evictions has the mark without which the copies of locks are ignored.
pub(super) fn is_marked(node: &EmbeddedNode) -> bool {
    let count = node.run(&["GET", EVICTIONS]);
    matches!(count.text().unwrap_or_default().as_bytes(), [b'0', b'0'..=b'9', ..])
}

/// Returns when clients began to keep copies of their locks, if they keep them. `since` is the time in the
/// membership record.
pub(super) fn started(node: &EmbeddedNode, since: i64) -> Option<i64> {
    let score: i64 = node.run(&["ZSCORE", COPIES, ""]).text()?.parse().ok()?;
    (is_marked(node) && stored_count(node, since).is_some()).then_some(-score)
}

/// Returns the stored count of evictions and when a client noticed its latest change, which is 0 if it has
/// never changed. An entry from before `since` does not count.
fn stored_count(node: &EmbeddedNode, since: i64) -> Option<(u64, i64)> {
    let stored = node.run(&["GET", EVICTIONS]);
    let (count, time) = stored.text()?.split_once(' ')?;
    let count = count.parse().ok()?;
    let at = time.parse().ok().filter(|at| *at >= since)?;
    let is_unchanged = time.starts_with('0') || count == 0 && at == since;
    Some((count, if is_unchanged { 0 } else { at }))
}

/// Returns when a client noticed the node's latest eviction, or the current time if none has yet.
pub(super) fn latest_eviction(node: &EmbeddedNode, since: i64) -> i64 {
    let (count, at) = stored_count(node, since).unwrap_or_default();
    if count == node.evicted_keys() { at } else { node.now_ms() }
}

/// Makes it look as if clients had kept copies on `node` for longer than any quarantine.
pub(super) fn begin_long_ago(node: &EmbeddedNode) {
    let then = node.now_ms() - 600_000;
    node.run(&["ZADD", COPIES, &(-then).to_string(), ""]);
    node.run(&["SET", EVICTIONS, &format!("0{} {then}", node.evicted_keys())]);
}
