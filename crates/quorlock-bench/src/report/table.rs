//! Formats the results as a plain-text table, with one block per case and one line per contender.

use std::fmt::Write;

use super::summary::Summary;
use super::{Machine, by_case};

pub(crate) fn table(machine: &Machine, rows: &[Summary]) -> String {
    let mut text = format!(
        "{}\nmedian [min..max]; x is the ratio to raw in the same round, b to the baseline, h to the same contender on healthy nodes, and s to separate locks\n",
        machine.sentence()
    );
    for note in &machine.notes {
        let _ = writeln!(text, "{note}");
    }
    for case in by_case(rows) {
        block(&mut text, case);
    }
    text
}

fn block(text: &mut String, case: &[Summary]) {
    let Some(first) = case.first() else { return };
    let mut lines = vec![vec![format!("{}: {}", first.workload, first.case)]];
    lines[0].extend(first.shown.iter().map(|figure| label(figure)));
    for row in case {
        lines.push(line(row));
    }
    let columns = first.shown.len() + 1;
    let width = |column: usize| {
        lines.iter().filter_map(|line| line.get(column)).map(String::len).max().unwrap_or(0)
    };
    let widths: Vec<_> = (0..columns).map(width).collect();
    text.push('\n');
    for (line, row) in lines.iter().zip(std::iter::once(None).chain(case.iter().map(Some))) {
        let mut padded = String::new();
        for (cell, width) in line.iter().zip(&widths) {
            let _ = write!(padded, "{cell:<width$}  ");
        }
        // Errors are too long for a column, so append them to the end of the line.
        for why in row.into_iter().flat_map(|row| &row.failed) {
            padded += why;
        }
        text.push_str(padded.trim_end());
        text.push('\n');
    }
}

fn line(row: &Summary) -> Vec<String> {
    let mut line = vec![row.contender.to_string()];
    if !row.figures.is_empty() {
        line.extend(row.shown.iter().map(|figure| cell(row, figure)));
    }
    line
}

/// Formats one figure as its median, its range if there were several rounds, and its ratios.
fn cell(row: &Summary, figure: &str) -> String {
    let Some(spread) = row.figures.get(figure) else { return "-".to_owned() };
    let mut text = number(spread.median);
    if row.rounds > 1 {
        let _ = write!(text, " [{}..{}]", number(spread.min), number(spread.max));
    }
    for (letter, ratios) in [
        ('x', &row.to_raw),
        ('b', &row.to_baseline),
        ('h', &row.to_healthy),
        ('s', &row.to_separate),
    ] {
        if let Some(ratio) = ratios.get(figure) {
            let _ = write!(text, " {letter}{:.2}", ratio.median);
        }
    }
    text
}

/// Returns the column heading for a figure.
fn label(figure: &str) -> String {
    let known = match figure {
        "cycles_per_s" => "cycles/s",
        "direct_cycles_per_s" => "direct cycles/s",
        "group_to_direct" => "group/direct",
        "witness_commands_per_s" => "witness commands/s/handle",
        "witness_bytes_per_s" => "witness bytes/s/handle",
        "witness_cpu_us_per_s" => "witness CPU us/s/handle",
        "holds_per_s" => "holds/s",
        "writes_per_s" => "writes/s",
        "holds_to_ideal" => "holds/ideal",
        "hand_over_p50_round_trips" => "handover p50, round trips",
        "extends_per_s" => "extends/s",
        "commands_per_s" => "commands/s",
        "commands_per_cycle" => "commands/cycle",
        "commands_per_hand_over" => "commands/handover",
        "executed_per_hand_over" => "executed/handover",
        "executed_per_cycle" => "executed/cycle",
        "executed_per_s" => "executed/s",
        "fifo_wait_us" => "FIFO wait, us",
        "p99_to_fifo" => "p99/FIFO",
        "luckiest" => "most turns",
        "unluckiest" => "fewest turns",
        "most_to_fewest" => "most/fewest",
        "client_cpu_per_10k_s" => "client CPU s/10k",
        "server_cpu_per_10k_s" => "server CPU s/10k",
        "client_cpu_share" => "client cores",
        "server_cpu_share" => "server cores",
        "bytes_per_lock" => "bytes/lock",
        "acquire_to_echo" => "acquire/echo",
        "recovery_s" => "backlog gone after, s",
        "peak_memory_mb" => "peak memory, MB",
        "votes_late_s" => "vote delay, s",
        "asked_again_s" => "reused after, s",
        other => return unit(other),
    };
    known.to_owned()
}

fn unit(figure: &str) -> String {
    match figure.strip_suffix("_us") {
        Some(name) => format!("{}, us", name.replace('_', " ")),
        None => figure.replace('_', " "),
    }
}

/// Formats a number with fewer decimal places the larger it is.
fn number(value: f64) -> String {
    match value.abs() {
        0.0 => "0".to_owned(),
        large if large >= 100.0 => format!("{value:.0}"),
        middle if middle >= 10.0 => format!("{value:.1}"),
        small if small >= 0.01 => format!("{value:.2}"),
        _ => format!("{value:.4}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_and_numbers_are_human_readable() {
        assert_eq!(label("acquire_p50_us"), "acquire p50, us");
        assert_eq!(label("cycles_per_s"), "cycles/s");
        let numbers = [0.0, 0.001, 0.123, 9.87, 12.345, 5_432.1].map(number);
        assert_eq!(numbers, ["0", "0.0010", "0.12", "9.87", "12.3", "5432"]);
    }
}
