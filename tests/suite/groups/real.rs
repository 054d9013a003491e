//! Helpers for the tests that start real Sentinel groups and clusters.

use std::time::Duration;

use quorlock::{Builder, Redlock};
use quorlock_testkit::group::{Group, GroupBuilder, PREFIX};

use crate::support::MINUTE;

/// The TTL and `max_ttl` of tests in which no lock has to survive a failover. It is short, because
/// each test waits for a quarantine.
pub(super) const SHORT_TTL: Duration = Duration::from_secs(3);

/// Starts a group, or returns `None` after reporting that the test was skipped.
pub(super) async fn start(builder: GroupBuilder) -> Option<Group> {
    builder.start_or_skip().await.unwrap_or_else(|error| panic!("failed to start: {error}"))
}

/// Returns a builder for `url` whose requests have as much time as the TTL allows.
pub(super) fn builder(url: String, ttl: Duration) -> Builder {
    Redlock::builder([url]).prefix(PREFIX).ttl(ttl).max_ttl(ttl).time_limit(ttl).wait_for(MINUTE)
}

/// Builds a handle, and waits until it has held a lock.
pub(super) async fn ready(builder: Builder) -> Redlock {
    let redlock = builder.build().unwrap();
    redlock.lock("warm-up").await.unwrap().release().await.unwrap();
    redlock
}

/// Returns the message of the error that `lock` fails with, which must not be worth retrying.
pub(super) async fn refusal(builder: Builder) -> String {
    let error = builder.build().unwrap().lock("a").await.unwrap_err();
    assert!(!error.is_worth_retrying(), "{error}");
    error.to_string()
}
