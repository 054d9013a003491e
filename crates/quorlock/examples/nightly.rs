//! Starts the same nightly job in three processes, of which only one does the work.
//!
//! `start` and `job` are the program to copy, with `start` as its `main`. The `scheduler` module
//! takes the place of cron on three hosts.
//!
//! ```sh
//! cargo run -p quorlock-testkit --bin nodes -- 5 \
//!     cargo run -p quorlock --features config --example nightly
//! ```

use std::error::Error;
use std::process::ExitCode;
use std::time::Duration;

use quorlock::{Builder, JobOutcome};

#[tokio::main]
async fn start() -> Result<ExitCode, Box<dyn Error>> {
    let date = std::env::args().nth(1).ok_or("usage: nightly DATE")?;
    let redlock = Builder::from_env()?.program("nightly").build()?;
    let lock = redlock.lock("cron:nightly").max_hold(Duration::from_hours(1));
    let result = lock.run_job(&date, job(&date)).await;
    if let Err(error) = redlock.close(Duration::from_secs(10)).await {
        eprintln!("{error}");
    }
    match result {
        Ok(JobOutcome::Failed(error)) => return Err(error.into()),
        Ok(_) => {} // The job has succeeded for this date, either now or earlier.
        Err(error) if error.is_worth_retrying() => {
            eprintln!("{error}");
            return Ok(ExitCode::from(75));
        }
        Err(error) => return Err(error.into()),
    }
    Ok(ExitCode::SUCCESS)
}

async fn job(date: &str) -> std::io::Result<()> {
    println!("running the job for {date}");
    Ok(())
}

fn main() -> Result<ExitCode, Box<dyn Error>> {
    if std::env::args().len() > 1 { start() } else { scheduler::start_three() }
}

mod scheduler {
    use std::error::Error;
    use std::process::{Command, ExitCode, Stdio};

    /// Starts the job three times for the same date, and checks that the work is done once.
    pub(super) fn start_three() -> Result<ExitCode, Box<dyn Error>> {
        let start = || {
            let program = std::env::current_exe()?;
            Command::new(program).arg("2026-12-23").stdout(Stdio::piped()).spawn()
        };
        let mut stdout = String::new();
        for child in [start()?, start()?, start()?] {
            let output = child.wait_with_output()?;
            assert!(output.status.success(), "every process should exit with status 0");
            stdout += &String::from_utf8(output.stdout)?;
        }
        print!("{stdout}");
        assert_eq!(stdout, "running the job for 2026-12-23\n", "the job should run exactly once");
        Ok(ExitCode::SUCCESS)
    }
}
