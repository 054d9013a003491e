//! Tests the detection of a node name that switches between servers.

use crate::runtime::clock::{Clock, SystemClock};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Returns whether the current server's `record` is outdated, given that its data has been intact
/// for ten seconds. The previous server had the record `before` and was last active `ago`.
fn is_outdated(before: &str, record: &str, ago: Duration, durability: Durability) -> bool {
    let active_at = SystemClock.now();
    let last = LastServer { record: before.to_owned(), active_at };
    last.came_after(record, 10 * SECOND, active_at + ago, durability)
}

#[test]
fn a_record_is_outdated_if_another_server_was_active_after_it_was_written() {
    let other = |ago| is_outdated("1 b:x 7 60000 n", "1 a:x 5 60000 n", ago, Durability::MayForget);
    assert!(other(9 * SECOND));
    assert!(!other(10 * SECOND) && !other(60 * SECOND), "the record is the more recent one");
}

#[test]
fn the_same_process_or_a_durable_restart_does_not_count_as_another_server() {
    let is_outdated = |before, record, durability| is_outdated(before, record, SECOND, durability);
    let (kept, may_forget) = (Durability::AllOrNothing, Durability::MayForget);
    assert!(!is_outdated("1 a:x 7 60000 n", "1 a:y 5 60000 n", may_forget), "gained a replica");
    assert!(!is_outdated("1 a:x 5 60000 n", "1 b:y 5 60000 n", kept));
    assert!(is_outdated("1 a:x 5 60000 n", "1 b:y 5 60000 n", may_forget));
    assert!(is_outdated("1 b:x 7 60000 n", "1 a:x 5 60000 n", kept));
}
