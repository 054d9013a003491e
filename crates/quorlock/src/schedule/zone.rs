//! Looks up the time zone of a schedule by its name.

use jiff::tz::{TimeZone, TimeZoneDatabase};

/// Looks up a zone in the system's database, and then in the one that is compiled in.
///
/// # Errors
///
/// Fails if neither database has the zone.
pub fn named_zone(name: &str) -> Result<TimeZone, String> {
    let zone = TimeZone::get(name).or_else(|_| TimeZoneDatabase::bundled().get(name));
    zone.ok().filter(|zone| !zone.is_unknown()).ok_or_else(|| {
        format!("unknown time zone {name:?}: expected a name such as UTC or Europe/Berlin")
    })
}

/// Looks up a zone as the C library does, which also accepts `:UTC` and rules such as `JST-9`.
///
/// # Errors
///
/// Fails if `name` is neither a known zone nor a rule.
pub fn restore_zone(name: &str) -> Result<TimeZone, String> {
    let zone = named_zone(name.trim_start_matches(':'));
    zone.or_else(|error| TimeZone::posix(name).map_err(|_| error))
}
