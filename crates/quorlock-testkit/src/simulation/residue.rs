//! Decides whether a lock key may remain on a node after all faults have ended (G4).
//!
//! Each exemption requires evidence about the key's own lock value. A fault on a node never excuses
//! the node's other keys. If a key's release never reached the node, only the death of its client
//! excuses that key.

use super::exemption::Exemption;
use crate::embedded::Release;

/// The facts about one key that is still on a node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Leftover {
    pub(super) is_owner_killed: bool,
    /// What the node did with the release of this lock value.
    pub(super) release: Release,
    pub(super) uses_hold_at_least: bool,
    /// Whether the key would have expired before the faults ended, if the node's clock had been
    /// accurate.
    pub(super) has_outlived_its_ttl: bool,
    /// Whether the key lasts longer than `max_ttl`, and the node still rejected its release `max_ttl`
    /// after it had set the key.
    pub(super) is_rejected_for_max_ttl: bool,
    /// Whether the node has refused to close old connections.
    pub(super) is_kill_refused: bool,
    /// Whether a crash or a returning server has restored the key.
    pub(super) is_restored: bool,
    /// Whether the key has a copy that its release did not update, and expires during a quarantine.
    pub(super) has_stale_copy: bool,
}

impl Leftover {
    /// Returns the exemption that allows the key to remain, if there is one.
    pub(super) fn exemption(&self) -> Option<Exemption> {
        if self.is_owner_killed {
            return Some(Exemption::KilledClient);
        }
        match self.release {
            Release::Executed if self.is_restored => Some(Exemption::RestoredKey),
            Release::Executed if self.has_stale_copy => Some(Exemption::StaleCopy),
            Release::Executed if self.uses_hold_at_least => Some(Exemption::MinimumHold),
            // A client resends a rejected release until the key must have expired, or for `max_ttl`.
            Release::Rejected if self.has_outlived_its_ttl || self.is_rejected_for_max_ttl => {
                Some(Exemption::RejectedRelease)
            }
            Release::Overtook if self.is_kill_refused => Some(Exemption::OvertakenRequest),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_fault_excuses_a_key_that_its_client_never_released() {
        let leftover = Leftover {
            is_owner_killed: false,
            release: Release::Missing,
            uses_hold_at_least: true,
            has_outlived_its_ttl: true,
            is_rejected_for_max_ttl: true,
            is_kill_refused: true,
            is_restored: true,
            has_stale_copy: true,
        };
        assert_eq!(leftover.exemption(), None);
    }

    #[test]
    fn a_released_key_is_excused_only_together_with_the_fault_that_explains_it() {
        let with = |release| Leftover { release, ..Leftover::default() };
        for (leftover, expected) in [
            (Leftover { is_restored: true, ..with(Release::Executed) }, Exemption::RestoredKey),
            (Leftover { has_stale_copy: true, ..with(Release::Executed) }, Exemption::StaleCopy),
            (
                Leftover { uses_hold_at_least: true, ..with(Release::Executed) },
                Exemption::MinimumHold,
            ),
            (
                Leftover { has_outlived_its_ttl: true, ..with(Release::Rejected) },
                Exemption::RejectedRelease,
            ),
            (
                Leftover { is_kill_refused: true, ..with(Release::Overtook) },
                Exemption::OvertakenRequest,
            ),
        ] {
            assert_eq!(leftover.exemption(), Some(expected));
            assert_eq!(with(leftover.release).exemption(), None, "{leftover:?}");
        }
    }
}
