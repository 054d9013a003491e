//! Concurrent tests under a limit of 256 open files, which is the default on macOS.

use std::process::Command;

use quorlock_testkit::{Backend, Cluster};

use crate::cleanup::text;
use crate::client;

const IN_CHILD: &str = "QUORLOCK_TESTKIT_LIMITED";

/// Runs the test called `name` again in a child process, which calls `test`, after `ulimit` with these options.
fn with_limit(name: &str, options: &str, test: fn()) {
    if std::env::var_os(IN_CHILD).is_some() {
        return test();
    }
    let output = Command::new("sh")
        .args(["-c", &format!(r#"ulimit {options} && exec "$0" --exact "$1""#)])
        .arg(std::env::current_exe().expect("a test has a file"))
        .arg(format!("open_files::{name}"))
        .env(IN_CHILD, "1")
        .output()
        .expect("sh runs");
    assert!(text(&output).contains("test result: ok. 1 passed"), "{}", text(&output));
}

#[tokio::main(flavor = "current_thread")]
async fn start_cluster() -> Cluster {
    Cluster::builder(1).backend(Backend::Embedded).start().await.expect("a cluster")
}

/// Starts five embedded nodes and keeps this many connections to each open for a moment.
#[tokio::main(flavor = "current_thread")]
async fn use_cluster(connections: usize) {
    let cluster = Cluster::builder(5).backend(Backend::Embedded).start().await.expect("a cluster");
    let mut open = Vec::new();
    for url in cluster.urls().iter().cycle().take(5 * connections) {
        open.push(client(url).await.expect("a connection"));
    }
    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
}

#[test]
fn a_low_soft_limit_is_raised() {
    let hard = Command::new("sh").args(["-c", "ulimit -H -n"]).output().expect("sh runs");
    if text(&hard).trim().parse().is_ok_and(|hard: u64| hard < 512) {
        return eprintln!("skipped: the hard limit on open files is too low");
    }
    with_limit("a_low_soft_limit_is_raised", "-S -n 256", || use_cluster(30));
}

#[test]
fn tests_take_turns_under_a_low_hard_limit() {
    with_limit("tests_take_turns_under_a_low_hard_limit", "-n 256", || {
        // A cluster that outlives its test, as one in a `static` does, must not block the others.
        let shared = std::thread::spawn(start_cluster).join().expect("a cluster");
        let started = std::time::Instant::now();
        std::thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(|| use_cluster(15)))));
        assert!(started.elapsed().as_secs() < 200, "the tests waited for the shared cluster");
        drop(shared);
    });
}
