//! Runs the library guide's leader listing in a child process, and checks its exit status, which
//! decides whether a service manager restarts the candidate.

#![expect(clippy::disallowed_methods, reason = "the rule applies only to the library itself")]

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, ExitCode, Stdio, Termination};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorlock::{Error, Redlock, Term};
use tokio::signal::unix::{SignalKind, signal};

/// Makes the test executable a candidate, and selects the work of its term.
const WORK: &str = "LEADER_LISTING_WORK";
const AWAITS_SIGTERM: &str = "waiting for SIGTERM";
const ELECTED: &str = "elected";
const PANIC: &str = "the work has a bug";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let redlock = Redlock::in_memory();
    let mut election = tokio::spawn(campaign(redlock.clone()));
    let outcome = tokio::select! {
        outcome = &mut election => outcome,
        () = shutdown_signal() => Ok(Ok(())),
    };
    election.abort();
    // Wait for the aborted task to release the lock, so that another candidate can take over.
    if let Err(error) = redlock.close(Duration::from_secs(5)).await {
        eprintln!("{error}"); // This is harmless, because the keys will expire.
    }
    // After a panic or an error, exit with a failure, so that the service is restarted.
    Ok(outcome??)
}

async fn campaign(redlock: Redlock) -> Result<(), Error> {
    while let Err(error) = redlock.lead("scheduler", schedule).await? {
        eprintln!("resigned after an error: {error}");
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
    Ok(())
}

async fn schedule(_: Term) -> std::io::Result<()> {
    println!("{ELECTED}");
    assert!(std::env::var(WORK).is_ok_and(|work| work != "panics"), "{PANIC}");
    std::future::pending().await
}

async fn shutdown_signal() {
    let mut terminate = signal(SignalKind::terminate()).expect("the handler should be installed");
    println!("{AWAITS_SIGTERM}");
    // The timeout ends a candidate whose test has failed or was killed.
    let received = tokio::time::timeout(Duration::from_mins(1), terminate.recv()).await;
    received.expect("the candidate should have exited by now");
}

/// This is the child process. It does nothing in an ordinary test run.
#[test]
fn candidate() -> ExitCode {
    if std::env::var_os(WORK).is_none() {
        return ExitCode::SUCCESS;
    }
    main().report()
}

fn start_candidate(work: &str) -> std::io::Result<Child> {
    Command::new(std::env::current_exe()?)
        .args(["--exact", "leader_listing::candidate", "--nocapture"])
        .env(WORK, work)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
}

#[test]
fn the_functions_above_are_the_listing_of_the_guide() {
    let listings = crate::manual::blocks("library.md", "```rust\n");
    let listing = listings.into_iter().find(|it| it.contains("async fn campaign(")).unwrap();
    let start = listing.find("#[tokio::main]").unwrap();
    let end = listing.find("async fn schedule(").unwrap();
    let functions = &listing[start..end];
    assert!(include_str!("leader_listing.rs").contains(functions), "{functions}");
}

#[test]
fn a_leader_whose_work_panics_exits_with_a_failure() {
    let output = start_candidate("panics").unwrap().wait_with_output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{errors}");
    // The standard library prints this for the error that `main` returns.
    let returned = errors.lines().find(|line| line.starts_with("Error: "));
    assert!(returned.is_some_and(|line| line.contains(PANIC)), "{errors}");
}

#[test]
fn a_leader_exits_with_status_0_after_sigterm() {
    let mut child = start_candidate("continues").unwrap();
    let lines = BufReader::new(child.stdout.as_mut().unwrap()).lines().map(Result::unwrap);
    // The two lines come in either order, and the first can follow the test's name.
    let ready = lines.filter(|line| line.ends_with(ELECTED) || line.ends_with(AWAITS_SIGTERM));
    let is_ready = ready.take(2).count() == 2;
    kill(Pid::from_raw(child.id().try_into().unwrap()), Signal::SIGTERM).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(is_ready, "{output:?}");
    assert_eq!(output.status.code(), Some(0), "{output:?}");
}
