//! Draws a timeline as a standalone SVG file, below its heading, legend and list of chapters.

use std::fmt::Write as _;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::lanes::{INDENT, LINE, NAME_WIDTH, View, WIDTH, draw_text};
use super::legend::{self, LegendEntry};
use super::scene::{Detail, Scene};
use super::{Chapter, Picture, STYLE};

/// The vertical space between the parts of the header.
const GAP: f64 = 10.0;
/// The width that a legend entry reserves for its color samples.
const SAMPLES_WIDTH: f64 = 24.0;
const LEGEND_COLUMNS: usize = 2;
const CHAPTER_COLUMNS: usize = 4;

/// Returns the contents of the SVG file.
pub(super) fn draw(
    picture: &Picture<'_>,
    scene: &Scene<'_>,
    range: &RangeInclusive<Duration>,
    custom_legend: &[LegendEntry],
) -> String {
    let (view, mut timeline) = (scene.view(range), String::new());
    scene.draw(&mut timeline, &view, Detail::Overview);
    let entries = legend::for_timeline(&timeline, &scene.resources, custom_legend);

    let mut header = Header { markup: String::new(), height: GAP };
    header.add_title(picture);
    header.add_legend(&entries, &scene.resources);
    header.add_chapters(&picture.chapters, &view);
    let Header { markup, height } = header;
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" class=\"picture\" viewBox=\"0 0 {WIDTH} {}\" \
         role=\"img\"><style>{STYLE}</style><rect class=\"ground\" width=\"100%\" height=\"100%\"/>\
         {markup}<g class=\"chart\" transform=\"translate(0 {height})\">{timeline}</g></svg>\n",
        height + view.height + GAP
    )
}

/// Everything above the timeline, built from top to bottom.
struct Header {
    markup: String,
    height: f64,
}

impl Header {
    fn add_title(&mut self, picture: &Picture<'_>) {
        let title = picture.title.lines().map(|line| ("heading", line));
        for (class, line) in title.chain(picture.about.lines().map(|line| ("about", line))) {
            draw_text(&mut self.markup, class, INDENT, self.height, line);
            self.height += LINE;
        }
        self.height += GAP;
    }

    fn add_legend(&mut self, entries: &[LegendEntry], resources: &[String]) {
        let cells = self.add_grid("Legend", entries.len(), LEGEND_COLUMNS);
        for (entry, (x, top)) in entries.iter().zip(cells) {
            let room = SAMPLES_WIDTH / entry.marks.len() as f64;
            for (index, mark) in entry.marks.iter().enumerate() {
                let (width, height) = mark.sample_size();
                let width = width.min(room);
                let _ = write!(
                    self.markup,
                    "<rect class=\"sample {}\" x=\"{:.1}\" y=\"{}\" width=\"{width:.1}\" \
                     height=\"{height}\"/>",
                    mark.class(resources).unwrap_or_default(),
                    x + index as f64 * room + (room - width) / 2.0,
                    top + (LINE - height) / 2.0,
                );
            }
            draw_text(&mut self.markup, "entry", x + SAMPLES_WIDTH + 8.0, top, &entry.text);
        }
    }

    /// Lists the chapter titles, since most bars on the timeline only have room for a number.
    /// Chapters that are too short to show even a number are omitted.
    fn add_chapters(&mut self, chapters: &[Chapter], view: &View) {
        let is_numbered = |(number, chapter): &(usize, &Chapter)| {
            view.fits(&number.to_string(), *chapter.span.start(), *chapter.span.end())
        };
        let numbered: Vec<_> = (1..).zip(chapters).filter(is_numbered).collect();
        let cells = self.add_grid("Steps", numbered.len(), CHAPTER_COLUMNS);
        for ((number, chapter), (x, top)) in numbered.into_iter().zip(cells) {
            draw_text(&mut self.markup, "entry", x, top, &format!("{number}. {}", chapter.title));
        }
    }

    /// Adds a captioned grid with `count` cells, and returns the top left corner of each cell,
    /// column by column.
    fn add_grid(&mut self, caption: &str, count: usize, columns: usize) -> Vec<(f64, f64)> {
        if count == 0 {
            return Vec::new();
        }
        let (top, rows) = (self.height, count.div_ceil(columns));
        draw_text(&mut self.markup, "group", INDENT, top, caption);
        self.height += rows as f64 * LINE + GAP;
        let width = (WIDTH - NAME_WIDTH) / columns as f64;
        let corner = |cell: usize| {
            (NAME_WIDTH + (cell / rows) as f64 * width, top + (cell % rows) as f64 * LINE)
        };
        (0..count).map(corner).collect()
    }
}
