//! Writes the report as an HTML page with a timeline, or as an SVG file of the timeline alone.

use std::{
    fmt::Write as _,
    fs::{File, OpenOptions},
    io::Write as _,
    path::{Path, PathBuf},
    time::Duration,
};

use quorlock_testkit::{
    checker::holds,
    history::History,
    picture::{Beside, Chapter, LegendEntry, Mark, Note, Picture, Text, document},
};

use crate::{
    Result,
    comparison::{self, Comparison},
    demo::{LEDGER, Results},
    nodes::Fault,
    options::{TTL, is_svg},
    outcome::StepResult,
    report::{Report, StepSummary, Summary},
};

const TITLE: &str = "How a quorlock lock behaves when Redis nodes fail";

/// The report file. It is opened before the demo starts, so that a bad path fails immediately.
#[derive(Debug)]
pub(crate) struct Page {
    path: PathBuf,
    file: File,
}

impl Page {
    /// Opens or creates the file. Existing content is kept until the report is written.
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(path);
        let file = file.map_err(|error| format!("--report {}: {error}", path.display()))?;
        Ok(Self { path: path.to_owned(), file })
    }

    /// Writes the HTML page, or only the timeline if the file name ends in `.svg`.
    pub(crate) fn write(mut self, report: &Report, timeline: &Timeline) -> Result<()> {
        let text = if is_svg(&self.path) { timeline.svg() } else { html(report, timeline) };
        let written = self.truncate().and_then(|()| self.file.write_all(text.as_bytes()));
        written.map_err(|error| format!("--report {}: {error}", self.path.display()).into())
    }

    /// Truncates the file, unless it is a pipe or a device.
    fn truncate(&self) -> std::io::Result<()> {
        if self.file.metadata()?.is_file() { self.file.set_len(0) } else { Ok(()) }
    }
}

impl Drop for Page {
    /// Removes the file if it is still empty, as it is after an interrupted run.
    fn drop(&mut self) {
        if self.file.metadata().is_ok_and(|data| data.is_file() && data.len() == 0) {
            std::fs::remove_file(&self.path).ok();
        }
    }
}

fn html(report: &Report, timeline: &Timeline) -> String {
    let mut body = format!("<h1>{TITLE}</h1>");
    write_summary(&mut body, report);
    body.push_str(&timeline.picture().figure());
    let _ = write!(
        body,
        "<p>The workers compete for the lock <code>{LEDGER}</code>. Each of the other locks is used \
         in one step only.</p>"
    );
    if let Some(comparison::Summary { heading, seen, .. }) = &report.summary.compare {
        let _ = write!(body, "<h2>{heading}</h2><p>{}</p>", Text(seen));
    }
    body.push_str("<h2>Step by step</h2><ol class=\"steps\">");
    report.summary.steps.iter().for_each(|step| write_step(&mut body, step));
    body.push_str("</ol>");
    write_statistics(&mut body, &report.summary);
    document(TITLE, &body)
}

/// Writes the verdict and a summary of the run.
fn write_summary(body: &mut String, report: &Report) {
    let summary = &report.summary;
    let class = if report.passed() { "good" } else { "bad" };
    let _ = write!(body, "<p class=\"{class}\"><strong>{}</strong></p>", Text(report.conclusion()));
    let safety = match summary.violations {
        0 => "it never had two holders at the same time".to_owned(),
        count => format!("the checks found {count} safety violations"),
    };
    let _ = write!(
        body,
        "<p>Several worker processes compete for one lock while Redis nodes (backend: {}) are \
         frozen, killed and restarted. A client must acquire the lock on a majority of the nodes, \
         so the workers wait whenever no majority is available. In this run, the lock was \
         acquired {} times, and {safety}.</p>",
        Text(&summary.backend),
        summary.acquisitions
    );
    if !report.findings.is_empty() {
        body.push_str("<ul class=\"found\">");
        for finding in &report.findings {
            let _ = write!(body, "<li>{}</li>", Text(finding));
        }
        body.push_str("</ul>");
    }
}

fn write_step(body: &mut String, step: &StepSummary) {
    let (class, verdict) = match step.ok {
        Some(true) => ("good", "as expected"),
        Some(false) => ("bad", "not as expected"),
        None => ("quiet", "skipped"),
    };
    let _ = write!(
        body,
        "<li><strong>{}</strong>: <span class=\"{class}\">{verdict}</span>\
         <p><span class=\"quiet\">Expected:</span> {}</p><p><span class=\"quiet\">Observed:</span> {}</p></li>",
        Text(step.name),
        Text(step.expected),
        Text(&step.seen)
    );
}

fn write_statistics(body: &mut String, summary: &Summary) {
    body.push_str(
        "<h2>Statistics</h2><div class=\"wide\"><table><tr><th>step</th><th class=\"number\">acquisitions</th>\
         <th class=\"number\">longest time without a holder</th><th class=\"number\">uncontended acquisition, median / 99th percentile</th>\
         <th class=\"number\">handover to a waiting client, median / 99th percentile</th></tr>",
    );
    for step in &summary.steps {
        let StepSummary { name, turns, unavailable_ms, acquires, handovers, .. } = step;
        let _ = write!(
            body,
            "<tr><td>{}</td><td class=\"number\">{turns}</td><td class=\"number\">{unavailable_ms} ms</td>\
             <td class=\"number\">{acquires} ms</td><td class=\"number\">{handovers} ms</td></tr>",
            Text(name),
        );
    }
    let in_steps = summary.steps.iter().map(|step| step.turns).sum();
    let between = summary.acquisitions.saturating_sub(in_steps);
    let _ = write!(
        body,
        "<tr><td>before the first step and between steps</td><td class=\"number\">{between}</td></tr></table></div>"
    );
}

/// The data that the timeline shows. Times are relative to the start of the first step.
#[derive(Debug)]
pub(crate) struct Timeline {
    history: History,
    notes: Vec<Note>,
    workers: Vec<String>,
    nodes: Vec<String>,
    chapters: Vec<Chapter>,
    beside: Option<Beside>,
    /// The time until both the script and the comparison had finished.
    length: Duration,
}

impl Timeline {
    /// Builds the timeline from the results of a run.
    pub(crate) fn new(
        played: &[StepResult],
        results: &Results,
        comparison: Option<&Comparison>,
    ) -> Self {
        let begin = played.first().map_or(Duration::ZERO, |step| step.span.0);
        let end = played.last().map_or_else(|| results.history.end(), |step| step.span.1);
        // Events that finished before the first step would pile up at the left edge.
        let events = results.history.events().iter();
        let events = events.filter(|event| event.ret.is_none_or(|ret| ret > begin));
        let compared = comparison.filter(|comparison| comparison.summary.skipped.is_none());
        let events =
            events.chain(compared.iter().flat_map(|comparison| comparison.history.events()));
        let notes = compared.iter().flat_map(|comparison| comparison.notes.iter().cloned());
        let notes = results.faults.iter().map(|fault| note(fault, end)).chain(notes);
        let chapter = |step: &StepResult| {
            let (from, until) = step.span;
            Chapter { span: from - begin..=until - begin, title: step.name.to_owned() }
        };
        Self {
            history: events.map(|event| event.clone().since(begin)).collect(),
            notes: notes.map(|note| Note { at: note.at.saturating_sub(begin), ..note }).collect(),
            workers: clients(&results.history),
            nodes: results.nodes.clone(),
            chapters: played.iter().map(chapter).collect(),
            beside: compared.and_then(|comparison| comparison.lanes.clone()),
            length: compared.map_or(end, |it| it.history.end().max(end)).saturating_sub(begin),
        }
    }

    /// Returns an SVG file that shows only the faults and who held the workers' lock.
    fn svg(&self) -> String {
        // A step's client that holds another lock would look like a second holder.
        let mut others = holds(&self.history);
        others.retain(|hold| hold.resource != LEDGER);
        let is_shown = |client: &str| others.iter().all(|hold| hold.client != client);
        let events = self.history.events().iter().filter(|event| is_shown(&event.client));
        let history: History = events.cloned().collect();
        let picture = Picture { history: &history, ..self.picture() };
        picture.svg_without_operations(&[
            LegendEntry::new([Mark::Lease(LEDGER.to_owned())], "client holds the lock"),
            LegendEntry::new([Mark::Overlap], "two clients hold the lock at the same time"),
            LegendEntry::new([Mark::Event], "replica has been promoted to primary"),
            LegendEntry::new([Mark::Fault], "node is unavailable"),
            LegendEntry::new([Mark::BriefFault], "node restarts and loses its data"),
        ])
    }

    /// Returns the timeline in the form that the test kit draws.
    pub(crate) fn picture(&self) -> Picture<'_> {
        let (count, quorum) = (self.nodes.len(), self.nodes.len() / 2 + 1);
        let whole = self.chapters.last().map(|_| Duration::ZERO..=self.length);
        Picture {
            title: format!("With quorlock: one lock on {count} independent Redis nodes"),
            about: format!(
                "A client needs {quorum} of the {count} nodes to hold the lock, so the workers wait \
                 whenever fewer than {quorum} are available.\n\
                 The demo shortens the quarantine, during which a restarted node grants no locks, \
                 from 60 to {} seconds.",
                TTL.as_secs()
            ),
            workers: self.workers.clone(),
            nodes: self.nodes.clone(),
            beside: self.beside.clone(),
            history: &self.history,
            notes: &self.notes,
            chapters: self.chapters.clone(),
            found: Vec::new(),
            part: whole.map(|whole| (String::new(), whole)),
        }
    }
}

/// Returns the clients that held a lock at some point: first the workers, then the steps' own
/// clients.
fn clients(history: &History) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    for hold in holds(history) {
        if !names.contains(&hold.client) {
            names.push(hold.client);
        }
    }
    let number = |name: &String| name.strip_prefix("worker-")?.parse::<u32>().ok();
    names.sort_by_key(|name| number(name).unwrap_or(u32::MAX));
    names
}

fn note(fault: &Fault, end: Duration) -> Note {
    let Fault { node, condition, from, until } = fault;
    let length = until.unwrap_or(end).saturating_sub(*from).as_millis();
    Note { at: *from, text: format!("{condition}: node-{node} for {length} ms") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ledger::Audit, outcome::Outcome};

    #[test]
    fn text_from_outside_is_escaped() {
        let evil = "<script>alert(1)</script>".to_owned();
        let played = StepResult {
            name: "a step",
            id: "a step",
            expected: "an expectation",
            outcome: Outcome::Unexpected(evil.clone()),
            span: (Duration::ZERO, Duration::from_secs(1)),
            unavailable: Duration::ZERO,
            acquires: Vec::new(),
        };
        let results = Results {
            backend: evil.clone(),
            history: History::new(),
            audit: Audit::default(),
            residue: Vec::new(),
            resource: "r".to_owned(),
            nodes: vec![evil.clone()],
            faults: Vec::new(),
        };
        let timeline = Timeline::new(std::slice::from_ref(&played), &results, None);
        let page = html(&Report::new(&[played], results, None), &timeline);
        assert!(!page.contains(&evil));
        assert_eq!(page.matches("&lt;script&gt;alert(1)").count(), 3, "{page}");
        assert!(page.contains("not as expected") && page.contains("FAILED"));
    }
}
