//! Who holds locks, for people: the types, and how the reports of the nodes are counted.

use std::fmt;
use std::time::Duration;

use crate::resources::Resources;

/// A client that has the key of a lock on some nodes; see
/// [`Redlock::holders`](crate::Redlock::holders).
///
/// Its text is for people: who it is, and for how long.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The name that is locked.
    pub resource: String,
    /// The [id](crate::Redlock::id) of the client. `None` if another program has set the key:
    /// another lock library, or one that keeps data under this name.
    pub client: Option<String>,
    /// The [label](crate::Builder::label) of the client, if it has one.
    pub label: Option<String>,
    /// Whether the client is the handle that has asked, or a clone of it. Then another task has the
    /// lock, or the one that waits for it, or a process that has [taken it
    /// up](crate::Redlock::take_up).
    pub is_this_handle: bool,
    /// Whether the client shares the lock with other readers; see
    /// [`Redlock::read`](crate::Redlock::read).
    pub is_reader: bool,
    /// How long until the lock expires unless its holder extends it, as most do. `None` if the key
    /// has no expiry.
    pub left: Option<Duration>,
    /// How many nodes have reported this client.
    pub nodes: usize,
}

impl Holder {
    fn identity(&self) -> (&str, Option<&str>, Option<&str>) {
        (&self.resource, self.client.as_deref(), self.label.as_deref())
    }

    fn left_or_max(&self) -> Duration {
        self.left.unwrap_or(Duration::MAX)
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.label, &self.client) {
            (Some(label), _) => write!(f, "`{}`", label.escape_debug())?,
            (None, Some(client)) => write!(f, "client {client}")?,
            (None, None) => f.write_str("another program")?,
        }
        if self.is_this_handle {
            f.write_str(" (this handle)")?;
        }
        match self.left {
            Some(left) => write!(f, ", for {left:.1?} unless extended"),
            None => f.write_str(", without expiry"),
        }
    }
}

/// The one that will hold its lock for longest: other clients wait for that one.
pub(crate) fn last(holders: &[Holder]) -> Option<&Holder> {
    holders.iter().max_by_key(|holder| holder.left_or_max())
}

/// Who holds locks, as the nodes reported it; see [`Redlock::holders`](crate::Redlock::holders).
///
/// Its text has a line for each name.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Holders {
    /// The names that were asked about.
    pub resources: Resources,
    /// The clients that hold the locks: a quorum of nodes has reported each. Nobody holds a name
    /// that is not among them.
    pub by_quorum: Vec<Holder>,
    /// Clients that fewer nodes have reported. **They do not hold the lock**, unless nodes that did
    /// not answer make up a quorum with these: they compete for it, have just released it, or their
    /// lock is running out.
    pub by_fewer: Vec<Holder>,
    /// How many nodes have answered.
    pub answered: usize,
    /// How many nodes make up a quorum.
    pub needed: usize,
    /// How many nodes are configured.
    pub total: usize,
}

/// What the nodes have reported.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    /// One for each key on each node that has it.
    pub(crate) holders: Vec<Holder>,
    /// How many nodes have answered.
    pub(crate) answered: usize,
}

impl Holders {
    /// Counts the reports of all nodes that have `answered`. A quorum is `needed` of `total` nodes.
    pub(crate) fn count(
        resources: Resources,
        Reports { mut holders, answered }: Reports,
        needed: usize,
        total: usize,
    ) -> Self {
        // Reports of the same client stand together, the longest time first.
        holders.sort_by(|one, other| {
            let order = one.identity().cmp(&other.identity());
            order.then_with(|| other.left_or_max().cmp(&one.left_or_max()))
        });
        let same = holders.chunk_by(|one, other| one.identity() == other.identity());
        let holders = same.map(|same| {
            // A lock ends when fewer than a quorum have it; what is less than that, with its last
            // key.
            let last = if same.len() >= needed { needed - 1 } else { 0 };
            Holder { nodes: same.len(), ..same[last].clone() }
        });
        let (by_quorum, by_fewer) = holders.partition(|holder| holder.nodes >= needed);
        Self { resources, by_quorum, by_fewer, answered, needed, total }
    }
}

impl fmt::Display for Holders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let silent = self.total.saturating_sub(self.answered);
        for (index, name) in self.resources.names().enumerate() {
            let is_this = |holder: &&Holder| holder.resource == name;
            let by_fewer = || self.by_fewer.iter().filter(is_this);
            write!(f, "{}`{}`: ", if index == 0 { "" } else { "\n" }, name.escape_debug())?;
            let mut by_quorum = self.by_quorum.iter().filter(is_this).peekable();
            let too_few = match by_quorum.peek() {
                Some(_) => {
                    for (index, holder) in by_quorum.enumerate() {
                        let how = if holder.is_reader { "read" } else { "held" };
                        let (semicolon, nodes) = (if index == 0 { "" } else { "; " }, holder.nodes);
                        write!(
                            f,
                            "{semicolon}{how} by {holder}, on {nodes} of {} nodes",
                            self.total
                        )?;
                    }
                    ", too few"
                }
                // Those that did not answer may have the keys that are missing for a quorum.
                None if by_fewer().any(|holder| holder.nodes + silent >= self.needed) => {
                    write!(f, "unknown, since {silent} of {} nodes did not answer", self.total)?;
                    ""
                }
                None => {
                    f.write_str("held by nobody")?;
                    ", too few"
                }
            };
            for holder in by_fewer() {
                write!(f, "; on {} of {} nodes{too_few}: {holder}", holder.nodes, self.total)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(resource: &str, who: &str, secs: u64) -> Holder {
        let (client, label) = who.split_once(':').unwrap_or((who, ""));
        let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        Holder {
            resource: resource.to_owned(),
            client: text(client),
            label: text(label),
            is_this_handle: false,
            is_reader: false,
            left: (secs > 0).then(|| Duration::from_secs(secs)),
            nodes: 1,
        }
    }

    fn count(reports: &[(&str, &str, u64)]) -> Holders {
        let reports = reports.iter().map(|(name, who, secs)| report(name, who, *secs));
        let reports = Reports { holders: reports.collect(), answered: 5 };
        Holders::count(["a", "b"].into(), reports, 3, 5)
    }

    #[test]
    fn who_is_reported_by_a_quorum_holds_the_lock_and_by_fewer_nobody_does() {
        let counted = count(&[("a", "1:x", 9), ("a", "2", 5), ("a", "1:x", 7), ("a", "1:x", 8)]);
        let held = Holder { nodes: 3, ..report("a", "1:x", 7) };
        assert_eq!((counted.by_quorum, counted.by_fewer), (vec![held], vec![report("a", "2", 5)]));
        // Neither another label nor another name adds to a quorum.
        let counted = count(&[("a", "1:x", 9), ("a", "1:y", 9), ("a", "1:x", 8), ("b", "1:x", 9)]);
        assert!(counted.by_quorum.is_empty());
        assert_eq!(counted.by_fewer[0], Holder { nodes: 2, ..report("a", "1:x", 9) });
    }

    #[test]
    fn a_lock_ends_when_its_quorum_does() {
        let left = |secs: &[u64]| {
            let reports: Vec<_> = secs.iter().map(|secs| ("a", "1", *secs)).collect();
            let counted = count(&reports);
            let holder = [counted.by_quorum, counted.by_fewer].concat().remove(0);
            holder.left.map(|left| left.as_secs())
        };
        assert_eq!(left(&[1, 5, 3, 4, 2]), Some(3));
        assert_eq!(left(&[0, 5, 0, 4, 2]), Some(5), "zero stands for no expiry");
        assert_eq!(left(&[0, 5, 0, 0]), None);
        assert_eq!(left(&[1, 5]), Some(5), "the last key");
    }

    #[test]
    fn the_text_has_a_line_for_each_name_and_shows_no_control_characters() {
        let text = count(&[("a", "1:x\u{1b}", 7), ("b", "", 0), ("b", "", 0), ("b", "", 0)]);
        assert_eq!(
            text.to_string(),
            "`a`: held by nobody; on 1 of 5 nodes, too few: `x\\u{1b}`, for 7.0s unless extended\n\
             `b`: held by another program, without expiry, on 3 of 5 nodes"
        );
        let text = count(&[("a", "1", 7); 3]).to_string();
        assert_eq!(
            text,
            "`a`: held by client 1, for 7.0s unless extended, on 3 of 5 nodes\n`b`: held by nobody"
        );
        let readers =
            ["x", "y"].map(|who| Holder { is_reader: true, nodes: 4, ..report("a", who, 7) });
        let read = Holders { by_quorum: readers.to_vec(), ..count(&[]) }.to_string();
        assert!(
            read.starts_with(
                "`a`: read by client x, for 7.0s unless extended, on 4 of 5 nodes; read by client y, for"
            ),
            "{read}"
        );
        let answered = |answered| Holders { answered, ..count(&[("a", "1", 7)]) }.to_string();
        assert!(answered(4).starts_with("`a`: held by nobody; on 1 of 5 nodes, too few: client 1"));
        assert_eq!(
            answered(3),
            "`a`: unknown, since 2 of 5 nodes did not answer; on 1 of 5 nodes: client 1, for 7.0s unless extended\n\
             `b`: held by nobody"
        );
    }
}
