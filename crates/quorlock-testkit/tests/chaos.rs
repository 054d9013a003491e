//! The judges of `chaos` find bugs that are planted into its clients and its store, also without
//! faults. And it leaves nothing behind, however it ends.

use std::process::Command;

/// On a loaded machine a run may be over before its clients have done much.
const RUNS: usize = 10;

/// Runs with a planted bug until it is found: until `complaint` is printed.
#[track_caller]
fn is_found(plant: &str, complaint: &str) {
    let run = |_| {
        let run = Command::new(env!("CARGO_BIN_EXE_chaos"))
            .args(["--backend", "embedded", "--seconds", "12", "--calm", "--plant", plant])
            .output()
            .expect("cargo has built the program");
        let errors = String::from_utf8_lossy(&run.stderr).into_owned();
        (run.status.code(), String::from_utf8_lossy(&run.stdout).into_owned() + &errors)
    };
    let found = (0..RUNS).map(run).find(|(code, _)| *code != Some(0));
    let (code, said) = found.expect("it is found in one of the runs");
    assert!(code == Some(1) && said.contains(complaint), "{plant}: {said}");
}

#[test]
#[ignore = "takes minutes of real time: cargo test -p quorlock-testkit --test chaos -- --ignored"]
fn clients_that_work_on_after_a_loss_are_found_by_the_store() {
    is_found("works-on", "at the same visit to the store");
}

#[test]
#[ignore = "takes minutes of real time: cargo test -p quorlock-testkit --test chaos -- --ignored"]
fn locks_that_are_never_released_are_found_on_the_nodes() {
    is_found("never-releases", "was left on node-0 after its client has closed");
}

#[test]
#[ignore = "takes minutes of real time: cargo test -p quorlock-testkit --test chaos -- --ignored"]
fn a_store_that_ignores_fencing_tokens_is_found_in_the_history() {
    is_found("ignores-tokens", "an old write was accepted");
}

#[cfg(target_os = "linux")]
mod leaves_nothing_behind {
    use std::fs;
    use std::path::Path;
    use std::process::{Command, Stdio};
    use std::time::{Duration, Instant};

    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;

    /// How long anything may take here, on a loaded machine.
    const WITHIN: Duration = Duration::from_secs(120);

    #[test]
    #[ignore = "takes minutes of real time: cargo test -p quorlock-testkit --test chaos -- --ignored"]
    fn a_run_that_is_killed() {
        assert_eq!(ended_by(&[Signal::SIGKILL]), None);
    }

    #[test]
    #[ignore = "takes minutes of real time: cargo test -p quorlock-testkit --test chaos -- --ignored"]
    fn a_run_that_is_interrupted_twice() {
        assert_eq!(ended_by(&[Signal::SIGINT, Signal::SIGINT]), Some(130));
    }

    /// Starts a run and sends these signals. Returns its exit code when all its processes and files
    /// are gone.
    fn ended_by(signals: &[Signal]) -> Option<i32> {
        let temp = tempfile::tempdir().expect("a folder for files is there");
        let mut run = Command::new(env!("CARGO_BIN_EXE_chaos"))
            .args(["--backend", "embedded", "--clients", "2"])
            .env("TMPDIR", temp.path())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("cargo has built the program");
        let pid = Pid::from_raw(run.id().try_into().expect("process numbers are small"));
        // Two clients and the store.
        until("all processes run", || working_in(temp.path()) == 3);
        for signal in signals {
            kill(pid, *signal).expect("it is our child");
            std::thread::sleep(Duration::from_millis(500));
        }
        let code = run.wait().expect("it is our child").code();
        until("all processes have ended", || working_in(temp.path()) == 0);
        until("all files are gone", || {
            fs::read_dir(temp.path()).is_ok_and(|left| left.count() == 0)
        });
        code
    }

    /// How many processes work in a folder below this one.
    fn working_in(folder: &Path) -> usize {
        let processes = fs::read_dir("/proc").expect("this is Linux").flatten();
        let folders =
            processes.filter_map(|process| fs::read_link(process.path().join("cwd")).ok());
        folders.filter(|cwd| cwd.starts_with(folder)).count()
    }

    fn until(what: &str, is_so: impl Fn() -> bool) {
        let end = Instant::now() + WITHIN;
        while !is_so() {
            assert!(Instant::now() < end, "not within {WITHIN:?}: {what}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}
