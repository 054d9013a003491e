//! Passes each measurement to the recorder of the `metrics` crate.

use metrics::Label;

/// The names and values of a metric's labels.
type Labels<'a> = &'a [(&'static str, &'a str)];

#[derive(Clone, Copy)]
pub(super) enum Kind {
    Counter,
    Gauge,
    /// A histogram of counts.
    Histogram,
    /// A histogram of seconds.
    Durations,
}

pub(super) fn describe(name: &'static str, kind: Kind, help: &'static str) {
    match kind {
        Kind::Counter => metrics::describe_counter!(name, metrics::Unit::Count, help),
        Kind::Gauge => metrics::describe_gauge!(name, metrics::Unit::Count, help),
        Kind::Histogram => metrics::describe_histogram!(name, metrics::Unit::Count, help),
        Kind::Durations => metrics::describe_histogram!(name, metrics::Unit::Seconds, help),
    }
}

pub(super) fn count(name: &'static str, labels: Labels<'_>, amount: u64) {
    metrics::counter!(name, convert(labels)).increment(amount);
}

pub(super) fn set_gauge(name: &'static str, labels: Labels<'_>, value: f64) {
    metrics::gauge!(name, convert(labels)).set(value);
}

pub(super) fn add_to_gauge(name: &'static str, amount: f64) {
    if amount < 0.0 {
        metrics::gauge!(name).decrement(-amount);
    } else {
        metrics::gauge!(name).increment(amount);
    }
}

pub(super) fn sample(name: &'static str, value: f64) {
    metrics::histogram!(name).record(value);
}

fn convert(labels: Labels<'_>) -> Vec<Label> {
    labels.iter().map(|&(name, value)| Label::new(name, value.to_owned())).collect()
}
