//! Shows the demo's progress, either as a live dashboard or as log lines.
//!
//! With the dashboard, log lines are held back until it closes. Otherwise, they are printed
//! immediately, along with periodic progress lines.

use std::{
    io::{self, IsTerminal, Write},
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{
    sync::Notify,
    task::{JoinHandle, spawn_blocking},
    time::{MissedTickBehavior, interval},
};

use crate::{
    live::{Live, View},
    nodes::Conditions,
    options::Options,
    outcome::Outcome,
    record::Record,
};

/// The interval between progress lines.
const REPORT_EVERY: Duration = Duration::from_secs(2);

/// The demo's output while the script runs.
#[derive(Debug)]
pub(crate) struct Screen {
    is_dashboard: bool,
    live: Option<Live>,
    /// The lines to print after the dashboard closes.
    deferred: String,
    reporter: Option<JoinHandle<()>>,
    quit: Arc<Notify>,
}

impl Screen {
    /// Creates a screen that shows nothing yet.
    pub(crate) fn new(options: &Options) -> Self {
        let (live, deferred, reporter, quit) = Default::default();
        Self { is_dashboard: shows_dashboard(options), live, deferred, reporter, quit }
    }

    /// Starts the dashboard or the progress lines.
    pub(crate) fn watch(&mut self, view: View) {
        let (record, conditions) = (view.record.clone(), view.nodes.conditions().clone());
        if self.is_dashboard {
            match Live::start(view, Arc::clone(&self.quit)) {
                Ok(live) => return self.live = Some(live),
                Err(error) => self.print_line(&format!("cannot show the live dashboard: {error}")),
            }
        }
        self.reporter = Some(tokio::spawn(report(record, conditions)));
    }

    /// Announces the start of a step.
    pub(crate) fn begin(&mut self, title: String, expected: &'static str) {
        self.print_line(&format!("\n{title}\n  expected: {expected}"));
        if let Some(live) = &self.live {
            live.begin(title, expected);
        }
    }

    /// Shows the outcome of a step.
    pub(crate) fn end(&mut self, outcome: &Outcome) {
        self.print_line(&format!("  observed: {}\n  {}", outcome.text(), outcome.verdict()));
        if let Some(live) = &self.live {
            live.end(outcome);
        }
    }

    /// Prints log lines, or holds them back while the dashboard is open.
    pub(crate) fn print_line(&mut self, text: &str) {
        match &self.live {
            Some(_) => self.deferred.extend([text, "\n"]),
            None => print(text),
        }
    }

    /// Waits until the user skips to the next step. Never completes without the dashboard.
    pub(crate) async fn skip_requested(&self) {
        match &self.live {
            Some(live) => live.skip_requested().await,
            None => std::future::pending().await,
        }
    }

    /// Returns a `Notify` that is signaled when the user presses a quit key.
    pub(crate) fn quit(&self) -> Arc<Notify> {
        Arc::clone(&self.quit)
    }

    /// Stops showing progress, and prints any lines that were held back.
    pub(crate) fn clear(&mut self) {
        if let Some(reporter) = self.reporter.take() {
            reporter.abort();
        }
        if self.live.take().is_some() {
            print(self.deferred.trim_end());
            self.deferred.clear();
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Returns whether to show the live dashboard.
pub(crate) fn shows_dashboard(options: &Options) -> bool {
    !options.headless && io::stdout().is_terminal() && io::stdin().is_terminal()
}

fn print(text: &str) {
    // A closed pipe should not abort the demo.
    writeln!(io::stdout(), "{text}").ok();
}

async fn report(record: Record, conditions: Conditions) {
    let started = Instant::now();
    let mut ticks = interval(REPORT_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks.tick().await;
    loop {
        ticks.tick().await;
        let conditions: Vec<String> = conditions.get().iter().map(ToString::to_string).collect();
        let (elapsed, held) = (started.elapsed().as_secs_f64(), record.acquisitions());
        let line =
            format!("  {elapsed:>5.1} s  {held:>6} acquisitions  nodes: {}", conditions.join(" "));
        // A stopped terminal or a full pipe must not block the threads that renew locks.
        spawn_blocking(move || print(&line)).await.ok();
    }
}
