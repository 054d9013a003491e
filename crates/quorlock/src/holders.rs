//! The result of `Redlock::holders`, and how the nodes' reports are combined into it.

use std::fmt;
use std::time::{Duration, SystemTime};

use crate::resources::Resources;

/// How many of a lock's readers a node reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listing {
    /// Every reader. The cost on the node is linear in their number.
    Complete,
    /// The readers in the lock key itself, and this many of the others.
    UpTo(usize),
}

impl Listing {
    /// The listing for queries that the caller did not ask for, such as the one after a denial.
    /// `Error::Held` documents the resulting number of readers.
    pub(crate) const BOUNDED: Self = Self::UpTo(32);
}

/// A client that has a lock's key on at least one node.
///
/// This type is returned as part of [`Holders`]. Its `Display` output names the client and shows
/// the time left on its lock. That output is meant for people to read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The lock name.
    pub resource: String,
    /// The client's [ID](crate::Redlock::id), or `None` if the key was not set by quorlock. Such a
    /// key belongs to another lock library, or to a program that stores data under this name.
    pub client: Option<String>,
    /// The client's [label](crate::Builder::label), if it has one.
    pub label: Option<String>,
    /// Whether the client is the handle that made the query, or one of its clones.
    ///
    /// If so, the lock is held by another task, by the calling task itself, or by a process that
    /// has [resumed](crate::Redlock::resume_lease) a lease from this handle.
    pub is_this_handle: bool,
    /// Whether the client holds a shared [read lock](crate::Redlock::read).
    pub is_reader: bool,
    /// The time until the lock expires, or `None` if the key has no expiry.
    ///
    /// Most holders renew their locks, so this does not predict when the lock will be free.
    pub left: Option<Duration>,
    /// When the client acquired the lock, **by that client's clock**, or `None` if it runs quorlock
    /// 0.4.0 or older, or is another program.
    ///
    /// A transfer or a downgrade keeps this time. If the client has several read locks, this is the
    /// time of the oldest.
    pub since: Option<SystemTime>,
    /// The number of nodes that reported this client.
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

/// Returns the holder whose lock expires last, which is the one that other clients have to wait
/// for.
pub(crate) fn last(holders: &[Holder]) -> Option<&Holder> {
    holders.iter().max_by_key(|holder| holder.left_or_max())
}

/// A snapshot of the holders of one or more locks, returned by
/// [`Redlock::holders`](crate::Redlock::holders).
///
/// The `Display` output has one line per lock name.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Holders {
    /// The lock names that were queried.
    pub resources: Resources,
    /// The clients that hold the locks, each reported by a majority of the nodes.
    ///
    /// A name that does not appear here has no confirmed holder.
    pub by_quorum: Vec<Holder>,
    /// The clients that were reported by only a minority of the nodes.
    ///
    /// **These clients do not hold the lock**, unless they also have it on enough of the nodes that
    /// did not reply. Usually they are competing for the lock, have just released it, or have a
    /// lock that is expiring.
    pub by_fewer: Vec<Holder>,
    /// The number of nodes that replied.
    pub answered: usize,
    /// The number of nodes required for a quorum.
    pub needed: usize,
    /// The total number of nodes.
    pub total: usize,
}

/// The nodes' individual reports, before they are combined.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    /// One entry per holder, key and node.
    pub(crate) holders: Vec<Holder>,
    /// The number of nodes that replied.
    pub(crate) answered: usize,
}

impl Holders {
    /// Groups the reports by client, and separates the clients that were reported by a quorum
    /// (`needed` out of `total` nodes) from the rest.
    pub(crate) fn count(
        resources: Resources,
        Reports { mut holders, answered }: Reports,
        needed: usize,
        total: usize,
    ) -> Self {
        // Sort so that each client's reports are adjacent, with the longest remaining time first.
        holders.sort_by(|one, other| {
            let order = one.identity().cmp(&other.identity());
            order.then_with(|| other.left_or_max().cmp(&one.left_or_max()))
        });
        let same = holders.chunk_by(|one, other| one.identity() == other.identity());
        let holders = same.map(|same| {
            // A held lock expires as soon as fewer than a quorum of its keys remain. For a client
            // without a quorum, report when its last key expires.
            let last = if same.len() >= needed { needed - 1 } else { 0 };
            // A minority may still have the key of the client's previous lock, with an earlier time.
            let mut times = Vec::from_iter(same.iter().map(|holder| holder.since));
            times.sort_unstable();
            let since = times[needed.min(same.len()) - 1];
            Holder { nodes: same.len(), since, ..same[last].clone() }
        });
        let (by_quorum, by_fewer) = holders.partition(|holder| holder.nodes >= needed);
        Self { resources, by_quorum, by_fewer, answered, needed, total }
    }
}

impl fmt::Display for Holders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let no_reply = self.total.saturating_sub(self.answered);
        for (index, name) in self.resources.names().enumerate() {
            let is_this = |holder: &&Holder| holder.resource == name;
            let by_fewer = || self.by_fewer.iter().filter(is_this);
            write!(f, "{}`{}`: ", if index == 0 { "" } else { "\n" }, name.escape_debug())?;
            let mut by_quorum = self.by_quorum.iter().filter(is_this).peekable();
            let too_few = match by_quorum.peek() {
                Some(_) => {
                    for (index, holder) in by_quorum.enumerate() {
                        let how = if holder.is_reader { "read" } else { "held" };
                        let semicolon = if index == 0 { "" } else { "; " };
                        let nodes = holder.nodes;
                        write!(
                            f,
                            "{semicolon}{how} by {holder}, on {nodes} of {} nodes",
                            self.total
                        )?;
                    }
                    ", too few"
                }
                // The nodes that did not reply could complete a quorum for one of these clients.
                None if by_fewer().any(|holder| holder.nodes + no_reply >= self.needed) => {
                    write!(f, "unknown, because {no_reply} of {} nodes did not reply", self.total)?;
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
            since: None,
            nodes: 1,
        }
    }

    fn count(reports: &[(&str, &str, u64)]) -> Holders {
        let reports = reports.iter().map(|(name, who, secs)| report(name, who, *secs));
        let reports = Reports { holders: reports.collect(), answered: 5 };
        Holders::count(["a", "b"].into(), reports, 3, 5)
    }

    #[test]
    fn only_a_client_reported_by_a_quorum_holds_the_lock() {
        let counted = count(&[("a", "1:x", 9), ("a", "2", 5), ("a", "1:x", 7), ("a", "1:x", 8)]);
        let held = Holder { nodes: 3, ..report("a", "1:x", 7) };
        assert_eq!((counted.by_quorum, counted.by_fewer), (vec![held], vec![report("a", "2", 5)]));
        // Reports with a different label or lock name do not count toward the same quorum.
        let counted = count(&[("a", "1:x", 9), ("a", "1:y", 9), ("a", "1:x", 8), ("b", "1:x", 9)]);
        assert!(counted.by_quorum.is_empty());
        assert_eq!(counted.by_fewer[0], Holder { nodes: 2, ..report("a", "1:x", 9) });
    }

    #[test]
    fn a_lock_expires_when_fewer_than_a_quorum_of_keys_remain() {
        let left = |secs: &[u64]| {
            let reports: Vec<_> = secs.iter().map(|secs| ("a", "1", *secs)).collect();
            let counted = count(&reports);
            let holder = [counted.by_quorum, counted.by_fewer].concat().remove(0);
            holder.left.map(|left| left.as_secs())
        };
        assert_eq!(left(&[1, 5, 3, 4, 2]), Some(3));
        assert_eq!(left(&[0, 5, 0, 4, 2]), Some(5), "zero means no expiry");
        assert_eq!(left(&[0, 5, 0, 0]), None);
        assert_eq!(left(&[1, 5]), Some(5), "without a quorum, the last key to expire counts");
    }

    #[test]
    fn display_prints_one_line_per_name_and_escapes_control_characters() {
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
            "`a`: unknown, because 2 of 5 nodes did not reply; on 1 of 5 nodes: client 1, for 7.0s unless extended\n\
             `b`: held by nobody"
        );
    }

    #[test]
    fn keys_of_a_previous_lock_on_a_minority_do_not_make_a_lock_older() {
        let at = |secs| Some(SystemTime::UNIX_EPOCH + Duration::from_secs(secs));
        for stale_left in 1..=7 {
            let key = |left, since| Holder { since: at(since), ..report("a", "one", left) };
            let holders =
                vec![key(2, 9), key(4, 9), key(6, 9), key(stale_left, 1), key(stale_left, 1)];
            let counted = Holders::count("a".into(), Reports { holders, answered: 5 }, 3, 5);
            assert_eq!(counted.by_quorum[0].since, at(9), "{stale_left}");
        }
    }
}
