//! The command that makes a new node grant locks at once, and the keys by which clients know nodes.
//! `quorlock::Redlock::bootstrap` first makes sure that no client uses the node; a test knows that.

use std::time::Duration;

use quorlock::seam::MEMBERSHIP_KEY_PREFIX;
use quorlock::seam::text::BOOTSTRAP;

/// The command for handles that have exactly these nodes, this `prefix` and this `max_ttl`.
pub(crate) fn command(node_names: &[String], prefix: &str, max_ttl: Duration) -> Vec<String> {
    let mut names = node_names.to_vec();
    names.sort();
    let marker = format!("{MEMBERSHIP_KEY_PREFIX}{prefix}");
    let max_ttl = max_ttl.as_millis().to_string();
    let words = ["EVAL", BOOTSTRAP, "1", &marker, &names.join(","), &max_ttl, "0", ""];
    words.map(str::to_owned).into()
}

/// Whether a key says what the node is: the membership record, or for a while that there was
/// another one (`join.lua`).
pub(crate) fn is_about_node(key: &str) -> bool {
    key.starts_with(MEMBERSHIP_KEY_PREFIX)
        || (key.starts_with("quorlock:done:") && key.ends_with(' '))
}

/// The names that a handle gives to the nodes at these URLs, each in database 0.
pub(crate) fn node_names(urls: impl IntoIterator<Item = String>) -> Vec<String> {
    let name = |url: String| format!("{}/0", url.rsplit(['/', '@']).next().unwrap_or_default());
    urls.into_iter().map(name).collect()
}
