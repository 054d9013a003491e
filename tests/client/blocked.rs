//! The `blocked` mode, which holds a lock while nothing drives its runtime.
//!
//! Its logger needs standard output, which the blocked thread keeps locked.

use std::error::Error;
use std::io::{self, Read, Write, stdout};
use std::process::exit;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{fs, thread};

use fork::Fork;
use log::{LevelFilter, Log, Metadata, Record};
use quorlock::{Event, Observer};
use tokio::runtime::Builder;

use crate::console::{Console, say};
use crate::forked::exit_if_hung;
use crate::hold::release;
use crate::options::Options;

/// The name of the watchdog's thread.
const WATCHDOG: &str = "quorlock-watch";

static WATCHDOG_LINES: AtomicUsize = AtomicUsize::new(0);
static RENEWALS: AtomicUsize = AtomicUsize::new(0);

/// The application's logger and observer.
struct Application;

impl Log for Application {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, _: &Record<'_>) {
        if thread::current().name() == Some(WATCHDOG) {
            WATCHDOG_LINES.fetch_add(1, Ordering::Relaxed);
            drop(stdout().lock());
        }
    }

    fn flush(&self) {}
}

impl Observer for Application {
    fn observe(&self, event: &Event) {
        RENEWALS.fetch_add(matches!(event, Event::Extended { .. }).into(), Ordering::Relaxed);
    }
}

pub(crate) fn run(options: &Options, console: &mut Console) {
    // The main thread already has a runtime.
    thread::scope(|scope| {
        scope
            .spawn(|| serve(options, console).unwrap_or_else(|it| say(format_args!("error {it}"))));
    });
}

fn serve(options: &Options, console: &mut Console) -> Result<(), Box<dyn Error>> {
    log::set_logger(&Application).map_err(|error| error.to_string())?;
    log::set_max_level(LevelFilter::Debug);
    let _output = stdout().lock();
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let redlock = options.builder().observer(Application).build()?;
    let guard = runtime.block_on(redlock.lock(options.resource.as_str()).into_future())?;
    say("acquired");
    while let Some(line) = console.blocking_next().filter(|line| line != "release") {
        if !fork_while_the_watchdog_sleeps()? {
            continue;
        }
        exit_if_hung();
        if line == "fork and drive" {
            runtime.block_on(tokio::task::yield_now());
        } else {
            drop((guard, redlock, runtime));
        }
        say(format_args!("child saw {} renewals", RENEWALS.load(Ordering::Relaxed)));
        exit(0);
    }
    runtime.block_on(release(guard));
    say(format_args!("the watchdog logged {} lines", WATCHDOG_LINES.load(Ordering::Relaxed)));
    Ok(())
}

/// Returns `true` in a forked child, and `false` in the parent once that child has exited.
///
/// A running watchdog can hold one of tokio's mutexes, which then stays locked in the child. That is the
/// documented case in which a child hangs, so such a child is discarded before it uses the runtime.
fn fork_while_the_watchdog_sleeps() -> io::Result<bool> {
    loop {
        let (mut verdict, mut sender) = io::pipe()?;
        let before = watchdog_status();
        let Fork::Parent(child) = fork::fork()? else {
            drop(sender);
            if verdict.read_exact(&mut [0]).is_err() {
                exit(0);
            }
            return Ok(true);
        };
        let has_slept =
            before == watchdog_status() && !before.iter().any(|it| it.contains("running"));
        if has_slept {
            sender.write_all(&[0])?;
        }
        drop(sender);
        fork::waitpid(child)?;
        if has_slept {
            return Ok(false);
        }
    }
}

/// Returns the state of the watchdog's thread and its numbers of context switches, if the system reports them.
fn watchdog_status() -> Vec<String> {
    let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let mut statuses = threads.filter_map(|it| fs::read_to_string(it.path().join("status")).ok());
    let status = statuses.find(|it| it.contains(WATCHDOG)).unwrap_or_default();
    let lines =
        status.lines().filter(|it| it.starts_with("State:") || it.contains("ctxt_switches"));
    lines.map(str::to_owned).collect()
}
