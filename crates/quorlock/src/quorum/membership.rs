//! The membership record: a key on every node that lists all nodes and their `max_ttl`.
//!
//! Clients with different node lists could form quorums that have no node in common, and both
//! acquire the same lock. A client therefore refuses to use a node whose record differs from its
//! own configuration (A6, equal settings; H4, different node lists).

use std::fmt;
use std::time::Duration;

use crate::error::invalid_input::InvalidInput;
use crate::error::{Cause, Failure, NodeErrorKind};
use crate::resources::MEMBERSHIP_KEY_PREFIX;

/// The maximum number of characters of an unreadable record to quote in an error.
const MAX_SHOWN: usize = 200;

const USED_DIRECTLY: &str = "its membership record is from clients that connect to the primary \
    directly, and would not notice a failover";
const USED_AS_GROUP: &str =
    "its membership record is from clients that use this server as the primary of a group";

/// The sorted names of all nodes.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Membership(Vec<String>);

impl Membership {
    /// Validates and sorts the names.
    ///
    /// # Errors
    ///
    /// Fails if a name is empty, too long or listed twice.
    pub(crate) fn new(names: impl IntoIterator<Item = String>) -> Result<Self, InvalidInput> {
        let mut names: Vec<String> = names.into_iter().collect();
        if let Some(name) = names.iter().find(|name| !is_valid_name(name)) {
            return Err(InvalidInput::NodeName { name: name.clone() });
        }
        names.sort_unstable();
        match names.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => Err(InvalidInput::DuplicateNode { node: pair[0].clone() }),
            None => Ok(Self(names)),
        }
    }

    pub(crate) fn is_single(&self) -> bool {
        self.0.len() == 1
    }
}

fn is_valid_name(name: &str) -> bool {
    (1..=crate::error::invalid_input::MAX_NODE_NAME_BYTES).contains(&name.len())
}

/// Formats the names as a comma-separated list, as they appear in the membership record. Commas,
/// percent signs, whitespace and control characters within a name are percent-encoded.
impl fmt::Display for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, name) in self.0.iter().enumerate() {
            f.write_str(if i == 0 { "" } else { "," })?;
            for char in name.chars() {
                match char {
                    char if ",%".contains(char) || char.is_whitespace() || char.is_control() => {
                        let mut bytes = [0; 4];
                        for byte in char.encode_utf8(&mut bytes).bytes() {
                            write!(f, "%{byte:02X}")?;
                        }
                    }
                    char => write!(f, "{char}")?,
                }
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The configuration that a client expects a node to match. The client uses it to write or check
/// the node's membership record when it connects.
#[derive(Clone, Debug)]
pub(crate) struct ExpectedMembership {
    /// The key of the membership record.
    pub(crate) record_key: String,
    pub(crate) nodes: Membership,
    /// The longest TTL of any lock. A quarantine of this length outlasts every lock that the node
    /// may have forgotten.
    pub(crate) max_ttl: Duration,
    pub(crate) durability: Durability,
    pub(crate) eviction: Eviction,
    /// Whether the node is a group, whose record has version 2 and ends with an epoch.
    pub(crate) is_group: bool,
}

impl ExpectedMembership {
    /// Returns whether the only node is a server, and not a group.
    pub(crate) fn is_single_server(&self) -> bool {
        self.nodes.is_single() && !self.is_group
    }

    /// Returns whether a record lists this client's nodes, or `None` if it cannot be parsed.
    pub(crate) fn has_same_nodes(&self, record: &str) -> Option<bool> {
        recorded_nodes(record).map(|nodes| self.accepts_names(nodes))
    }

    /// Returns whether a record's list of `nodes` is this client's. A single server may have any name.
    fn accepts_names(&self, nodes: &str) -> bool {
        nodes == self.nodes.to_string() || self.is_single_server() && !nodes.contains(',')
    }

    /// Returns the failure for a node that gets no record, because the node `other` has a `record` with
    /// a different list of nodes.
    pub(crate) fn conflict(&self, other: &str, record: &str) -> Failure {
        let difference = self.list_difference(recorded_nodes(record).unwrap_or_default()).what;
        let message = format!(
            "it is empty, and {other} records a different list: if no client uses that list any \
             more, wait for its locks to expire and run `DEL '{}'` there",
            self.record_key
        );
        let detail = Cause::Mismatch { difference }.described_as(message);
        Failure::with_source(NodeErrorKind::ConfigMismatch, detail)
    }

    /// Compares a record's list of `nodes` with this client's.
    fn list_difference(&self, nodes: &str) -> Difference {
        let own_nodes = self.nodes.to_string();
        let own: Vec<&str> = own_nodes.split(',').collect();
        let recorded: Vec<&str> = nodes.split(',').collect();
        let mut fix = "the same URLs or `node_names`".to_owned();
        if own.len() == recorded.len() {
            fix += &format!(" (if these are the same servers, set `node_names` to `{nodes}`)");
        }
        Difference { what: list_difference(&own, &recorded), fix }
    }

    /// Returns the record's `max_ttl`, in milliseconds, if that is the only setting in which the
    /// record differs from this client's configuration.
    pub(crate) fn other_max_ttl<'a>(&self, record: &'a str) -> Option<&'a str> {
        let fields: Vec<_> = record.split(' ').collect();
        let ((false, &["1", _, _, max_ttl, nodes]) | (true, &["2", _, _, max_ttl, nodes, _])) =
            (self.is_group, &fields[..])
        else {
            return None;
        };
        let is_other = max_ttl != self.max_ttl.as_millis().to_string();
        (is_other && self.accepts_names(nodes)).then_some(max_ttl)
    }

    /// Returns the failure for a record that differs from this client's configuration.
    ///
    /// The message lists only the nodes that differ. It first suggests configuring all clients
    /// alike, and then offers `instead` as an alternative. The default alternative is the manual's
    /// procedure for changing the settings.
    pub(crate) fn mismatch(&self, record: &str, instead: Option<&str>) -> Failure {
        let failure = |difference: String, message: String| {
            let detail = Cause::Mismatch { difference }.described_as(message);
            Failure::with_source(NodeErrorKind::ConfigMismatch, detail)
        };
        let Some(differences) = self.differences(record) else {
            let shown: String =
                record.chars().take(MAX_SHOWN).flat_map(char::escape_debug).collect();
            let message = format!(
                "its membership record cannot be parsed and may be from a newer version of quorlock: {shown}"
            );
            return failure(message.clone(), message);
        };
        let mut advice = Vec::new();
        for Difference { what, fix } in &differences {
            advice.push(format!("{what}: give all clients {fix}"));
        }
        let alternative = instead.unwrap_or("see docs/maintenance.md to change them");
        let message = format!("{}; or {alternative}", advice.join("; "));
        let first = differences.into_iter().next().map(|difference| difference.what);
        failure(first.unwrap_or_default(), message)
    }

    /// Compares a record with this client's configuration. Returns `None` if it cannot be parsed.
    fn differences(&self, record: &str) -> Option<Vec<Difference>> {
        // `join.lua` defines the format of the record.
        let fields: Vec<&str> = record.split(' ').collect();
        let [version, _, _, max_ttl, nodes, ..] = fields[..] else { return None };
        let mut differences = Vec::new();
        let own_ttl = self.max_ttl.as_millis().to_string();
        if max_ttl != own_ttl {
            let what =
                format!("`max_ttl` is {own_ttl} ms here and {max_ttl} ms in its membership record");
            differences.push(Difference { what, fix: "the same value".to_owned() });
        }
        if self.is_group && version == "1" {
            differences.push(Difference {
                what: USED_DIRECTLY.to_owned(),
                fix: "the same URLs".to_owned(),
            });
        } else if !self.is_group && version == "2" {
            differences.push(Difference {
                what: USED_AS_GROUP.to_owned(),
                fix: "the group's URL".to_owned(),
            });
        } else if !self.accepts_names(nodes) {
            differences.push(self.list_difference(nodes));
        }
        Some(differences)
    }
}

/// Returns the list of nodes in a record of any known version.
fn recorded_nodes(record: &str) -> Option<&str> {
    let fields: Vec<&str> = record.split(' ').collect();
    let ["1" | "2", _, _, _, nodes, ..] = fields[..] else { return None };
    Some(nodes)
}

/// One setting in which a membership record differs from this client's configuration.
struct Difference {
    what: String,
    /// What all clients must be given.
    fix: String,
}

/// Describes how this client's node list differs from the list in a membership record.
fn list_difference(own: &[&str], recorded: &[&str]) -> String {
    match (only_in(own, recorded), only_in(recorded, own)) {
        (Some(extra), Some(missing)) => format!("this client lists {extra} instead of {missing}"),
        (Some(extra), None) => format!("earlier clients did not list {extra}"),
        (None, Some(missing)) => format!("this client does not list {missing}"),
        (None, None) => "this client lists the same nodes in a different form".to_owned(),
    }
}

/// Lists the names that are in `names` but not in `others`. Returns `None` if there are none.
fn only_in(names: &[&str], others: &[&str]) -> Option<String> {
    let only: Vec<_> = names.iter().copied().filter(|name| !others.contains(name)).collect();
    (!only.is_empty()).then(|| only.join(","))
}

/// What happens to a node's keys when it restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Durability {
    /// Some keys may be lost while others survive, so every restart requires a quarantine (H7,
    /// power failure).
    MayForget,
    /// Either all keys survive or none do, so a surviving membership record proves that the locks
    /// survived too. The operator must ensure this, with `appendfsync always`.
    AllOrNothing,
}

/// How to treat a node that may evict locks to free memory (H8, eviction).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Eviction {
    /// Use the node, and emit an event to warn about the risk.
    Warn,
    /// Refuse to use the node.
    Refuse,
}

/// Returns the key of the membership record. Each key prefix has its own record, because locks with
/// different prefixes are independent of each other.
pub(crate) fn membership_key(prefix: &str) -> String {
    format!("{MEMBERSHIP_KEY_PREFIX}{prefix}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(names: &[&str]) -> Membership {
        Membership::new(names.iter().map(|name| (*name).to_owned())).unwrap()
    }

    #[test]
    fn the_order_of_the_nodes_does_not_matter_and_their_names_do() {
        assert_eq!(of(&["b", "a"]), of(&["a", "b"]));
        assert_ne!(of(&["a", "b"]), of(&["a", "b", "c"]));
        assert_eq!(of(&["b:1/0", "a:1/0"]).to_string(), "a:1/0,b:1/0");
    }

    #[test]
    fn separators_in_names_are_escaped() {
        assert_eq!(
            of(&["a,b", "/run/my redis/0", "x%2C"]).to_string(),
            "/run/my%20redis/0,a%2Cb,x%252C"
        );
        assert_ne!(of(&["x 03"]).to_string(), of(&["x\u{2003}"]).to_string());
    }

    #[test]
    fn empty_overlong_and_duplicate_names_are_rejected() {
        let names = |names: &[&str]| Membership::new(names.iter().map(|name| (*name).to_owned()));
        assert!(matches!(names(&["a", ""]), Err(InvalidInput::NodeName { .. })));
        assert!(matches!(names(&[&"x".repeat(256)]), Err(InvalidInput::NodeName { .. })));
        assert!(matches!(names(&["a", "a"]), Err(InvalidInput::DuplicateNode { .. })));
    }

    #[test]
    fn a_mismatch_reports_both_values_and_the_fix() {
        let membership = ExpectedMembership {
            record_key: membership_key(""),
            nodes: of(&["localhost:7001/0", "b:1/0"]),
            max_ttl: Duration::from_secs(60),
            durability: Durability::MayForget,
            eviction: Eviction::Warn,
            is_group: false,
        };
        for (record, expected) in [
            (
                "1 run:id 5 60000 127.0.0.1:7001/0,b:1/0",
                "this client lists localhost:7001/0 instead of 127.0.0.1:7001/0: \
                 give all clients the same URLs or `node_names` (if these are the same servers, \
                 set `node_names` to `127.0.0.1:7001/0,b:1/0`)",
            ),
            (
                "1 run:id 5 60000 b:1/0",
                "earlier clients did not list localhost:7001/0: \
                 give all clients the same URLs or `node_names`",
            ),
            (
                "1 run:id 5 60000 b:1/0,c:1/0,localhost:7001/0",
                "this client does not list c:1/0: give all clients the same URLs or `node_names`",
            ),
            (
                "1 run:id 5 30000 b:1/0,localhost:7001/0",
                "`max_ttl` is 60000 ms here and 30000 ms in its membership record: give all clients the same value",
            ),
            (
                "2\nx",
                "its membership record cannot be parsed and may be from a newer version of quorlock: 2\\nx",
            ),
        ] {
            let remedy = "; or see docs/maintenance.md to change them";
            let mismatch = membership.mismatch(record, None).reason();
            assert_eq!(mismatch.strip_suffix(remedy).unwrap_or(&mismatch), expected);
            let difference = expected.split(": give all clients").next().unwrap().to_owned();
            assert!(
                membership.mismatch(record, None).is_caused_by(&Cause::Mismatch { difference })
            );
            assert_eq!(mismatch.ends_with(remedy), record.starts_with("1 "), "{mismatch}");
        }
    }

    #[test]
    fn a_record_of_the_other_version_is_a_mismatch_that_no_client_can_take_over() {
        let expected = |is_group| ExpectedMembership {
            record_key: membership_key(""),
            nodes: of(&["n"]),
            max_ttl: Duration::from_secs(60),
            durability: Durability::MayForget,
            eviction: Eviction::Warn,
            is_group,
        };
        let records = ["1 run:id 5 30000 n", "2 run:id 5 30000 n 7"];
        let other_max_ttl = |is_group| records.map(|it| expected(is_group).other_max_ttl(it));
        assert_eq!(other_max_ttl(false), [Some("30000"), None]);
        assert_eq!(other_max_ttl(true), [None, Some("30000")]);
        assert!(expected(true).mismatch(records[0], None).reason().contains(USED_DIRECTLY));
        assert!(expected(false).mismatch(records[1], None).reason().contains(USED_AS_GROUP));
    }

    #[test]
    fn each_prefix_has_its_own_membership_record() {
        assert_eq!(membership_key(""), "quorlock:marker:");
        assert_eq!(membership_key("app/"), "quorlock:marker:app/");
        assert_eq!(format!("{:?}", of(&["b", "a"])), "a,b");
    }
}
