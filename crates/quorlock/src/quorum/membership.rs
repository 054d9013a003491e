//! The membership record, or marker: a key on every node that names all nodes and `max_ttl`.
//! Clients that disagree about the nodes could each have a quorum of their own, so a client refuses
//! a node whose record is another (A6, equal settings; H4, different node lists).

use std::fmt;
use std::time::Duration;

use crate::error::invalid_input::InvalidInput;
use crate::resources::MEMBERSHIP_KEY_PREFIX;

/// How many characters of an unknown marker an error repeats.
const MAX_SHOWN: usize = 200;

/// The names of all nodes, sorted.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Membership(Vec<String>);

impl Membership {
    /// # Errors
    ///
    /// A name that is empty, too long, or given twice.
    pub(crate) fn new(names: impl IntoIterator<Item = String>) -> Result<Self, InvalidInput> {
        let mut names: Vec<String> = names.into_iter().collect();
        if let Some(name) = names.iter().find(|name| !is_name(name)) {
            return Err(InvalidInput::NodeName { name: name.clone() });
        }
        names.sort_unstable();
        match names.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => Err(InvalidInput::DuplicateNode { node: pair[0].clone() }),
            None => Ok(Self(names)),
        }
    }
}

fn is_name(name: &str) -> bool {
    (1..=crate::error::invalid_input::MAX_NODE_NAME_BYTES).contains(&name.len())
}

/// As the marker has it: the names separated by commas. Commas and blanks within a name are
/// escaped.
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

/// What a client expects of a node when it connects to it: enough to write the marker or to compare
/// it.
#[derive(Clone, Debug)]
pub(crate) struct Assertion {
    /// The key of the marker.
    pub(crate) marker: String,
    pub(crate) nodes: Membership,
    /// The longest TTL of any lock: a quarantine of this length outlasts every lock that the node
    /// may have forgotten.
    pub(crate) max_ttl: Duration,
    pub(crate) durability: Durability,
    pub(crate) eviction: Eviction,
}

impl Assertion {
    /// The `max_ttl` of a marker in milliseconds, if nothing else in it differs.
    pub(crate) fn other_max_ttl<'a>(&self, marker: &'a str) -> Option<&'a str> {
        let fields: Vec<_> = marker.split(' ').collect();
        let ["1", _, _, max_ttl, nodes] = fields[..] else { return None };
        let is_other = max_ttl != self.max_ttl.as_millis().to_string();
        (is_other && nodes == self.nodes.to_string()).then_some(max_ttl)
    }

    /// Describes how a marker differs, and what to change: if all clients cannot have the same,
    /// `instead`, by default to delete it. Names that both have are left out.
    pub(crate) fn mismatch(&self, marker: &str, instead: Option<&str>) -> String {
        // The format is that of `join.lua`.
        let fields: Vec<_> = marker.split(' ').collect();
        let [_, _, _, max_ttl, nodes, ..] = fields[..] else {
            let marker: String =
                marker.chars().take(MAX_SHOWN).flat_map(char::escape_debug).collect();
            return format!(
                "its membership record cannot be read, perhaps it is of a later version: {marker}"
            );
        };
        let mut all = Vec::new();
        let own_ttl = self.max_ttl.as_millis().to_string();
        if max_ttl != own_ttl {
            all.push(format!(
                "`max_ttl` is {own_ttl} ms here and {max_ttl} ms in its membership record: give all clients the same"
            ));
        }
        let own = self.nodes.to_string();
        if nodes != own {
            let (own, theirs): (Vec<_>, Vec<_>) =
                (own.split(',').collect(), nodes.split(',').collect());
            all.push(format!(
                "{} here, {} in its membership record: give all clients the same URLs, or the same `node_names`",
                only_in(&own, &theirs),
                only_in(&theirs, &own)
            ));
        }
        let delete = || {
            let key = self.marker.escape_debug();
            format!(
                "stop all clients, wait for the longest `max_ttl`, and delete the key `{key}` on every node"
            )
        };
        format!("{}; or {}", all.join("; "), instead.map_or_else(delete, str::to_owned))
    }
}

/// The names that `others` lacks.
fn only_in(names: &[&str], others: &[&str]) -> String {
    let only: Vec<_> = names.iter().copied().filter(|name| !others.contains(name)).collect();
    if only.is_empty() { "no other node".to_owned() } else { only.join(",") }
}

/// What happens to the keys of a node when it restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Durability {
    /// Some may be lost, even if others are still there: every restart needs a quarantine (H8,
    /// power failure).
    MayForget,
    /// All or none are lost, so a marker that is still there proves that the locks are too. The
    /// operator vouches for this (`appendfsync always`).
    AllOrNothing,
}

/// What to do with a node whose server may evict locks to free memory (H9, eviction).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Eviction {
    /// The node grants locks, and an event reports the risk.
    Warn,
    /// The node is refused.
    Refuse,
}

/// The key of the marker. Each key prefix has a marker of its own, since its locks are independent
/// of all others.
pub(crate) fn marker_of(prefix: &str) -> String {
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
    fn no_name_can_be_read_as_two() {
        assert_eq!(
            of(&["a,b", "/run/my redis/0", "x%2C"]).to_string(),
            "/run/my%20redis/0,a%2Cb,x%252C"
        );
        assert_ne!(of(&["x 03"]).to_string(), of(&["x\u{2003}"]).to_string());
    }

    #[test]
    fn a_name_is_neither_empty_nor_endless_nor_given_twice() {
        let names = |names: &[&str]| Membership::new(names.iter().map(|name| (*name).to_owned()));
        assert!(matches!(names(&["a", ""]), Err(InvalidInput::NodeName { .. })));
        assert!(matches!(names(&[&"x".repeat(256)]), Err(InvalidInput::NodeName { .. })));
        assert!(matches!(names(&["a", "a"]), Err(InvalidInput::DuplicateNode { .. })));
    }

    #[test]
    fn a_mismatch_names_both_spellings_and_the_way_out() {
        let assertion = Assertion {
            marker: marker_of(""),
            nodes: of(&["localhost:7001/0", "b:1/0"]),
            max_ttl: Duration::from_secs(60),
            durability: Durability::MayForget,
            eviction: Eviction::Warn,
        };
        for (marker, said) in [
            (
                "1 run:id 5 60000 127.0.0.1:7001/0,b:1/0",
                "localhost:7001/0 here, 127.0.0.1:7001/0 in its membership record: give all clients the same URLs, \
                 or the same `node_names`",
            ),
            (
                "1 run:id 5 60000 b:1/0",
                "localhost:7001/0 here, no other node in its membership record: give all clients the same URLs, or \
                 the same `node_names`",
            ),
            (
                "1 run:id 5 30000 b:1/0,localhost:7001/0",
                "`max_ttl` is 60000 ms here and 30000 ms in its membership record: give all clients the same",
            ),
            (
                "2\nx",
                "its membership record cannot be read, perhaps it is of a later version: 2\\nx",
            ),
        ] {
            let remedy = "; or stop all clients, wait for the longest `max_ttl`, and delete the key `quorlock:marker:` on every node";
            let mismatch = assertion.mismatch(marker, None);
            assert_eq!(mismatch.strip_suffix(remedy).unwrap_or(&mismatch), said);
            assert_eq!(mismatch.ends_with(remedy), marker.starts_with("1 "), "{mismatch}");
        }
    }

    #[test]
    fn every_prefix_has_a_marker_of_its_own() {
        assert_eq!(marker_of(""), "quorlock:marker:");
        assert_eq!(marker_of("app/"), "quorlock:marker:app/");
        assert_eq!(format!("{:?}", of(&["b", "a"])), "a,b");
    }
}
