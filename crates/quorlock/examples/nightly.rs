//! A nightly job that a scheduler starts on three machines: one of them does it, and the others do
//! nothing. Up to `job` it is the program of docs/recipes.md, whose `main` is `start` here. What
//! follows plays the scheduler.
//!
//! `cargo run -p quorlock-testkit --bin nodes -- 5 cargo run -p quorlock --example nightly`

use std::error::Error;
use std::process::ExitCode;
use std::time::Duration;

use quorlock::Redlock;

#[tokio::main]
async fn start() -> Result<ExitCode, Box<dyn Error>> {
    let night = std::env::args().nth(1).ok_or("usage: nightly DATE")?;
    let redlock =
        Redlock::builder([std::env::var("QUORLOCK_NODES")?]).program("nightly").build()?;
    let lock = redlock.lock("cron:nightly").max_hold(Duration::from_secs(3600));
    let ended = lock.run_once(&night, job(&night)).await;
    redlock.close(Duration::from_secs(10)).await.ok();
    match ended {
        Ok(None) => {} // it has succeeded before
        Ok(Some(output)) => output?,
        Err(error) if error.is_worth_retrying() => {
            eprintln!("{error}");
            return Ok(ExitCode::from(75));
        }
        Err(error) => return Err(error.into()),
    }
    Ok(ExitCode::SUCCESS)
}

async fn job(night: &str) -> std::io::Result<()> {
    println!("the work of {night}");
    Ok(())
}

fn main() -> Result<ExitCode, Box<dyn Error>> {
    if std::env::args().len() > 1 { start() } else { scheduler::start_three() }
}

mod scheduler {
    use std::error::Error;
    use std::process::{Command, ExitCode, Stdio};

    pub(super) fn start_three() -> Result<ExitCode, Box<dyn Error>> {
        let start = || {
            let program = std::env::current_exe()?;
            Command::new(program).arg("2026-12-23").stdout(Stdio::piped()).spawn()
        };
        let mut said = String::new();
        for machine in [start()?, start()?, start()?] {
            let ended = machine.wait_with_output()?;
            assert!(ended.status.success(), "each machine ends with 0");
            said += &String::from_utf8(ended.stdout)?;
        }
        print!("{said}");
        assert_eq!(said, "the work of 2026-12-23\n", "one machine has done it, once");
        Ok(ExitCode::SUCCESS)
    }
}
