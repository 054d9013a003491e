//! Manages the system under test: the nodes, the client processes and the proxies between them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::try_join_all;
use quorlock_testkit::history::{Event, Recorder};
use quorlock_testkit::picture::{Found, Note};
use quorlock_testkit::proxy::Proxy;
use quorlock_testkit::{Cluster, HostClock, platform};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStdin, Command};
use tokio::time::timeout;

use crate::client::{ClientConfig, ExitReport, tasks_of};
use crate::options::{Options, Plant};
use crate::progress::ProgressCheck;
use crate::store::Address;
use crate::{MAX_TTL, Result};

const NODES: usize = 5;
/// The time that a client needs to notice the loss of a lock. A client's death is backdated by this
/// much, so that a loss just before the kill does not count as unreported.
const LOSS_DETECTION_TIME: Duration = Duration::from_millis(100);

/// The nodes and clients, with a separate proxy between each client and each node.
#[derive(Debug)]
pub(crate) struct Testbed {
    pub(crate) cluster: Cluster,
    pub(crate) clock: HostClock,
    pub(crate) slots: Vec<ClientSlot>,
    /// One mutex per node, locked while that node has a fault.
    pub(crate) busy: Vec<tokio::sync::Mutex<()>>,
    /// Locked during a rolling restart.
    pub(crate) rolling: tokio::sync::Mutex<()>,
    pub(crate) seed: u64,
    begin: Duration,
    store: Address,
    directory: PathBuf,
    plant: Option<Plant>,
    next_client: AtomicUsize,
    record: Mutex<Record>,
    progress: Mutex<ProgressCheck>,
}

/// A slot for a client process. When the process is killed, its replacement reuses the slot's
/// proxies.
#[derive(Debug)]
pub(crate) struct ClientSlot {
    /// One proxy per node.
    pub(crate) proxies: Vec<Proxy>,
    pub(crate) child: tokio::sync::Mutex<ClientProcess>,
    name: Mutex<String>,
}

impl ClientSlot {
    /// Returns the name of the client that currently occupies this slot.
    pub(crate) fn name(&self) -> String {
        lock(&self.name).clone()
    }
}

/// The coordinator's record of the run, which complements the clients' journals.
#[derive(Debug, Default)]
pub(crate) struct Record {
    pub(crate) notes: Vec<Note>,
    pub(crate) faults: BTreeMap<&'static str, u64>,
    /// The events that appear in no journal: the deaths of killed clients, and the operations of
    /// clients from another version.
    pub(crate) events: Vec<Event>,
    pub(crate) journals: Vec<PathBuf>,
    /// The names of the worker tasks of all clients.
    pub(crate) workers: Vec<String>,
    pub(crate) found: Vec<Found>,
}

impl Testbed {
    /// Starts the nodes and clients. `begin` is the reading of the monotonic clock that `clock`
    /// treats as zero.
    ///
    /// # Errors
    ///
    /// Returns an error if a node, proxy or client fails to start.
    pub(crate) async fn open(
        options: &Options,
        (clock, begin): (HostClock, Duration),
        (seed, store, directory): (u64, Address, PathBuf),
    ) -> Result<Self> {
        let builder = Cluster::builder(NODES).unpooled().least_rights_in_plain();
        let builder = match options.backend {
            Some(backend) => builder.backend(backend),
            None => builder,
        };
        let cluster = builder.start().await?;
        let names: Vec<String> = cluster.nodes().iter().map(|node| node.name()).collect();
        cluster.bootstrap_named(&names, "", MAX_TTL).await?;
        let (plant, busy) = (options.plant, (0..NODES).map(|_| tokio::sync::Mutex::default()));
        let (busy, next_client, record) = (busy.collect(), AtomicUsize::new(0), Mutex::default());
        let (slots, rolling) = Default::default();
        let progress = Mutex::new(ProgressCheck::new(options.clients.into(), NODES, clock.now()));
        let mut testbed = Self {
            cluster,
            clock,
            slots,
            busy,
            rolling,
            seed,
            begin,
            store,
            directory,
            plant,
            next_client,
            record,
            progress,
        };
        for _ in 0..options.clients {
            let proxies = testbed.cluster.nodes().iter().map(|node| Proxy::start(node.addr()));
            let proxies = try_join_all(proxies).await?;
            let child = testbed.spawn_client(&proxies).await?;
            let name = Mutex::new(child.name.clone());
            testbed.slots.push(ClientSlot { proxies, child: tokio::sync::Mutex::new(child), name });
        }
        Ok(testbed)
    }

    /// Starts a client that connects to the nodes through `proxies`.
    ///
    /// # Errors
    ///
    /// Returns an error if the process fails to start.
    async fn spawn_client(&self, proxies: &[Proxy]) -> Result<ClientProcess> {
        let name = format!("c{}", self.next_client.fetch_add(1, Ordering::Relaxed));
        let journal = self.directory.join(format!("{name}.jsonl"));
        let pairs = self.cluster.nodes().iter().zip(proxies);
        let urls = pairs.map(|(node, proxy)| node.url_through(proxy)).collect();
        let config = ClientConfig {
            name: name.clone(),
            urls,
            node_names: self.node_names(),
            store: self.store,
            journal: journal.clone(),
            begin: self.begin,
            seed: self.seed,
            plant: self.plant,
        };
        let child = ClientProcess::spawn(&config).await?;
        let mut record = self.record();
        record.journals.push(journal);
        record.workers.extend(tasks_of(&name));
        Ok(child)
    }

    /// Returns the node names that all clients use.
    pub(crate) fn node_names(&self) -> Vec<String> {
        self.cluster.nodes().iter().map(|node| node.name()).collect()
    }

    /// Returns `true` if `node` has a fault or is still in quarantine after one.
    pub(crate) fn is_faulty(&self, node: usize) -> bool {
        self.busy[node].try_lock().is_err()
    }

    /// Returns the number of nodes that are faulty.
    pub(crate) fn unavailable_nodes(&self) -> usize {
        (0..NODES).filter(|node| self.is_faulty(*node)).count()
    }

    /// Kills the client in `slot` and starts a replacement.
    ///
    /// # Errors
    ///
    /// Returns an error if the old process cannot be killed or the new one fails to start.
    pub(crate) async fn replace(&self, slot: &ClientSlot, child: &mut ClientProcess) -> Result<()> {
        let died = child.kill(self.clock.now().saturating_sub(LOSS_DETECTION_TIME)).await?;
        let deaths = tasks_of(&child.name).map(|task| Recorder::new(task).died(died));
        self.record().events.extend(deaths);
        *child = self.spawn_client(&slot.proxies).await?;
        lock(&slot.name).clone_from(&child.name);
        Ok(())
    }

    /// Records a fault for the timeline and the fault counts.
    pub(crate) fn note(&self, kind: &'static str, text: String) {
        let note = Note { at: self.clock.now(), text };
        let mut record = self.record();
        record.notes.push(note);
        *record.faults.entry(kind).or_default() += 1;
    }

    /// Records a violation.
    pub(crate) fn record_violation(&self, text: String) {
        let moments = vec![self.clock.now()];
        self.record().found.push(Found { text, moments });
    }

    pub(crate) fn record(&self) -> MutexGuard<'_, Record> {
        lock(&self.record)
    }

    pub(crate) fn progress(&self) -> MutexGuard<'_, ProgressCheck> {
        lock(&self.progress)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The time that a client has to finish its current operations, wait for its pending releases and
/// exit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_mins(1);

/// A running client process, which is killed on drop.
#[derive(Debug)]
pub(crate) struct ClientProcess {
    pub(crate) name: String,
    process: Child,
    /// The client keeps working until this pipe is closed.
    input: Option<ChildStdin>,
    /// The time at which the process was paused, or `None` if it is running.
    paused_at: Option<Duration>,
}

/// Starts this executable as a child process with the subcommand `role`, and writes `line` to its
/// standard input.
///
/// # Errors
///
/// Returns an error if the process cannot be started or exits immediately.
pub(crate) async fn start(role: &str, directory: &Path, line: &str) -> Result<(Child, ChildStdin)> {
    let mut command = Command::new(std::env::current_exe()?);
    // Only the coordinator should receive Ctrl-C. It then stops its children.
    platform::apart(command.as_std_mut());
    let mut process = command
        .arg(role)
        .current_dir(directory)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut input = process.stdin.take().ok_or("the child's stdin is not piped")?;
    input.write_all(format!("{line}\n").as_bytes()).await?;
    Ok((process, input))
}

impl ClientProcess {
    /// Starts a client process.
    ///
    /// # Errors
    ///
    /// Returns an error if the process cannot be started.
    pub(crate) async fn spawn(config: &ClientConfig) -> Result<Self> {
        let directory = quorlock_testkit::scratch_folder()?;
        let (process, input) = start("client", &directory, &serde_json::to_string(config)?).await?;
        let name = config.name.clone();
        Ok(Self { name, process, input: Some(input), paused_at: None })
    }

    /// Pauses the process.
    pub(crate) fn pause(&mut self, now: Duration) -> Result<()> {
        self.paused_at.get_or_insert(now);
        self.signal(platform::freeze)
    }

    /// Resumes a paused process.
    pub(crate) fn resume(&mut self) -> Result<()> {
        self.paused_at = None;
        self.signal(platform::thaw)
    }

    /// Kills the process and returns the time at which it last ran. That is `now`, unless the
    /// process was paused.
    pub(crate) async fn kill(&mut self, now: Duration) -> Result<Duration> {
        self.process.kill().await?;
        Ok(self.paused_at.unwrap_or(now))
    }

    /// Makes the process exhaust its file descriptors for `length`.
    pub(crate) async fn exhaust_file_descriptors(&mut self, length: Duration) -> Result<()> {
        let input = self.input.as_mut().ok_or("the client is shutting down")?;
        Ok(input.write_all(format!("{}\n", length.as_millis()).as_bytes()).await?)
    }

    /// Returns the resident set size of the process in kilobytes, or `None` if `/proc` does not
    /// provide it.
    pub(crate) fn memory(&self) -> Option<u64> {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.process.id()?)).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        line.trim().strip_suffix(" kB")?.parse().ok()
    }

    /// Returns `true` if the process has exited.
    pub(crate) fn has_exited(&mut self) -> bool {
        !matches!(self.process.try_wait(), Ok(None))
    }

    /// Closes the client's standard input, and waits for it to finish its current operations and
    /// exit.
    ///
    /// # Errors
    ///
    /// Returns an error if the client fails or does not exit in time.
    pub(crate) async fn shut_down(&mut self) -> Result<ExitReport> {
        let Self { name, process, input, .. } = self;
        drop(input.take());
        let mut output = process.stdout.take().ok_or("the client's stdout is not piped")?;
        let ending = async {
            let mut stdout = String::new();
            output.read_to_string(&mut stdout).await?;
            Ok::<_, std::io::Error>((stdout, process.wait().await?))
        };
        let Ok(ended) = timeout(SHUTDOWN_TIMEOUT, ending).await else {
            return Err(format!("{name} did not exit within {SHUTDOWN_TIMEOUT:?}").into());
        };
        let (stdout, status) = ended?;
        let exit_report = stdout.lines().last().filter(|_| status.success());
        let exit_report = exit_report.ok_or_else(|| format!("{name} failed ({status})"))?;
        Ok(serde_json::from_str(exit_report)?)
    }

    fn signal(&self, send: fn(u32) -> std::io::Result<()>) -> Result<()> {
        // The process may have exited already. The final shutdown detects and reports that.
        Ok(self.process.id().map_or(Ok(()), send)?)
    }
}
