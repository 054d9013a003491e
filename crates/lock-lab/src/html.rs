//! Renders the matrix as a self-contained HTML page, with a timeline for each failure.

use std::fmt::Write;

use quorlock_testkit::picture::Text;

use crate::hazard::HAZARDS;
use crate::log::{Entry, Event, Verdict};
use crate::matrix::{Cell, find};
use crate::recipe::RECIPES;

const STYLE: &str = include_str!("page.css");
const LANE: usize = 240;
const ROW: usize = 22;
/// The width of the left margin, which shows events that do not belong to a client.
const LEFT: usize = 250;
const TOP: usize = 40;
/// The maximum length of a label in the timeline. The log below the timeline has the full text.
const MAX_LABEL_LENGTH: usize = 30;

/// Renders the complete page.
pub fn page(cells: &[Cell]) -> String {
    let mut page = String::from("<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">");
    let _ = write!(page, "<title>The lock lab</title><style>{STYLE}</style></head><body>");
    page +=
        "<h1>The lock lab</h1><p>Each column is a Redis lock recipe, and each row is a hazard. ";
    page += "Click a result to see the log of that scenario.</p>";
    matrix(&mut page, cells);
    recipes(&mut page);
    for cell in cells.iter().filter(|cell| !matches!(cell.verdict, Verdict::NotApplicable(_))) {
        scenario(&mut page, cell);
    }
    page += "</body></html>\n";
    page
}

fn matrix(page: &mut String, cells: &[Cell]) {
    *page += "<table class=\"matrix\"><thead><tr><th></th>";
    for info in &RECIPES {
        let _ = write!(page, "<th title=\"{}\">{}</th>", Text(info.title), info.number);
    }
    *page += "</tr></thead><tbody>";
    for hazard in &HAZARDS {
        let _ = write!(page, "<tr><th title=\"{}\">{}</th>", Text(hazard.title), hazard.name);
        for info in &RECIPES {
            let Some(cell) = find(cells, info, hazard) else {
                *page += "<td></td>";
                continue;
            };
            let (class, word) = (class(&cell.verdict), cell.verdict.word());
            let inside = match cell.verdict {
                Verdict::NotApplicable(_) => word,
                _ => format!("<a href=\"#{}\">{word}</a>", anchor(cell)),
            };
            let why = Text(cell.verdict.why());
            let _ = write!(page, "<td class=\"{class}\" title=\"{why}\">{inside}</td>");
        }
        *page += "</tr>";
    }
    *page += "</tbody></table>";
}

fn recipes(page: &mut String) {
    *page += "<table class=\"recipes\"><thead><tr><th>Recipe</th><th>Commands</th><th>Lesson</th></tr></thead><tbody>";
    for info in &RECIPES {
        let (number, title, lesson) = (info.number, Text(info.title), Text(info.lesson));
        let _ = write!(page, "<tr><td>{number}</td><td>{title}</td><td>{lesson}</td></tr>");
    }
    *page += "</tbody></table>";
}

fn scenario(page: &mut String, cell: &Cell) {
    let _ = write!(
        page,
        "<section id=\"{}\"><h2>{}. {}: {}</h2><p class=\"{}\">{}</p>",
        anchor(cell),
        cell.recipe.number,
        Text(cell.recipe.title),
        Text(cell.hazard.title),
        class(&cell.verdict),
        Text(&cell.verdict),
    );
    if let Some(backend) = cell.backend {
        let _ = write!(page, "<p class=\"on\">Backend: {backend}</p>");
    }
    if cell.verdict.is_bad() {
        timeline(page, &cell.log);
    }
    *page += "<details><summary>Full log</summary><pre>";
    for line in &cell.log {
        let _ = writeln!(page, "{}", Text(line));
    }
    *page += "</pre></details></section>";
}

/// Draws a timeline with a vertical lane for each client. A bar marks each period in which the
/// client believes that it holds the lock.
fn timeline(page: &mut String, lines: &[Entry]) {
    let mut lanes: Vec<&str> = Vec::new();
    for line in lines.iter().filter(|line| !line.who.is_empty()) {
        if !lanes.contains(&line.who.as_str()) {
            lanes.push(&line.who);
        }
    }
    let x_of =
        |who: &str| lanes.iter().position(|lane| *lane == who).map(|lane| LEFT + lane * LANE);
    let (width, height) = (LEFT + lanes.len().max(1) * LANE + 60, TOP + lines.len() * ROW + 20);
    let _ = write!(
        page,
        "<svg viewBox=\"0 0 {width} {height}\" width=\"{width}\" height=\"{height}\" role=\"img\">"
    );
    for who in &lanes {
        let x = x_of(who).unwrap_or(LEFT);
        let _ = write!(page, "<text class=\"who\" x=\"{x}\" y=\"20\">{}</text>", Text(who));
        let _ =
            write!(page, "<line class=\"lane\" x1=\"{x}\" y1=\"28\" x2=\"{x}\" y2=\"{height}\"/>");
        for (from, to) in held(lines, who) {
            let (y, bar_height) = (TOP + from * ROW, (to - from) * ROW);
            let _ = write!(
                page,
                "<rect class=\"held\" x=\"{}\" y=\"{y}\" width=\"8\" height=\"{bar_height}\"/>",
                x - 4
            );
        }
    }
    for (row, line) in lines.iter().enumerate() {
        let y = TOP + row * ROW;
        let text = Text(truncate(&line.what.to_string()));
        let _ = match x_of(&line.who) {
            Some(x) => write!(
                page,
                "<circle class=\"{0}\" cx=\"{x}\" cy=\"{y}\" r=\"4\"/><text class=\"{0}\" x=\"{1}\" y=\"{2}\">{text}</text>",
                mark(&line.what),
                x + 10,
                y + 4
            ),
            None => write!(page, "<text class=\"note\" x=\"4\" y=\"{}\">{text}</text>", y + 4),
        };
    }
    *page += "</svg>";
}

/// Returns the ranges of log entries during which `who` believes that it holds the lock.
fn held(lines: &[Entry], who: &str) -> Vec<(usize, usize)> {
    let mut bars = Vec::new();
    let mut since = None;
    for (row, line) in lines.iter().enumerate().filter(|(_, line)| line.who == who) {
        match line.what {
            Event::Acquired => since = Some(row),
            Event::Released | Event::Crashed => bars.extend(since.take().map(|from| (from, row))),
            _ => {}
        }
    }
    bars.extend(since.map(|from| (from, lines.len())));
    bars
}

fn mark(what: &Event) -> &'static str {
    match what {
        Event::Acquired => "holds",
        Event::Denied(_) => "denied",
        Event::Wrote { accepted: true, .. } => "wrote",
        Event::Wrote { .. } => "refused",
        Event::Crashed | Event::Paused => "stopped",
        _ => "step",
    }
}

fn class(verdict: &Verdict) -> &'static str {
    match verdict {
        Verdict::Safe(_) => "safe",
        Verdict::Fenced(_) => "kept",
        Verdict::Unsafe(_) => "unsafe",
        Verdict::Blocked(_) | Verdict::BusyLoop(_) => "blocked",
        Verdict::Counted(..) => "counted",
        Verdict::NotApplicable(_) => "na",
    }
}

fn anchor(cell: &Cell) -> String {
    format!("{}-{}", cell.recipe.number, cell.hazard.name)
}

fn truncate(text: &str) -> String {
    if text.chars().count() <= MAX_LABEL_LENGTH {
        return text.to_owned();
    }
    text.chars().take(MAX_LABEL_LENGTH - 1).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(who: &str, what: Event) -> Entry {
        Entry { who: who.to_owned(), what }
    }

    #[test]
    fn a_bar_lasts_from_acquisition_to_release() {
        let lines = [
            line("A", Event::Acquired),
            line("B", Event::Denied(String::new())),
            line("A", Event::Released),
            line("B", Event::Acquired),
            line("", Event::Note("time passes".to_owned())),
        ];
        assert_eq!(held(&lines, "A"), [(0, 2)]);
        assert_eq!(held(&lines, "B"), [(3, 5)]);
        assert_eq!(held(&lines, "C"), []);
    }

    #[test]
    fn verdicts_and_log_entries_are_html_escaped() {
        let cell = Cell {
            recipe: &RECIPES[0],
            hazard: &HAZARDS[0],
            verdict: Verdict::Unsafe("<b>".to_owned()),
            log: vec![line("A", Event::Note("\"<script>\" & more".to_owned()))],
            backend: None,
        };
        let page = page(&[cell]);
        assert!(!page.contains("<b>") && !page.contains("<script>"), "{page}");
        assert!(page.contains("&quot;&lt;script&gt;&quot; &amp; more"));
    }
}
