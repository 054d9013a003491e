//! Remembers which locks a handle's `try_lock` has found held (see `acquire/repeated_denial.rs`).

use std::sync::atomic::{AtomicU64, Ordering};

use crate::resources::Keys;

/// The names whose latest `try_lock` was denied, as the union of their key masks. Names can share a
/// bit, so this is only a guess, which affects nothing but a call's speed.
#[derive(Debug, Default)]
pub(crate) struct RecentDenials(AtomicU64);

impl RecentDenials {
    pub(crate) fn insert(&self, keys: &Keys) {
        self.0.fetch_or(keys.key_mask(), Ordering::Relaxed);
    }

    pub(crate) fn remove(&self, keys: &Keys) {
        self.0.fetch_and(!keys.key_mask(), Ordering::Relaxed);
    }

    pub(crate) fn contains(&self, keys: &Keys) -> bool {
        self.0.load(Ordering::Relaxed) & keys.key_mask() != 0
    }
}
