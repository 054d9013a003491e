//! Tests that `chaos` detects deliberate bugs in its clients and store, even without faults, and
//! that it cleans up after being killed or interrupted.

use std::process::Command;

/// The maximum number of runs per bug. On a busy host, a run may finish before its clients have
/// triggered the bug.
const MAX_RUNS: usize = 10;

/// Runs `chaos` with the bug `plant` until a run fails, and asserts that the output contains
/// `expected`.
#[track_caller]
fn assert_detected(plant: &str, expected: &str) {
    let run = |_| {
        let run = Command::new(env!("CARGO_BIN_EXE_chaos"))
            .args(["--backend", "embedded", "--seconds", "12", "--calm", "--plant", plant])
            .output()
            .expect("chaos should start");
        let errors = String::from_utf8_lossy(&run.stderr).into_owned();
        (run.status.code(), String::from_utf8_lossy(&run.stdout).into_owned() + &errors)
    };
    let found = (0..MAX_RUNS).map(run).find(|(code, _)| *code != Some(0));
    let (code, output) = found.expect("at least one run should detect the bug");
    assert!(code == Some(1) && output.contains(expected), "{plant}: {output}");
}

#[test]
#[ignore = "takes minutes of real time, so `.ci/periodic` runs it"]
fn the_store_detects_clients_that_keep_working_after_a_loss() {
    assert_detected("works-on", "during one store visit");
}

#[test]
#[ignore = "takes minutes of real time, so `.ci/periodic` runs it"]
fn the_key_check_detects_locks_that_are_never_released() {
    assert_detected("never-releases", "was left on node-0 after its client closed");
}

#[test]
#[ignore = "takes minutes of real time, so `.ci/periodic` runs it"]
fn the_checker_detects_a_store_that_ignores_fencing_tokens() {
    assert_detected("ignores-tokens", "an old write was accepted");
}

#[test]
#[ignore = "takes minutes of real time, so `.ci/periodic` runs it"]
fn the_progress_check_detects_a_free_lock_that_nobody_takes() {
    assert_detected("stops-waiting", "while a healthy client was waiting");
}

#[cfg(target_os = "linux")]
mod leaves_nothing_behind {
    use std::fs;
    use std::path::Path;
    use std::process::{Command, Stdio};
    use std::time::Duration;

    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;
    use quorlock_testkit::poll::until;

    /// The timeout for each step, generous enough for a busy host.
    const TIMEOUT: Duration = Duration::from_mins(2);

    #[test]
    #[ignore = "takes minutes of real time, so `.ci/periodic` runs it"]
    fn a_run_that_is_killed() {
        assert_eq!(exit_code_after(&[Signal::SIGKILL]), None);
    }

    #[test]
    #[ignore = "takes minutes of real time, so `.ci/periodic` runs it"]
    fn a_run_that_is_interrupted_twice() {
        assert_eq!(exit_code_after(&[Signal::SIGINT, Signal::SIGINT]), Some(130));
    }

    /// Starts a run and sends it `signals`. Waits until all of its processes and files are gone,
    /// and returns its exit code.
    fn exit_code_after(signals: &[Signal]) -> Option<i32> {
        let temp = tempfile::tempdir().expect("failed to create a temporary directory");
        let mut run = Command::new(env!("CARGO_BIN_EXE_chaos"))
            .args(["--backend", "embedded", "--clients", "2"])
            .env("TMPDIR", temp.path())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("chaos should start");
        let pid = Pid::from_raw(run.id().try_into().expect("the PID should fit in an i32"));
        // Wait for the two clients and the store.
        until(TIMEOUT, "all processes are running", || {
            (processes_in(temp.path()) == 3).then_some(())
        });
        for signal in signals {
            kill(pid, *signal).expect("failed to signal chaos");
            std::thread::sleep(Duration::from_millis(500));
        }
        let code = run.wait().expect("failed to wait for chaos").code();
        until(TIMEOUT, "all processes have exited", || {
            (processes_in(temp.path()) == 0).then_some(())
        });
        until(TIMEOUT, "all files are gone", || {
            fs::read_dir(temp.path()).is_ok_and(|left| left.count() == 0).then_some(())
        });
        code
    }

    /// Counts the processes whose working directory is inside `directory`.
    fn processes_in(directory: &Path) -> usize {
        let processes = fs::read_dir("/proc").expect("failed to read /proc").flatten();
        let directories =
            processes.filter_map(|process| fs::read_link(process.path().join("cwd")).ok());
        directories.filter(|cwd| cwd.starts_with(directory)).count()
    }
}
