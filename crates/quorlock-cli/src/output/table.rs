//! Prints tables that fit the terminal.

use std::io::{BufWriter, Result, Write, stdout};

use anstream::AutoStream;
use anstyle::Style;
use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

use crate::output::print::escape_controls;

/// The widest value that the other values in its column are aligned with, in terminal cells.
const MAX_COLUMN_WIDTH: usize = 60;
/// The width below which a column is never shortened.
const MIN_COLUMN_WIDTH: usize = 12;
/// The space between two columns.
const GAP: usize = 2;

/// The columns of a table.
pub(crate) struct Table<const N: usize> {
    pub(crate) titles: [&'static str; N],
    /// The columns that a narrow terminal leaves out, least important first.
    pub(crate) optional: &'static [&'static str],
    /// The column that is shown in each row's style. It is never shortened.
    pub(crate) styled: &'static str,
    /// The column of host names, which is shortened before any column is left out.
    pub(crate) host: &'static str,
}

/// The values of a row, and its style. A missing value is shown as a dash.
pub(crate) type Row<const N: usize> = ([Option<String>; N], Style);

impl<const N: usize> Table<N> {
    /// Prints the titles and `rows`. A pipe or file gets every column in full, unless `COLUMNS` is
    /// set.
    ///
    /// # Errors
    ///
    /// Fails if standard output is closed or the disk is full.
    pub(crate) fn print(&self, rows: impl Iterator<Item = Row<N>>) -> Result<()> {
        // This removes the colors unless the output is a terminal, and honors `NO_COLOR`.
        let mut out = BufWriter::new(AutoStream::auto(stdout().lock()));
        for line in self.lines(rows, terminal_width()) {
            writeln!(out, "{line}")?;
        }
        out.flush()
    }

    fn lines(&self, rows: impl Iterator<Item = Row<N>>, limit: Option<usize>) -> Vec<String> {
        let cell = |text: Option<String>| escape_controls(text.as_deref().unwrap_or("-"));
        let mut all = vec![(self.titles.map(str::to_owned), Style::new())];
        all.extend(rows.map(|(cells, style)| (cells.map(cell), style)));

        let mut columns = Vec::new();
        for index in 0..N {
            let widths = all.iter().map(|(cells, _)| cells[index].width());
            // One very long value must not push the columns of every other row off the screen.
            let widths = widths.filter(|width| limit.is_some() || *width <= MAX_COLUMN_WIDTH);
            columns.push((index, widths.max().unwrap_or_default().min(MAX_COLUMN_WIDTH)));
        }
        if let Some(limit) = limit {
            self.fit(&mut columns, limit);
        }

        let mut lines = Vec::new();
        for (cells, style) in &all {
            let mut line = String::new();
            for &(index, width) in &columns {
                let shorten = if self.titles[index] == self.host { shorten_host } else { shorten };
                let text = shorten(&cells[index], limit.map_or(usize::MAX, |_| width));
                let style = if self.titles[index] == self.styled { *style } else { Style::new() };
                let padding = " ".repeat(width.saturating_sub(text.width()) + GAP);
                line += &format!("{style}{text}{style:#}{padding}");
            }
            lines.push(line.trim_end().to_owned());
        }
        lines
    }

    /// Narrows the hosts, removes optional columns, and then narrows the widest ones, until the
    /// table is at most `limit` cells wide. Each column is given as its index and width.
    fn fit(&self, columns: &mut Vec<(usize, usize)>, limit: usize) {
        let total = |columns: &[(usize, usize)]| {
            columns.iter().map(|(_, width)| width + GAP).sum::<usize>().saturating_sub(GAP)
        };
        let is_host = |index: usize| self.titles[index] == self.host;
        let is_styled = |index: usize| self.titles[index] == self.styled;
        let mut host_width = 0;
        if let Some((_, width)) = columns.iter_mut().find(|it| is_host(it.0)) {
            host_width = *width;
            *width = host_width.min(MIN_COLUMN_WIDTH);
        }
        for title in self.optional {
            if total(columns) > limit {
                columns.retain(|(index, _)| self.titles[*index] != *title);
            }
        }
        while total(columns) > limit
            && let Some((_, widest)) =
                columns.iter_mut().filter(|it| !is_styled(it.0)).max_by_key(|it| it.1)
            && *widest > MIN_COLUMN_WIDTH
        {
            *widest -= 1;
        }
        // A long status can leave no room for the columns after it.
        while total(columns) > limit && columns.last().is_some_and(|it| !is_styled(it.0)) {
            columns.pop();
        }
        let spare = limit.saturating_sub(total(columns));
        if let Some((_, width)) = columns.iter_mut().find(|it| is_host(it.0)) {
            *width = host_width.min(*width + spare);
        }
    }
}

fn terminal_width() -> Option<usize> {
    let variable = std::env::var("COLUMNS").ok().and_then(|columns| columns.trim().parse().ok());
    let terminal = || terminal_size::terminal_size_of(stdout()).map(|(width, _)| width.0);
    variable.filter(|columns| *columns > 0).or_else(terminal).map(usize::from)
}

/// Shortens the domain of `host` first, because hosts usually share it.
fn shorten_host(host: &str, width: usize) -> String {
    match host.split_once('.') {
        Some((name, _)) if host.width() > width && name.contains(char::is_alphabetic) => {
            if name.width() < width { format!("{name}…") } else { shorten(name, width) }
        }
        _ => shorten(host, width),
    }
}

/// Replaces the middle of `text` with an ellipsis if it is wider than `width`. Similar names often
/// differ only at their ends.
fn shorten(text: &str, width: usize) -> String {
    if text.width() <= width {
        return text.to_owned();
    }
    let take = |chars: &mut dyn Iterator<Item = char>, mut room: usize| {
        let fits = |char: &char| {
            let left = room.checked_sub(char.width().unwrap_or_default());
            room = left.unwrap_or_default();
            left.is_some()
        };
        chars.take_while(fits).collect::<Vec<_>>()
    };
    let start = take(&mut text.chars(), width / 2);
    let end = take(&mut text.chars().rev(), width.saturating_sub(1) / 2);
    start.into_iter().chain(['…']).chain(end.into_iter().rev()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: Table<4> = Table {
        titles: ["NAME", "A", "B", "STATE"],
        optional: &["B", "A"],
        styled: "STATE",
        host: "A",
    };

    fn row(name: &str, limit: Option<usize>) -> String {
        let cells = [Some(name), Some("aaaa"), None, Some("ok")].map(|it| it.map(str::to_owned));
        TABLE.lines([(cells, Style::new())].into_iter(), limit).remove(1)
    }

    #[test]
    fn a_narrow_terminal_loses_optional_columns_and_then_the_middle_of_long_values() {
        let name = "0123456789abcdef";
        for (limit, expected) in [
            (None, "0123456789abcdef  aaaa  -  ok"),
            (Some(32), "0123456789abcdef  aaaa  -  ok"),
            (Some(31), "0123456789abcdef  aaaa  ok"),
            (Some(28), "0123456789abcdef  ok"),
            (Some(20), "012345…abcdef  ok"),
            (Some(1), "012345…bcdef  ok"),
        ] {
            assert_eq!(row(name, limit), expected, "{limit:?}");
        }
    }

    #[test]
    fn a_host_is_shortened_first_and_a_status_never() {
        let cells = ["job", "worker-0041.example.org", "b", "failed (exit 3) x3"];
        for (limit, expected) in [
            (52, "job   worker-0041.example.org  b  failed (exit 3) x3"),
            (41, "job   worker-0041…  b  failed (exit 3) x3"),
            (38, "job   worker-0041…  failed (exit 3) x3"),
            (20, "job   failed (exit 3) x3"),
        ] {
            let row = (cells.map(|it| Some(it.to_owned())), Style::new());
            assert_eq!(TABLE.lines([row].into_iter(), Some(limit))[1], expected);
        }
    }

    #[test]
    fn a_very_long_value_is_shortened_only_for_a_terminal() {
        let name = "日".repeat(500);
        assert!(row(&name, None).starts_with(&name));
        assert!(row(&name, Some(80)).width() <= 80);
    }
}
