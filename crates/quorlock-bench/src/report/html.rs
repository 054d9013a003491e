//! Renders the results as a self-contained HTML page with tables and plots.

use std::fmt::Write;

use quorlock_testkit::picture::Text;

use super::summary::Summary;
use super::table::{cell, label, number};
use super::{Machine, by_case};
use crate::stats::Spread;

const STYLE: &str = include_str!("page.css");
/// The number of figures that are plotted for each workload. More would clutter the page.
const PLOTS: usize = 2;

const WIDTH: f64 = 760.0;
/// The margins for the contenders' names on the left and the values on the right.
const LEFT: f64 = 190.0;
const RIGHT: f64 = 90.0;
const ROW: f64 = 20.0;
const TOP: f64 = 34.0;
const BOTTOM: f64 = 10.0;
/// The ratio of largest to smallest value above which the axis is logarithmic. On a linear axis,
/// the smallest value would be indistinguishable from zero.
const FAR_APART: f64 = 20.0;

pub(crate) fn page(machine: &Machine, rows: &[Summary]) -> String {
    let mut page = String::from(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width\"><title>quorlock benchmark results</title>",
    );
    let _ = write!(page, "<style>{STYLE}</style></head><body><h1>quorlock benchmark results</h1>");
    let _ = write!(page, "<p>{}.</p>", Text(&machine.sentence()));
    for note in &machine.notes {
        let _ = write!(page, "<p>{}</p>", Text(note));
    }
    page += "<p>Each dot is the median of the rounds, and its line spans the minimum to the maximum. <b>x</b> is the ratio to <i>raw</i> \
             (a handwritten loop over redis-rs) in the same round, <b>b</b> is the ratio to the baseline, \
             <b>h</b> is the ratio to the same contender on healthy nodes, and <b>s</b> is the ratio to separate locks. \
             Compare the ratios rather than the absolute values.</p>";
    for workload in rows.chunk_by(|one, other| one.workload == other.workload) {
        section(&mut page, workload);
    }
    page += "</body></html>\n";
    page
}

/// Returns the file name and the standalone SVG of each plot.
pub(crate) fn plots(rows: &[Summary]) -> Vec<(String, String)> {
    let mut plots = Vec::new();
    for workload in rows.chunk_by(|one, other| one.workload == other.workload) {
        let Some(first) = workload.first() else { continue };
        let cases: Vec<_> = by_case(workload).collect();
        for figure in first.shown.iter().take(PLOTS) {
            let plot = plot(&cases, figure);
            if let Some(body) = plot.strip_prefix("<svg ") {
                let head = "<svg xmlns=\"http://www.w3.org/2000/svg\" ";
                let styled = body.replacen('>', &format!("><style>{STYLE}</style>"), 1);
                plots.push((
                    format!("{}-{figure}.svg", first.workload),
                    format!("{head}{styled}\n"),
                ));
            }
        }
    }
    plots
}

fn section(page: &mut String, rows: &[Summary]) {
    let Some(first) = rows.first() else { return };
    let _ = write!(page, "<section><h2>{}</h2>", Text(first.workload));
    let cases: Vec<_> = by_case(rows).collect();
    for figure in first.shown.iter().take(PLOTS) {
        *page += &plot(&cases, figure);
    }
    for case in cases {
        case_table(page, case);
    }
    *page += "</section>";
}

fn case_table(page: &mut String, case: &[Summary]) {
    let Some(first) = case.first() else { return };
    let _ = write!(page, "<div class=\"wide\"><table><thead><tr><th>{}</th>", Text(&first.case));
    for figure in first.shown {
        let _ = write!(page, "<th>{}</th>", Text(&label(figure)));
    }
    *page += "</tr></thead><tbody>";
    for row in case {
        let _ = write!(page, "<tr><th>{}</th>", row.contender);
        if row.figures.is_empty() {
            let why = Text(&row.failed.join("; "));
            let _ = write!(page, "<td class=\"failed\" colspan=\"{}\">{why}</td>", row.shown.len());
        } else {
            for figure in row.shown {
                let _ = write!(page, "<td>{}</td>", Text(&cell(row, figure)));
            }
        }
        *page += "</tr>";
    }
    *page += "</tbody></table></div>";
}

/// Draws one figure for the given cases as an SVG plot, or returns an empty string if no contender
/// has that figure.
///
/// Each contender gets a row, with a dot at the median and a line from the minimum to the maximum.
/// The axis is logarithmic if the values are far apart. The colors come from the page's style
/// sheet.
pub(crate) fn plot(cases: &[&[Summary]], figure: &str) -> String {
    let rows: Vec<_> = cases.iter().flat_map(|case| case.iter()).collect();
    let spreads: Vec<Spread> =
        rows.iter().filter_map(|row| row.figures.get(figure)).copied().collect();
    let Some(axis) = Axis::of(&spreads) else { return String::new() };
    let height = TOP + BOTTOM + ROW * (rows.len() + cases.len()) as f64;
    let mut svg = format!(
        "<svg viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" aria-label=\"{name}\"><text class=\"axis\" x=\"{LEFT}\" y=\"12\">{name}{scale}</text>",
        name = Text(&label(figure)),
        scale = if axis.logarithmic { " (logarithmic)" } else { "" },
    );
    ticks(&mut svg, &axis, height);
    let mut y = TOP;
    for case in cases {
        let Some(first) = case.first() else { continue };
        y += ROW;
        let _ = write!(
            svg,
            "<text class=\"case\" x=\"0\" y=\"{:.1}\">{}</text>",
            y - 6.0,
            Text(&first.case)
        );
        for row in *case {
            dot(&mut svg, &axis, row, figure, y);
            y += ROW;
        }
    }
    svg += "</svg>";
    svg
}

fn ticks(svg: &mut String, axis: &Axis, height: f64) {
    for value in axis.ticks() {
        let x = axis.x(value);
        let _ = write!(
            svg,
            "<line class=\"grid\" x1=\"{x:.1}\" x2=\"{x:.1}\" y1=\"{TOP}\" y2=\"{height:.1}\"/><text class=\"tick\" x=\"{x:.1}\" y=\"28\">{}</text>",
            number(value)
        );
    }
}

fn dot(svg: &mut String, axis: &Axis, row: &Summary, figure: &str, y: f64) {
    let name = row.contender.to_string();
    let (middle, base) = (y + ROW / 2.0, y + ROW / 2.0 + 4.0);
    let _ =
        write!(svg, "<text class=\"name\" x=\"{:.1}\" y=\"{base:.1}\">{name}</text>", LEFT - 10.0);
    let Some(spread) = row.figures.get(figure) else {
        let why = row.failed.first().map_or("-", |why| why.as_str());
        let short: String = why.chars().take(70).collect();
        let _ = write!(
            svg,
            "<text class=\"failed\" x=\"{LEFT}\" y=\"{base:.1}\">{}</text>",
            Text(&short)
        );
        return;
    };
    let (from, at, to) = (axis.x(spread.min), axis.x(spread.median), axis.x(spread.max));
    let _ = write!(
        svg,
        "<g class=\"{name}\"><line class=\"range\" x1=\"{from:.1}\" x2=\"{to:.1}\" y1=\"{middle:.1}\" y2=\"{middle:.1}\"/><circle cx=\"{at:.1}\" cy=\"{middle:.1}\" r=\"4.5\"><title>{}</title></circle></g><text class=\"value\" x=\"{:.1}\" y=\"{base:.1}\">{}</text>",
        Text(&cell(row, figure)),
        WIDTH - RIGHT + 12.0,
        number(spread.median)
    );
}

/// Maps values to horizontal positions.
struct Axis {
    logarithmic: bool,
    from: f64,
    to: f64,
    /// The distance between two ticks on a linear axis.
    step: f64,
}

impl Axis {
    fn of(spreads: &[Spread]) -> Option<Self> {
        let min = spreads.iter().map(|spread| spread.min).min_by(f64::total_cmp)?;
        let max = spreads.iter().map(|spread| spread.max).max_by(f64::total_cmp)?;
        let step = step(max);
        let logarithmic = min > 0.0 && max / min > FAR_APART;
        Some(if logarithmic {
            Self {
                logarithmic,
                from: 10_f64.powf(min.log10().floor()),
                to: 10_f64.powf(max.log10().ceil()),
                step,
            }
        } else {
            Self { logarithmic, from: 0.0, to: step * (max / step).ceil().max(1.0), step }
        })
    }

    fn ticks(&self) -> Vec<f64> {
        if self.logarithmic {
            let decades = std::iter::successors(Some(self.from), |value| Some(value * 10.0));
            return decades.take_while(|value| *value <= self.to * 1.001).collect();
        }
        let all = std::iter::successors(Some(0.0), |value| Some(value + self.step));
        all.take_while(|value| *value <= self.to * 1.001).collect()
    }

    fn x(&self, value: f64) -> f64 {
        let share = if self.logarithmic {
            (value / self.from).log10() / (self.to / self.from).log10()
        } else {
            value / self.to
        };
        LEFT + share.clamp(0.0, 1.0) * (WIDTH - LEFT - RIGHT)
    }
}

/// Returns a round tick interval that fits into `max` two to five times.
fn step(max: f64) -> f64 {
    if max <= 0.0 {
        return 1.0;
    }
    let decade = 10_f64.powf(max.log10().floor());
    match max / decade {
        few if few < 2.0 => decade / 2.0,
        some if some < 5.0 => decade,
        _ => decade * 2.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn axis(values: &[f64]) -> Axis {
        let spread = |value: &f64| Spread { median: *value, min: *value, max: *value };
        Axis::of(&values.iter().map(spread).collect::<Vec<_>>()).unwrap()
    }

    #[test]
    fn similar_values_use_a_linear_axis_from_zero() {
        let axis = axis(&[70.0, 90.0]);
        assert!(!axis.logarithmic);
        assert_eq!(axis.ticks(), [0.0, 20.0, 40.0, 60.0, 80.0, 100.0]);
        assert_eq!(axis.x(0.0), LEFT);
        assert_eq!(axis.x(100.0), WIDTH - RIGHT);
    }

    #[test]
    fn distant_values_use_a_logarithmic_axis() {
        let axis = axis(&[90.0, 500_000.0]);
        assert!(axis.logarithmic);
        assert_eq!(axis.ticks().len(), 6);
        assert!(axis.x(90.0) < axis.x(900.0) && axis.x(500_000.0) <= WIDTH - RIGHT);
    }

    #[test]
    fn an_axis_handles_only_zeros_or_no_values() {
        assert_eq!(axis(&[0.0]).x(0.0), LEFT);
        assert!(Axis::of(&[]).is_none());
    }
}
