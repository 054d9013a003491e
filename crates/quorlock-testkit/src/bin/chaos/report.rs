//! Performs the checks at the end of a run and reports the results.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use quorlock::Redlock;
use quorlock_testkit::checker::{Checker, Residue, Violation};
use quorlock_testkit::history::{Action, History};
use quorlock_testkit::picture::{Found, Picture};
use tokio::time::sleep;

use crate::progress::ProgressSummary;
use crate::store::{Store, StoreReport};
use crate::testbed::{Record, Testbed};
use crate::{
    HANDOVER_RESOURCE, LEADER_RESOURCE, LONGEST_MIN_HOLD, MAX_TTL, MIN_HOLD_RESOURCE, RESOURCES,
    Result, TURNS_RESOURCE, client,
};

/// Extra time allowed for a key to expire, to account for clock differences and slow nodes.
const SLACK: Duration = Duration::from_secs(1);
/// The timeout for acquiring a free lock, or closing a client, when all nodes are healthy.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(5);
/// The prefix of the library's auxiliary keys. These may outlive a lock: fencing counters, for
/// example, are kept for a day.
const AUXILIARY_KEY_PREFIX: &str = "quorlock:";

/// A documented exception that the checks allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Exemption {
    /// Restarted nodes lose their fencing counters, so the tokens of concurrent acquisitions are
    /// not guaranteed to be ordered.
    ConcurrentTokens,
    MinimumHold,
    TransferredLease,
    PausedNotice,
}

impl Exemption {
    const ALL: [Self; 4] =
        [Self::ConcurrentTokens, Self::MinimumHold, Self::TransferredLease, Self::PausedNotice];

    fn name(self) -> &'static str {
        match self {
            Self::ConcurrentTokens => "G2: concurrent tokens out of order",
            Self::MinimumHold => "G4: key kept by hold_at_least",
            Self::TransferredLease => "G4: key of a transferred lease",
            Self::PausedNotice => "G5: late notice in a paused process",
        }
    }
}

/// How often each exemption was used.
#[derive(Debug, Default)]
pub(crate) struct Exemptions(BTreeMap<Exemption, u64>);

impl Exemptions {
    fn count(&mut self, exemption: Exemption) {
        *self.0.entry(exemption).or_default() += 1;
    }

    fn print(&self) {
        println!("\n{:<38}{:>10}", "exemption", "count");
        for exemption in Exemption::ALL {
            let times = self.0.get(&exemption).copied().unwrap_or_default();
            println!("{:<38}{times:>10}", exemption.name());
        }
    }
}

/// Lets the clients run without faults for a while and shuts them down. Then checks for leftover
/// keys and for locks that cannot be acquired.
///
/// # Errors
///
/// Returns an error if a node does not reply.
pub(crate) async fn settle(testbed: &Testbed, exemptions: &mut Exemptions) -> Result<()> {
    // Wait for all quarantines to end, including one that a client only notices as another one
    // ends.
    sleep(MAX_TTL * 2 + SLACK).await;
    let client_ids = shut_down_clients(testbed).await;
    // Search the whole value, because the value of a read lock lists all of its readers.
    let belongs_to_closed_client = |value: &str| client_ids.iter().any(|id| value.contains(id));
    for leftover in keys(testbed).await? {
        if !belongs_to_closed_client(&leftover.value) {
            continue;
        }
        if let Some(exemption) = leftover.exemption() {
            exemptions.count(exemption);
        } else {
            let residue = Violation::Residue(leftover.residue);
            testbed.record_violation(format!("{residue} after its client closed"));
        }
    }
    sleep(MAX_TTL + SLACK).await;
    for leftover in keys(testbed).await? {
        testbed.record_violation(format!("{} after one TTL", Violation::Residue(leftover.residue)));
    }
    lock_everything(testbed).await
}

/// Shuts down all clients and returns their IDs, which are the prefixes of their lock values.
async fn shut_down_clients(testbed: &Testbed) -> Vec<String> {
    let ending = testbed
        .slots
        .iter()
        .map(async |slot| (slot.name(), slot.child.lock().await.shut_down().await));
    let mut ids = Vec::new();
    for (name, ended) in join_all(ending).await {
        match ended {
            Ok(exit_report) => {
                let undrained = exit_report.undrained.into_iter();
                undrained.for_each(|error| {
                    testbed.record_violation(format!("{name} failed to close: {error}"))
                });
                ids.push(exit_report.id);
            }
            Err(error) => testbed.record_violation(error.to_string()),
        }
    }
    ids
}

/// A lock key that still exists on a node.
struct LeftoverKey {
    residue: Residue,
    value: String,
    /// The key's remaining TTL, or `Duration::MAX` if it has none.
    left: Duration,
}

impl LeftoverKey {
    /// Returns the exemption that allows the key to remain after its client has closed.
    fn exemption(&self) -> Option<Exemption> {
        match self.residue.key.as_str() {
            MIN_HOLD_RESOURCE if self.left <= LONGEST_MIN_HOLD => Some(Exemption::MinimumHold),
            HANDOVER_RESOURCE => Some(Exemption::TransferredLease),
            _ => None,
        }
    }
}

async fn keys(testbed: &Testbed) -> Result<Vec<LeftoverKey>> {
    let mut leftover = Vec::new();
    for node in testbed.cluster.nodes() {
        for key in node.keys().await? {
            if key.starts_with(AUXILIARY_KEY_PREFIX) {
                continue;
            }
            let left: i64 = redis::from_redis_value(node.command(&["PTTL", &key]).await?)?;
            let left = u64::try_from(left).map_or(Duration::MAX, Duration::from_millis);
            // The key may have expired since it was listed.
            if let Some(value) = node.get(&key).await? {
                let residue = Residue { node: node.name(), key };
                leftover.push(LeftoverKey { residue, value, left });
            }
        }
    }
    Ok(leftover)
}

/// Checks that a new client can acquire every lock.
async fn lock_everything(testbed: &Testbed) -> Result<()> {
    let urls = testbed.cluster.nodes().iter().map(|node| node.client_url());
    let builder = Redlock::builder(urls).node_names(testbed.node_names());
    let redlock = builder.ttl(MAX_TTL).max_ttl(MAX_TTL).build()?;
    let others = [MIN_HOLD_RESOURCE, HANDOVER_RESOURCE, LEADER_RESOURCE, TURNS_RESOURCE];
    for name in RESOURCES.iter().chain(&others) {
        if let Err(error) = redlock.lock(*name).wait_for(HEALTHY_TIMEOUT).await {
            testbed
                .record_violation(format!("failed to lock {name} after all faults ended: {error}"));
        }
    }
    if let Err(error) = redlock.close(HEALTHY_TIMEOUT).await {
        testbed.record_violation(format!("the final client failed to close: {error}"));
    }
    Ok(())
}

/// The merged history of a run and the results of checking it.
#[derive(Debug)]
pub(crate) struct Verdict {
    pub(crate) history: History,
    pub(crate) found: Vec<Found>,
    pub(crate) store: StoreReport,
}

/// Checks the merged history of all clients, and adds the violations that the store detected.
///
/// # Errors
///
/// Returns an error if the store is unreachable or a journal cannot be read.
pub(crate) async fn judge(
    testbed: &Testbed,
    store: &Store,
    exemptions: &mut Exemptions,
) -> Result<Verdict> {
    let mut history = History::new();
    let record = std::mem::take(&mut *testbed.record());
    for file in &record.journals {
        client::read(file, &mut history)?;
    }
    history.extend(record.events.iter().cloned());
    let mut found = record.found.clone();
    *testbed.record() = record;
    for violation in Checker::new().check(&history) {
        if violation.is_order_of_one_time() {
            exemptions.count(Exemption::ConcurrentTokens);
        } else {
            found.push(Found { text: violation.to_string(), moments: violation.moments() });
        }
    }
    for event in history.events() {
        if matches!(event.action, Action::Lost { lag, .. } if !lag.is_zero()) {
            exemptions.count(Exemption::PausedNotice);
        }
    }
    let mut store = store.judge().await?;
    found.append(&mut store.found);
    Ok(Verdict { history, found, store })
}

/// The maximum ratio of a client's mean memory use in the last quarter of a run to that in the
/// first quarter.
const MAX_GROWTH: f64 = 1.10;
/// The minimum run length for the memory check. In shorter runs, normal growth during warm-up would
/// look like a leak.
const MIN_RUN_LENGTH: Duration = Duration::from_mins(10);

/// The mean memory use, in kilobytes, of the first client at the start and end of a run. That
/// client is never killed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct MemoryGrowth {
    first: f64,
    last: f64,
    is_long_enough: bool,
}

impl MemoryGrowth {
    /// Averages the first and last quarters of `samples`, which must be evenly spaced. Returns
    /// `None` if there are fewer than four samples.
    pub(crate) fn of(samples: &[u64], length: Duration) -> Option<Self> {
        let quarter = samples.len() / 4;
        let mean = |part: &[u64]| part.iter().sum::<u64>() as f64 / part.len() as f64;
        (quarter > 0).then(|| Self {
            first: mean(&samples[..quarter]),
            last: mean(&samples[samples.len() - quarter..]),
            is_long_enough: length >= MIN_RUN_LENGTH,
        })
    }

    /// Returns `true` if the run was long enough to check and memory use grew beyond the limit.
    pub(crate) fn is_excessive(self) -> bool {
        self.is_long_enough && self.last > self.first * MAX_GROWTH
    }
}

impl fmt::Display for MemoryGrowth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { first, last, .. } = self;
        write!(
            f,
            "first client's memory: {first:.0} kB in the first quarter, {last:.0} kB in the last"
        )?;
        f.write_str(match (self.is_excessive(), self.is_long_enough) {
            (true, _) => " (EXCESSIVE GROWTH)",
            (false, true) => "",
            (false, false) => " (not checked in runs shorter than 10 minutes)",
        })
    }
}

/// The maximum number of violations to print.
const MAX_PRINTED: usize = 20;
/// The length of the final part of the run that the timeline always shows. The same length of
/// history is kept after each violation.
const TIMELINE_WINDOW: Duration = Duration::from_secs(20);
/// The length of history that is kept before each point of interest. It is longer than any lock is
/// held.
const TIMELINE_LEAD_IN: Duration = Duration::from_secs(30);

/// The results of a finished run.
#[derive(Debug)]
pub(crate) struct Report<'a> {
    /// The command that repeats the run.
    pub(crate) command: String,
    /// The time at which the faults ended.
    pub(crate) ended: Duration,
    pub(crate) record: &'a Record,
    pub(crate) verdict: &'a Verdict,
    pub(crate) exemptions: &'a Exemptions,
    pub(crate) memory: Option<MemoryGrowth>,
    pub(crate) progress: ProgressSummary,
}

impl Report<'_> {
    /// Returns `true` if there were no violations and no excessive memory growth.
    pub(crate) fn is_clean(&self) -> bool {
        self.verdict.found.is_empty() && !self.memory.is_some_and(|memory| memory.is_excessive())
    }

    /// Prints the counts of faults, outcomes and exemptions, the memory use and the violations.
    pub(crate) fn print(&self) {
        println!("{:<24}{:>10}", "fault", "count");
        self.record.faults.iter().for_each(|(name, times)| println!("{name:<24}{times:>10}"));
        println!("\n{:<38}{:>10}", "outcome", "count");
        let counts = &self.verdict.store.counts;
        counts.iter().for_each(|(name, times)| println!("{name:<38}{times:>10}"));
        self.exemptions.print();
        println!("\n{}", self.progress);
        if let Some(memory) = self.memory {
            println!("{memory}");
        }
        println!("\nviolations: {}", self.verdict.found.len());
        for found in self.verdict.found.iter().take(MAX_PRINTED) {
            println!("    {}", found.text);
        }
        println!("rerun with: {}", self.command);
    }

    /// Writes the coordinator's events and the HTML timeline to `directory`, which already contains
    /// the clients' journals.
    ///
    /// # Errors
    ///
    /// Returns an error if a file cannot be written.
    pub(crate) fn write(&self, directory: &Path) -> Result<()> {
        let mut file = BufWriter::new(File::create(directory.join("run.jsonl"))?);
        self.record.events.iter().cloned().collect::<History>().write_lines(&mut file)?;
        file.flush()?;
        fs::write(directory.join("index.html"), self.page())?;
        Ok(())
    }

    fn page(&self) -> String {
        let part = self.ended.saturating_sub(TIMELINE_WINDOW)..=self.ended;
        let moments = self.verdict.found.iter().flat_map(|found| &found.moments);
        let moments: Vec<Duration> = moments.copied().chain([self.ended]).collect();
        // Hours of history would be too large for one page, so keep only the events near the parts
        // that are drawn.
        let is_drawn = |at: Duration| {
            let mut near = moments
                .iter()
                .map(|moment| moment.saturating_sub(TIMELINE_LEAD_IN)..=*moment + TIMELINE_WINDOW);
            near.any(|range| range.contains(&at))
        };
        let events = self.verdict.history.events().iter().filter(|event| is_drawn(event.inv));
        let history: History = events.cloned().collect();
        let picture = Picture {
            title: "Chaos test".to_owned(),
            about: self.command.clone(),
            workers: self.record.workers.clone(),
            nodes: (0..5).map(|node| format!("n{node}")).collect(),
            history: &history,
            notes: &self.record.notes,
            beside: None,
            chapters: Vec::new(),
            found: self.verdict.found.clone(),
            part: Some(("End of the fault phase".to_owned(), part)),
        };
        picture.page()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_over_ten_percent_fails_only_long_runs() {
        let is_excessive = |last, length| {
            let samples = [[1000; 5], [5000; 5], [1; 5], [last; 5]].concat();
            MemoryGrowth::of(&samples, length).unwrap().is_excessive()
        };
        assert!(!is_excessive(1100, MIN_RUN_LENGTH));
        assert!(is_excessive(1101, MIN_RUN_LENGTH));
        assert!(!is_excessive(9000, MIN_RUN_LENGTH / 2));
        assert_eq!(MemoryGrowth::of(&[1, 2, 3], MIN_RUN_LENGTH), None);
    }
}
