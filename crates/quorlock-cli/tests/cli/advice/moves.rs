//! Follows the manual's procedures for changing the nodes, while two hosts keep starting a job.

use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use quorlock_testkit::manual_page;
use tempfile::TempDir;

use super::server::{Server, quorlock, text, wait_until};
use crate::environment::isolated;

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

struct Hosts {
    directory: TempDir,
    /// Each host's nodes. The mutex is held while the host runs the job.
    nodes: [Mutex<String>; 2],
    /// The ID of the first run that has not succeeded.
    next_run: AtomicUsize,
    is_stopped: AtomicBool,
}

impl Hosts {
    /// Keeps starting the job during `procedure`, and then checks that each run was executed once.
    fn run_during(urls: &str, procedure: impl FnOnce(&Self) + Send) {
        let hosts = &Self {
            directory: tempfile::tempdir().expect("the directory should be created"),
            nodes: [(); 2].map(|()| Mutex::new(urls.to_owned())),
            next_run: AtomicUsize::new(0),
            is_stopped: AtomicBool::new(false),
        };
        thread::scope(|scope| {
            for host in 0..2 {
                scope.spawn(move || hosts.keep_starting(host));
            }
            let outcome = scope.spawn(|| procedure(hosts)).join();
            hosts.is_stopped.store(true, Ordering::SeqCst);
            outcome.expect("the procedure should succeed");
        });
        let log = std::fs::read_to_string(hosts.directory.path().join("log"));
        let runs: Vec<_> =
            (0..hosts.next_run.load(Ordering::SeqCst)).map(|run| format!("{run}\n")).collect();
        assert_eq!(log.expect("the job should have run"), runs.concat());
    }

    fn keep_starting(&self, host: usize) {
        while !self.is_stopped.load(Ordering::SeqCst) {
            let run = self.next_run.load(Ordering::SeqCst);
            if self.start(host, run) {
                self.next_run.fetch_max(run + 1, Ordering::SeqCst);
            }
            thread::sleep(Duration::from_millis(100));
        }
    }

    /// Starts the job, and returns whether the run has succeeded, now or earlier.
    fn start(&self, host: usize, run: usize) -> bool {
        let urls = self.nodes[host].lock().expect("no host should panic");
        let mut command =
            cli(&urls, &["run", "--wait-for-nodes", "1s", "--once", &run.to_string()]);
        command.args(["job", "--", "sh", "-c", JOB]).current_dir(&self.directory);
        command.output().expect("quorlock should start").status.success()
    }

    fn await_successes(&self) {
        let goal = self.next_run.load(Ordering::SeqCst) + 3;
        wait_until("more runs succeed", || self.next_run.load(Ordering::SeqCst) >= goal);
    }

    /// Gives the new `urls` to one host after the other.
    fn roll_out(&self, urls: &str) {
        for (host, nodes) in self.nodes.iter().enumerate() {
            self.await_successes();
            *nodes.lock().expect("no host should panic") = urls.to_owned();
            assert!(!self.start(host, usize::MAX), "an updated host should be refused");
        }
    }
}

fn port(server: &Server) -> String {
    server.url().rsplit(':').next().unwrap_or_default().to_owned()
}

/// Returns the shell commands under a heading of the manual.
pub(super) fn listings(page: &str, heading: &str) -> String {
    let (_, rest) = page.split_once(&format!("# {heading}\n")).expect("the heading exists");
    let section = rest.split("\n##").next().unwrap_or_default();
    section.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()).collect()
}

/// Runs the commands in the section "Move from one server to three".
fn copy_records_and_delete_the_old_list(servers: &[Server; 3]) {
    let page = manual_page("maintenance.md");
    let mut script = listings(page, "Move from one server to three");
    for (host, server) in ["redis-a", "redis-b", "redis-c"].iter().zip(servers) {
        script = script.replace(&format!("{host}:6379"), &format!("127.0.0.1:{}", port(server)));
    }
    let output = isolated("sh").args(["-c", &script]).output().expect("the shell should start");
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
fn no_job_overlaps_or_repeats_in_a_move_from_one_server_to_three() {
    let [Some(a), Some(b), Some(c)] = [""; 3].map(Server::start) else { return };
    if super::server::installed(["redis-cli"]).is_none() {
        return quorlock_testkit::skip("the procedure needs the server's redis-cli");
    }
    let servers = [a, b, c];
    let urls = servers.each_ref().map(Server::url);
    Hosts::run_during(&urls[0], |hosts| {
        hosts.roll_out(&urls.join(","));
        copy_records_and_delete_the_old_list(&servers);
        hosts.await_successes();
        // Only the copies can now show that the first run has succeeded.
        servers[0].run(&["DEL", "quorlock:done:job 0"]);
        assert!(hosts.start(0, 0));
    });
}

#[test]
fn copying_records_keeps_what_is_newer_on_the_target() {
    let [Some(a), Some(b), Some(c)] = [""; 3].map(Server::start) else { return };
    if super::server::installed(["redis-cli"]).is_none() {
        return quorlock_testkit::skip("the procedure needs the server's redis-cli");
    }
    let servers = [a, b, c];
    // The source is ahead of the first target, and behind the second.
    for (server, number) in servers.iter().zip(["2000", "1000", "3000"]) {
        server.run(&["SET", "quorlock:fence:job", number, "EX", "1000"]);
        server.run(&["SET", "quorlock:done:job", &format!("1;{number}"), "EX", number]);
        server.run(&["ZADD", "quorlock:history:job", number, number]);
        server.run(&["EXPIRE", "quorlock:history:job", number]);
    }
    copy_records_and_delete_the_old_list(&servers);
    for (server, history) in servers[1..].iter().zip([["1000", "2000"], ["2000", "3000"]]) {
        let get = |key| server.query::<String>(&["GET", key]).unwrap();
        assert_eq!(get("quorlock:fence:job"), history[1]);
        assert_eq!(get("quorlock:done:job"), format!("1;{}", history[1]));
        let entries = server.query::<Vec<String>>(&["ZRANGE", "quorlock:history:job", "0", "-1"]);
        assert_eq!(entries.unwrap(), history);
    }
}

#[test]
fn no_job_overlaps_or_repeats_in_a_move_to_a_new_address() {
    let Some(old) = Server::start("") else { return };
    let new = old.replica();
    Hosts::run_during(&old.url(), |hosts| {
        hosts.roll_out(&new.url());
        wait_until("the replica has caught up", || {
            old.query::<usize>(&["DBSIZE"]).ok() == new.query(&["DBSIZE"]).ok()
        });
        drop(old);
        new.run(&["REPLICAOF", "NO", "ONE"]);
        new.run(&["DEL", "quorlock:marker:"]);
        hosts.await_successes();
        assert!(hosts.start(0, 0));
    });
    let record: String = new.query(&["GET", "quorlock:marker:"]).unwrap();
    assert!(record.ends_with(&format!(":{}/0", new.port)), "{record}");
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
