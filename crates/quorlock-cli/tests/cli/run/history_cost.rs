//! Counts what the history costs, through a proxy in front of a single node.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use quorlock_testkit::{scaled, skip};

use crate::support::{Nodes, text};

/// Returns `quorlock ARGS` with a proxy for its only node. `observe` sees each chunk of data before
/// it is passed on, together with `true` if the client sent it.
fn proxied(
    nodes: &Nodes,
    line: &str,
    observe: impl Fn(bool, &[u8]) + Clone + Send + 'static,
) -> Command {
    let (listener, node) = (TcpListener::bind("127.0.0.1:0").unwrap(), nodes.first_address());
    let url = nodes.urls().replace(&node.to_string(), &listener.local_addr().unwrap().to_string());
    std::thread::spawn(move || {
        listener.incoming().for_each(|client| forward(client.unwrap(), node, &observe))
    });
    let mut command = nodes.quorlock(line.split(' '));
    command
        .env("QUORLOCK_NODES", url)
        .env("QUORLOCK_NODE_NAMES", format!("{node}/0"))
        .env("QUORLOCK_TIME_LIMIT", "3s");
    command
}

fn forward(
    client: TcpStream,
    node: SocketAddr,
    observe: &(impl Fn(bool, &[u8]) + Clone + Send + 'static),
) {
    let server = TcpStream::connect(node).unwrap();
    for (is_request, from, to) in [(true, &client, &server), (false, &server, &client)] {
        let (mut from, mut to, observe) =
            (from.try_clone().unwrap(), to.try_clone().unwrap(), observe.clone());
        to.set_nodelay(true).unwrap();
        std::thread::spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(count @ 1..) = from.read(&mut buffer) {
                observe(is_request, &buffer[..count]);
                let _ = to.write_all(&buffer[..count]);
            }
            let _ = to.shutdown(Shutdown::Write);
        });
    }
}

#[test]
fn the_command_starts_before_any_history_request_has_reached_a_node() {
    let (nodes, directory) = (Nodes::with(1, ""), tempfile::tempdir().unwrap());
    if nodes.urls().starts_with("rediss") {
        skip("the proxy cannot read encrypted requests");
        return;
    }
    let (file, (verdict, verdicts)) = (directory.path().join("started"), channel());
    let started = file.clone();
    // The proxy holds back each history request until the command has started. It gives up well
    // before the client's request timeout, so a client that waits for a reply is caught.
    let mut run = proxied(&nodes, "run --ttl 58s --once 1 a -- touch", move |_, data| {
        if String::from_utf8_lossy(data).contains("quorlock:history:") {
            let end = Instant::now() + Duration::from_secs(10);
            while !started.exists() && Instant::now() < end {
                std::thread::sleep(Duration::from_millis(2));
            }
            let _ = verdict.send(started.exists());
        }
    });
    let output = run.arg(&file).env("QUORLOCK_TIME_LIMIT", "19s").output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    let verdicts: Vec<_> = verdicts.try_iter().collect();
    let awaited = verdicts.iter().filter(|has_started| !**has_started).count();
    assert!(!verdicts.is_empty() && awaited == 0, "{verdicts:?}");
}

#[test]
fn ten_times_as_many_jobs_with_full_histories_take_at_most_ten_times_the_traffic() {
    let nodes = Nodes::with(1, "");
    let entry = |index| format!("1\tat={index}\tclient=c\tpid=1\trun={index}\tend=ok:0\tms=5");
    let entries: Vec<_> = (0..100).map(entry).collect();
    let traffic = |added: std::ops::Range<usize>| {
        added.clone().for_each(|job| nodes.add_history(&format!("job-{job:03}"), &entries));
        let bytes = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
        let counts = Arc::clone(&bytes);
        let mut jobs = proxied(&nodes, "jobs", move |is_request, data| {
            counts[usize::from(is_request)].fetch_add(data.len(), Ordering::SeqCst);
        });
        let output = jobs.output().unwrap();
        assert_eq!(text(&output).matches(" succeeded ").count(), added.end, "{}", text(&output));
        bytes.each_ref().map(|count| count.load(Ordering::SeqCst))
    };
    let jobs = scaled(20, 100);
    let (few, many) = (traffic(0..jobs), traffic(jobs..10 * jobs));
    assert!(many[0] <= 10 * few[0] && many[1] <= 10 * few[1], "{few:?} {many:?}");
    assert!(many[0] < 10 * jobs * entries.concat().len() / 2, "only the latest attempts are read");
}
