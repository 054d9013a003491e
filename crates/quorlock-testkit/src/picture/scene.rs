//! Selects the operations and leases in a time range, and draws them from back to front.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::lanes::{Lane, View, WIDTH, draw_axis, draw_chapters};
use super::marks::{Rows, draw_finding, draw_note, draw_operation, label_note};
use super::operation::{Operation, millis, operations};
use super::{Picture, Text, legend};
use crate::checker::{self, Hold};

/// The maximum number of close-up timelines for violations.
const MAX_CLOSE_UPS: usize = 3;
const MARGIN: Duration = Duration::from_millis(50);
/// The maximum number of operations and leases that are drawn individually. Above this, a summary
/// is drawn, and the details appear only when zoomed in.
const MAX_UNSUMMARIZED: usize = 1_000;
/// When zooming, operations are shown and hidden in groups of this size.
const GROUP_SIZE: usize = 200;
/// The maximum number of operations and leases in a zoomable timeline. Above this, only those near
/// a note are included, to keep the page small enough for a browser.
const MAX_ZOOMABLE: usize = 20_000;
const NEAR_NOTE: Duration = Duration::from_millis(500);

/// The level of detail to draw.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Detail {
    /// Only what is visible without zooming.
    Overview,
    /// Everything, including details that appear when zoomed in.
    Zoomable,
}

/// The operations and leases of a run, prepared for drawing.
pub(super) struct Scene<'a> {
    picture: &'a Picture<'a>,
    operations: Vec<Operation>,
    holds: Vec<Hold>,
    /// The names of the locks that were held, in the order of their colors.
    pub(super) resources: Vec<String>,
    pub(super) end: Duration,
}

/// An item in a worker's lane.
enum Item<'a> {
    Operation(&'a Operation),
    Hold(&'a Hold),
}

impl Item<'_> {
    fn client(&self) -> &str {
        match self {
            Self::Operation(operation) => &operation.event.client,
            Self::Hold(hold) => &hold.client,
        }
    }

    fn span(&self, end: Duration) -> (Duration, Duration) {
        match self {
            Self::Operation(Operation { event, .. }) => (event.inv, event.ret.unwrap_or(end)),
            Self::Hold(hold) => (hold.from, hold.until),
        }
    }
}

impl<'a> Scene<'a> {
    pub(super) fn of(picture: &'a Picture<'a>) -> Self {
        let last_note = picture.notes.iter().map(|note| note.at).max().unwrap_or_default();
        let mut holds = checker::holds(picture.history);
        holds.retain(Hold::counted);
        let resources: BTreeSet<_> = holds.iter().map(|hold| hold.resource.clone()).collect();
        Self {
            picture,
            operations: operations(picture.history),
            holds,
            resources: resources.into_iter().collect(),
            end: picture.history.end().max(last_note).max(Duration::from_millis(1)),
        }
    }

    pub(super) fn without_operations(self) -> Self {
        Self { operations: Vec::new(), ..self }
    }

    /// Draws a close-up of each violation that an earlier close-up does not already show.
    pub(super) fn draw_close_ups(&self, body: &mut String) {
        let mut shown: Vec<RangeInclusive<Duration>> = Vec::new();
        for found in &self.picture.found {
            let Some(at) = found.moments.last() else { continue };
            if shown.len() < MAX_CLOSE_UPS && !shown.iter().any(|range| range.contains(at)) {
                let range = close_up(&found.moments);
                let _ = write!(body, "<h2>{}</h2>", Text(&found.text));
                self.draw_figure(body, range.clone());
                shown.push(range);
            }
        }
    }

    /// Writes the legend of an HTML figure.
    pub(super) fn write_legend(&self, body: &mut String) {
        legend::write_html(body, &self.resources);
    }

    /// Draws a time range as a zoomable HTML figure.
    pub(super) fn draw_figure(&self, body: &mut String, range: RangeInclusive<Duration>) {
        let view = self.view(&range);
        let _ = write!(
            body,
            "<figure class=\"timeline\">\
             <svg class=\"picture\" viewBox=\"0 0 {WIDTH} {}\" role=\"img\">",
            view.height
        );
        self.draw(body, &view, Detail::Zoomable);
        body.push_str("</svg></figure>");
    }

    /// Lays out the lanes for a time range.
    pub(super) fn view(&self, range: &RangeInclusive<Duration>) -> View {
        View::new(self.picture, range, &self.active_clients(range))
    }

    /// Draws the timeline. The caller provides the enclosing `<svg>` element.
    pub(super) fn draw(&self, body: &mut String, view: &View, detail: Detail) {
        let picture = self.picture;
        view.draw_lanes(body);
        draw_axis(body, view);
        view.draw_headings(body);
        draw_chapters(body, view, &picture.chapters);
        view.open_time(body);
        self.draw_items(body, view, detail);
        picture.notes.iter().for_each(|note| draw_note(body, view, note));
        picture.found.iter().for_each(|found| draw_finding(body, view, found));
        body.push_str("</svg>");
        picture.notes.iter().for_each(|note| label_note(body, view, note));
    }

    /// Returns the clients that were active in `range`.
    fn active_clients(&self, range: &RangeInclusive<Duration>) -> BTreeSet<&str> {
        let (from, until) = (*range.start(), *range.end());
        let events = self.operations.iter().map(|operation| &operation.event);
        let asking =
            events.filter(|event| event.inv <= until && event.ret.unwrap_or(event.inv) >= from);
        let holding = self.holds.iter().filter(|hold| hold.from <= until && hold.until >= from);
        let holding = holding.map(|hold| hold.client.as_str());
        asking.map(|event| event.client.as_str()).chain(holding).collect()
    }

    fn draw_items(&self, body: &mut String, view: &View, detail: Detail) {
        let rows: Vec<Rows<'_>> = view.lanes.iter().map(|lane| self.rows(lane)).collect();
        let items = self.items(view);
        if items.len() <= MAX_UNSUMMARIZED {
            return items.iter().for_each(|item| self.draw_item(body, &rows, item));
        }
        body.push_str("<g class=\"summary\">");
        for rows in &rows {
            for resource in &rows.resources {
                let holds = self.holds.iter().filter(|hold| {
                    hold.client == rows.lane.name && hold.resource == self.resources[*resource]
                });
                rows.draw_summary(body, view, *resource, holds);
            }
        }
        body.push_str("</g>");
        if detail == Detail::Overview {
            return;
        }
        for group in self.zoomable(items).chunks(GROUP_SIZE) {
            let spans = group.iter().map(|item| item.span(self.end));
            let (from, until) =
                spans.reduce(|all, one| (all.0.min(one.0), all.1.max(one.1))).unwrap_or_default();
            let (from, until) = (millis(from), millis(until));
            let _ = write!(
                body,
                "<g class=\"turns\" display=\"none\" data-from=\"{from}\" data-until=\"{until}\">"
            );
            group.iter().for_each(|item| self.draw_item(body, &rows, item));
            body.push_str("</g>");
        }
    }

    fn rows<'b>(&self, lane: &'b Lane) -> Rows<'b> {
        let held: BTreeSet<&str> = (self.holds.iter())
            .filter(|hold| hold.client == lane.name)
            .map(|hold| hold.resource.as_str())
            .collect();
        let numbers = (0..self.resources.len())
            .filter(|number| held.contains(self.resources[*number].as_str()));
        Rows { lane, resources: numbers.collect() }
    }

    /// Returns the visible operations and leases, ordered by start time.
    fn items(&self, view: &View) -> Vec<Item<'_>> {
        let operations = self.operations.iter().map(Item::Operation);
        let mut items: Vec<_> = operations.chain(self.holds.iter().map(Item::Hold)).collect();
        items.retain(|item| {
            let (from, until) = item.span(self.end);
            view.worker(item.client()).is_some() && view.shows(from, until)
        });
        items.sort_by_key(|item| item.span(self.end).0);
        items
    }

    fn zoomable<'b>(&self, mut items: Vec<Item<'b>>) -> Vec<Item<'b>> {
        if items.len() > MAX_ZOOMABLE {
            items.retain(|item| {
                let at = item.span(self.end).0;
                self.picture.notes.iter().any(|note| note.at.abs_diff(at) <= NEAR_NOTE)
            });
            items.truncate(MAX_ZOOMABLE);
        }
        items
    }

    fn draw_item(&self, body: &mut String, rows: &[Rows<'_>], item: &Item<'_>) {
        let Some(rows) = rows.iter().find(|rows| rows.lane.name == item.client()) else { return };
        match item {
            Item::Operation(operation) => draw_operation(body, rows.lane, operation, self.end),
            Item::Hold(hold) => {
                let number = self.resources.iter().position(|name| *name == hold.resource);
                rows.draw_hold(body, number.unwrap_or_default(), hold);
            }
        }
    }
}

/// Returns a range that covers `moments`, with a margin on both sides.
fn close_up(moments: &[Duration]) -> RangeInclusive<Duration> {
    let from = moments.iter().min().copied().unwrap_or_default();
    let until = moments.iter().max().copied().unwrap_or_default();
    let margin = ((until - from) / 4).max(MARGIN);
    from.saturating_sub(margin)..=until + margin
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{History, Recorder};
    use crate::picture::Note;

    /// Draws one worker that holds the lock for a millisecond at a time while a node is frozen.
    fn draw(leases: u64, detail: Detail) -> String {
        let (mut worker, mut history, ms) =
            (Recorder::new("worker-1"), History::new(), Duration::from_millis);
        for attempt in 1..=leases {
            let taken = worker.acquire("r", ms(4 * attempt)).granted(
                ms(4 * attempt + 1),
                ms(1_000_000),
                None,
            );
            history.extend([
                taken,
                worker.release(attempt, ms(4 * attempt + 2)).done(ms(4 * attempt + 3)),
            ]);
        }
        let notes = [Note { at: ms(5), text: "frozen: node-0 for 900 ms".to_owned() }];
        let picture = Picture {
            title: String::new(),
            about: String::new(),
            workers: vec!["worker-1".to_owned()],
            nodes: vec!["node-0".to_owned(), "node-1".to_owned()],
            beside: None,
            history: &history,
            notes: &notes,
            chapters: Vec::new(),
            found: Vec::new(),
            part: None,
        };
        let (scene, mut body) = (Scene::of(&picture), String::new());
        scene.draw(&mut body, &scene.view(&(Duration::ZERO..=scene.end)), detail);
        body
    }

    #[test]
    fn a_few_operations_are_drawn_individually() {
        let body = draw(10, Detail::Overview);
        assert_eq!(body.matches("worker-1: ask r, got r").count(), 10);
        assert!(!body.contains("class=\"summary\""));
        assert_eq!(body.matches("class=\"fault\"").count(), 1, "the fault belongs in one lane");
    }

    #[test]
    fn many_operations_are_summarized_until_zoomed_in() {
        let body = draw(1_000, Detail::Zoomable);
        assert_eq!(body.matches("class=\"summary\"").count(), 1);
        assert_eq!(body.matches("worker-1: ask r, got r").count(), 1_000);
        assert_eq!(body.matches("display=\"none\"").count(), 3_000 / GROUP_SIZE);
        let glance = draw(1_000, Detail::Overview);
        assert!(glance.contains("class=\"summary\"") && !glance.contains("worker-1: ask"));
    }
}
