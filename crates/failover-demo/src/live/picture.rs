//! Draws the picture of one moment: the nodes, the turns of the workers, and a time line of the
//! last moments.

use std::{collections::BTreeSet, time::Duration};

use quorlock_testkit::checker::Hold;
use ratatui::{
    Frame,
    buffer::Buffer,
    layout::{Constraint, Layout, Rect},
    style::{Color, Style, Stylize},
    text::{Line, Span},
    widgets::{Paragraph, Sparkline, Widget, Wrap},
};

use crate::{
    nodes::{Condition, Fault},
    outcome::{Figures, Outcome, hand_overs},
    record::CLIENTS,
};

/// The keys, for the last line of the picture.
const HELP: &str =
    "↑ ↓ choose   f freeze/pause   k kill   c cut off   h heal   n next step   q quit";

/// A step as the picture shows it.
#[derive(Clone, Debug)]
pub(super) struct StepView {
    pub(super) title: String,
    pub(super) expected: &'static str,
    /// What was seen, when it is over.
    pub(super) outcome: Option<Outcome>,
}

/// All that is known at one moment.
#[derive(Debug)]
pub(super) struct Snapshot {
    pub(super) now: Duration,
    pub(super) elapsed: Duration,
    pub(super) backend: String,
    pub(super) quorum: usize,
    pub(super) nodes: Vec<Node>,
    pub(super) workers: Vec<String>,
    pub(super) paused: BTreeSet<String>,
    /// The latest leases, by their begin.
    pub(super) holds: Vec<Hold>,
    /// Those on one Redis with a replica, if the nodes are compared with it.
    pub(super) compared: Option<Vec<Hold>>,
    pub(super) faults: Vec<Fault>,
    pub(super) steps: Vec<StepView>,
    /// The node or the worker that keys act on: nodes come first.
    pub(super) chosen: usize,
    pub(super) answer: String,
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) condition: Condition,
    /// How long it still refuses new locks, after a restart.
    pub(super) votes_in: Option<Duration>,
    /// Who has the key of the lock there.
    pub(super) key_of: Option<String>,
}

impl Snapshot {
    /// Stands before what the keys act on.
    fn mark(&self, index: usize) -> Span<'static> {
        if self.chosen == index { "▶ ".bold() } else { "  ".into() }
    }
}

/// The smallest terminal that has room for the picture.
const LEAST: (u16, u16) = (80, 24);
/// The most lines of a lane.
const TALLEST: u16 = 3;

/// Draws the whole picture.
pub(super) fn draw(frame: &mut Frame<'_>, snapshot: &Snapshot) {
    let area = frame.area();
    if (area.width, area.height) < LEAST || area.height < LEAST.1 {
        let text = format!(
            "The picture needs {} columns and {} lines. `--headless` prints plain lines.",
            LEAST.0, LEAST.1
        );
        return frame.render_widget(Paragraph::new(text).wrap(Wrap { trim: true }), area);
    }
    let nodes = u16::try_from(snapshot.nodes.len()).unwrap_or(u16::MAX).max(5);
    // The demo's own clients share a lane.
    let compared = snapshot.compared.as_ref().map_or(0, |_| CLIENTS.len());
    let lanes = u16::try_from(snapshot.workers.len() + 1 + compared).unwrap_or(u16::MAX);
    // What a tall terminal has to spare makes the lanes higher.
    let lane_height = (area.height.saturating_sub(LEAST.1) / lanes + 1).min(TALLEST);
    let rows = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(4),
        Constraint::Length(nodes + 1),
        Constraint::Max(lanes * lane_height + 2),
        Constraint::Min(2),
        Constraint::Length(2),
    ]);
    let [title, step, middle, time, over, bottom] = rows.areas(area);
    let buffer = frame.buffer_mut();
    snapshot.title(title, buffer);
    snapshot.step(step, buffer);
    let [left, right] =
        Layout::horizontal([Constraint::Length(46), Constraint::Min(10)]).areas(middle);
    snapshot.nodes(left, buffer);
    snapshot.plots(right, buffer);
    snapshot.time_line(time, lane_height, buffer);
    snapshot.steps_that_are_over(over, buffer);
    let help = vec![Line::from(snapshot.answer.as_str()).yellow(), Line::from(HELP).dim()];
    Paragraph::new(help).render(bottom, buffer);
}

impl Snapshot {
    fn title(&self, area: Rect, buffer: &mut Buffer) {
        let seconds = self.elapsed.as_secs();
        let words =
            format!("  one lock on {} nodes ({}), {seconds} s", self.nodes.len(), self.backend);
        let legend = if self.compared.is_some() { "  red: two hold one lock" } else { "" };
        let legend = Span::styled(legend, TWO_HOLDERS);
        Line::from(vec!["quorlock".bold(), words.into(), legend]).render(area, buffer);
    }

    fn step(&self, area: Rect, buffer: &mut Buffer) {
        let Some(step) = self.steps.last() else { return };
        let lines = vec![
            Line::default(),
            Line::from(step.title.as_str()).bold(),
            Line::from(vec!["expected: ".dim(), step.expected.into()]),
        ];
        Paragraph::new(lines).wrap(Wrap { trim: true }).render(area, buffer);
    }

    fn nodes(&self, area: Rect, buffer: &mut Buffer) {
        let mut lines = vec![Line::default()];
        for (index, node) in self.nodes.iter().enumerate() {
            let (state, colour) = match (node.condition, node.votes_in) {
                (Condition::Up, Some(left)) => {
                    (format!("no votes for {:.1} s", left.as_secs_f64()), Color::Yellow)
                }
                (Condition::Up, None) => ("up".to_owned(), Color::Green),
                (failed, _) => (failed.to_string(), Color::Red),
            };
            let key = node.key_of.as_ref().map(|holder| format!("key of {holder}"));
            lines.push(Line::from(vec![
                self.mark(index),
                format!("{:<8}", node.name).into(),
                Span::styled(format!("{state:<19}"), colour),
                key.unwrap_or_default().into(),
            ]));
        }
        Paragraph::new(lines).render(area, buffer);
    }

    /// The leases of the workers.
    fn turns(&self) -> Vec<Hold> {
        let is_worker = |hold: &&Hold| self.workers.contains(&hold.client);
        self.holds.iter().filter(is_worker).cloned().collect()
    }

    fn plots(&self, area: Rect, buffer: &mut Buffer) {
        /// How much time one column of a plot shows.
        const COLUMN: Duration = Duration::from_millis(500);
        let turns = self.turns();
        let columns = u32::from(area.width);
        let column = |number: u32| {
            let end = self.now.saturating_sub(COLUMN * (columns - 1 - number));
            let from = turns.partition_point(|turn| turn.from < end.saturating_sub(COLUMN));
            let until = turns.partition_point(|turn| turn.from < end);
            &turns[from.min(until)..until]
        };
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let counts = (0..columns).map(|number| column(number).len() as u64);
        let slowest = (0..columns).map(|number| hand_overs(column(number)).max().map_or(0, micros));
        let rows = Layout::vertical([1, 1, 1, 1, 2].map(Constraint::Length));
        let [_, rate, rates, time, times] = rows.areas(area);
        let last = [column(columns.saturating_sub(2)), column(columns - 1)].concat().len();
        Line::from(format!("turns per second  {last}")).render(rate, buffer);
        Sparkline::default().data(counts).style(Color::Cyan).render(rates, buffer);
        let figures = Figures::of(hand_overs(&turns));
        Line::from(format!("hand-over p50/p99  {figures} ms")).render(time, buffer);
        Sparkline::default().data(slowest).style(Color::Yellow).render(times, buffer);
    }

    fn steps_that_are_over(&self, area: Rect, buffer: &mut Buffer) {
        let over = self.steps.iter().filter_map(|step| Some((step, step.outcome.as_ref()?)));
        let lines: Vec<Line<'_>> = over
            .map(|(step, outcome)| {
                let colour = match outcome {
                    Outcome::Expected(_) => Color::Green,
                    Outcome::Unexpected(_) => Color::Red,
                    Outcome::Skipped(_) => Color::Yellow,
                };
                let verdict = Span::styled(outcome.verdict(), colour);
                Line::from(vec![verdict, format!("  {}: {}", step.title, outcome.text()).into()])
            })
            .collect();
        // The latest ones, below an empty line.
        let room = usize::from(area.height.saturating_sub(1));
        let latest = lines.into_iter().rev().take(room).rev();
        let lines: Vec<Line<'_>> = [Line::default()].into_iter().chain(latest).collect();
        Paragraph::new(lines).render(area, buffer);
    }
}

/// The columns left of the time line.
const NAMES: u16 = 12;
/// The colours of the lanes, in turn.
const COLOURS: [Color; 5] = [Color::Cyan, Color::Green, Color::Yellow, Color::Magenta, Color::Blue];
/// Behind the time line while nodes fail, and while so many do that no majority is left.
const FAILING: [Color; 2] = [Color::Indexed(238), Color::Indexed(88)];
/// Two clients hold one lock.
const TWO_HOLDERS: Color = Color::LightRed;
const EIGHTHS: [&str; 9] = [" ", "▁", "▂", "▃", "▄", "▅", "▆", "▇", "█"];

/// Who held the lock, in one line or more.
struct Lane<'a> {
    name: Line<'a>,
    /// For each column, the share of its time.
    shares: Vec<f64>,
    styles: Vec<Style>,
}

impl Snapshot {
    fn time_line(&self, area: Rect, lane_height: u16, buffer: &mut Buffer) {
        let columns = area.width.saturating_sub(NAMES);
        let window = Window::until(self.now, usize::from(columns));
        let words = format!("  last {:.0} s", (CELL * u32::from(columns)).as_secs_f64());
        buffer.set_string(area.x, area.y, words, Style::default().dim());
        self.name_faults(&window, area, buffer);
        let tops = (area.y + 2..area.bottom()).step_by(usize::from(lane_height));
        let lanes = self.lanes(&window).into_iter().chain(self.compared_lanes(&window));
        for (lane, y) in lanes.zip(tops) {
            let height = lane_height.min(area.bottom() - y);
            lane.draw(Rect { y, height, ..area }, buffer);
        }
    }

    /// Two lines for words. Those that would cover others are left out: the colour behind the lanes
    /// tells of the fault as well.
    fn name_faults(&self, window: &Window, area: Rect, buffer: &mut Buffer) {
        let mut free = [0; 2];
        for (column, text) in window.labels(&self.faults) {
            if let Some((free, y)) =
                free.iter_mut().zip(area.y..).find(|(free, _)| **free <= column)
            {
                let x = x(area, column);
                let room = usize::from(area.right().saturating_sub(x));
                buffer.set_stringn(x, y, &text, room, Color::Red);
                *free = column + text.chars().count() + 1;
            }
        }
    }

    /// The workers, and the demo's own clients, which share a lane.
    fn lanes(&self, window: &Window) -> Vec<Lane<'_>> {
        let failed = window.failed(&self.faults);
        let spare = self.nodes.len().saturating_sub(self.quorum);
        let ground = |failed: &usize| match *failed {
            0 => Style::default(),
            few if few <= spare => Style::default().bg(FAILING[0]),
            _ => Style::default().bg(FAILING[1]),
        };
        let lane = |(index, name): (usize, &'_ str)| {
            let is_own = index == self.workers.len();
            let is_here = |hold: &&Hold| {
                if is_own { !self.workers.contains(&hold.client) } else { hold.client == name }
            };
            let mark = if is_own { "  ".into() } else { self.mark(self.nodes.len() + index) };
            let name = if self.paused.contains(name) {
                Span::from("paused").red()
            } else {
                Span::from(name.to_owned())
            };
            let colour = COLOURS[index % COLOURS.len()];
            Lane {
                name: Line::from(vec![mark, name]),
                shares: window.shares(self.holds.iter().filter(is_here)),
                styles: failed.iter().map(|failed| ground(failed).fg(colour)).collect(),
            }
        };
        self.workers.iter().map(String::as_str).chain(["guard"]).enumerate().map(lane).collect()
    }

    /// The clients of the one Redis that the nodes are compared with.
    fn compared_lanes(&self, window: &Window) -> Vec<Lane<'_>> {
        let Some(holds) = &self.compared else { return Vec::new() };
        let shares =
            CLIENTS.map(|client| window.shares(holds.iter().filter(|hold| hold.client == client)));
        // Two that held it for more than the length of a column held it at the same time.
        let styles = shares[0].iter().zip(&shares[1]).map(|(a, b)| match a + b {
            held if held > 1.001 => Style::default().fg(TWO_HOLDERS),
            _ => Style::default().fg(Color::Gray),
        });
        let styles: Vec<Style> = styles.collect();
        let lane = |(name, shares)| Lane { name: Line::from(name), shares, styles: styles.clone() };
        ["  1 Redis A", "  1 Redis B"].into_iter().zip(shares).map(lane).collect()
    }
}

impl Lane<'_> {
    fn draw(&self, area: Rect, buffer: &mut Buffer) {
        (&self.name).render(Rect { height: 1, ..area }, buffer);
        for (column, (share, style)) in self.shares.iter().zip(&self.styles).enumerate() {
            for (below, y) in (area.y..area.bottom()).rev().enumerate() {
                let share = share * f64::from(area.height) - below as f64;
                buffer.set_string(x(area, column), y, eighths(share), *style);
            }
        }
    }
}

/// Where a column of the time line is on the screen.
fn x(area: Rect, column: usize) -> u16 {
    area.x + NAMES + u16::try_from(column).unwrap_or(u16::MAX - area.x - NAMES)
}

/// A block as high as the share of a line; something is seen of each share that is not nothing.
fn eighths(share: f64) -> &'static str {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "it is from 0 to 8"
    )]
    let height = (share.clamp(0.0, 1.0) * 8.0).ceil() as usize;
    EIGHTHS[height]
}

/// How much time one column of the time line shows.
const CELL: Duration = Duration::from_millis(200);

/// The last moments, one for each column.
#[derive(Clone, Copy, Debug)]
struct Window {
    /// The end of the last column. A multiple of [`CELL`], so that what is drawn moves by whole
    /// columns.
    end: Duration,
    columns: usize,
}

impl Window {
    fn until(now: Duration, columns: usize) -> Self {
        let cells = u32::try_from(now.as_nanos() / CELL.as_nanos()).unwrap_or(u32::MAX);
        Self { end: CELL.saturating_mul(cells.saturating_add(1)), columns }
    }

    /// The begin of a column.
    fn begin(&self, column: usize) -> Duration {
        let left = u32::try_from(self.columns - column).unwrap_or(u32::MAX);
        self.end.saturating_sub(CELL.saturating_mul(left))
    }

    /// The column of a moment; the first one for all that is earlier.
    fn column(&self, at: Duration) -> usize {
        let before_end = self.end.saturating_sub(at).as_nanos().div_ceil(CELL.as_nanos());
        self.columns.saturating_sub(usize::try_from(before_end).unwrap_or(usize::MAX))
    }

    /// For each column, the share of its time in which one of the leases was held.
    fn shares<'a>(&self, holds: impl Iterator<Item = &'a Hold>) -> Vec<f64> {
        let mut shares = vec![0.0; self.columns];
        for hold in holds.filter(|hold| hold.counted() && hold.until > self.begin(0)) {
            let last = self.column(hold.until).min(self.columns.saturating_sub(1));
            for (column, share) in
                shares.iter_mut().enumerate().take(last + 1).skip(self.column(hold.from))
            {
                let begin = self.begin(column);
                let held = hold.until.min(begin + CELL).saturating_sub(hold.from.max(begin));
                *share += held.div_duration_f64(CELL);
            }
        }
        shares
    }

    /// For each column, how many nodes did not work then.
    fn failed(&self, faults: &[Fault]) -> Vec<usize> {
        let fails = |column: usize| {
            let (begin, end) = (self.begin(column), self.begin(column) + CELL);
            let is_then =
                |fault: &&Fault| fault.from < end && fault.until.is_none_or(|until| until > begin);
            faults.iter().filter(is_then).count()
        };
        (0..self.columns).map(fails).collect()
    }

    /// The faults in words, each with the column in which it struck. Those of one moment share
    /// their words.
    fn labels(&self, faults: &[Fault]) -> Vec<(usize, String)> {
        let mut labels: Vec<(usize, Condition, String)> = Vec::new();
        for fault in
            faults.iter().filter(|fault| fault.until.is_none_or(|until| until > self.begin(0)))
        {
            let column = self.column(fault.from);
            match labels.last_mut() {
                Some((at, condition, text))
                    if *condition == fault.condition && column < *at + 3 =>
                {
                    text.push_str(&format!(", {}", fault.node));
                }
                _ => {
                    let text = format!("▾ {} {}", fault.condition, fault.node);
                    labels.push((column, fault.condition, text));
                }
            }
        }
        labels.into_iter().map(|(column, _, text)| (column, text)).collect()
    }
}

#[cfg(test)]
mod tests;
