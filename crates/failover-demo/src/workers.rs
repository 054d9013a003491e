//! The worker processes, which take turns with one lock: how the demo starts, hears and ends them,
//! and what each does.

use std::{
    io::{self, BufRead, Read, Write},
    path::PathBuf,
    process::Stdio,
    time::Duration,
};

use quorlock_testkit::{
    HostClock,
    history::{Event, Recorder},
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
    client::{Client, Held, Log},
    ledger::LedgerWriter,
    nodes::{Access, LOOK_EVERY},
    record::Record,
};

/// How long all workers may take to begin, or to end.
const WITHIN: Duration = Duration::from_secs(10);

/// All worker processes. They end when this is dropped, and when this process ends.
#[derive(Debug, Default)]
pub(crate) struct Workers(Vec<Worker>);

#[derive(Debug)]
struct Worker {
    name: String,
    process: Child,
    /// As long as this is open, the worker works.
    input: ChildStdin,
    listener: JoinHandle<()>,
}

impl Workers {
    /// Starts that many workers and waits until each of them has asked for the lock.
    ///
    /// # Errors
    ///
    /// A process does not start, or does not begin to work.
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
        let until = Instant::now() + WITHIN;
        while record.statuses().len() < count {
            if Instant::now() > until {
                return Err(format!("the workers did not begin within {WITHIN:?}").into());
            }
            sleep(LOOK_EVERY).await;
        }
        Ok(workers)
    }

    /// Their names.
    pub(crate) fn names(&self) -> Vec<String> {
        self.0.iter().map(|worker| worker.name.clone()).collect()
    }

    /// Their names and their processes, as long as these run.
    pub(crate) fn processes(&self) -> Vec<(String, u32)> {
        let process = |worker: &Worker| Some((worker.name.clone(), worker.process.id()?));
        self.0.iter().filter_map(process).collect()
    }

    /// Lets them give back what they hold and end. None is left.
    ///
    /// # Errors
    ///
    /// One has failed, or did not end in time and was killed.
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
        // Ctrl-C is for the demo: workers end when it says so.
        apart(command.as_std_mut());
        let mut process = command
            .arg("worker")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let (mut input, output) =
            process.stdin.take().zip(process.stdout.take()).expect("both are piped");
        let assignment = Assignment { name: name.clone(), ..work.clone() };
        input.write_all(format!("{}\n", serde_json::to_string(&assignment)?).as_bytes()).await?;
        let listener = tokio::spawn(listen(name.clone(), output, clock, record.clone()));
        Ok(Self { name, process, input, listener })
    }

    async fn stop(mut self) -> Result<()> {
        drop(self.input);
        let name = self.name;
        let Ok(status) = timeout(WITHIN, self.process.wait()).await else {
            self.process.kill().await?;
            return Err(format!("{name} did not end within {WITHIN:?} and was killed").into());
        };
        self.listener.await?;
        let status = status?;
        if status.success() { Ok(()) } else { Err(format!("{name} ended with {status}").into()) }
    }
}

/// Records what a worker says, and at last its end.
async fn listen(name: String, output: ChildStdout, clock: HostClock, record: Record) {
    let mut lines = BufReader::new(output).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        match Event::from_line(&line) {
            Ok(event) => record.push(event),
            Err(error) => eprintln!("failover-demo: {name} said {line:?}: {error}"),
        }
    }
    record.push(Recorder::new(name).died(clock.now()));
}

/// How long a worker waits for the lock before it asks anew.
const WAIT_FOR: Duration = Duration::from_secs(1);
/// How long a worker stays inside, in milliseconds.
const INSIDE_MS: std::ops::Range<u64> = 2..30;
/// How long it stays away afterwards, in milliseconds.
const AWAY_MS: std::ops::Range<u64> = 1..10;
/// How long the last releases may take.
const CLOSE_WITHIN: Duration = Duration::from_secs(1);

/// What a worker is told, as one line on its standard input: URLs may have passwords, and arguments
/// are public.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Assignment {
    /// The worker's name, unique in its demo.
    pub(crate) name: String,
    /// What to lock.
    pub(crate) resource: String,
    /// The file to append to while holding the lock.
    pub(crate) ledger: PathBuf,
    /// The nodes.
    pub(crate) access: Access,
}

/// Takes the lock, goes into the ledger, comes out, gives the lock back, again and again, until the
/// standard input ends: so nothing is left when the demo is killed.
///
/// # Errors
///
/// No assignment, or the ledger cannot be written.
pub(crate) async fn work() -> Result<()> {
    let mut line = String::new();
    io::stdin().lock().read_line(&mut line)?;
    let Assignment { name, resource, ledger, access } = serde_json::from_str(&line)?;
    let mut ended = end_of_input();
    let (redlock, clock) = (access.handle(&name)?, HostClock::new()?);
    let mut client = Client::new(&name, redlock.clone(), clock, Lines);
    let mut ledger = LedgerWriter::new(&ledger, &name)?;
    loop {
        let taken = tokio::select! {
            biased;
            _ = ended.changed() => break,
            taken = client.lock(&resource, WAIT_FOR) => taken,
        };
        if let Ok(mut held) = taken {
            visit(&mut held, &mut ledger, &clock).await?;
            // A release that failed is the history's business: its begin is noted, the keys expire.
            held.release().await.ok();
        }
        let away = Duration::from_millis(rand::rng().random_range(AWAY_MS));
        tokio::select! {
            biased;
            _ = ended.changed() => break,
            () = sleep(away) => {}
        }
    }
    // What does not get through in time expires; the demo looks for what is left.
    redlock.close(CLOSE_WITHIN).await.ok();
    Ok(())
}

/// Stays inside for a moment, or until the lock is lost.
async fn visit(
    held: &mut Held<'_, Lines>,
    ledger: &mut LedgerWriter,
    clock: &HostClock,
) -> Result<()> {
    if !held.is_valid() {
        return Ok(());
    }
    let attempt = held.attempt();
    ledger.enter(attempt, clock.now())?;
    let inside = Duration::from_millis(rand::rng().random_range(INSIDE_MS));
    tokio::select! {
        biased;
        _ = held.lost() => {}
        () = sleep(inside) => {}
    }
    Ok(ledger.exit(attempt, clock.now())?)
}

/// Events as lines on the standard output.
#[derive(Debug)]
struct Lines;

impl Log for Lines {
    fn note(&mut self, event: Event) {
        let line = event.to_line().expect("the machine has not been up for 584 years");
        // A demo that is gone reads no more: the end of the input says so too.
        writeln!(io::stdout(), "{line}").ok();
    }
}

/// Something that changes when the standard input has ended.
fn end_of_input() -> watch::Receiver<()> {
    let (sender, receiver) = watch::channel(());
    // A thread of its own: a runtime waits for its blocking reads when it ends, and this one may
    // never return.
    std::thread::spawn(move || {
        let sender = sender;
        io::copy(&mut io::stdin().lock().by_ref(), &mut io::sink()).ok();
        drop(sender);
    });
    receiver
}
