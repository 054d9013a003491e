//! Finds the prefixes that other clients use, because a forgotten prefix causes no error.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use quorlock::Redlock;
use quorlock::seam::cli::{majority, membership_key};
use quorlock::tools::MEMBERSHIP_KEY_PREFIX;
use tokio::time::timeout;

use crate::output::print::say;

/// Returns one page of membership records. A proxy such as twemproxy accepts `SCAN` only in a script.
const SCAN_PAGE: &str = "return redis.call('SCAN', ARGV[1], 'MATCH', ARGV[2], 'COUNT', '1000')";
/// The search covers about 100,000 keys at most.
const MAX_PAGES: usize = 100;
/// The search takes at most this long, or one request timeout if that is longer.
const MAX_SEARCH_TIME: Duration = Duration::from_secs(1);
/// The most prefixes that a message names.
const MAX_NAMED: usize = 10;

/// Names the prefixes that have a membership record, if a majority of the nodes has none for `prefix`,
/// and no other node reports one.
pub(crate) async fn report_if_unused(redlock: &Redlock, prefix: &str) {
    let record = membership_key(prefix);
    let nodes = redlock.nodes();
    let ask = async |node: &str| {
        timeout(redlock.time_limit(), redlock.raw_command(node, &["EXISTS", &record])).await
    };
    let mut replies = FuturesUnordered::from_iter(nodes.iter().map(|(node, _)| ask(node)));
    let mut missing = 0;
    while let Some(reply) = replies.next().await {
        match reply {
            Ok(Ok(count)) if count == ["0"] => missing += 1,
            Ok(Ok(_)) => return,
            Ok(Err(_)) | Err(_) => {}
        }
    }
    if missing < majority(nodes.len()) {
        return;
    }
    let searches = nodes.iter().map(|(node, _)| find_others(redlock, node, prefix));
    let others = BTreeSet::from_iter(join_all(searches).await.into_iter().flatten());
    if !others.is_empty() {
        say(format_args!(
            "these nodes have no record of the prefix {prefix:?}, but clients have used {}; \
             locks with different prefixes do not exclude each other",
            describe(&others)
        ));
    }
}

/// Returns the prefixes other than `own` that have a membership record on `node`, as far as a short
/// search finds them.
pub(crate) async fn find_others(redlock: &Redlock, node: &str, own: &str) -> BTreeSet<String> {
    let record = membership_key(own);
    let pattern = membership_key("*");
    let mut found = BTreeSet::new();
    let search = async {
        let mut cursor = "0".to_owned();
        for _ in 0..MAX_PAGES {
            let command = ["EVAL", SCAN_PAGE, "1", &record, &cursor, &pattern];
            let Ok(reply) = redlock.raw_command(node, &command).await else { return };
            let Some((next, keys)) = reply.split_first() else { return };
            let prefixes = keys.iter().filter_map(|key| key.strip_prefix(MEMBERSHIP_KEY_PREFIX));
            found.extend(prefixes.filter(|prefix| *prefix != own).map(str::to_owned));
            if next == "0" {
                return;
            }
            cursor.clone_from(next);
        }
    };
    let _ = timeout(MAX_SEARCH_TIME.max(redlock.time_limit()), search).await;
    found
}

/// Lists `prefixes` in quotes, so that an empty one is visible.
pub(crate) fn describe(prefixes: &BTreeSet<String>) -> String {
    let named = Vec::from_iter(prefixes.iter().take(MAX_NAMED).map(|prefix| format!("{prefix:?}")));
    match prefixes.len() - named.len() {
        0 => named.join(", "),
        rest => format!("{} and {rest} more", named.join(", ")),
    }
}
