//! Follows the manual's procedures for changing the hosts, the list of nodes and `max_ttl`.

use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use quorlock_testkit::scaled;

use super::listings::{code, listing};
use super::production::{Client, EarlierRun, MAX_TTL_SECONDS, PASSWORD};
use super::server::{APP_KEYS, Server, quorlock, text, wait_until};
use crate::support::Started;

const PAGE: &str = "maintenance.md";

/// Logs its run ID, and an overlap with another instance of the job.
const JOB: &str =
    "mkdir held || echo overlap >>log; echo $QUORLOCK_ONCE >>log; sleep 0.1; rmdir held";

pub(super) fn cli(urls: &str, args: &[&str]) -> Command {
    let mut command = quorlock(urls, args);
    command.envs([
        ("QUORLOCK_TTL", "3s"),
        ("QUORLOCK_MAX_TTL", "3s"),
        ("QUORLOCK_TIME_LIMIT", "1s"),
    ]);
    command
}

/// Two hosts that keep starting a job.
struct Hosts {
    client: Client,
    /// The ID of the first run that has not succeeded.
    next_run: AtomicUsize,
    is_stopped: AtomicBool,
}

impl Hosts {
    /// Keeps starting the job during `procedure`, and then checks that each run was executed once.
    fn run_during(client: &Client, procedure: impl FnOnce(&Self) + Send) {
        let hosts = &Self {
            client: client.clone(),
            next_run: AtomicUsize::new(0),
            is_stopped: AtomicBool::new(false),
        };
        thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| hosts.keep_starting());
            }
            let outcome = scope.spawn(|| procedure(hosts)).join();
            hosts.is_stopped.store(true, Ordering::SeqCst);
            outcome.expect("the procedure should succeed");
        });
        let log = std::fs::read_to_string(client.path().join("log"));
        let runs: Vec<_> =
            (0..hosts.next_run.load(Ordering::SeqCst)).map(|run| format!("{run}\n")).collect();
        assert_eq!(log.expect("the job should have run"), runs.concat());
    }

    fn keep_starting(&self) {
        while !self.is_stopped.load(Ordering::SeqCst) {
            let run = self.next_run.load(Ordering::SeqCst);
            if self.start(run) {
                self.next_run.fetch_max(run + 1, Ordering::SeqCst);
            }
            thread::sleep(Duration::from_millis(100));
        }
    }

    /// Starts the job, and returns whether the run has succeeded, now or earlier.
    fn start(&self, run: usize) -> bool {
        let script = format!("quorlock run --wait-for-nodes 1s --once {run} busy -- sh -c '{JOB}'");
        self.client.shell(&script).output().expect("the shell should start").status.success()
    }

    fn await_successes(&self) {
        let goal = self.next_run.load(Ordering::SeqCst) + 3;
        wait_until("more runs succeed", || self.next_run.load(Ordering::SeqCst) >= goal);
    }
}

#[test]
fn no_job_overlaps_or_repeats_while_hosts_are_replaced() {
    let Some(mut servers) = Server::several(3) else { return };
    let client = Client::of(&servers);
    let earlier = EarlierRun::record(&client, &servers);
    Hosts::run_during(&client, |hosts| {
        for server in &mut servers[..scaled(1, 3)] {
            hosts.await_successes();
            server.stop();
            *server = server.copy();
            server.resume();
            client.await_votes();
        }
        hosts.await_successes();
    });
    earlier.assert_survives_restart(&client, &mut servers);
}

#[test]
fn a_shared_server_keeps_its_data_at_a_new_address_and_on_its_return() {
    for count in scaled(vec![1], vec![1, 3]) {
        println!("nodes: {count}");
        let Some(mut servers) = Server::several(count) else { return };
        servers[0].fill(&[]);
        let client = Client::of(&servers);
        let names = client.await_votes();
        let first_port = servers[0].port;
        let earlier = EarlierRun::record(&client, &servers);

        servers[0].stop();
        servers[0] = servers[0].copy();
        servers[0].resume_at_new_address();
        let moved = client.with_nodes(&servers).with("NODE_NAMES", &names);
        earlier.assert_survives_restart(&moved, &mut servers);

        servers[0].stop();
        servers[0] = servers[0].copy();
        servers[0].port = first_port;
        servers[0].configure(&format!("port {first_port}"));
        servers[0].resume();
        assert_eq!([client.run_job("earlier"), client.run_job("later")], [None, None]);
        assert_eq!(servers[0].app_keys(), APP_KEYS);
    }
}

#[test]
fn the_records_survive_the_loss_of_every_host_in_turn() {
    let Some(mut servers) = Server::several(3) else { return };
    let client = Client::of(&servers);
    let earlier = EarlierRun::record(&client, &servers);
    for server in &mut servers {
        server.lose_data();
        client.run(listing(PAGE, "Replace a host", 0));
    }
    earlier.assert_survives_restart(&client, &mut servers);
}

/// Returns the command of "Stop all clients" that begins with `start`.
fn step(start: &str) -> &'static str {
    code(PAGE, "Stop all clients", start)
}

/// What step 4 of "Stop all clients" has found.
#[derive(Debug, Default, PartialEq)]
struct Overlooked {
    has_connection: bool,
    has_lock: bool,
}

/// Follows steps 2 to 4 of "Stop all clients". A job that is already running stands for one that starts after
/// the first check for locks.
fn retire(old: &Client, servers: &[Server]) -> Overlooked {
    old.run(step("quorlock export"));
    old.await_votes();
    for server in servers {
        assert_eq!(text(&server.shell(step("redis-cli -n"))), "OK\n");
    }
    if servers.iter().any(|server| !server.has_info("maxmemory_policy:noeviction")) {
        thread::sleep(Duration::from_secs(MAX_TTL_SECONDS));
        // A full cache can evict a lock at any time.
        servers.iter().for_each(evict_all);
    }

    let has_lock = !old.run(step("quorlock locks")).is_empty();
    let list: Vec<_> = step("CLIENT LIST").split(' ').collect();
    let clients = servers.iter().map(|server| server.query::<String>(&list).unwrap());
    let has_connection = clients.collect::<String>().contains(step("name="));
    let status = text(&old.shell(step("quorlock status")).output().unwrap());
    let retired = status.lines().filter(|line| line.contains("record is `retired`"));
    assert!(retired.count() >= servers.len(), "{status}");
    Overlooked { has_connection, has_lock }
}

/// Follows the rest of "Stop all clients". The first `kept` of `servers` are old ones.
fn switch(old: &Client, servers: &[Server], kept: usize) -> Client {
    for server in &servers[..kept] {
        assert!(server.delete_membership_record());
    }
    let new = old.with_nodes(servers);
    new.await_votes();
    new.run(step("quorlock import"));
    assert!(new.run(step("quorlock jobs")).contains("earlier"));
    for server in servers {
        let reply = server.shell("redis-cli -n 3 EXISTS 'quorlock:done:lock:job earlier'");
        assert_eq!(text(&reply), "1\n", "every node should have the record");
    }
    new
}

/// Lets the copies of a full cache begin, and pretends that they began long ago.
fn skip_wait_for_copies(client: &Client, server: &Server) {
    client.shell("quorlock status").output().unwrap();
    let output = server.shell("redis-cli -n 3 ZADD quorlock:queue:lock::copies XX -1 ''");
    assert_eq!(text(&output), "0\n");
}

fn evict_all(server: &Server) {
    server.run_line("SET page data EX 600");
    server.run_line("CONFIG SET maxmemory 1");
    wait_until("no key has an expiry", || {
        let keyspace: String = server.query(&["INFO", "keyspace"]).unwrap();
        keyspace.matches("expires=").count() == keyspace.matches("expires=0").count()
    });
    server.run_line("CONFIG SET maxmemory 1gb");
}

/// Follows "Stop all clients" from `count` shared servers, of which `kept` remain, beside `added` new
/// ones.
fn change_nodes(count: usize, kept: usize, added: usize) {
    println!("{count} nodes, {kept} kept, {added} added");
    let Some(mut servers) = Server::several(count) else { return };
    let added = Server::several(added).unwrap();
    let old = Client::of(&servers);
    let earlier = EarlierRun::record(&old, &servers);

    assert_eq!(retire(&old, &servers), Overlooked::default());
    let mut removed = servers.split_off(kept);
    servers.extend(added);
    let new = switch(&old, &servers, kept);
    for server in &mut removed {
        server.fill(&[]);
        server.run_line(step("ACL DELUSER"));
        server.run_line(step("CONFIG REWRITE"));
        assert!(server.delete_membership_record());
        server.restart();
        assert_eq!(server.app_keys(), APP_KEYS);
    }

    earlier.assert_survives_restart(&new, &mut servers);
    old.assert_refused();
}

/// Moves away from `server` while an overlooked job is running there. Returns what has revealed the job.
fn leave_with_overlooked_job(server: Server) -> Overlooked {
    let (old_servers, new_servers) = ([server], Server::several(1).unwrap());
    let old = Client::of(&old_servers);
    skip_wait_for_copies(&old, &old_servers[0]);
    old.await_votes();
    assert!(old.run_job("earlier").is_some());
    let job = "exec quorlock run --wait-for-nodes 60s slow -- sh -c 'echo ready; exec sleep 600'";
    let job = Started::new(&mut old.shell(job));
    assert_eq!(job.line(), "ready");

    let overlooked = retire(&old, &old_servers);
    drop(job);
    wait_until("the lock of the killed job has expired", || {
        assert!(old_servers[0].delete_membership_record());
        skip_wait_for_copies(&old, &old_servers[0]);
        retire(&old, &old_servers) == Overlooked::default()
    });
    assert_eq!(switch(&old, &new_servers, 0).run_job("earlier"), None);
    old.assert_refused();
    overlooked
}

#[test]
fn leaving_a_dedicated_server_finds_an_overlooked_job() {
    let Some(server) = Server::production("") else { return };
    let overlooked = leave_with_overlooked_job(server);
    assert_eq!(overlooked, Overlooked { has_connection: true, has_lock: true });
}

#[test]
fn leaving_a_full_cache_finds_an_overlooked_job_whose_key_was_evicted() {
    let config = "maxmemory 1gb\nmaxmemory-policy volatile-ttl";
    let Some(server) = Server::production(config) else { return };
    evict_all(&server);
    assert!(leave_with_overlooked_job(server).has_connection);
}

#[test]
fn adding_nodes_keeps_the_records_and_refuses_an_overlooked_client() {
    for count in scaled(vec![1], vec![1, 3]) {
        change_nodes(count, count, 2);
    }
}

#[test]
fn leaving_a_shared_server_keeps_the_records_and_refuses_an_overlooked_client() {
    for (count, kept, added) in scaled(vec![(1, 0, 1)], vec![(1, 0, 1), (3, 1, 0)]) {
        change_nodes(count, kept, added);
    }
}

#[test]
fn leaving_a_shared_server_refuses_an_overlooked_client_of_the_default_user() {
    let Some(mut servers) = Server::several(1) else { return };
    servers[0].run_line(&format!("ACL SETUSER default on >{PASSWORD}"));
    servers[0].run_line("CONFIG REWRITE");
    servers[0].fill(&[]);
    let old = Client::of(&servers).with("USERNAME", "default");
    assert!(old.run_job("earlier").is_some());

    assert_eq!(text(&servers[0].shell(step("redis-cli -n"))), "OK\n");
    old.assert_refused();
    servers[0].restart();
    old.assert_refused();
    old.with("NODES", &format!("{}/3?quarantine=off", servers[0].url())).assert_refused();
    assert_eq!(servers[0].app_keys(), APP_KEYS);
}

#[test]
fn a_change_of_max_ttl_survives_a_restart() {
    let Some(mut servers) = Server::several(1) else { return };
    let old = Client::of(&servers);
    let earlier = EarlierRun::record(&old, &servers);
    let new = old.with("MAX_TTL", "4s");
    new.run(listing(PAGE, "Change only `max_ttl`", 0));
    let record = text(&servers[0].shell("redis-cli -n 3 GET quorlock:marker:lock:"));
    assert_eq!(record.split(' ').nth(3), Some("4000"), "{record}");
    earlier.assert_survives_restart(&new, &mut servers);
}

#[test]
fn a_corrected_membership_record_survives_a_restart() {
    let Some(mut servers) = Server::several(3) else { return };
    let client = Client::of(&servers);
    let earlier = EarlierRun::record(&client, &servers);
    servers[0].lose_data();
    let wrong = client.with_nodes(&servers[..1]);
    wrong.await_votes();
    assert!(servers[0].delete_membership_record());
    client.await_votes();
    earlier.assert_survives_restart(&client, &mut servers);
    wrong.assert_refused();
}

#[test]
fn raising_max_ttl_prints_a_warning_and_can_be_undone() {
    let Some(server) = Server::start("") else { return };
    let job = |options: &[&str]| {
        cli(&server.url(), &[&["run"], options, &["job", "--", "true"]].concat())
    };
    assert!(job(&[]).status().unwrap().success());
    let raise = || job(&["--wait-for-nodes", "5s"]).env("QUORLOCK_MAX_TTL", "3h").output().unwrap();
    wait_until("the change begins", || text(&raise()).contains("raising `max_ttl` from 3s to"));
    server.run(&["DEL", "quorlock:marker:"]);
    assert!(job(&[]).status().unwrap().success());
}

#[test]
fn hold_also_warns_when_it_raises_max_ttl() {
    let Some(server) = Server::start("") else { return };
    assert!(cli(&server.url(), &["run", "job", "--", "true"]).status().unwrap().success());
    let mut hold = cli(&server.url(), &["hold", "--wait", "5s", "job"]);
    hold.env("QUORLOCK_MAX_TTL", "3h");
    wait_until("the change begins", || text(&hold.output().unwrap()).contains("raising `max_ttl`"));
}

#[test]
fn status_shows_the_time_that_remains_in_a_change_of_max_ttl() {
    let Some(server) = Server::start("") else { return };
    server.run(&["SET", "quorlock:marker:", "1 a:b 01 600000 node", "PX", "699000"]);
    let output = text(&cli(&server.url(), &["status"]).output().unwrap());
    let (_, rest) = output.split_once("for another ").unwrap_or_else(|| panic!("{output}"));
    let seconds: u32 = rest.split(|c: char| !c.is_ascii_digit()).next().unwrap().parse().unwrap();
    assert!((70..100).contains(&seconds), "{output}");
}
