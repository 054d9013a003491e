//! Tests that concurrent clusters work with a limit of 256 open files, which is the default on
//! macOS.

use std::process::Command;

use quorlock_testkit::embedded::EmbeddedNode;
use quorlock_testkit::{Backend, Cluster, skip};

use super::cleanup::text;
use super::client;

const IN_CHILD: &str = "QUORLOCK_TESTKIT_LIMITED";

/// Reruns the test `name` in a child process under `ulimit` with the given options. In the child,
/// this calls `test`.
fn with_limit(name: &str, options: &str, test: fn()) {
    if std::env::var_os(IN_CHILD).is_some() {
        return test();
    }
    let output = Command::new("sh")
        .args(["-c", &format!(r#"ulimit {options} && exec "$0" --exact "$1""#)])
        .arg(std::env::current_exe().expect("failed to locate the test executable"))
        .arg(format!("nodes::open_files::{name}"))
        .env(IN_CHILD, "1")
        .output()
        .expect("failed to run sh");
    assert!(text(&output).contains("test result: ok. 1 passed"), "{}", text(&output));
}

#[tokio::main(flavor = "current_thread")]
async fn start_cluster() -> Cluster {
    Cluster::builder(1).backend(Backend::Embedded).start().await.expect("failed to start a cluster")
}

/// Starts five embedded nodes and briefly keeps `connections` connections open to each.
#[tokio::main(flavor = "current_thread")]
async fn use_cluster(connections: usize) {
    let cluster = Cluster::builder(5)
        .backend(Backend::Embedded)
        .start()
        .await
        .expect("failed to start a cluster");
    let mut open = Vec::new();
    for url in cluster.urls().iter().cycle().take(5 * connections) {
        open.push(client(url).await.expect("failed to connect"));
    }
    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
}

#[test]
fn a_low_soft_limit_is_raised() {
    let hard = Command::new("sh").args(["-c", "ulimit -H -n"]).output().expect("failed to run sh");
    if text(&hard).trim().parse().is_ok_and(|hard: u64| hard < 512) {
        return skip("the hard limit on open files is too low");
    }
    with_limit("a_low_soft_limit_is_raised", "-S -n 256", || use_cluster(30));
}

#[test]
fn tests_take_turns_under_a_low_hard_limit() {
    with_limit("tests_take_turns_under_a_low_hard_limit", "-n 256", || {
        // A cluster that outlives its test, such as one in a `static`, must not block other tests.
        let shared = std::thread::spawn(start_cluster).join().expect("failed to start a cluster");
        let started = std::time::Instant::now();
        std::thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(|| use_cluster(15)))));
        assert!(started.elapsed().as_secs() < 200, "the tests waited for the shared cluster");
        drop(shared);
    });
}

#[test]
fn a_paused_node_does_not_accumulate_connections_that_were_reset() {
    #[tokio::main(flavor = "current_thread")]
    async fn reconnect_often() {
        let node = EmbeddedNode::tcp().await.expect("failed to start a node");
        node.pause();
        let address = node.url().replace("redis://", "");
        for _ in 0..400 {
            let stream = tokio::net::TcpStream::connect(&address).await.expect("failed to connect");
            stream.set_zero_linger().expect("failed to set the linger time");
            tokio::time::sleep(std::time::Duration::from_millis(1)).await;
        }
        let files: Result<Vec<_>, _> = (0..100).map(|_| std::fs::File::open("/dev/null")).collect();
        assert!(files.is_ok(), "{files:?}");
    }
    let name = "a_paused_node_does_not_accumulate_connections_that_were_reset";
    with_limit(name, "-n 256", reconnect_often);
}
