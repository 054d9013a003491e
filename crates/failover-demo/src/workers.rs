//! Spawns and stops the worker processes, and implements the loop that each worker runs.

use std::{
    io::{self, BufRead, Read, Write},
    ops::RangeInclusive,
    path::PathBuf,
    process::Stdio,
    time::Duration,
};

use quorlock::Guard;
use quorlock_testkit::{
    HostClock,
    history::{Event, Recorder, Recording},
    platform::apart,
};
use rand::RngExt;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin, ChildStdout, Command},
    sync::watch,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use crate::{
    Result,
    ledger::LedgerWriter,
    nodes::{NodeAccess, POLL_INTERVAL},
    record::Record,
};

/// The timeout for starting or stopping the workers.
const START_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The worker processes. They exit when this value is dropped or the demo's process exits.
#[derive(Debug, Default)]
pub(crate) struct Workers(Vec<Worker>);

#[derive(Debug)]
struct Worker {
    name: String,
    process: Child,
    /// The worker runs until this pipe is closed.
    input: ChildStdin,
    listener: JoinHandle<()>,
}

impl Workers {
    /// Starts `count` workers, and waits until each one has requested the lock.
    pub(crate) async fn start(
        count: usize,
        work: &Assignment,
        clock: HostClock,
        record: &Record,
    ) -> Result<Self> {
        let mut workers = Self::default();
        for number in 1..=count {
            workers.0.push(Worker::start(format!("worker-{number}"), work, clock, record).await?);
        }
        let until = Instant::now() + START_STOP_TIMEOUT;
        while record.statuses().len() < count {
            if Instant::now() > until {
                return Err(
                    format!("the workers did not start within {START_STOP_TIMEOUT:?}").into()
                );
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(workers)
    }

    /// Returns the names of the workers.
    pub(crate) fn names(&self) -> Vec<String> {
        self.0.iter().map(|worker| worker.name.clone()).collect()
    }

    /// Returns the name and PID of each running worker.
    pub(crate) fn processes(&self) -> Vec<(String, u32)> {
        let process = |worker: &Worker| Some((worker.name.clone(), worker.process.id()?));
        self.0.iter().filter_map(process).collect()
    }

    /// Signals the workers to release their locks, and waits for them to exit.
    ///
    /// # Errors
    ///
    /// Fails if a worker failed, or had to be killed because it did not exit in time. No worker is
    /// left running in either case.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        let stopping: Vec<_> = std::mem::take(&mut self.0).into_iter().map(Worker::stop).collect();
        futures::future::join_all(stopping).await.into_iter().collect()
    }
}

impl Worker {
    async fn start(
        name: String,
        work: &Assignment,
        clock: HostClock,
        record: &Record,
    ) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        // Keep Ctrl-C from reaching the workers, so that the demo can stop them in an orderly way.
        apart(command.as_std_mut());
        let mut process = command
            .arg("worker")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let (mut input, output) = process
            .stdin
            .take()
            .zip(process.stdout.take())
            .expect("stdin and stdout should be piped");
        let assignment = Assignment { name: name.clone(), ..work.clone() };
        input.write_all(format!("{}\n", serde_json::to_string(&assignment)?).as_bytes()).await?;
        let listener = tokio::spawn(listen(name.clone(), output, clock, record.clone()));
        Ok(Self { name, process, input, listener })
    }

    async fn stop(mut self) -> Result<()> {
        drop(self.input);
        let name = self.name;
        let Ok(status) = timeout(START_STOP_TIMEOUT, self.process.wait()).await else {
            self.process.kill().await?;
            return Err(format!(
                "{name} did not exit within {START_STOP_TIMEOUT:?} and was killed"
            )
            .into());
        };
        self.listener.await?;
        let status = status?;
        if status.success() { Ok(()) } else { Err(format!("{name} failed ({status})").into()) }
    }
}

/// Records the events that a worker prints, followed by its exit.
async fn listen(name: String, output: ChildStdout, clock: HostClock, record: Record) {
    let mut lines = BufReader::new(output).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        match Event::from_line(&line) {
            Ok(event) => record.push(event),
            Err(error) => eprintln!("failover-demo: cannot parse {line:?} from {name}: {error}"),
        }
    }
    record.push(Recorder::new(name).died(clock.now()));
}

/// How long a worker sleeps between acquisitions, in milliseconds.
const IDLE_MS: std::ops::Range<u64> = 1..10;
/// The timeout for pending releases at shutdown.
const CLOSE_WITHIN: Duration = Duration::from_secs(1);

/// A worker's configuration. It is sent as one line on standard input, because URLs may contain
/// passwords and command-line arguments are visible to other users.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Assignment {
    /// The worker's name, which is unique within a run.
    pub(crate) name: String,
    /// The name of the lock.
    pub(crate) resource: String,
    /// The file to append to while holding the lock.
    pub(crate) ledger: PathBuf,
    /// The settings for connecting to the nodes.
    pub(crate) access: NodeAccess,
    pub(crate) pace: Pace,
}

/// How quickly the workers take turns.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Pace {
    /// How long a worker holds the lock, in milliseconds.
    hold_ms: RangeInclusive<u64>,
    /// The wait timeout of each acquisition. The worker retries after a timeout.
    wait_for: Duration,
}

impl Pace {
    /// Short holds, so that every fault meets many handovers.
    pub(crate) const FAST: Self = Self { hold_ms: 2..=29, wait_for: Duration::from_secs(1) };

    /// Returns a pace at which each hold is visible in a picture of the whole run.
    pub(crate) fn visible(workers: u16) -> Self {
        /// The time in which every worker has one turn. A step's client may have to wait as long.
        const CYCLE_MS: u64 = 2_000;
        let hold_ms = CYCLE_MS / u64::from(workers);
        Self { hold_ms: hold_ms..=hold_ms, wait_for: Duration::from_millis(2 * CYCLE_MS) }
    }
}

/// Runs a worker, which repeatedly acquires the lock, writes to the ledger and releases the lock.
///
/// The worker stops when standard input is closed, so it exits even if the demo is killed.
pub(crate) async fn work() -> Result<()> {
    let mut line = String::new();
    io::stdin().lock().read_line(&mut line)?;
    let Assignment { name, resource, ledger, access, pace } = serde_json::from_str(&line)?;
    let mut ended = end_of_input();
    let (redlock, clock) = (access.handle(&name)?, HostClock::new()?);
    let recording = Recording::with_sink(clock, print_event);
    let mut ledger = LedgerWriter::new(&ledger, &name)?;
    for attempt in 1.. {
        let request = redlock.lock(&resource).wait_for(pace.wait_for);
        let taken = tokio::select! {
            biased;
            _ = ended.changed() => break,
            taken = recording.record_request(&name, &resource, request) => taken,
        };
        if let Ok(held) = taken {
            let length = Duration::from_millis(rand::rng().random_range(pace.hold_ms.clone()));
            critical_section(&held, attempt, &mut ledger, &clock, length).await?;
            // A failed release needs no handling. Its start is in the history, and the keys expire.
            held.release().await.ok();
        }
        let idle = Duration::from_millis(rand::rng().random_range(IDLE_MS));
        tokio::select! {
            biased;
            _ = ended.changed() => break,
            () = sleep(idle) => {}
        }
    }
    // Keys that are not released in time expire. The demo checks for leftover keys.
    redlock.close(CLOSE_WITHIN).await.ok();
    Ok(())
}

/// Runs the critical section, which lasts for `length` or until the lock is lost.
async fn critical_section(
    held: &Guard,
    attempt: u64,
    ledger: &mut LedgerWriter,
    clock: &HostClock,
    length: Duration,
) -> Result<()> {
    if !held.is_valid() {
        return Ok(());
    }
    ledger.enter(attempt, clock.now())?;
    tokio::select! {
        biased;
        _ = held.lost() => {}
        () = sleep(length) => {}
    }
    Ok(ledger.exit(attempt, clock.now())?)
}

/// Prints an event as one line on standard output.
///
/// The write is synchronous, so that the demo learns of a release even if this worker is paused or
/// killed right after it.
fn print_event(event: Event) {
    let line = event.to_line().expect("the host's uptime should be less than 584 years");
    // A write fails if the demo has exited. Standard input is then closed too, which stops the
    // worker.
    writeln!(io::stdout(), "{line}").ok();
}

/// Returns a receiver whose `changed` method completes when standard input is closed.
fn end_of_input() -> watch::Receiver<()> {
    let (sender, receiver) = watch::channel(());
    // Use a dedicated thread. The runtime waits for its blocking tasks at shutdown, and this read
    // may never return.
    std::thread::spawn(move || {
        let sender = sender;
        io::copy(&mut io::stdin().lock().by_ref(), &mut io::sink()).ok();
        drop(sender);
    });
    receiver
}
