//! Builds and parses connection names, through which clients see each other in `CLIENT LIST`.
//!
//! A name has the form `quorlock:ID:60000ms`, with the client's ID and `max_ttl`, followed by an
//! optional suffix:
//!
//! | Suffix | Meaning |
//! |---|---|
//! | `:new` | The client has not requested a lock on this node. |
//! | `:other:new` | Like `:new`, and the client's `max_ttl` differs from the membership record's. |
//!
//! Older versions of quorlock omit the `max_ttl` and read only the suffix, so the suffixes must not
//! change.

use std::time::Duration;

use crate::runtime::clock::millis;

const PREFIX: &str = "quorlock:";
const NEWCOMER: &str = ":new";
const OUTSIDER: &str = ":other:new";

/// Appends `max_ttl` to `quorlock:ID`, which gives the connection name without its suffix.
pub(crate) fn with_max_ttl(client: &str, max_ttl: Duration) -> String {
    format!("{client}:{}ms", millis(max_ttl))
}

/// This client's progress in replacing a different `max_ttl` in a node's membership record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Takeover {
    /// The record has this client's `max_ttl`, or has not been read yet.
    #[default]
    NotNeeded,
    /// The record has a different `max_ttl`.
    Waiting,
    /// This client has seen that the record is marked for replacement.
    Started,
}

impl Takeover {
    /// Returns the suffix for this client's connection name.
    pub(crate) fn suffix(self, may_hold: bool) -> &'static str {
        match self {
            _ if may_hold => "",
            Self::NotNeeded => NEWCOMER,
            Self::Waiting | Self::Started => OUTSIDER,
        }
    }
}

/// Whether other relevant clients are connected to a node, judging by their connection names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OtherClients {
    None,
    Connected,
    /// The server does not reveal which clients are connected.
    Unknown,
    /// The server has so many connections that their list exceeds the limit on a reply's size.
    ListTooLong,
}

impl OtherClients {
    /// Returns advice on how to make the node accept a different `max_ttl`, for error messages.
    pub(crate) fn remedy(self) -> Option<&'static str> {
        match self {
            Self::None => None,
            Self::Connected => Some(
                "stop the other clients and wait for their locks to expire (\"Change only `max_ttl`\" in docs/maintenance.md)",
            ),
            Self::Unknown => Some(
                "follow \"Stop all clients\" in docs/maintenance.md, because this client cannot see the others with `CLIENT LIST`",
            ),
            Self::ListTooLong => Some(
                "follow \"Stop all clients\" in docs/maintenance.md, because the server has so many connections that its `CLIENT LIST` is too long to read",
            ),
        }
    }
}

/// The information in another client's connection name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Peer<'a> {
    /// The client's `max_ttl` in milliseconds. `None` for an older version of quorlock, or if the
    /// client has disabled the quarantine.
    max_ttl: Option<&'a str>,
    /// Whether the client has requested a lock on this node.
    pub(crate) may_hold: bool,
    /// Whether the client has found a different `max_ttl` in the membership record.
    is_outsider: bool,
}

impl<'a> Peer<'a> {
    /// Parses a connection name. Returns `None` if it does not belong to a quorlock client.
    pub(crate) fn parse(name: &'a str) -> Option<Self> {
        let after_id = name.strip_prefix(PREFIX)?.split(':').nth(1);
        Some(Self {
            max_ttl: after_id.and_then(|part| part.strip_suffix("ms")),
            may_hold: !name.ends_with(NEWCOMER),
            is_outsider: name.ends_with(OUTSIDER),
        })
    }

    /// Returns whether this peer prevents changing the record's `max_ttl` from `from` to `to`.
    ///
    /// `was_restored` means that some client has undone an earlier attempt at the change. An older
    /// version of quorlock keeps the `:other:new` suffix even after it has written its own
    /// `max_ttl`, so such a peer may be that client and has to block the change. Otherwise, the two
    /// clients would overwrite each other's record indefinitely.
    ///
    /// In general, a peer blocks the change if it uses the record's value, or if it uses a third
    /// value and may hold a lock. An older version does not show its value, so it blocks the change
    /// unless its name ends in `:other:new`.
    pub(crate) fn blocks_change(self, from: &str, to: &str, was_restored: bool) -> bool {
        match self.max_ttl {
            Some(max_ttl) => max_ttl == from || (self.may_hold && max_ttl != to),
            None => !self.is_outsider || was_restored,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_names_round_trip() {
        let base = with_max_ttl("quorlock:1234", Duration::from_secs(60));
        for (takeover, may_hold, is_outsider) in [
            (Takeover::NotNeeded, false, false),
            (Takeover::Waiting, false, true),
            (Takeover::Started, false, true),
            (Takeover::Waiting, true, false),
        ] {
            let peer = |max_ttl| Some(Peer { max_ttl, may_hold, is_outsider });
            let suffix = takeover.suffix(may_hold);
            assert_eq!(Peer::parse(&format!("{base}{suffix}")), peer(Some("60000")));
            assert_eq!(Peer::parse(&format!("quorlock:1234{suffix}")), peer(None));
        }
        assert_eq!(["", "web-1"].map(Peer::parse), [None, None]);
    }
}
