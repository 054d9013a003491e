//! Selects the size of quorlock's own tests.

/// Returns `small`, or `full` if `QUORLOCK_SCALE` is `full`.
///
/// At its small size, a test should take about one second of CPU time.
#[doc(hidden)]
pub fn scaled<T>(small: T, full: T) -> T {
    let scale = std::env::var("QUORLOCK_SCALE").unwrap_or_default();
    match scale.trim().to_ascii_lowercase().as_str() {
        "" => small,
        "full" => full,
        _ => panic!("QUORLOCK_SCALE must be `full` or empty, but it is `{scale}`"),
    }
}

/// Returns the first and then every `step`th of `cases`, or all of them if `QUORLOCK_SCALE` is `full`.
#[doc(hidden)]
pub fn sampled<T>(step: usize, cases: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    cases.into_iter().step_by(scaled(step, 1))
}
