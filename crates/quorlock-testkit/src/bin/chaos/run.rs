//! Drives a run from startup to the final report.

use std::fs;
use std::future::pending;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use quorlock_testkit::HostClock;
use quorlock_testkit::platform::Interrupt;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdin};
use tokio::time::{sleep, timeout};

use crate::Result;
use crate::nemesis::inject_faults;
use crate::options::{Options, Plant};
use crate::other_version::compete;
use crate::report::{Exemptions, MemoryGrowth, Report, judge, settle};
use crate::sampler::watch_progress;
use crate::store::{Address, Store, StoreConfig};
use crate::testbed::{self, Testbed};

/// The interval at which the first client's memory use is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of memory samples between progress messages.
const SAMPLES_PER_MESSAGE: usize = 60;
const EXIT_CHECK_FAILED: u8 = 1;
const EXIT_INTERRUPTED: u8 = 130;

/// Performs a run, handling Ctrl-C, and returns the exit status.
///
/// # Errors
///
/// Returns an error if the run cannot be carried out.
pub(crate) async fn run(options: &Options) -> Result<ExitCode> {
    let mut interrupt = Interrupt::new()?;
    let (first, second) = tokio::sync::oneshot::channel::<()>();
    let listening = async {
        interrupt.heard().await;
        eprintln!("chaos: stopping the faults; press Ctrl-C again to exit immediately");
        drop(first);
        interrupt.heard().await;
    };
    tokio::select! {
        biased;
        () = listening => {
            eprintln!("chaos: interrupted; stopping the nodes and clients");
            Ok(ExitCode::from(EXIT_INTERRUPTED))
        }
        code = run_and_report(options, async { drop(second.await) }) => code,
    }
}

async fn run_and_report(
    options: &Options,
    interrupted: impl Future<Output = ()>,
) -> Result<ExitCode> {
    let seed = options.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    let directory = match &options.report {
        Some(directory) => create_report_directory(directory)?,
        None => quorlock_testkit::scratch_folder()?,
    };
    let begin = HostClock::new()?.now();
    let clock = HostClock::new()?.since(begin);
    let (_store, _open, address) = start_store(begin, options.plant).await?;
    let testbed =
        Testbed::open(options, (clock, begin), (seed, address, directory.clone())).await?;
    println!("seed {seed}, duration {:?}, backend {}", options.length(), testbed.cluster.backend());
    let mut memory = Vec::new();
    let fault_phase = async { drop(timeout(options.length(), interrupted).await) };
    let faults = async {
        if options.calm {
            fault_phase.await;
            return Ok(());
        }
        inject_faults(&testbed, fault_phase).await
    };
    let store = Store::connect(address).await?;
    let other_version = async {
        match &options.other_version {
            Some(program) => compete(&testbed, &store, program).await,
            None => pending().await,
        }
    };
    tokio::select! {
        biased;
        ended = faults => ended?,
        failed = other_version => failed?,
        () = sample_memory(&testbed, &mut memory) => {}
        () = watch_progress(&testbed) => {}
    }
    let ended = clock.now();
    let mut exemptions = Exemptions::default();
    settle(&testbed, &mut exemptions).await?;
    let verdict = judge(&testbed, &store, &mut exemptions).await?;
    let record = std::mem::take(&mut *testbed.record());
    let memory = MemoryGrowth::of(&memory, options.length());
    let command = options.command(seed, testbed.cluster.backend());
    let report = Report {
        command,
        ended,
        record: &record,
        verdict: &verdict,
        exemptions: &exemptions,
        memory,
        progress: testbed.progress().summary(),
    };
    report.print();
    if options.report.is_some() {
        report.write(&directory)?;
    }
    Ok(if report.is_clean() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_CHECK_FAILED) })
}

/// Creates the report directory if necessary. It must be empty, so that two reports are never
/// mixed.
fn create_report_directory(directory: &PathBuf) -> Result<PathBuf> {
    fs::create_dir_all(directory)?;
    if fs::read_dir(directory)?.next().is_some() {
        return Err(format!("report directory {} is not empty", directory.display()).into());
    }
    Ok(fs::canonicalize(directory)?)
}

async fn start_store(
    begin: Duration,
    plant: Option<Plant>,
) -> Result<(Child, ChildStdin, Address)> {
    let config = StoreConfig { begin, ignores_tokens: plant == Some(Plant::IgnoresTokens) };
    let directory = quorlock_testkit::scratch_folder()?;
    let (mut process, input) =
        testbed::start("store", &directory, &serde_json::to_string(&config)?).await?;
    let output = process.stdout.take().ok_or("the store's stdout is not piped")?;
    let address = BufReader::new(output).lines().next_line().await?;
    let address = address.ok_or("the store exited before printing its address")?;
    Ok((process, input, address.parse()?))
}

/// Samples the first client's memory use and prints periodic progress messages. Never returns.
async fn sample_memory(testbed: &Testbed, samples: &mut Vec<u64>) {
    loop {
        sleep(SAMPLE_INTERVAL).await;
        // The mutex is locked while the client has a fault, such as a pause. Reuse the previous
        // sample in that case.
        let measured = match testbed.slots[0].child.try_lock() {
            Ok(child) => child.memory(),
            Err(_) => samples.last().copied(),
        };
        samples.extend(measured);
        if samples.len().is_multiple_of(SAMPLES_PER_MESSAGE) {
            let faults: u64 = testbed.record().faults.values().sum();
            eprintln!("chaos: {} min, {faults} faults", samples.len() / SAMPLES_PER_MESSAGE);
        }
    }
}
