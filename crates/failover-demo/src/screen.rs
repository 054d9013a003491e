//! What the person who watches sees while the script runs: on a terminal the live picture, and
//! afterwards the lines that a log has; else these lines at once, with one about the progress now
//! and then.

use std::{
    io::{self, IsTerminal, Write},
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{
    sync::Notify,
    task::JoinHandle,
    time::{MissedTickBehavior, interval},
};

use crate::{
    live::{Live, View},
    nodes::Conditions,
    options::Options,
    outcome::Outcome,
    record::Record,
};

/// How often a log gets a line about the progress.
const REPORT_EVERY: Duration = Duration::from_secs(2);

/// The terminal, or the log.
#[derive(Debug)]
pub(crate) struct Screen {
    is_picture: bool,
    live: Option<Live>,
    /// What is printed when the picture is gone.
    kept: String,
    reporter: Option<JoinHandle<()>>,
    quit: Arc<Notify>,
}

impl Screen {
    /// An empty screen.
    pub(crate) fn new(options: &Options) -> Self {
        let (live, kept, reporter, quit) = Default::default();
        Self { is_picture: shows_picture(options), live, kept, reporter, quit }
    }

    /// Begins to show the progress.
    pub(crate) fn watch(&mut self, view: View) {
        let (record, conditions) = (view.record.clone(), view.nodes.conditions().clone());
        if self.is_picture {
            match Live::start(view, Arc::clone(&self.quit)) {
                Ok(live) => return self.live = Some(live),
                Err(error) => self.say(&format!("no live picture: {error}")),
            }
        }
        self.reporter = Some(tokio::spawn(report(record, conditions)));
    }

    /// Shows that a step begins.
    pub(crate) fn begin(&mut self, title: String, expected: &'static str) {
        self.say(&format!("\n{title}\n  expected: {expected}"));
        if let Some(live) = &self.live {
            live.begin(title, expected);
        }
    }

    /// Shows how the step has ended.
    pub(crate) fn end(&mut self, outcome: &Outcome) {
        self.say(&format!("  seen:     {}\n  {}", outcome.text(), outcome.verdict()));
        if let Some(live) = &self.live {
            live.end(outcome);
        }
    }

    /// Prints lines that stay, at once or when the picture is gone.
    pub(crate) fn say(&mut self, text: &str) {
        match &self.live {
            Some(_) => self.kept.extend([text, "\n"]),
            None => print(text),
        }
    }

    /// Resolves when the person wants the next step.
    pub(crate) async fn wants_next(&self) {
        match &self.live {
            Some(live) => live.wants_next().await,
            None => std::future::pending().await,
        }
    }

    /// Is notified when the person ends the demo with a key.
    pub(crate) fn quit(&self) -> Arc<Notify> {
        Arc::clone(&self.quit)
    }

    /// Takes the picture away; the lines stay.
    pub(crate) fn clear(&mut self) {
        if let Some(reporter) = self.reporter.take() {
            reporter.abort();
        }
        if self.live.take().is_some() {
            print(self.kept.trim_end());
            self.kept.clear();
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Whether the live picture is to be shown.
pub(crate) fn shows_picture(options: &Options) -> bool {
    !options.headless && io::stdout().is_terminal() && io::stdin().is_terminal()
}

fn print(text: &str) {
    // A reader that has gone away is no reason to stop the demo half way.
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
        print(&format!(
            "  {elapsed:>5.1} s  {held:>6} acquisitions  nodes: {}",
            conditions.join(" ")
        ));
    }
}
