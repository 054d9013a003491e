//! The errors of the library: what happened, and what to do next (G8, typed errors).

mod cause;
pub(crate) mod invalid_input;
mod node;

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use self::cause::{describe_no_quorum, leading_causes};
use self::invalid_input::InvalidInput;
pub use self::node::{Failure, NodeError, NodeErrorKind};
use crate::holders::{Holder, last};
use crate::resources::Resources;

/// The shortest delay that is reported as a pause: on a busy machine, timers are late by less.
const SHORTEST_PAUSE: Duration = Duration::from_millis(250);

/// The reason why a lock could not be acquired or extended, or was lost.
///
/// Its `Debug` form is its text, so that `unwrap`, and a `main` that returns it, print what
/// happened and what to do next.
#[derive(Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting, a URL or a resource name that cannot be used. Nothing was sent to the nodes.
    /// Correct it: the same call fails again.
    #[error(transparent)]
    InvalidInput(#[from] InvalidInput),

    /// Another client held the lock until the wait was over. Keys that this attempt set are being
    /// released. Try again later, or wait longer.
    #[error(
        "{resources} is held by {} (waited {waited:.1?}). Try again later, or set a longer `wait_for`{}",
        who(holders),
        if is_own(holders) { "; this handle holds it already, and locks are not reentrant" } else { "" }
    )]
    #[non_exhaustive]
    Held {
        /// The resources that were requested.
        resources: Resources,
        /// How long the call waited.
        waited: Duration,
        /// Who holds the resources, if a quorum of nodes has reported it in time; see
        /// [`Redlock::holders`](crate::Redlock::holders).
        holders: Vec<Holder>,
    },

    /// Too few nodes gave a usable answer. After an acquire, keys that it set are being released.
    /// After an extend, nothing has changed: the lock is valid until its old deadline.
    ///
    /// Check the nodes, then try again. That is of no use with nodes that have never accepted this
    /// handle, and will not before a setting is changed:
    /// [`Misconfigured`](NodeErrorKind::Misconfigured), `Cluster`, `SameServer`, `ConfigMismatch`,
    /// `MayEvict`. If those alone make a quorum impossible, this error comes at once, also from a
    /// call that waits, and [`is_worth_retrying`](Self::is_worth_retrying) returns `false`.
    #[error(
        "{}{}",
        describe_no_quorum(resources, *needed, *total, failures),
        list(failures)
    )]
    #[non_exhaustive]
    NoQuorum {
        /// The resources that were requested.
        resources: Resources,
        /// How many nodes are needed: a quorum, or [`certify_on`](crate::Builder::certify_on) for a
        /// fenced lock.
        needed: usize,
        /// How many nodes are configured.
        total: usize,
        /// Why each of the other nodes did not grant or extend the lock.
        failures: Vec<NodeError>,
    },

    /// Too many nodes are in quarantine: they are new, or were restarted or flushed, and may have
    /// forgotten locks that are still held. The lock was not acquired. Locks that are held already
    /// go on. Try again after `ends_in`.
    #[error(
        "{resources} cannot be locked for another {ends_in:.1?}: too many nodes are in quarantine after a start or flush. Try again then{}",
        list(failures)
    )]
    #[non_exhaustive]
    Quarantined {
        /// The resources that were requested.
        resources: Resources,
        /// The time until enough nodes grant new locks again, as far as it is known.
        ends_in: Duration,
        /// Why each of these nodes did not grant the lock.
        failures: Vec<NodeError>,
    },

    /// A non-lock key: another program has set a key of this name, without expiry, on so many nodes
    /// that no client can get the lock until it is deleted. Waiting does not help. Lock another
    /// name (a [`prefix`](crate::Builder::prefix) keeps locks apart from data), or find out which
    /// program uses the key, and delete it.
    #[error(
        "{resources} cannot be locked: another program has set a key of that name without expiry (a non-lock key). Lock another name, or set a `prefix`; delete the key only if no program needs it{}",
        list(failures)
    )]
    #[non_exhaustive]
    ForeignKey {
        /// The resources that were requested.
        resources: Resources,
        /// The nodes that have such a key.
        failures: Vec<NodeError>,
    },

    /// A quorum that granted or extended the lock too late: only what is decided within a third of
    /// the TTL counts. The nodes are too slow for this TTL, or this process was paused meanwhile.
    /// Try again, with a longer TTL if it happens often.
    ///
    /// After an acquire, keys that it set are being released. After an extend, the lock is valid
    /// until its old deadline.
    #[error(
        "a quorum granted {resources} too late: after {took:?}, for a lock that is valid for {validity:?}; only a third of its TTL counts. Try again with a longer TTL"
    )]
    #[non_exhaustive]
    TooLate {
        /// The resources that were requested.
        resources: Resources,
        /// The time from before the first byte was sent to the decision.
        took: Duration,
        /// The validity of a lock with this TTL.
        validity: Duration,
    },

    /// The end of a lock that was held: another client may hold it now. Stop the work, and check
    /// what was done before you repeat it.
    #[error(
        "the lock on {resources} is lost: {reason}{}. Stop, and check what was done under it before you repeat it",
        for_pause(stood_still)
    )]
    #[non_exhaustive]
    Lost {
        /// The resources that were locked.
        resources: Resources,
        /// How the lock was lost.
        reason: LostReason,
        /// For how long at least this process, or its async runtime, was paused when the lock
        /// ended, if it was: then the nodes are not the cause. A clock that was set forward looks
        /// the same.
        stood_still: Option<Duration>,
    },

    /// A job that another [program](crate::Builder::program) has completed under the same name, for
    /// the same label. The work was not started. Give each job a name of its own.
    #[error(
        "{resources} has succeeded for `{label}`, but as a job of another program, `{}`. Give each job a name of its own",
        program.escape_debug()
    )]
    #[non_exhaustive]
    OtherProgram {
        /// The name of both jobs.
        resources: Resources,
        /// The label that the other one has succeeded for.
        label: String,
        /// The other program.
        program: String,
    },

    /// A [`Redlock::bootstrap`](crate::Redlock::bootstrap) that did not make the nodes grant locks.
    /// If a node is in use, or some nodes grant locks already (those are not listed), wait: each
    /// grants locks no later than one `max_ttl` after its first client connected. If a node is down
    /// or misconfigured, repair it, and try again.
    #[error(
        "{}not bootstrapped: every node must be new, and must answer. Repair those that do not answer; if some are in use, wait one `max_ttl` instead{}",
        leading_causes(failures),
        list(failures)
    )]
    #[non_exhaustive]
    NotNew {
        /// The nodes that are in use or did not answer. Empty if some nodes, fewer than a quorum,
        /// grant locks already.
        failures: Vec<NodeError>,
    },

    /// A handle that was closed by [`Redlock::close`](crate::Redlock::close): it acquires no new
    /// locks.
    #[error("this handle is closed: `build` another one for new locks")]
    Closed,

    /// A handle that was connected before this process was forked: its connections belong to the
    /// parent process. Nothing was sent. Build another handle after the fork. (A handle that was
    /// not connected before the fork works in both processes.)
    #[error(
        "this handle was connected before this process was forked, and its connections belong to the parent: `build` another one after the fork"
    )]
    Forked,

    /// A `close` that ran out of time before the nodes confirmed every release. Those keys expire
    /// with their TTL. A [success](crate::LockRequest::run_once) that they have not recorded is
    /// lost there, which matters only if too few others have it
    /// ([`SuccessPending`](crate::Event::SuccessPending)).
    #[error(
        "closed, but these nodes have not confirmed every release: {}. Nothing to do: the keys expire with their TTL",
        nodes.join(", ")
    )]
    #[non_exhaustive]
    Undrained {
        /// The nodes that have not confirmed every release.
        nodes: Vec<String>,
    },

    /// An operating system that gave no random bytes to start with.
    #[error(
        "the operating system gave no random bytes: check whether a sandbox forbids `getrandom`"
    )]
    #[non_exhaustive]
    NoRandomness {
        /// What the operating system reported.
        source: Arc<dyn StdError + Send + Sync>,
    },

    /// An operating system that started no thread for a blocking handle.
    #[cfg(feature = "blocking")]
    #[error("the operating system started no thread for the connections: {source}")]
    #[non_exhaustive]
    NoThread {
        /// What the operating system reported.
        source: Arc<dyn StdError + Send + Sync>,
    },
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Error {
    /// Whether the same `lock`, `try_lock`, `extend` or `resume_lease` may succeed later without any
    /// change to the program.
    ///
    /// This is `true` for [`Held`](Self::Held), [`TooLate`](Self::TooLate),
    /// [`Quarantined`](Self::Quarantined), and for [`NoQuorum`](Self::NoQuorum) unless so many
    /// nodes refuse this handle, and have never accepted it, that the others are no quorum. It is
    /// about the lock only: after [`Lost`](Self::Lost) your work under the lock had begun, so it is
    /// `false`.
    pub fn is_worth_retrying(&self) -> bool {
        match self {
            Self::Held { .. } | Self::TooLate { .. } | Self::Quarantined { .. } => true,
            Self::NoQuorum { needed, total, failures, .. } => {
                !leave_no_quorum(failures, *needed, *total)
            }
            Self::InvalidInput(_)
            | Self::ForeignKey { .. }
            | Self::Lost { .. }
            | Self::OtherProgram { .. }
            | Self::NotNew { .. }
            | Self::Closed
            | Self::Forked
            | Self::Undrained { .. }
            | Self::NoRandomness { .. } => false,
            #[cfg(feature = "blocking")]
            Self::NoThread { .. } => false,
        }
    }
}

/// Whether so many nodes refuse this handle for good that fewer than `needed` of `total` are left.
pub(crate) fn leave_no_quorum(failures: &[NodeError], needed: usize, total: usize) -> bool {
    let refusing = failures.iter().filter(|error| error.failure().is_final()).count();
    total.saturating_sub(refusing) < needed
}

/// Whether one of the nodes is in quarantine.
pub(crate) fn is_for_quarantine(failures: &[NodeError]) -> bool {
    failures.iter().any(|error| error.kind() == NodeErrorKind::Quarantined)
}

/// Which client holds the lock, in the middle of a message. If it is the one that waits, it has to
/// know.
fn who(holders: &[Holder]) -> String {
    match holders.iter().find(|holder| holder.is_this_handle).or_else(|| last(holders)) {
        Some(holder) if holder.is_this_handle => holder.to_string(),
        Some(holder) => format!("another client: {holder}"),
        None => "another client".to_owned(),
    }
}

fn is_own(holders: &[Holder]) -> bool {
    holders.iter().any(|holder| holder.is_this_handle)
}

/// The last sentence of a message: each node with its failure.
fn list(failures: &[NodeError]) -> String {
    let list = failures.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
    if list.is_empty() { list } else { format!(". Failures: {list}") }
}

/// For how long at least this process was paused, if a timer was so `late`.
pub(crate) fn pause(late: Duration) -> Option<Duration> {
    (late >= SHORTEST_PAUSE).then_some(late)
}

/// The text for a pause in errors.
pub(crate) fn describe_pause(span: Duration) -> String {
    format!("this process, or its async runtime, was paused for at least {span:.1?}")
}

fn for_pause(stood_still: &Option<Duration>) -> String {
    stood_still.map(|span| format!(", because {}", describe_pause(span))).unwrap_or_default()
}

/// The way in which a lock was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LostReason {
    /// The validity was about to end, and no extend had succeeded in time.
    Expired,
    /// So many nodes no longer hold the lock that the others are no quorum.
    MajorityGone,
    /// The lock was held for its maximum total time ([`max_hold`](crate::LockRequest::max_hold)).
    MaxHold,
    /// This process was forked from the one that holds the lock, which goes on holding it.
    Forked,
    /// The guard was released, dropped or turned into a lease
    /// ([`into_lease`](crate::Guard::into_lease)). This is not a loss: it ends the wait of
    /// [`Guard::lost`](crate::Guard::lost).
    Released,
}

impl fmt::Display for LostReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Expired => "it could not be extended in time",
            Self::MajorityGone => "a majority of the nodes no longer holds it",
            Self::MaxHold => "it was held for its maximum time (`max_hold`)",
            Self::Forked => "this process was forked from the one that holds it",
            Self::Released => "it was released",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_main_and_unwrap_print_is_the_text_with_what_to_do() {
        let second = Duration::from_secs(1);
        let node = NodeError::new(&"n".into(), NodeErrorKind::Down.into());
        let long = InvalidInput::TtlAboveMax { ttl: 600 * second, max_ttl: 60 * second };
        let lost =
            Error::Lost { resources: "a".into(), reason: LostReason::Expired, stood_still: None };
        assert_eq!(format!("{node:?}"), "n: not connected");
        assert!(format!("{:?}", Error::from(long)).contains("is extended automatically"));
        assert!(format!("{lost:?}").ends_with("check what was done under it before you repeat it"));
    }

    #[test]
    fn only_what_may_pass_by_itself_is_worth_retrying() {
        use NodeErrorKind::{Cluster, ConfigMismatch, Down, Misconfigured, NoAnswer, Replica};
        let resources = || Resources::from("a");
        let no_quorum = |failures: [Failure; 3]| Error::NoQuorum {
            resources: resources(),
            needed: 3,
            total: 5,
            failures: failures.map(|failure| NodeError::new(&"n".into(), failure)).into(),
        };
        let kinds = |kinds: [NodeErrorKind; 3]| no_quorum(kinds.map(Failure::from));
        assert!(kinds([Down, NoAnswer, Down]).is_worth_retrying());
        assert!(kinds([Misconfigured, Misconfigured, Down]).is_worth_retrying());
        assert!(!kinds([Misconfigured, Cluster, ConfigMismatch]).is_worth_retrying());
        assert!(kinds([Misconfigured, Misconfigured, Replica]).is_worth_retrying());
        let accepted = Failure::from(Misconfigured).once_accepted();
        assert!(no_quorum([accepted, Cluster.into(), Cluster.into()]).is_worth_retrying());
        let second = Duration::from_secs(1);
        let quarantined =
            Error::Quarantined { resources: resources(), ends_in: second, failures: Vec::new() };
        let held = Error::Held { resources: resources(), waited: second, holders: Vec::new() };
        let too_late = Error::TooLate { resources: resources(), took: second, validity: second };
        assert!([quarantined, held, too_late].iter().all(Error::is_worth_retrying));
        let lost =
            Error::Lost { resources: resources(), reason: LostReason::Expired, stood_still: None };
        let invalid = Error::InvalidInput(InvalidInput::NoResources);
        let foreign = Error::ForeignKey { resources: resources(), failures: Vec::new() };
        for error in [lost, invalid, foreign, Error::Closed] {
            assert!(!error.is_worth_retrying(), "{error}");
        }
    }
}
