//! Runs seeds in parallel, and detects simulations that panic or get stuck.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{IsTerminal as _, stderr};
use std::ops::ControlFlow;
use std::panic::{self, AssertUnwindSafe};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{process, thread};

use quorlock_testkit::history::History;
use quorlock_testkit::simulation::{self, Census, Finding, Outcome, Plan};
use sha1_smol::Sha1;

use super::options::{Options, replay_command};

/// How often progress is printed on a terminal, where each update overwrites the previous one.
const TERMINAL_INTERVAL: Duration = Duration::from_millis(250);
/// How often progress is printed when stderr is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Runs all seeds, or stops early if `take` breaks.
///
/// `take` receives each seed's index in the range and its verdict. It is called in seed order, so
/// the report does not depend on the number of jobs.
pub(crate) fn run(
    options: &Options,
    watchdog: &Watchdog,
    take: impl FnMut(u64, Verdict) -> ControlFlow<()>,
) {
    let (next, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let (sender, verdicts) = mpsc::channel();
    thread::scope(|scope| {
        for job in 0..options.jobs() {
            let (next, stop, sender) = (&next, &stop, sender.clone());
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let Some(seed) = options.seeds.get(index) else { return };
                    let outcome = watchdog.run(job, &options.plan(seed));
                    if sender.send((index, Verdict::of(outcome))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        in_order(&verdicts, options.seeds.count(), take);
        stop.store(true, Ordering::Relaxed);
    });
}

fn in_order(
    verdicts: &Receiver<(u64, Verdict)>,
    count: u64,
    mut take: impl FnMut(u64, Verdict) -> ControlFlow<()>,
) {
    let mut progress = Progress::begin(count);
    let (mut early, mut next) = (BTreeMap::new(), 0);
    loop {
        match verdicts.recv_timeout(progress.every) {
            Ok((index, verdict)) => drop(early.insert(index, verdict)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        while let Some(verdict) = early.remove(&next) {
            progress.failed += u64::from(!verdict.findings.is_empty());
            if take(next, verdict).is_break() {
                return progress.end();
            }
            next += 1;
        }
        progress.print(next);
    }
    progress.end();
}

struct Progress {
    begun: Instant,
    printed: Instant,
    every: Duration,
    on_terminal: bool,
    count: u64,
    failed: u64,
}

impl Progress {
    fn begin(count: u64) -> Self {
        let on_terminal = stderr().is_terminal();
        let every = if on_terminal { TERMINAL_INTERVAL } else { LOG_INTERVAL };
        let now = Instant::now();
        Self { begun: now, printed: now, every, on_terminal, count, failed: 0 }
    }

    fn print(&mut self, done: u64) {
        if self.printed.elapsed() < self.every {
            return;
        }
        self.printed = Instant::now();
        let rate = done as f64 / self.begun.elapsed().as_secs_f64();
        let (count, failed) = (self.count, self.failed);
        let line = format!("{done} of {count} seeds, {failed} failed, {rate:.0} seeds/s");
        if self.on_terminal {
            eprint!("\r{line}\x1b[K");
        } else {
            eprintln!("{line}");
        }
    }

    fn end(&self) {
        if self.on_terminal {
            eprint!("\r\x1b[K");
        }
    }
}

/// The result of one seed.
#[derive(Debug)]
pub(crate) struct Verdict {
    pub(crate) findings: Vec<Finding>,
    pub(crate) beyond: usize,
    pub(crate) census: Census,
    /// A hash of the history, the findings and the notes.
    pub(crate) digest: [u8; 20],
}

impl Verdict {
    pub(crate) fn of(outcome: Outcome) -> Self {
        let mut sha1 = Sha1::new();
        sha1.update(&lines(&outcome.history));
        for line in findings_and_notes(&outcome) {
            sha1.update(format!("{line}\n").as_bytes());
        }
        let Outcome { findings, beyond, census, .. } = outcome;
        Self { findings, beyond, census, digest: sha1.digest().bytes() }
    }
}

fn lines(history: &History) -> Vec<u8> {
    let mut lines = Vec::new();
    history.write_lines(&mut lines).expect("no simulation runs for 584 years");
    lines
}

/// Returns the findings and notes of a run as lines of text.
fn findings_and_notes(outcome: &Outcome) -> impl Iterator<Item = String> {
    let findings = outcome.findings.iter().map(ToString::to_string);
    findings.chain(outcome.notes.iter().map(|note| format!("{:?} {}", note.at, note.text)))
}

/// Returns a finding that shows the first difference between two runs of the same plan, if any.
fn difference(first: &Outcome, second: &Outcome) -> Option<Finding> {
    let all = |outcome: &Outcome| -> Vec<String> {
        let history = String::from_utf8_lossy(&lines(&outcome.history)).into_owned();
        history.lines().map(str::to_owned).chain(findings_and_notes(outcome)).collect()
    };
    let (first, second) = (all(first), all(second));
    let line = (0..first.len().max(second.len())).find(|n| first.get(*n) != second.get(*n))?;
    let text =
        |lines: &[String]| lines.get(line).cloned().unwrap_or_else(|| "(no line)".to_owned());
    let (number, first, second) = (line + 1, text(&first), text(&second));
    let text = format!("two runs differ at line {number}: first {first}, then {second}");
    Some(Finding::new("nondeterministic", text))
}

const EXIT_STUCK: i32 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

thread_local! {
    /// The panic messages on this thread. This is `Some` while the thread runs a simulation.
    static MESSAGES: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// Tracks the running simulations, with one slot per job.
///
/// If a simulation exceeds the real-time limit, the watchdog prints its seed and exits the process.
#[derive(Debug)]
pub(crate) struct Watchdog {
    slots: Vec<Mutex<Option<(Instant, Plan)>>>,
    timeout: Duration,
    twice: bool,
    episodes: bool,
    /// The only kind of finding to report, if there is one.
    finding: Option<String>,
}

impl Watchdog {
    /// Creates a watchdog with one slot per job, plus one for replaying seeds at the end.
    pub(crate) fn new(options: &Options) -> Self {
        let slots = (0..=options.jobs()).map(|_| Mutex::default()).collect();
        Self {
            slots,
            timeout: options.patience(),
            twice: options.twice,
            episodes: options.episodes,
            finding: options.finding.clone(),
        }
    }

    /// Runs a simulation. With `--twice`, runs it again and adds a finding if the two runs differ.
    pub(crate) fn run(&self, slot: usize, plan: &Plan) -> Outcome {
        let mut outcome = self.run_once(slot, plan);
        if self.twice {
            let again = self.run_once(slot, plan);
            outcome.findings.extend(difference(&outcome, &again));
        }
        if let Some(kind) = &self.finding {
            outcome.findings.retain(|finding| finding.kind == kind);
        }
        outcome
    }

    /// Runs a simulation and converts its panics to findings.
    fn run_once(&self, slot: usize, plan: &Plan) -> Outcome {
        *lock(&self.slots[slot]) = Some((Instant::now(), plan.clone()));
        MESSAGES.set(Some(Vec::new()));
        let run = if self.episodes { simulation::run_episodes } else { simulation::run };
        let result = panic::catch_unwind(AssertUnwindSafe(|| run(plan)));
        let messages = MESSAGES.take().unwrap_or_default();
        *lock(&self.slots[slot]) = None;
        match result {
            Ok(mut outcome) => {
                outcome.findings.iter_mut().for_each(|finding| add_location(finding, &messages));
                // Include panics in tasks that were never joined.
                for panic in messages.iter().map(|message| Finding::panic(message)) {
                    if !outcome.findings.contains(&panic) {
                        outcome.findings.push(panic);
                    }
                }
                outcome
            }
            Err(_) => {
                let message = messages.into_iter().next_back().unwrap_or_default();
                Outcome { findings: vec![Finding::panic(&message)], ..Outcome::default() }
            }
        }
    }

    /// Polls the slots forever, and exits the process if a simulation is stuck.
    pub(crate) fn monitor(&self) -> ! {
        loop {
            thread::sleep(POLL_INTERVAL);
            for slot in &self.slots {
                if let Some((since, plan)) = &*lock(slot)
                    && since.elapsed() >= self.timeout
                {
                    let (seed, timeout) = (plan.seed, self.timeout);
                    eprintln!("seed {seed} did not finish within {timeout:?} of real time:");
                    eprintln!("    {}", replay_command(plan));
                    process::exit(EXIT_STUCK);
                }
            }
        }
    }
}

/// Installs a panic hook that captures panics inside simulations, and only prints them if `verbose`
/// is set. Other panics are printed as usual.
pub(crate) fn capture_panics(verbose: bool) {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        let kept = MESSAGES.with_borrow_mut(|messages| match messages {
            Some(messages) => {
                messages.push(info.to_string().replace('\n', " "));
                true
            }
            None => false,
        });
        if verbose || !kept {
            print(info);
        }
    }));
}

/// Adds the source location to a panic finding. Only the messages captured by the panic hook
/// include the location.
fn add_location(finding: &mut Finding, messages: &[String]) {
    let Some(message) = finding.text.strip_prefix("panic: ") else { return };
    let message = message.replace('\n', " ");
    if let Some(whole) = messages.iter().find(|text| text.ends_with(&message)) {
        *finding = Finding::panic(whole);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
