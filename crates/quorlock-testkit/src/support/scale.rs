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
