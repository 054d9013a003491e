//! Runs two of the `failovers` scenarios, in which the plain lock must have two holders and quorlock
//! must not. `.ci/release` runs all of them.

use std::path::Path;
use std::time::Duration;

use quorlock_testkit::group::Group;
use quorlock_testkit::poll::eventually;
use quorlock_testkit::{scratch_folder, skip};
use tokio::process::Command;

use super::TestResult;

const MINUTE: Duration = Duration::from_mins(1);

const PROGRAM: &str = env!("CARGO_BIN_EXE_failovers");

async fn is_skipped() -> Result<bool, quorlock_testkit::Error> {
    Ok(Group::sentinel().replicas(0).sentinels(1).proxied().start_or_skip().await?.is_none())
}

#[tokio::test]
async fn a_partition_breaks_the_plain_lock_but_not_quorlock() -> TestResult {
    if is_skipped().await? {
        return Ok(());
    }
    // The allowance is generous, because other tests keep the machine busy.
    let arguments = ["--allowance", "60", "sentinel-partition", "cluster-one-shard"];
    let output = Command::new(PROGRAM).args(arguments).kill_on_drop(true).output().await?;
    let report = String::from_utf8(output.stdout)?;
    assert!(output.status.success() && report.contains("\n2 passed"), "{report}");
    Ok(())
}

#[tokio::test]
async fn an_unknown_scenario_is_rejected() -> TestResult {
    let output = Command::new(PROGRAM).args(["cluster-*", "sentinal-crash"]).output().await?;
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8(output.stderr)?.contains("no scenario matches `sentinal-crash`"));
    Ok(())
}

#[tokio::test]
async fn a_killed_run_leaves_no_server_behind() -> TestResult {
    if !Path::new("/proc/self/cwd").exists() {
        skip("finding the servers requires /proc");
        return Ok(());
    }
    if is_skipped().await? {
        return Ok(());
    }
    let directory = scratch_folder()?;
    let mut command = Command::new(PROGRAM);
    command.arg("sentinel-planned").env("TMPDIR", &directory).stdout(std::process::Stdio::null());
    let mut run = command.kill_on_drop(true).spawn()?;
    eventually(MINUTE, "all six servers run", async || processes_in(&directory) >= 6).await;
    run.kill().await?;
    eventually(MINUTE, "no server is left", async || processes_in(&directory) == 0).await;
    Ok(())
}

/// Counts the processes whose working directory is inside `directory`.
fn processes_in(directory: &Path) -> usize {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let directories = processes.filter_map(|process| process.path().join("cwd").read_link().ok());
    directories.filter(|it| it.starts_with(directory)).count()
}
