//! Interprets a server's `maxmemory-policy`.

/// Returns whether a server with this policy may evict the copies of locks and records, which have no
/// expiry. An unknown policy may.
pub fn may_evict_copies(policy: &str) -> bool {
    policy != "noeviction" && !policy.starts_with("volatile")
}
