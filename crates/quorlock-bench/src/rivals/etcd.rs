//! Starts an etcd cluster with the default settings, and finds its leader.

use std::time::Duration;

use nix::sys::signal::Signal;
use quorlock_testkit::scratch_folder;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::process::{POLL_INTERVAL, Process, command, free_ports};
use crate::Outcome;

/// How long to wait for a member's metrics. A starting member accepts connections before it
/// replies.
const METRICS_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts the members. Returns each one with its client port, the leader first.
pub(super) async fn start(members: usize) -> Outcome<Vec<(Process, u16)>> {
    let ports = free_ports(2 * members)?;
    let (client_ports, peer_ports) = ports.split_at(members);
    let peers: Vec<_> = peer_ports.iter().map(|port| format!("m{port}={}", url(*port))).collect();
    let mut cluster = Vec::new();
    for (&client, &peer) in client_ports.iter().zip(peer_ports) {
        let mut etcd = command("etcd", &scratch_folder()?);
        etcd.args(["--name", &format!("m{peer}"), "--data-dir", "data"]);
        etcd.args(["--initial-cluster", &peers.join(",")]);
        etcd.args(["--listen-peer-urls", &url(peer), "--initial-advertise-peer-urls", &url(peer)]);
        etcd.args(["--listen-client-urls", &url(client), "--advertise-client-urls", &url(client)]);
        cluster.push((Process::start(&mut etcd, Signal::SIGKILL)?, client));
    }
    loop {
        let (mut ready, mut leader) = (0, None);
        for (index, (member, port)) in cluster.iter_mut().enumerate() {
            member.check_running()?;
            ready += usize::from(is_set(*port, "etcd_server_has_leader").await);
            if is_leader(*port).await {
                leader = Some(index);
            }
        }
        if let Some(leader) = leader.filter(|_| ready == members) {
            cluster.swap(0, leader);
            return Ok(cluster);
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub(super) fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

pub(super) async fn is_leader(port: u16) -> bool {
    is_set(port, "etcd_server_is_leader").await
}

/// Returns whether the member replies and reports a value of 1 for `gauge`.
async fn is_set(port: u16, gauge: &str) -> bool {
    let Ok(Ok(metrics)) = timeout(METRICS_TIMEOUT, metrics(port)).await else { return false };
    metrics.lines().any(|line| line.strip_prefix(gauge) == Some(" 1"))
}

async fn metrics(port: u16) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
    let mut reply = String::new();
    stream.read_to_string(&mut reply).await?;
    Ok(reply)
}
