//! The names of connections, from which clients learn about each other through `CLIENT LIST`.
//!
//! A name is `quorlock:ID:60000ms`, with the client's id and `max_ttl`, and an optional suffix:
//!
//! | suffix | meaning |
//! |---|---|
//! | `:new` | The client has not requested a lock on this node. |
//! | `:other:new` | The same, and its `max_ttl` differs from the membership record's. |
//!
//! Earlier releases omit the `max_ttl` and read only the suffix, so the suffixes must not change.

use std::time::Duration;

use crate::runtime::clock::millis;

const PREFIX: &str = "quorlock:";
const NEWCOMER: &str = ":new";
const OUTSIDER: &str = ":other:new";

/// Appends `max_ttl` to `quorlock:ID`. The result is the name of a connection without its suffix.
pub(crate) fn with_max_ttl(client: &str, max_ttl: Duration) -> String {
    format!("{client}:{}ms", millis(max_ttl))
}

/// How far this client is in replacing another `max_ttl` in a node's membership record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Takeover {
    /// The record has this client's `max_ttl`, or has not been read yet.
    #[default]
    NotNeeded,
    /// The record has another `max_ttl`.
    Waiting,
    /// This client has seen the record being replaced.
    Started,
}

impl Takeover {
    /// The suffix for the name of this client's connection.
    pub(crate) fn suffix(self, may_hold: bool) -> &'static str {
        match self {
            _ if may_hold => "",
            Self::NotNeeded => NEWCOMER,
            Self::Waiting | Self::Started => OUTSIDER,
        }
    }
}

/// What the name of a connection says about its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Peer<'a> {
    /// Its `max_ttl` in milliseconds. `None` for an earlier release, or a client without quarantine.
    max_ttl: Option<&'a str>,
    /// Whether it has requested a lock on this node.
    pub(crate) may_hold: bool,
    /// Whether it has found another `max_ttl` in the membership record.
    is_outsider: bool,
}

impl<'a> Peer<'a> {
    /// Returns `None` if the name belongs to another library.
    pub(crate) fn parse(name: &'a str) -> Option<Self> {
        let after_id = name.strip_prefix(PREFIX)?.split(':').nth(1);
        Some(Self {
            max_ttl: after_id.and_then(|part| part.strip_suffix("ms")),
            may_hold: !name.ends_with(NEWCOMER),
            is_outsider: name.ends_with(OUTSIDER),
        })
    }

    /// Whether this client prevents the `max_ttl` in the record from being changed `from` one value
    /// `to` another.
    ///
    /// `was_restored` says that some client has undone an earlier attempt. A client of an earlier
    /// release still calls itself an outsider after it has written its own value, so it may be the
    /// one. Without this rule, the two clients would overwrite each other's record indefinitely.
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
    fn a_name_is_parsed_as_it_was_written() {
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
