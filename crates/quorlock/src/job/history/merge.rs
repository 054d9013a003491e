//! Merges the nodes' copies of one job's history.
//!
//! A node may have missed an attempt, or only its end. Attempts are ordered by their age on the
//! nodes, which no difference between clocks affects. The greatest age counts, because a slow node
//! receives an entry late.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::job::history::entry::Attempt;
use crate::quorum::history_store::StoredEntry;

/// The number of a job's latest scheduled attempts that attempts without a schedule cannot displace.
pub const RESERVED_ATTEMPTS: usize = 20;

/// The history of one job.
#[derive(Clone, Debug, Default)]
pub struct Attempts {
    /// The most recent attempts, oldest first.
    pub recent: Vec<Attempt>,
    /// Whether there may have been attempts before those in `recent`.
    pub is_truncated: bool,
    /// The latest attempt that succeeded, even if it is older than those in `recent`. A scheduled
    /// attempt takes precedence over later ones without a schedule.
    pub last_success: Option<Attempt>,
    /// The nodes that have an entry that cannot be parsed, or a key of another type.
    pub malformed_on: BTreeSet<String>,
}

/// An attempt, and its greatest age on any node.
struct Aged {
    attempt: Attempt,
    age_ms: f64,
}

/// Merges the entries that each named node has returned, and keeps the newest `limit` attempts.
pub(super) fn merge(replies: &[(Arc<str>, Vec<StoredEntry>)], limit: usize) -> Attempts {
    // Most entries are on every node, so collect them by their text to parse each only once.
    let mut attempts: BTreeMap<&str, Aged> = BTreeMap::new();
    let mut successes: BTreeMap<&str, Aged> = BTreeMap::new();
    let mut malformed_on = BTreeSet::new();
    for (node, entries) in replies {
        for entry in entries {
            let known = if entry.is_latest_success { &mut successes } else { &mut attempts };
            if let Some(known) = known.get_mut(entry.text.as_str()) {
                known.age_ms = known.age_ms.max(entry.age_ms);
            } else if let Some(attempt) = Attempt::parse(&entry.text) {
                known.insert(&entry.text, Aged { attempt, age_ms: entry.age_ms });
            } else {
                malformed_on.insert(node.to_string());
            }
        }
    }

    let mut attempts = one_per_attempt(attempts.into_values());
    attempts.sort_by(|a, b| b.age_ms.total_cmp(&a.age_ms));
    Attempts {
        is_truncated: attempts.len() >= limit,
        recent: newest(attempts, limit),
        last_success: latest_success(successes.into_values()),
        malformed_on,
    }
}

/// Combines the entries for the start and the end of each attempt, and keeps the end.
fn one_per_attempt(entries: impl Iterator<Item = Aged>) -> Vec<Aged> {
    let mut by_id: BTreeMap<_, Aged> = BTreeMap::new();
    for entry in entries {
        let (started, client) = entry.attempt.id();
        let id = (started, client.to_owned());
        let Some(known) = by_id.get_mut(&id) else {
            by_id.insert(id, entry);
            continue;
        };
        known.age_ms = known.age_ms.max(entry.age_ms);
        if known.attempt.end.is_none() && entry.attempt.end.is_some() {
            known.attempt = entry.attempt;
        }
    }
    by_id.into_values().collect()
}

/// Keeps the newest `limit` attempts, and the reserved scheduled attempts even if they are older.
/// Both the input and the result are ordered oldest first.
fn newest(attempts: Vec<Aged>, limit: usize) -> Vec<Attempt> {
    let mut reserved_left = limit.min(RESERVED_ATTEMPTS);
    let mut kept = Vec::new();
    for (newer_count, Aged { attempt, .. }) in attempts.into_iter().rev().enumerate() {
        let is_reserved = attempt.plan.is_some() && reserved_left > 0;
        if is_reserved {
            reserved_left -= 1;
        }
        if is_reserved || newer_count < limit {
            kept.push(attempt);
        }
    }
    kept.reverse();
    kept
}

/// Returns the youngest scheduled success or, if there is none, the youngest success.
fn latest_success(successes: impl Iterator<Item = Aged>) -> Option<Attempt> {
    let (scheduled, unscheduled): (Vec<Aged>, Vec<Aged>) =
        successes.partition(|success| success.attempt.plan.is_some());
    let candidates = if scheduled.is_empty() { unscheduled } else { scheduled };
    let youngest = candidates.into_iter().min_by(|a, b| a.age_ms.total_cmp(&b.age_ms))?;
    Some(youngest.attempt)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the reply of a node whose clock shows `now`. Each entry is given as its process ID,
    /// its further fields and its score.
    fn reply(now: i32, entries: &[(u32, &str, i32)]) -> (Arc<str>, Vec<StoredEntry>) {
        let entries = entries.iter().map(|(pid, rest, score)| StoredEntry {
            // The hosts' clocks disagree with the order of the attempts.
            text: format!("1\tat={}\tclient=c\tpid={pid}{rest}", 100 - pid),
            is_latest_success: *score < 0,
            age_ms: f64::from(now - score.abs()),
        });
        (format!("node-{now}").into(), entries.collect())
    }

    const OK: &str = "\tend=ok\tms=1";

    #[test]
    fn attempts_are_merged_in_order_whatever_the_clocks_show() {
        let replies = vec![
            reply(1_000, &[(1, OK, -100), (1, OK, 100), (2, "", 200)]),
            reply(9_000, &[(2, OK, -8_200), (2, OK, 8_200), (4, "", 8_400)]),
            reply(500, &[(3, "", 1)]),
            reply(1_000, &[]),
        ];
        let found = |limit| {
            let merged = merge(&replies, limit);
            assert_eq!(merged.last_success.map(|it| it.pid), Some(2));
            let recent = merged.recent.iter().map(|it| (it.pid, it.has_succeeded()));
            (recent.collect::<Vec<_>>(), merged.is_truncated)
        };
        assert_eq!(found(5), (vec![(1, true), (2, true), (4, false), (3, false)], false));
        assert_eq!(found(1), (vec![(3, false)], true));
    }

    #[test]
    fn every_node_with_a_malformed_entry_is_named() {
        let bad = [(1, "\tend=ok", 1), (2, "", 2)];
        let merged = merge(&[reply(10, &bad), reply(11, &bad), reply(12, &bad[1..])], 5);
        assert!(merged.malformed_on.iter().eq(["node-10", "node-11"]));
        assert_eq!(merged.recent.len(), 1);
    }

    #[test]
    fn a_node_that_receives_an_entry_late_does_not_change_the_order() {
        for late_entry in ["", OK] {
            for prompt_entry in ["", OK] {
                let mut replies = [
                    reply(50, &[(1, prompt_entry, 10), (2, "", 20)]),
                    reply(50, &[(1, late_entry, 30)]),
                ];
                assert_eq!(merge(&replies, 5).recent[0].pid, 1);
                replies.reverse();
                assert_eq!(merge(&replies, 5).recent[0].pid, 1);
            }
        }
    }

    #[test]
    fn the_latest_scheduled_attempts_are_kept_beyond_the_limit() {
        let plan = "\tschedule=daily\tzone=UTC\tdue=1\tnext=2";
        let replies = [reply(10, &[(1, plan, 1), (2, plan, 2), (3, "", 3), (4, "", 4)])];
        let kept: Vec<_> = merge(&replies, 1).recent.iter().map(|it| it.pid).collect();
        assert_eq!(kept, [2, 4]);
    }

    #[test]
    fn only_the_reserved_number_of_scheduled_attempts_exceeds_the_limit() {
        let plan = "\tschedule=daily\tzone=UTC\tdue=1\tnext=2";
        let entries: Vec<_> = (1..=60)
            .zip(1..)
            .map(|(pid, score)| (pid, if pid <= 30 { plan } else { "" }, score))
            .collect();
        assert_eq!(merge(&[reply(100, &entries)], 30).recent.len(), 30 + RESERVED_ATTEMPTS);
    }
}
