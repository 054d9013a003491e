//! Observes a test process from outside to check its choice of backend, its messages and its
//! cleanup.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;
use quorlock_testkit::{Backend, Cluster, skip};
use tokio::time::{Instant, sleep};

use super::{TestResult, backends, responds};

const HELPER: &str = "nodes::cleanup::helper_with_two_nodes";
const ROLE: &str = "QUORLOCK_TESTKIT_HELPER";
/// Names a file that the helper keeps creating for as long as its runtime is not blocked.
pub(crate) const HEARTBEAT: &str = "QUORLOCK_TESTKIT_HEARTBEAT";
pub(crate) const STARTED: &str = "helper has nodes at ";
/// The reaper makes three passes, and shares the container engine with the other tests.
const CLEANUP_TIMEOUT: Duration = Duration::from_mins(1);
/// Each poll runs two commands on that engine, so frequent polls would delay the reaper.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The entry point of the child process that the other tests start. It does nothing when run as a
/// normal test.
///
/// It starts two nodes and prints their URLs. It then either exits or waits to be killed, depending
/// on its role.
#[tokio::test]
async fn helper_with_two_nodes() -> TestResult {
    let Ok(role) = std::env::var(ROLE) else { return Ok(()) };
    if let Some(file) = std::env::var_os(HEARTBEAT) {
        tokio::spawn(async move {
            while std::fs::write(&file, "").is_ok() {
                sleep(Duration::from_millis(20)).await;
            }
        });
    }
    let cluster = Cluster::start(2).await.inspect_err(|error| eprintln!("{error}"))?;
    let nodes: Vec<_> = cluster.nodes().iter().map(|node| node.url()).collect();
    cluster.node(1).pause().await?;
    println!("{STARTED}{}", nodes.join(" "));
    if role == "stays" {
        std::future::pending::<()>().await;
    }
    Ok(())
}

/// The child process, which is killed on drop.
struct Helper {
    child: Child,
    nodes: Vec<String>,
}

impl Helper {
    fn start(backend: Backend, role: &str) -> std::io::Result<Self> {
        let mut child = Command::new(std::env::current_exe()?)
            .args(["--exact", HELPER, "--nocapture"])
            .env(ROLE, role)
            .env("QUORLOCK_BACKEND", backend.to_string())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut printed = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
        let mut helper = Self { child, nodes: Vec::new() };
        for line in printed.by_ref() {
            let line = line?;
            // The test harness prints the test's name at the start of the same line.
            if let Some((_, nodes)) = line.split_once(STARTED) {
                helper.nodes = nodes.split(' ').map(str::to_owned).collect();
                break;
            }
        }
        // Keep draining the output, because the child would fail if it wrote to a closed pipe. The
        // thread finishes when the child exits.
        std::thread::spawn(move || printed.for_each(drop));
        assert_eq!(helper.nodes.len(), 2, "the helper did not start its nodes");
        Ok(helper)
    }

    fn pid(&self) -> u32 {
        self.child.id()
    }

    fn end(&mut self, signal: Signal) -> std::io::Result<()> {
        kill(self.pid(), signal);
        self.child.wait().map(drop)
    }

    /// Lists what the child has left behind: running servers, containers, networks and directories.
    async fn residue(&self, backend: Backend) -> Vec<String> {
        let directories = std::fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten();
        let mut left: Vec<_> = directories
            .map(|directory| directory.file_name().to_string_lossy().into_owned())
            .collect();
        if backend == Backend::Containers {
            left.extend(docker(&["ps", "--all", "--format", "{{.Names}}"]));
            left.extend(docker(&["network", "ls", "--format", "{{.Name}}"]));
        }
        let mine = format!("-{}-", self.pid());
        left.retain(|name| name.starts_with("quorlock-") && name.contains(&mine));
        for url in &self.nodes {
            if responds(url).await {
                left.push(url.clone());
            }
        }
        left
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn docker(args: &[&str]) -> Vec<String> {
    let output = Command::new("docker").args(args).output().expect("failed to run docker");
    String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect()
}

fn kill(pid: u32, with: Signal) {
    let pid = Pid::from_raw(i32::try_from(pid).expect("the PID should fit in an i32"));
    signal::kill(pid, with).expect("the process should still exist");
}

async fn wait_for_cleanup(helper: &Helper, backend: Backend) {
    let deadline = Instant::now() + CLEANUP_TIMEOUT;
    loop {
        let left = helper.residue(backend).await;
        if left.is_empty() {
            return;
        }
        assert!(Instant::now() < deadline, "{backend}: the helper has left {left:?}");
        sleep(POLL_INTERVAL).await;
    }
}

async fn real_backends() -> Result<Vec<Backend>, quorlock_testkit::Error> {
    let mut backends = backends().await?;
    backends.retain(|backend| *backend != Backend::Embedded);
    if backends.is_empty() {
        skip("no backend with real servers is available");
    }
    Ok(backends)
}

#[tokio::test]
async fn a_killed_process_leaves_nothing_behind() -> TestResult {
    for backend in real_backends().await? {
        for signal in [Signal::SIGKILL, Signal::SIGTERM] {
            let mut helper = Helper::start(backend, "stays")?;
            assert!(
                !helper.residue(backend).await.is_empty(),
                "{backend}: the running helper's resources were not found"
            );
            helper.end(signal)?;
            wait_for_cleanup(&helper, backend).await;
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_process_that_exits_normally_leaves_nothing_behind() -> TestResult {
    for backend in real_backends().await? {
        let mut helper = Helper::start(backend, "ends")?;
        assert!(helper.child.wait()?.success());
        wait_for_cleanup(&helper, backend).await;
    }
    Ok(())
}

#[tokio::test]
async fn the_next_process_cleans_up_if_the_reaper_was_also_killed() -> TestResult {
    if !Path::new("/proc/self/cmdline").exists() {
        skip("finding the reaper requires /proc");
        return Ok(());
    }
    for backend in real_backends().await? {
        let mut helper = Helper::start(backend, "stays")?;
        assert!(
            !helper.residue(backend).await.is_empty(),
            "{backend}: the running helper's resources were not found"
        );
        kill(reaper_of(helper.pid()), Signal::SIGKILL);
        helper.end(Signal::SIGKILL)?;

        let mut next = Helper::start(backend, "ends")?;
        assert!(next.child.wait()?.success());
        wait_for_cleanup(&helper, backend).await;
        wait_for_cleanup(&next, backend).await;
    }
    Ok(())
}

fn reaper_of(pid: u32) -> u32 {
    let mine = format!("-{pid}-");
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    processes
        .filter_map(|process| process.file_name().to_str()?.parse().ok())
        .find(|process| {
            let command = std::fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
            let command = String::from_utf8_lossy(&command);
            command.contains("quorlock-testkit-reaper") && command.contains(&mine)
        })
        .expect("the helper should have a reaper")
}

/// Runs the helper with an empty `PATH`, so that it only finds the programs that `variables` point
/// to.
pub(crate) fn run_helper(variables: &[(&str, &str)]) -> Output {
    let this = std::env::current_exe().expect("failed to locate the test executable");
    Command::new(this)
        .args(["--exact", HELPER, "--nocapture"])
        .env_remove("QUORLOCK_REDIS_SERVER")
        .env_remove("QUORLOCK_REDIS_IMAGE")
        .env_remove("QUORLOCK_PUBLISH_PORTS")
        .env_remove("QUORLOCK_ENGINE_HOST")
        .env_remove("DOCKER_HOST")
        .env_remove("CONTAINER_HOST")
        .env("PATH", "")
        .env(ROLE, "ends")
        .envs(variables.iter().copied())
        .output()
        .expect("failed to run the helper")
}

pub(crate) fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr[..]].concat()).into_owned()
}

#[test]
fn auto_falls_back_to_embedded_nodes_and_explains_why_once() {
    let output = run_helper(&[("QUORLOCK_BACKEND", "auto")]);
    let printed = text(&output);
    assert!(output.status.success() && printed.contains(STARTED), "{printed}");
    assert_eq!(printed.matches("quorlock-testkit: embedded").count(), 1, "{printed}");
    assert!(printed.contains("containers: no docker command on PATH"), "{printed}");
    assert!(
        printed.contains("processes: neither redis-server nor valkey-server is on PATH"),
        "{printed}"
    );
}

#[test]
fn requesting_an_unavailable_backend_fails_with_a_hint() {
    let processes = ("QUORLOCK_BACKEND", "processes");
    let missing = ("QUORLOCK_REDIS_SERVER", "/nowhere/redis-server");
    for (variables, hint) in [
        (&[processes][..], "install one or name it in QUORLOCK_REDIS_SERVER"),
        (&[processes, missing], "QUORLOCK_REDIS_SERVER=/nowhere/redis-server does not run"),
        (&[("QUORLOCK_BACKEND", "containers")], "no docker command on PATH"),
        (&[("QUORLOCK_BACKEND", "docker")], "expected auto, containers, processes or embedded"),
    ] {
        let output = run_helper(variables);
        let printed = text(&output);
        assert!(!output.status.success() && !printed.contains(STARTED), "{variables:?}: {printed}");
        assert!(printed.contains(hint), "{variables:?}: {printed}");
    }
}
