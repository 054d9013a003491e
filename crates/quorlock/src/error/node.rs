//! The failure of one node, with and without the node's name.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;

/// What stands in error replies that refuse access, each with what to do.
const ACCESS: [(&str, &str); 5] = [
    ("NOAUTH", "put the user and password into the URL of the node, or set `credentials`"),
    ("WRONGPASS", "correct the user and password in the URL of the node or in `credentials`"),
    ("NOPERM", MISSING_RIGHT),
    ("ACL failure in script", MISSING_RIGHT),
    ("can't run this command", MISSING_RIGHT),
];
const MISSING_RIGHT: &str = "run `ACL LOG` on this node to see which command or key was rejected, and allow it for quorlock's own user";

/// A node's failure without the node's name.
#[derive(Clone, Debug)]
pub struct Failure {
    kind: NodeErrorKind,
    /// Whether a script may have done something before it failed, whatever the kind says.
    is_partially_applied: bool,
    /// Whether the node has accepted the same from this handle before.
    was_accepted: bool,
    source: Option<Arc<dyn StdError + Send + Sync>>,
}

/// A node that did not do what was requested, and why. Its `Debug` form is its text.
#[derive(Clone)]
pub struct NodeError {
    node: Arc<str>,
    failure: Failure,
}

impl NodeError {
    pub(crate) fn new(node: &Arc<str>, failure: Failure) -> Self {
        Self { node: Arc::clone(node), failure }
    }

    /// The failure without the node's name.
    pub(crate) fn failure(&self) -> &Failure {
        &self.failure
    }

    /// The node's name: `host:port/db`, or the one from
    /// [`Builder::node_names`](crate::Builder::node_names).
    pub fn node(&self) -> &str {
        &self.node
    }

    /// The kind of the failure.
    pub fn kind(&self) -> NodeErrorKind {
        self.failure.kind
    }
}

impl fmt::Display for NodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.node, self.failure)
    }
}

impl fmt::Debug for NodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl StdError for NodeError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.failure.source.as_deref().map(|source| source as _)
    }
}

/// The kind of a [`NodeError`].
///
/// Most kinds pass by themselves. `Misconfigured`, `Cluster`, `SameServer`, `ConfigMismatch` and
/// `MayEvict` stay until a setting of the node or of this client is changed. Calls wait for that
/// only where the node has accepted this handle before, so that a program that runs survives a
/// changed password, and one with a wrong password hears of it at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum NodeErrorKind {
    /// No connection: nothing was sent. The client connects again in the background.
    Down,
    /// Too many commands that the node has not answered yet: nothing was sent.
    Overloaded,
    /// No answer within the time limit. The command may have been carried out.
    NoAnswer,
    /// A connection that broke before the answer came. The command may have been carried out.
    Disconnected,
    /// An error reply for a temporary reason: out of memory, loading, read-only, and so on. Nothing
    /// was done.
    Refused,
    /// An error reply that stays until a configuration is changed, on the node or in this client: a
    /// wrong password, a missing right, a cluster, an unknown command. If a right is missing in the
    /// middle of a script, what the script did before is released.
    Misconfigured,
    /// A node in quarantine: it may have forgotten locks that are still held, so it refuses new
    /// ones for a while. Nothing was sent.
    Quarantined,
    /// A node that was flushed, or lost its data in another way, after the request was sent. Its
    /// grant does not count.
    Forgot,
    /// A replica, which can lose its keys when it follows its primary. Nothing was sent.
    Replica,
    /// A member of a cluster. Nothing was sent.
    Cluster,
    /// A server that another URL leads to as well: it would count twice. Nothing was sent.
    SameServer,
    /// A node whose other clients have another list of nodes, or another `max_ttl`: locks would not
    /// exclude each other. Nothing was sent.
    ConfigMismatch,
    /// A server that may evict locks to make room for other keys, while
    /// [`refuse_evicting_nodes`](crate::Builder::refuse_evicting_nodes) is set. Nothing was sent.
    MayEvict,
    /// A node that cannot be bootstrapped, since it is not new: it holds keys with an expiry, has
    /// other clients, or was in use before it restarted. Also reported if a proxy or a managed
    /// service makes it impossible to check.
    InUse,
    /// An unexpected answer, or an error in the middle of a script. The command may have been
    /// carried out.
    Unclear,
    /// A resource that another client holds on this node.
    HeldByAnother,
    /// A non-lock key: the key of the resource has no expiry on this node, so another program has
    /// set it.
    ForeignKey,
    /// A key of this lock that the node no longer holds.
    KeyGone,
    /// A key of this lock that was about to expire too early: the clock of the node ran ahead of
    /// this client's, or the node came back with old data. The node has extended the key, but does
    /// not count for this extend. Check the clock of that node.
    ClockRanAhead,
}

impl NodeErrorKind {
    /// Whether the node has refused to do anything because of a setting, its own or one of this
    /// client.
    pub(crate) fn is_for_setting(self) -> bool {
        use NodeErrorKind::{
            Cluster, ConfigMismatch, MayEvict, Misconfigured, Replica, SameServer,
        };
        matches!(self, Misconfigured | Replica | Cluster | SameServer | ConfigMismatch | MayEvict)
    }
}

impl fmt::Display for NodeErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Down => "not connected",
            Self::Overloaded => "too many commands wait for its answer",
            Self::NoAnswer => "no answer within the time limit",
            Self::Disconnected => "disconnected before it answered",
            Self::Refused => "refused",
            Self::Misconfigured => "misconfigured",
            Self::Quarantined => "in quarantine",
            Self::Forgot => "lost its data during the request",
            Self::Replica => "a replica: each node must be an independent server",
            Self::Cluster => "part of a cluster: each node must be an independent server",
            Self::SameServer => {
                "the same server as another node: each node must be an independent server"
            }
            Self::ConfigMismatch => {
                "its other clients have another list of nodes, or another `max_ttl`"
            }
            Self::MayEvict => {
                "may evict locks: use a dedicated server with `maxmemory-policy noeviction`"
            }
            Self::InUse => "in use",
            Self::Unclear => "an unexpected answer",
            Self::HeldByAnother => "held by another client",
            Self::ForeignKey => "a non-lock key, without expiry",
            Self::KeyGone => "the key is gone",
            Self::ClockRanAhead => {
                "the key was about to expire too early: check the clock of this node"
            }
        })
    }
}

impl Failure {
    pub(crate) fn with_source(
        kind: NodeErrorKind,
        source: impl Into<Box<dyn StdError + Send + Sync>>,
    ) -> Self {
        Self::from(kind).in_words(source)
    }

    /// The same failure, in the middle of a script.
    pub(crate) fn partially_applied(self) -> Self {
        Self { is_partially_applied: true, ..self }
    }

    /// The same failure, at a node that has accepted the same from this handle before.
    pub(crate) fn once_accepted(self) -> Self {
        Self { was_accepted: true, ..self }
    }

    /// The failure of a command that was not sent because of this one: nothing was done.
    pub(crate) fn not_sent(self) -> Self {
        let kind = match self.kind {
            NodeErrorKind::Unclear => NodeErrorKind::Refused,
            NodeErrorKind::Forgot => NodeErrorKind::Quarantined,
            NodeErrorKind::Disconnected | NodeErrorKind::NoAnswer => NodeErrorKind::Down,
            kind => kind,
        };
        Self { kind, is_partially_applied: false, ..self }
    }

    /// The same failure with another text.
    pub(crate) fn in_words(self, words: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        Self { source: Some(Arc::from(words.into())), ..self }
    }

    /// The kind of the failure.
    pub fn kind(&self) -> NodeErrorKind {
        self.kind
    }

    /// Whether calls do not wait for its end: the node has never accepted this handle, and will not
    /// before a setting is changed. A replica may become a primary at any time.
    pub(crate) fn is_final(&self) -> bool {
        self.kind.is_for_setting() && self.kind != NodeErrorKind::Replica && !self.was_accepted
    }

    /// Whether nothing was done: only then is there nothing to release.
    pub(crate) fn is_not_applied(&self) -> bool {
        use NodeErrorKind::{Down, Overloaded, Quarantined, Refused};
        let is_refused = matches!(self.kind, Down | Overloaded | Refused | Quarantined);
        !self.is_partially_applied && (is_refused || self.kind.is_for_setting())
    }

    /// Whether the node itself answered so, on a connection that goes on.
    pub(crate) fn is_server_reply(&self) -> bool {
        use NodeErrorKind::{Misconfigured, Refused, Unclear};
        matches!(self.kind, Refused | Misconfigured | Unclear)
    }

    /// The text of the source, else that of the kind.
    pub(crate) fn reason(&self) -> String {
        self.source.as_ref().map_or_else(|| self.kind.to_string(), ToString::to_string)
    }
}

impl From<NodeErrorKind> for Failure {
    fn from(kind: NodeErrorKind) -> Self {
        Self { kind, is_partially_applied: false, was_accepted: false, source: None }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.kind.fmt(f)?;
        let Some(source) = &self.source else { return Ok(()) };
        let said = source.to_string();
        write!(f, " ({said})")?;
        let known = ACCESS.iter().find(|(reply, _)| said.contains(reply));
        known.map_or(Ok(()), |(_, remedy)| write!(f, ": {remedy}"))
    }
}
