//! Decides when a lock is reported as held for a long time.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The age in minutes at which a lock is first reported.
const FIRST_MINUTE: u32 = 5;

/// The age in whole minutes at which the next report is due.
#[derive(Debug)]
pub(super) struct LongHold(AtomicU32);

pub(super) struct Report {
    pub(super) is_first: bool,
}

impl LongHold {
    pub(super) fn new(is_expected: bool) -> Self {
        Self(AtomicU32::new(if is_expected { u32::MAX } else { FIRST_MINUTE }))
    }

    /// Prevents all further reports.
    pub(super) fn expect(&self) {
        self.0.store(u32::MAX, Ordering::Relaxed);
    }

    /// Returns the report that is due at this age, if any. Each minute has at most one.
    pub(super) fn report_at(&self, age: Duration) -> Option<Report> {
        let minute = u32::try_from(age.as_secs() / 60).ok()?;
        let due = self.0.fetch_max(minute.checked_add(1)?, Ordering::Relaxed);
        (minute >= due).then_some(Report { is_first: due == FIRST_MINUTE })
    }
}
