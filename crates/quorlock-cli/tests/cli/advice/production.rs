//! Provides servers and clients with production settings, and the check that ends every procedure.
//!
//! The settings are an append-only file, a restricted user, the prefix `lock:` and database 3.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::Arc;

use tempfile::TempDir;

use super::listings::{code, listing, with_options};
use super::server::{ADMIN_PASSWORD, Server, client_program, text, wait_until};
use crate::environment::isolated;

pub(super) const PASSWORD: &str = "first-password";
/// The TTL and `max_ttl` of the clients.
pub(super) const MAX_TTL_SECONDS: u64 = 3;

impl Server {
    /// Starts a server with the manual's settings and user, plus `config`.
    pub(super) fn production(config: &str) -> Option<Self> {
        client_program()?;
        let settings = listing("servers.md", "A new, dedicated server", 0);
        let mut server = Self::start(&format!(
            "{settings}user default off ~* &* +@all\n\
             user admin on >{ADMIN_PASSWORD} ~* &* +@all\n{config}"
        ))?;
        server.has_admin = true;
        server.create_user();
        Some(server)
    }

    pub(super) fn several(count: usize) -> Option<Vec<Self>> {
        (0..count).map(|_| Self::production("")).collect()
    }

    /// Follows "ACL permissions", with the advice for a prefix and another database.
    pub(super) fn create_user(&self) {
        fs::write(self.path().join("quorlock.password"), PASSWORD).unwrap();
        let keys = code("servers.md", "ACL permissions", "~lock:");
        let script = listing("servers.md", "ACL permissions", 0);
        self.change_user(&script.replace("~*", keys).replace("-@all", "-@all +select"));
    }

    /// Runs a listing that changes a user and saves the change.
    #[track_caller]
    pub(super) fn change_user(&self, script: &str) {
        assert_eq!(text(&self.shell(script)), "OK\nOK\n", "{script}");
    }

    /// Runs `script` in the server's directory, with a `redis-cli` that connects to this server.
    pub(super) fn shell(&self, script: &str) -> Output {
        let mut shell = isolated("sh");
        let mut options = format!("-p {}", self.port);
        if self.has_admin {
            options += " --user admin";
            shell.env("REDISCLI_AUTH", ADMIN_PASSWORD);
        }
        let script = with_options(script, &options);
        shell.args(["-c", &script]).current_dir(self.path()).output().unwrap()
    }

    /// Returns whether the record existed.
    pub(super) fn delete_membership_record(&self) -> bool {
        let script = listing("maintenance.md", "The membership record", 0);
        let reply = text(&self.shell(&script.replace("redis-a", "127.0.0.1")));
        assert!(["0\n", "1\n"].contains(&&*reply), "{reply}");
        reply == "1\n"
    }
}

/// A host that runs the CLI. Its clones share its working directory.
#[derive(Clone)]
pub(super) struct Client {
    settings: BTreeMap<String, String>,
    directory: Arc<TempDir>,
}

impl Client {
    pub(super) fn of(servers: &[Server]) -> Self {
        let directory = Arc::new(tempfile::tempdir().unwrap());
        let ttl = format!("{MAX_TTL_SECONDS}s");
        Self { settings: BTreeMap::new(), directory }
            .with_nodes(servers)
            .with("USERNAME", "quorlock")
            .with_password(PASSWORD)
            .with("PREFIX", "lock:")
            .with("TTL", &ttl)
            .with("MAX_TTL", &ttl)
            .with("TIME_LIMIT", "1s")
    }

    pub(super) fn with(&self, setting: &str, value: &str) -> Self {
        let mut client = self.clone();
        client.settings.insert(format!("QUORLOCK_{setting}"), value.to_owned());
        client
    }

    pub(super) fn with_nodes(&self, servers: &[Server]) -> Self {
        let urls: Vec<_> = servers.iter().map(|server| server.url() + "/3").collect();
        self.with("NODES", &urls.join(","))
    }

    pub(super) fn with_password(&self, password: &str) -> Self {
        fs::write(self.path().join(password), password).unwrap();
        self.with("PASSWORD_FILE", password)
    }

    pub(super) fn path(&self) -> &Path {
        self.directory.path()
    }

    pub(super) fn shell(&self, script: &str) -> Command {
        let mut shell = isolated("sh");
        shell.args(["-c", script]).envs(&self.settings);
        shell.current_dir(self.path()).stdin(Stdio::null());
        shell
    }

    /// Runs `script`, which must succeed, and returns its standard output.
    #[track_caller]
    pub(super) fn run(&self, script: &str) -> String {
        let output = self.shell(script).output().unwrap();
        assert!(output.status.success(), "{script}: {}", text(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Starts a run of the job. Returns its fencing token, or `None` if the run is skipped.
    #[track_caller]
    pub(super) fn run_job(&self, run_id: &str) -> Option<u64> {
        let output = self.run(&format!(
            "quorlock run --wait-for-nodes 60s --fenced --once {run_id} job \
             -- printenv QUORLOCK_FENCING_TOKEN"
        ));
        output.lines().next().map(|token| token.parse().unwrap())
    }

    /// Waits until every node is voting, and returns their names as a value for `node_names`.
    pub(super) fn await_votes(&self) -> String {
        let mut status = String::new();
        wait_until("every node is voting", || {
            let output = self.shell("quorlock status").output().unwrap();
            status = String::from_utf8(output.stdout).unwrap();
            output.status.success() && status.lines().all(|line| line.ends_with(": voting"))
        });
        status.lines().map(|line| line.trim_end_matches(": voting")).collect::<Vec<_>>().join(",")
    }

    /// Asserts that the client gets no lock, although it waits for longer than a quarantine.
    #[track_caller]
    pub(super) fn assert_refused(&self) {
        let wait = MAX_TTL_SECONDS + 2;
        let script = format!("quorlock run --wait-for-nodes {wait}s retired -- true");
        let output = self.shell(&script).output().unwrap();
        assert_eq!(output.status.code(), Some(69), "{}", text(&output));
    }
}

/// A run that succeeded before a procedure, whose records must outlast it.
pub(super) struct EarlierRun {
    counter: u64,
}

impl EarlierRun {
    pub(super) fn record(client: &Client, servers: &[Server]) -> Self {
        client.await_votes();
        let token = client.run_job("earlier").unwrap();
        // A lost counter restarts from the clock, so only one that is ahead of it reveals a loss.
        let counter = token + token / 1_000;
        let raise = format!("redis-cli -n 3 SET quorlock:fence:lock:job {counter} XX KEEPTTL");
        let replies: Vec<_> = servers.iter().map(|server| text(&server.shell(&raise))).collect();
        assert!(replies.iter().any(|reply| reply == "OK\n"), "{replies:?}");
        Self { counter }
    }

    #[track_caller]
    pub(super) fn assert_survives_restart(&self, client: &Client, servers: &mut [Server]) {
        for server in servers {
            server.restart();
        }
        self.assert_remembered(client);
    }

    /// Asserts that the run is still listed and skipped, and that a new run gets a higher token.
    #[track_caller]
    pub(super) fn assert_remembered(&self, client: &Client) {
        assert_eq!(client.run_job("earlier"), None, "the earlier run should be skipped");
        assert!(client.run("quorlock jobs").contains("earlier"));
        let token = client.run_job("later").expect("a new run should start");
        assert!(token > self.counter, "{token} should exceed {}", self.counter);
    }
}
