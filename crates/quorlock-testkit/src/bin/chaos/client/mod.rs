//! Implements a client, which acquires and releases locks until its standard input is closed.
//!
//! Each client is a separate process so that it can be paused and killed.

mod operations;
mod turns;
mod worker;

use std::fs::{self, File};
use std::io::{self, Write as _, stdin};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorlock::Redlock;
use quorlock_testkit::history::{Event, History, Recorder};
use quorlock_testkit::simulation::Dice;
use quorlock_testkit::{HostClock, platform};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch as signal};
use tokio::time::sleep;

use self::turns::take_turns;
use self::worker::Worker;
use crate::options::Plant;
use crate::store::{Address, Store};
use crate::{MAX_TTL, Result, TASKS};

/// The client's limit on open files. It is low so that the client can easily exhaust it.
const MAX_OPEN_FILES: u64 = 128;
/// The time to wait for pending releases during shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A client's configuration, sent as one line of JSON on its standard input. It is not passed as
/// arguments because the URLs contain passwords, and other users can see a process's arguments.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ClientConfig {
    /// A name that is unique to this process.
    pub(crate) name: String,
    pub(crate) urls: Vec<String>,
    pub(crate) node_names: Vec<String>,
    pub(crate) store: Address,
    pub(crate) journal: PathBuf,
    /// The start of the run, on the monotonic clock.
    pub(crate) begin: Duration,
    pub(crate) seed: u64,
    pub(crate) plant: Option<Plant>,
}

/// The report that a client prints as one line of JSON before it exits.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExitReport {
    /// The client's ID, which is the prefix of its lock values.
    pub(crate) id: String,
    /// The error from `close`, if some releases were not confirmed.
    pub(crate) undrained: Option<String>,
}

/// Returns the names of a client's worker tasks.
pub(crate) fn tasks_of(client: &str) -> impl Iterator<Item = String> {
    (0..TASKS).map(move |task| format!("{client}.w{task}"))
}

/// Runs the workers until standard input is closed.
///
/// The first line of input is the [`ClientConfig`]. Each later line is a duration in milliseconds
/// for which the client exhausts its file descriptors.
///
/// # Errors
///
/// Returns an error if the input is invalid or the store is unreachable.
pub(crate) async fn work() -> Result<()> {
    // This file lets the test kit's reaper kill this process if the coordinator is killed.
    fs::write("pid", std::process::id().to_string())?;
    platform::limit_files(MAX_OPEN_FILES)?;
    let mut stdin_lines = stdin_lines();
    let config = stdin_lines.recv().await.ok_or("no client configuration on stdin")?;
    let config: ClientConfig = serde_json::from_str(&config)?;
    let redlock = Redlock::builder(&config.urls)
        .node_names(&config.node_names)
        .label(&config.name)
        .ttl(MAX_TTL)
        .max_ttl(MAX_TTL)
        .build()?;
    let (stop_sender, stop_receiver) = signal::channel(());
    let mut tasks = Vec::new();
    let store = Store::connect(config.store).await?;
    for worker in workers(&config, &redlock, &store)? {
        tasks.push(tokio::spawn(worker.run(stop_receiver.clone())));
    }
    tokio::select! {
        biased;
        ended = follow_commands(&mut stdin_lines) => ended?,
        () = take_turns(&redlock, &store, config.plant) => {}
    }
    drop(stop_sender);
    for task in tasks {
        task.await??;
    }
    let (id, closed) = (redlock.id(), redlock.close(CLOSE_TIMEOUT).await);
    let exit_report = ExitReport { id, undrained: closed.err().map(|error| error.to_string()) };
    println!("{}", serde_json::to_string(&exit_report)?);
    Ok(())
}

async fn follow_commands(stdin_lines: &mut mpsc::UnboundedReceiver<String>) -> Result<()> {
    while let Some(line) = stdin_lines.recv().await {
        exhaust_file_descriptors(Duration::from_millis(line.parse()?)).await;
    }
    Ok(())
}

fn workers(config: &ClientConfig, redlock: &Redlock, store: &Store) -> Result<Vec<Worker>> {
    let ClientConfig { name, journal, begin, seed, plant, .. } = config;
    let journal = Journal::create(journal)?;
    let clock = HostClock::new()?.since(*begin);
    let worker = |name: String| Worker {
        redlock: redlock.clone(),
        store: store.clone(),
        journal: journal.clone(),
        clock,
        recorder: Recorder::new(name.as_str()),
        dice: Dice::new(*seed, &name),
        name,
        plant: *plant,
    };
    Ok(tasks_of(name).map(worker).collect())
}

/// Returns a channel that receives the lines of standard input.
fn stdin_lines() -> mpsc::UnboundedReceiver<String> {
    let (sender, stdin_lines) = mpsc::unbounded_channel();
    // Use a dedicated thread. A tokio runtime waits for its blocking reads when it shuts down, and
    // this read may never return.
    std::thread::spawn(move || {
        for line in stdin().lines().map_while(io::Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    stdin_lines
}

/// Opens files until that fails, and closes them again after `length`.
async fn exhaust_file_descriptors(length: Duration) {
    let files: Vec<File> = std::iter::from_fn(|| File::open("/dev/null").ok()).collect();
    sleep(length).await;
    drop(files);
}

/// The file in which this process records its history. Clones write to the same file.
///
/// Each event is written with a single unbuffered write, so no recorded event is lost if the
/// process is killed.
#[derive(Clone, Debug)]
pub(crate) struct Journal(Arc<File>);

impl Journal {
    /// Creates a journal at `path`.
    ///
    /// # Errors
    ///
    /// Returns an error if the file already exists or cannot be created.
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        Ok(Self(Arc::new(File::create_new(path)?)))
    }

    /// Appends an event. Exits the process if the write fails, because an incomplete history cannot
    /// be checked.
    pub(crate) fn push(&self, event: &Event) {
        let line = event.to_line().expect("a run should last less than 584 years") + "\n";
        if let Err(error) = (&*self.0).write_all(line.as_bytes()) {
            eprintln!("chaos: failed to write the history: {error}");
            std::process::exit(2);
        }
    }
}

/// Appends the events in the journal at `path` to `history`. Ignores an incomplete last line, which
/// a killed process may leave.
///
/// # Errors
///
/// Returns an error if the file cannot be read or a complete line is not a valid event.
pub(crate) fn read(path: &Path, history: &mut History) -> io::Result<()> {
    let text = fs::read_to_string(path)?;
    let finished = text.rsplit_once('\n').map_or("", |(finished, _)| finished);
    for line in finished.lines() {
        history.push(Event::from_line(line)?);
    }
    Ok(())
}
