//! The report as a page with a time line, for people who were not there, or only the time line as a
//! picture.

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
    picture::{Beside, Chapter, Note, Picture, Text, document},
};

use crate::{
    Result,
    demo::{LEDGER, Results},
    nodes::Fault,
    outcome::Played,
    record::CLIENTS,
    report::{Report, StepSummary, Summary},
    single::{self, Comparison, SERVERS},
};

const TITLE: &str = "One lock on several Redis servers, while they fail";

/// The file of the page. It is opened before the demo begins, so that nobody waits for a page that
/// cannot be written.
#[derive(Debug)]
pub(crate) struct Page {
    path: PathBuf,
    file: File,
}

impl Page {
    /// Opens the file. What is in it stays until the page is written.
    ///
    /// # Errors
    ///
    /// It cannot be written.
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(path);
        let file = file.map_err(|error| format!("--report {}: {error}", path.display()))?;
        Ok(Self { path: path.to_owned(), file })
    }

    /// Writes the page; to a file whose name ends in `.svg`, only the picture.
    ///
    /// # Errors
    ///
    /// The file's.
    pub(crate) fn write(mut self, report: &Report, time_line: &TimeLine) -> Result<()> {
        let is_picture = self.path.extension().is_some_and(|ending| ending == "svg");
        let text = if is_picture { time_line.picture().svg() } else { html(report, time_line) };
        let written = self.empty().and_then(|()| self.file.write_all(text.as_bytes()));
        written.map_err(|error| format!("--report {}: {error}", self.path.display()).into())
    }

    /// Pipes and devices have nothing to empty.
    fn empty(&self) -> std::io::Result<()> {
        if self.file.metadata()?.is_file() { self.file.set_len(0) } else { Ok(()) }
    }
}

impl Drop for Page {
    /// A demo that was interrupted leaves no empty file.
    fn drop(&mut self) {
        if self.file.metadata().is_ok_and(|data| data.is_file() && data.len() == 0) {
            std::fs::remove_file(&self.path).ok();
        }
    }
}

fn html(report: &Report, time_line: &TimeLine) -> String {
    let mut body = format!("<h1>{TITLE}</h1>");
    conclude(&mut body, report);
    body.push_str(&time_line.picture().figure());
    let _ = write!(
        body,
        "<p>All processes compete for the lock <code>{LEDGER}</code>. The others belong to single steps.</p>"
    );
    if let Some(single::Summary { seen, .. }) = &report.summary.compare {
        let _ = write!(body, "<h2>Why not just one Redis?</h2><p>{}</p>", Text(seen));
    }
    body.push_str("<h2>Step by step</h2><ol class=\"steps\">");
    report.summary.steps.iter().for_each(|step| list_step(&mut body, step));
    body.push_str("</ol>");
    tabulate(&mut body, &report.summary);
    document(TITLE, &body)
}

/// What was shown, and whether it passed.
fn conclude(body: &mut String, report: &Report) {
    let summary = &report.summary;
    let class = if report.passed() { "good" } else { "bad" };
    let _ = write!(body, "<p class=\"{class}\"><strong>{}</strong></p>", Text(report.conclusion()));
    let twice = match summary.violations {
        0 => "never did two of them hold it at once".to_owned(),
        count => format!("{count} times something happened that must not happen"),
    };
    let _ = write!(
        body,
        "<p>Several processes take turns with one lock. It is kept on independent Redis servers (here: {}), and whoever wants it needs \
         the consent of more than half of them. Meanwhile servers are frozen, killed and restarted. The processes got the lock {} \
         times, and {twice}. While too many servers were away, no process got it.</p>",
        Text(&summary.backend),
        summary.acquisitions
    );
    if !report.proofs.is_empty() {
        body.push_str("<ul class=\"found\">");
        for proof in &report.proofs {
            let _ = write!(body, "<li>{}</li>", Text(proof));
        }
        body.push_str("</ul>");
    }
}

fn list_step(body: &mut String, step: &StepSummary) {
    let (class, verdict) = match step.ok {
        Some(true) => ("good", "as expected"),
        Some(false) => ("bad", "not as expected"),
        None => ("quiet", "skipped"),
    };
    let _ = write!(
        body,
        "<li><strong>{}</strong>: <span class=\"{class}\">{verdict}</span>\
         <p><span class=\"quiet\">Expected:</span> {}</p><p><span class=\"quiet\">Seen:</span> {}</p></li>",
        Text(step.name),
        Text(step.expected),
        Text(&step.seen)
    );
}

fn tabulate(body: &mut String, summary: &Summary) {
    body.push_str(
        "<h2>In numbers</h2><div class=\"wide\"><table><tr><th>step</th><th class=\"number\">turns</th>\
         <th class=\"number\">longest time without a holder</th><th class=\"number\">to get a free lock, median / 99th percentile</th>\
         <th class=\"number\">from one holder to the next, median / 99th percentile</th></tr>",
    );
    for step in &summary.steps {
        let StepSummary { name, turns, unavailable_ms, acquires, hand_overs, .. } = step;
        let _ = write!(
            body,
            "<tr><td>{}</td><td class=\"number\">{turns}</td><td class=\"number\">{unavailable_ms} ms</td>\
             <td class=\"number\">{acquires} ms</td><td class=\"number\">{hand_overs} ms</td></tr>",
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

/// Everything that the picture shows. Its times begin with the first step.
#[derive(Debug)]
pub(crate) struct TimeLine {
    history: History,
    notes: Vec<Note>,
    workers: Vec<String>,
    nodes: Vec<String>,
    chapters: Vec<Chapter>,
    beside: Option<Beside>,
}

impl TimeLine {
    /// Puts it together.
    pub(crate) fn new(
        played: &[Played],
        results: &Results,
        comparison: Option<&Comparison>,
    ) -> Self {
        let begin = played.first().map_or(Duration::ZERO, |step| step.span.0);
        let end = played.last().map_or_else(|| results.history.end(), |step| step.span.1);
        // What ended before the first step would be piled up at the edge of the picture.
        let events = results.history.events().iter();
        let events = events.filter(|event| event.ret.is_none_or(|ret| ret > begin));
        let compared = comparison.filter(|comparison| comparison.summary.skipped.is_none());
        let events =
            events.chain(compared.iter().flat_map(|comparison| comparison.history.events()));
        let notes = compared.iter().flat_map(|comparison| comparison.notes.iter().cloned());
        let notes = results.faults.iter().map(|fault| note(fault, end)).chain(notes);
        let chapter = |step: &Played| {
            let (from, until) = step.span;
            Chapter { span: from - begin..=until - begin, title: step.name.to_owned() }
        };
        Self {
            history: events.map(|event| event.clone().since(begin)).collect(),
            notes: notes.map(|note| Note { at: note.at.saturating_sub(begin), ..note }).collect(),
            workers: clients(&results.history),
            nodes: results.nodes.clone(),
            chapters: played.iter().map(chapter).collect(),
            beside: compared.map(|_| Beside {
                title: "For comparison: one Redis with a replica".to_owned(),
                workers: CLIENTS.map(str::to_owned).to_vec(),
                nodes: SERVERS.map(str::to_owned).to_vec(),
            }),
        }
    }

    /// The same for the one who draws it.
    pub(crate) fn picture(&self) -> Picture<'_> {
        let whole = self.chapters.last().map(|last| Duration::ZERO..=*last.span.end());
        Picture {
            title: String::new(),
            about: String::new(),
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

/// The clients that ever held a lock: first the workers, then those of single steps.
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
        let played = Played {
            name: "a step",
            expected: "a promise",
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
        let time_line = TimeLine::new(std::slice::from_ref(&played), &results, None);
        let page = html(&Report::new(&[played], results, None), &time_line);
        assert!(!page.contains(&evil));
        assert_eq!(page.matches("&lt;script&gt;alert(1)").count(), 3, "{page}");
        assert!(page.contains("not as expected") && page.contains("FAILED"));
    }
}
