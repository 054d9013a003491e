//! Chooses the keys that a script declares, so that no scan succeeds during a slot migration.

use quorlock::seam::cli::{hash_tag, membership_key};

/// Returns the keys for a script that must fail while a cluster migrates the slot of `prefix`.
///
/// The first key is the membership record, which routes the script. `absent` must contain the prefix,
/// and must never exist. During a migration, a cluster rejects a script if one of its keys is missing.
pub(crate) fn scan_keys(prefix: &str, absent: &str) -> Vec<String> {
    let mut keys = vec![membership_key(prefix)];
    // Without a hash tag, a server with slots would always reject two keys.
    if hash_tag(prefix).is_some() {
        keys.push(absent.to_owned());
    }
    keys
}
