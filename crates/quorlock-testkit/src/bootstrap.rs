//! Builds the command that ends the quarantine of a new node, and recognizes membership keys.
//!
//! `quorlock::Redlock::bootstrap` first verifies that no client is using the node. A test already
//! knows this, so the test kit runs the bootstrap script directly.

use std::time::Duration;

use quorlock::seam::MEMBERSHIP_KEY_PREFIX;
use quorlock::seam::text::BOOTSTRAP;

/// Returns the bootstrap command for handles configured with exactly these nodes, `prefix` and
/// `max_ttl`.
pub(crate) fn command(node_names: &[String], prefix: &str, max_ttl: Duration) -> Vec<String> {
    let mut names = node_names.to_vec();
    names.sort();
    let record_key = format!("{MEMBERSHIP_KEY_PREFIX}{prefix}");
    let max_ttl = max_ttl.as_millis().to_string();
    let words = ["EVAL", BOOTSTRAP, "1", &record_key, &names.join(","), &max_ttl, "0", ""];
    words.map(str::to_owned).into()
}

/// Returns whether `key` is a membership record, or the temporary key that `join.lua` writes when
/// it replaces an earlier record.
pub(crate) fn is_membership_key(key: &str) -> bool {
    key.starts_with(MEMBERSHIP_KEY_PREFIX)
        || (key.starts_with("quorlock:done:") && key.ends_with(' '))
}

/// Returns the default node names that a handle derives from these URLs, assuming database 0.
pub(crate) fn node_names(urls: impl IntoIterator<Item = String>) -> Vec<String> {
    let name = |url: String| format!("{}/0", url.rsplit(['/', '@']).next().unwrap_or_default());
    urls.into_iter().map(name).collect()
}
