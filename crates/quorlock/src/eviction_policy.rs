//! Interprets a server's `maxmemory-policy`.

/// Which keys a server may evict to free memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionPolicy {
    /// None, because the server has no memory limit, or rejects writes when it is full.
    Keeps,
    /// Those that have an expiry, such as locks.
    Volatile,
    /// Any key.
    AllKeys,
    /// Possibly any key, because the policy is hidden or not one of Redis's.
    Unknown,
}

impl EvictionPolicy {
    /// Interprets the fields `maxmemory` and `maxmemory_policy` of `INFO`, which are empty if it hides them.
    pub fn of_server(maxmemory: &str, name: &str) -> Self {
        if maxmemory == "0" { Self::Keeps } else { Self::named(name) }
    }

    /// Interprets the policy of a server that has a memory limit.
    pub fn named(name: &str) -> Self {
        match name {
            "noeviction" => Self::Keeps,
            _ if name.starts_with("volatile") => Self::Volatile,
            _ if name.starts_with("allkeys") => Self::AllKeys,
            _ => Self::Unknown,
        }
    }

    /// Returns whether the server may evict locks and the records of jobs.
    pub fn may_evict(self) -> bool {
        self != Self::Keeps
    }

    /// Returns whether the server may also evict their copies, which have no expiry.
    pub fn may_evict_copies(self) -> bool {
        matches!(self, Self::AllKeys | Self::Unknown)
    }
}
