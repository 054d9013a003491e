//! Checks that inspecting a server does not delay its first lock.

use std::thread::sleep;
use std::time::Duration;

use super::server::{Server, quorlock, text};

#[test]
fn no_inspection_starts_a_quarantine_that_a_job_would_skip() {
    let Some(server) = Server::start("") else { return };
    // The uptime must exceed `max_ttl` by the margin for its rounding.
    sleep(Duration::from_secs(6));
    let commands = [
        "status",
        "status a",
        "status --once 1 a",
        "locks",
        "jobs",
        "history a",
        "doctor",
        "release --force a",
    ];
    for (index, line) in commands.into_iter().enumerate() {
        let prefix = format!("{index}:");
        let settings = [
            ("QUORLOCK_PREFIX", &*prefix),
            ("QUORLOCK_TTL", "3s"),
            ("QUORLOCK_MAX_TTL", "3s"),
            ("QUORLOCK_TIME_LIMIT", "1s"),
        ];
        let run = |args: &[&str]| quorlock(&server.url(), args).envs(settings).output().unwrap();
        run(&line.split(' ').collect::<Vec<_>>());
        let status = run(&["status"]);
        assert!(status.status.success(), "{line}: {}", text(&status));
    }
}
