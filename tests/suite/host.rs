//! Tests that quorlock does no harm to the program around it, which `tests/host/main.rs` plays.

use std::process::Command;

use futures::future::try_join_all;
use quorlock_testkit::Node;

use crate::support::other_process::OtherProcess;
use crate::support::{TTL, cluster_builder};

/// The running program, and everything that it has printed.
struct Host {
    process: OtherProcess,
    output: Vec<String>,
}

impl Host {
    async fn run(&mut self, step: &str) {
        self.process.send_line(step).await;
        self.finish(step).await;
    }

    /// Waits for the end of `step`. Asserts that the ticks and the program's own log have continued.
    async fn finish(&mut self, step: &str) {
        let start = self.output.len();
        loop {
            let line = self.process.read_line().await;
            assert!(!line.starts_with("blocked by"), "the ticks were {line}");
            if line == "ready" {
                break;
            }
            self.output.push(line);
        }
        let own_line = format!("INFO host: finished {step}");
        assert!(self.output[start..].contains(&own_line), "the log has ended: {:#?}", self.output);
    }

    /// Reads the log until `count` of its lines contain `text`.
    async fn wait_for_log(&mut self, count: usize, text: &str) {
        while self.output.iter().filter(|line| line.contains(text)).count() < count {
            self.output.push(self.process.read_line().await);
        }
    }
}

#[tokio::test]
async fn the_log_and_the_tasks_of_a_service_continue_through_a_restart_an_outage_and_close() {
    let cluster = cluster_builder(3).await.start().await.unwrap();
    cluster.bootstrap("", TTL).await.unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorlock-test-host"));
    command.arg(TTL.as_millis().to_string()).args(cluster.urls());
    let mut host = Host { process: OtherProcess::spawn(command), output: Vec::new() };
    host.run("hold").await;
    host.run("call").await;

    cluster.node(0).bounce().await.unwrap();
    host.run("call").await;

    try_join_all(cluster.nodes().iter().map(Node::crash)).await.unwrap();
    host.run("call").await;
    host.wait_for_log(3, "WARN quorlock: lost").await;
    host.run("call").await;

    // The loop starts during the outage, and must outlast the quarantine.
    host.process.send_line("retry").await;
    try_join_all(cluster.nodes().iter().map(Node::restart)).await.unwrap();
    host.finish("retry").await;

    host.run("close").await;
    host.run("call").await;
    host.process.end().await;
}
