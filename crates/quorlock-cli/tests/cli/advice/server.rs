//! Helpers that run a real server with its own configuration file and data directory, and run the
//! CLI against it.
//!
//! The test kit's nodes are not suitable here. They rewrite their configuration at every start, so
//! they cannot show the effect of a saved setting after a restart.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use quorlock_testkit::group::cluster_bus_setting;
use quorlock_testkit::{free_loopback, poll, skip};
use redis::{FromRedisValue, RedisResult};
use serde_json::Value;
use tempfile::TempDir;

use crate::environment::cli;

/// The number of keys that the simulated application stores.
pub(crate) const APP_KEYS: usize = 50;
/// The password of the user `admin`, on the servers that have one.
pub(crate) const ADMIN_PASSWORD: &str = "admin-password";

/// Returns the path of the server executable. If there is none, prints that the test is skipped.
fn program() -> Option<PathBuf> {
    let named = std::env::var_os("QUORLOCK_REDIS_SERVER").filter(|name| !name.is_empty());
    let found = named.map(PathBuf::from).or_else(|| installed(["redis-server", "valkey-server"]));
    if found.is_none() {
        skip("neither redis-server nor valkey-server is installed");
    }
    found
}

/// Returns the path of `redis-cli`. If there is none, prints that the test is skipped.
pub(crate) fn client_program() -> Option<PathBuf> {
    let found = installed(["redis-cli", "valkey-cli"]);
    if found.is_none() {
        skip("neither redis-cli nor valkey-cli is installed");
    }
    found
}

/// Returns the first of these programs that is on `PATH`.
pub(crate) fn installed<const N: usize>(names: [&str; N]) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let candidates = |name| std::env::split_paths(&path).map(move |directory| directory.join(name));
    names.into_iter().flat_map(candidates).find(|candidate| candidate.is_file())
}

pub(crate) struct Server {
    program: PathBuf,
    directory: TempDir,
    pub(crate) port: u16,
    /// Whether the test logs in as `admin` instead of the default user.
    pub(crate) has_admin: bool,
    is_sentinel: bool,
    child: Option<Child>,
}

impl Server {
    /// Starts a server with the default settings plus `config`. In it, `$PORT` stands for the server's
    /// port. Returns `None` if no server is installed.
    pub(crate) fn start(config: &str) -> Option<Self> {
        Self::start_as(false, config)
    }

    /// Like [`start`](Self::start), but in Sentinel mode.
    pub(crate) fn sentinel(config: &str) -> Option<Self> {
        Self::start_as(true, config)
    }

    fn start_as(is_sentinel: bool, config: &str) -> Option<Self> {
        let directory = tempfile::tempdir().unwrap();
        let mut server = Self {
            program: program()?,
            directory,
            port: 0,
            has_admin: false,
            is_sentinel,
            child: None,
        };
        // Retry, because another process may take the port before the server binds it. A cluster
        // member also needs its bus port, which is 10,000 higher.
        for _ in 0..20 {
            server.port = free_loopback().unwrap().port();
            let (port, directory) = (server.port, server.path().display());
            let base = format!("port {port}\nbind 127.0.0.1\ndir {directory}\n");
            let config = config.replace("$PORT", &port.to_string());
            let config = format!("{base}repl-diskless-sync-delay 0\n{config}\n");
            fs::write(server.config_file(), config).unwrap();
            if server.launch() {
                return Some(server);
            }
        }
        panic!("the server did not start: {}", server.log());
    }

    /// Like [`start`](Self::start), but in cluster mode.
    pub(crate) fn cluster_member(config: &str) -> Option<Self> {
        let version = text(&Command::new(program()?).arg("--version").output().unwrap());
        Self::start(&format!("cluster-enabled yes\n{}\n{config}", cluster_bus_setting(&version)))
    }

    /// Makes this member the only shard of its cluster.
    pub(crate) fn take_all_slots(&self) {
        let slots: Vec<_> = (0..16384).map(|slot| slot.to_string()).collect();
        let add = ["CLUSTER", "ADDSLOTS"].into_iter().chain(slots.iter().map(String::as_str));
        self.run(&add.collect::<Vec<_>>());
    }

    /// Starts the process, and returns `true` if it becomes ready to accept connections.
    fn launch(&mut self) -> bool {
        self.launch_with(&[&self.config_file()])
    }

    fn launch_with(&mut self, args: &[&str]) -> bool {
        let log = File::create(self.path().join("log")).unwrap();
        let mut command = Command::new(&self.program);
        command.args(args).stderr(log.try_clone().unwrap()).stdout(log);
        command.args(self.is_sentinel.then_some("--sentinel"));
        let mut child = command.spawn().unwrap();
        let message = if self.is_sentinel { "+monitor" } else { "eady to accept connections" };
        let is_ready = || self.log().contains(message);
        wait_until("the server starts or exits", || {
            is_ready() || child.try_wait().unwrap().is_some()
        });
        let is_ready = is_ready();
        self.child = Some(child);
        is_ready
    }

    /// Restarts the server as a service manager would, by sending SIGTERM and reusing the
    /// configuration file.
    pub(crate) fn restart(&mut self) {
        self.stop();
        self.resume();
    }

    /// Restarts the server with `args` in place of its configuration file.
    pub(crate) fn restart_with(&mut self, args: &[&str]) {
        self.stop();
        assert!(self.launch_with(args), "{}", self.log());
    }

    pub(crate) fn stop(&mut self) {
        let mut child = self.child.take().unwrap();
        let pid = rustix::process::Pid::from_child(&child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        wait_until("the server exits", || child.try_wait().unwrap().is_some());
    }

    /// Starts a server that has been stopped.
    pub(crate) fn resume(&mut self) {
        assert!(self.launch(), "{}", self.log());
    }

    /// Starts a server that has been stopped, on another port.
    pub(crate) fn resume_at_new_address(&mut self) {
        wait_until("the server starts", || {
            self.port = free_loopback().unwrap().port();
            self.configure(&format!("port {}", self.port));
            self.launch()
        });
    }

    /// Appends `lines` to the configuration file.
    pub(crate) fn configure(&self, lines: &str) {
        let file = self.config_file();
        fs::write(&file, fs::read_to_string(&file).unwrap() + lines + "\n").unwrap();
    }

    /// Returns a stopped server that has this one's address and configuration, but no data.
    fn empty_copy(&self) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let config = fs::read_to_string(self.config_file()).unwrap();
        let lines = config.split_inclusive('\n').filter(|line| !line.starts_with("dir "));
        let config = format!("dir {:?}\n{}", directory.path(), String::from_iter(lines));
        fs::write(directory.path().join("redis.conf"), config).unwrap();
        Self { program: self.program.clone(), directory, child: None, ..*self }
    }

    /// Returns a stopped server that has this one's address, configuration and data directory.
    pub(crate) fn copy(&self) -> Self {
        let copy = self.empty_copy();
        let files = fs::read_dir(self.path()).unwrap().map(|entry| entry.unwrap().path());
        let data = files.filter(|file| !file.ends_with("redis.conf"));
        let status = Command::new("cp").arg("-R").args(data).arg(copy.path()).status();
        assert!(status.unwrap().success());
        copy
    }

    /// Kills the server, and starts an empty one in its place.
    pub(crate) fn lose_data(&mut self) {
        *self = self.empty_copy();
        self.resume();
    }

    pub(crate) fn config_file(&self) -> String {
        self.path().join("redis.conf").display().to_string()
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path().join("log")).unwrap()
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    pub(crate) fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Sends a command on a new connection, as `admin` if required and otherwise as the default user.
    pub(crate) fn query<T: FromRedisValue>(&self, command: &[&str]) -> RedisResult<T> {
        let login = if self.has_admin { format!("admin:{ADMIN_PASSWORD}@") } else { String::new() };
        query(&self.url().replace("//", &format!("//{login}")), command)
    }

    #[track_caller]
    pub(crate) fn run(&self, command: &[&str]) {
        self.query::<()>(command).unwrap_or_else(|error| panic!("{command:?}: {error}"));
    }

    /// Like [`run`](Self::run), but splits the command at spaces.
    #[track_caller]
    pub(crate) fn run_line(&self, command: &str) {
        self.run(&command.split(' ').collect::<Vec<_>>());
    }

    pub(crate) fn has_info(&self, line: &str) -> bool {
        self.query::<String>(&["INFO"]).is_ok_and(|info| info.contains(line))
    }

    /// Writes the application's keys. `options` are appended to each `SET`, for example to add an
    /// expiry.
    pub(crate) fn fill(&self, options: &[&str]) {
        for number in 0..APP_KEYS {
            self.run(&[&["SET", &format!("app:{number}"), "data"], options].concat());
        }
    }

    pub(crate) fn app_keys(&self) -> usize {
        self.query::<Vec<String>>(&["KEYS", "app:*"]).unwrap().len()
    }

    /// Starts a replica of this server, and waits until it is in sync.
    pub(crate) fn replica(&self) -> Self {
        let replica = Self::start(&format!("replicaof 127.0.0.1 {}", self.port)).unwrap();
        wait_until("the replica is in sync", || replica.has_info("master_link_status:up"));
        replica
    }

    /// Asserts that the application can still write, that its data is intact, and that `replica`
    /// can reconnect and also has the data.
    #[track_caller]
    pub(crate) fn assert_unharmed(&self, replica: &Self) {
        self.run(&["CLIENT", "KILL", "TYPE", "replica"]);
        let count: String = self.query(&["HINCRBY", "writes", "count", "1"]).unwrap();
        assert_eq!(self.app_keys(), APP_KEYS, "the application's data is intact");
        assert!(replica.has_info("role:slave"), "the replica is still a replica");
        let replicated = || replica.query(&["HGET", "writes", "count"]).ok() == Some(count.clone());
        wait_until("a write reaches the replica", replicated);
        assert_eq!(replica.app_keys(), APP_KEYS, "the replica's data is intact");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

pub(crate) fn query<T: FromRedisValue>(url: &str, command: &[&str]) -> RedisResult<T> {
    redis::Cmd::new().arg(command).query(&mut redis::Client::open(url)?.get_connection()?)
}

#[track_caller]
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    poll::until(Duration::from_secs(30), what, || condition().then_some(()));
}

/// Returns a command that runs `quorlock` with `args`, and with `url` as its only node.
pub(crate) fn quorlock(url: &str, args: &[&str]) -> Command {
    let mut command = cli();
    command.env("QUORLOCK_NODES", url).args(args).stdin(Stdio::null());
    command
}

pub(crate) fn text(output: &Output) -> String {
    [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes)).concat()
}

/// Runs `quorlock doctor --json`, and returns its report.
pub(crate) fn report(command: &mut Command) -> Value {
    let output = command.args(["doctor", "--json"]).output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output)))
}

/// Returns the finding for `rule`, if the report has one.
pub(crate) fn finding<'a>(report: &'a Value, rule: &str) -> Option<&'a Value> {
    report["findings"].as_array().unwrap().iter().find(|finding| finding["rule"] == rule)
}
