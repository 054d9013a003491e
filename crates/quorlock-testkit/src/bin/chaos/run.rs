//! One run, from its begin to its report.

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
use crate::beside::compete;
use crate::nemesis::rage;
use crate::options::{Options, Plant};
use crate::report::{Growth, Report, judge, settle};
use crate::site::{self, Site};
use crate::store::{Address, Opening, Store};

/// How often the memory of a client is measured.
const MEASURE_EVERY: Duration = Duration::from_secs(1);
/// How often the run says that it goes on, in measurements.
const SPEAK_EVERY: usize = 60;
const EXIT_BROKEN: u8 = 1;
const EXIT_INTERRUPTED: u8 = 130;

/// Runs everything. Returns the exit code.
///
/// # Errors
///
/// The run is not possible here.
pub(crate) async fn run(options: &Options) -> Result<ExitCode> {
    let mut interrupt = Interrupt::new()?;
    let (first, second) = tokio::sync::oneshot::channel::<()>();
    let listening = async {
        interrupt.heard().await;
        eprintln!("chaos: the faults end now; press Ctrl-C again to end at once");
        drop(first);
        interrupt.heard().await;
    };
    tokio::select! {
        biased;
        () = listening => {
            eprintln!("chaos: interrupted; nodes and clients are ended");
            Ok(ExitCode::from(EXIT_INTERRUPTED))
        }
        code = until_the_end(options, async { drop(second.await) }) => code,
    }
}

async fn until_the_end(
    options: &Options,
    interrupted: impl Future<Output = ()>,
) -> Result<ExitCode> {
    let seed = options.seed.unwrap_or_else(|| u64::from(rand::random::<u32>()));
    let folder = match &options.report {
        Some(folder) => new_folder(folder)?,
        None => quorlock_testkit::scratch_folder()?,
    };
    let begin = HostClock::new()?.now();
    let clock = HostClock::new()?.since(begin);
    let (_store, _open, address) = open_store(begin, options.plant).await?;
    let site = Site::open(options, (clock, begin), (seed, address, folder.clone())).await?;
    println!("seed {seed}, {:?} of faults on {}", options.length(), site.cluster.backend());
    let mut memory = Vec::new();
    let over = async { drop(timeout(options.length(), interrupted).await) };
    let faults = async {
        if options.calm {
            over.await;
            return Ok(());
        }
        rage(&site, over).await
    };
    let store = Store::connect(address).await?;
    let beside = async {
        match &options.beside {
            Some(program) => compete(&site, &store, program).await,
            None => pending().await,
        }
    };
    tokio::select! {
        biased;
        ended = faults => ended?,
        failed = beside => failed?,
        () = measure(&site, &mut memory) => {}
    }
    let ended = clock.now();
    settle(&site).await?;
    let verdict = judge(&site, &store).await?;
    let record = std::mem::take(&mut *site.record());
    let memory = Growth::of(&memory, options.length());
    let command = options.command(seed, site.cluster.backend());
    let report = Report { command, ended, record: &record, verdict: &verdict, memory };
    report.print();
    if options.report.is_some() {
        report.write(&folder)?;
    }
    Ok(if report.is_clean() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_BROKEN) })
}

/// A folder for a report: it must not contain an older one.
fn new_folder(folder: &PathBuf) -> Result<PathBuf> {
    fs::create_dir_all(folder)?;
    if fs::read_dir(folder)?.next().is_some() {
        return Err(format!("{} is not empty", folder.display()).into());
    }
    Ok(fs::canonicalize(folder)?)
}

async fn open_store(begin: Duration, plant: Option<Plant>) -> Result<(Child, ChildStdin, Address)> {
    let opening = Opening { begin, ignores_tokens: plant == Some(Plant::IgnoresTokens) };
    let folder = quorlock_testkit::scratch_folder()?;
    let (mut process, input) =
        site::start("store", &folder, &serde_json::to_string(&opening)?).await?;
    let output = process.stdout.take().ok_or("the store has no output")?;
    let address = BufReader::new(output).lines().next_line().await?.ok_or("no store")?;
    Ok((process, input, address.parse()?))
}

/// Measures the memory of the first client, forever, and says now and then that the run goes on.
async fn measure(site: &Site, samples: &mut Vec<u64>) {
    loop {
        sleep(MEASURE_EVERY).await;
        // While it is locked, the client is stopped: it needs what it needed before.
        let measured = match site.seats[0].member.try_lock() {
            Ok(member) => member.memory(),
            Err(_) => samples.last().copied(),
        };
        samples.extend(measured);
        if samples.len().is_multiple_of(SPEAK_EVERY) {
            let faults: u64 = site.record().faults.values().sum();
            eprintln!("chaos: {} min, {faults} faults", samples.len() / SPEAK_EVERY);
        }
    }
}
