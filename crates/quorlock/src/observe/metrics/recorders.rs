//! Passes each measurement to the recorder of every enabled version of the `metrics` crate.

/// Runs the block once for each version, with the name `metrics` referring to that version.
macro_rules! for_each_version {
    ($block:block) => {
        #[cfg(feature = "metrics")]
        $block
        #[cfg(feature = "metrics-0-25")]
        {
            use metrics_0_25 as metrics;
            $block
        }
    };
}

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
    for_each_version!({
        match kind {
            Kind::Counter => metrics::describe_counter!(name, metrics::Unit::Count, help),
            Kind::Gauge => metrics::describe_gauge!(name, metrics::Unit::Count, help),
            Kind::Histogram => metrics::describe_histogram!(name, metrics::Unit::Count, help),
            Kind::Durations => metrics::describe_histogram!(name, metrics::Unit::Seconds, help),
        }
    });
}

pub(super) fn count(name: &'static str, labels: Labels<'_>, amount: u64) {
    for_each_version!({
        metrics::counter!(name, convert(labels, metrics::Label::new)).increment(amount);
    });
}

pub(super) fn set_gauge(name: &'static str, labels: Labels<'_>, value: f64) {
    for_each_version!({
        metrics::gauge!(name, convert(labels, metrics::Label::new)).set(value);
    });
}

pub(super) fn add_to_gauge(name: &'static str, amount: f64) {
    for_each_version!({
        if amount < 0.0 {
            metrics::gauge!(name).decrement(-amount);
        } else {
            metrics::gauge!(name).increment(amount);
        }
    });
}

pub(super) fn sample(name: &'static str, value: f64) {
    for_each_version!({
        metrics::histogram!(name).record(value);
    });
}

fn convert<L>(labels: Labels<'_>, new: fn(&'static str, String) -> L) -> Vec<L> {
    labels.iter().map(|&(name, value)| new(name, value.to_owned())).collect()
}
