//! Input that is refused before anything is sent, and the bounds that it has to keep.

use std::fmt;
use std::time::Duration;

/// The reason why a long TTL is seldom needed.
const EXTENDED: &str = "A held lock is extended automatically, so long work needs no long TTL";

/// A setting, a node's URL or a resource name that cannot be used. Nothing was sent to any node.
///
/// New variants may be added, but the fields of each are final: a value can be constructed and
/// compared. Its `Debug` form is its text.
#[derive(Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidInput {
    /// A builder without URLs. Give at least one; a quorum needs three or five.
    #[error("no nodes: give at least one URL")]
    NoNodes,
    /// More URLs than are supported.
    #[error("{count} nodes: at most {max} are supported", max = crate::error::invalid_input::MAX_NODES)]
    TooManyNodes {
        /// How many were given.
        count: usize,
    },
    /// A URL that cannot be used. Its password, if any, is not repeated here.
    #[error("node {index} has a bad URL: {reason}")]
    BadUrl {
        /// The position of the URL, counted from 0; each URL counts, also if one text has several.
        index: usize,
        /// What is wrong with it, and what would be right.
        reason: String,
    },
    /// A client of redis-rs whose settings cannot be taken over.
    #[cfg(feature = "redis-1")]
    #[error("the client of node {index} cannot be used: {reason}")]
    BadClient {
        /// The position of the client, counted from 0.
        index: usize,
        /// What is wrong with it, and what would be right.
        reason: String,
    },
    /// Two URLs of one database on one server, or two nodes with one name: a single node would
    /// count twice.
    #[error("node {node} is given twice: each node must be an independent server")]
    DuplicateNode {
        /// The node, as `host:port/db`; in both spellings if they differ.
        node: String,
    },
    /// Two URLs of different databases on one server: a single failure would take two nodes.
    #[error(
        "server {server} is given twice, with different database numbers: each node must be an independent server"
    )]
    MixedDatabases {
        /// The server, as `host:port`; in both spellings if they differ.
        server: String,
    },
    /// A TTL below one millisecond, the unit of the nodes.
    #[error("a TTL of {ttl:?} is too short: give at least 1 ms. Seconds are usual")]
    TtlTooShort {
        /// The TTL that was requested.
        ttl: Duration,
    },
    /// A TTL that is not longer than the clock drift which is taken off it: the lock would never be
    /// valid.
    #[error(
        "a TTL of {ttl:?} is not above its clock drift of {drift:?}, so the lock would never be valid: give a longer one"
    )]
    TtlNotAboveDrift {
        /// The TTL that was requested.
        ttl: Duration,
        /// The clock drift that is taken off it.
        drift: Duration,
    },
    /// A TTL above 2^53 ms, which the scripts on the nodes cannot count exactly.
    #[error("a TTL of {ttl:?} is too long: give at most 2^53 ms. {EXTENDED}")]
    TtlTooLong {
        /// The TTL that was requested.
        ttl: Duration,
    },
    /// A TTL above the `max_ttl` of the handle, which is also how long a restarted node refuses new
    /// locks.
    #[error("a TTL of {ttl:?} is above `max_ttl`, which is {max_ttl:?}. {EXTENDED}")]
    TtlAboveMax {
        /// The TTL that was requested.
        ttl: Duration,
        /// The longest TTL that is allowed.
        max_ttl: Duration,
    },
    /// A `max_ttl` above 365 days. It cannot stand for "no limit", since a restarted node refuses
    /// new locks for that long.
    #[error(
        "a `max_ttl` of {max_ttl:?} is too long: give at most 365 days, since a restarted node refuses new locks for that long"
    )]
    MaxTtlTooLong {
        /// The `max_ttl` that was requested.
        max_ttl: Duration,
    },
    /// A `max_hold` below one millisecond: the lock would have ended before the caller gets it.
    #[error("a `max_hold` of {max_hold:?} is too short: give at least 1 ms")]
    MaxHoldTooShort {
        /// The `max_hold` that was requested.
        max_hold: Duration,
    },
    /// A `hold_at_least` for which no node keeps a lock, since that is longer than the `max_ttl` of
    /// the handle.
    #[error(
        "a `hold_at_least` of {hold_at_least:?} is too long: give at most {longest:?}, or a longer `max_ttl` to all clients"
    )]
    HoldAtLeastTooLong {
        /// The `hold_at_least` that was requested.
        hold_at_least: Duration,
        /// The longest that `max_ttl` allows: it includes the clock drift.
        longest: Duration,
    },
    /// A node name that is empty or too long.
    #[error("`{name}` is no valid name of a node: give 1 to {max} bytes", max = crate::error::invalid_input::MAX_NODE_NAME_BYTES)]
    NodeName {
        /// The name.
        name: String,
    },
    /// A list of node names that is longer or shorter than the list of nodes.
    #[error("{names} names for {nodes} nodes: give one for each, in the order of the URLs")]
    NodeNames {
        /// How many names were given.
        names: usize,
        /// How many nodes there are.
        nodes: usize,
    },
    /// A label above 64 bytes, or with a control character such as a line end.
    #[error("`{}` is no valid label: give at most {max} bytes, without control characters", label.escape_debug(), max = crate::error::invalid_input::MAX_LABEL_BYTES)]
    Label {
        /// The label.
        label: String,
    },
    /// A label of a [success](crate::Success) that is empty or above 64 bytes, or has a blank or a
    /// control character.
    #[error("`{}` is no valid label for a success: give 1 to {max} bytes, without blanks and control characters", label.escape_debug(), max = crate::error::invalid_input::MAX_LABEL_BYTES)]
    SuccessLabel {
        /// The label.
        label: String,
    },
    /// Several names, where one job succeeds.
    #[error("{count} resources: a job that succeeds once has one name")]
    SeveralJobs {
        /// How many there are.
        count: usize,
    },
    /// A drift factor outside of `0.0..1.0`.
    #[error("a drift factor of {factor} is not in 0.0..1.0: the default is 0.01")]
    DriftFactor {
        /// The factor that was requested.
        factor: f64,
    },
    /// A `certify_on` below a quorum, or above the number of nodes.
    #[error(
        "fencing tokens cannot be confirmed on {certify_on} of {nodes} nodes: give `certify_on` at least a quorum, and at most all"
    )]
    CertifyOn {
        /// How many nodes were requested.
        certify_on: usize,
        /// How many nodes there are.
        nodes: usize,
    },
    /// A duration of zero, with which nothing could work.
    #[error("`{setting}` is zero: give a longer duration")]
    ZeroLimit {
        /// The name of the setting.
        setting: &'static str,
    },
    /// A lock without resources.
    #[error("no resources: name at least one")]
    NoResources,
    /// More resources than one lock may cover.
    #[error("{count} resources: at most {max} in one lock", max = crate::error::invalid_input::MAX_RESOURCES)]
    TooManyResources {
        /// How many were given, without duplicates.
        count: usize,
    },
    /// An empty resource name.
    #[error("a resource name is empty: give at least one character")]
    EmptyKey,
    /// A resource whose key, prefix included, is longer than 1 KiB.
    #[error("a key of {bytes} bytes: at most {max}, prefix included", max = crate::error::invalid_input::MAX_KEY_BYTES)]
    KeyTooLong {
        /// The length of the key.
        bytes: usize,
    },
    /// A resource whose name or key begins like the keys of quorlock itself.
    #[error("the key of resource `{resource}` begins with `{prefix}`, which is reserved for quorlock's own keys: choose another name or `prefix`", prefix = crate::error::invalid_input::RESERVED_PREFIX)]
    ReservedPrefix {
        /// The resource.
        resource: String,
    },
}

impl fmt::Debug for InvalidInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The most nodes of one handle: a set of nodes is the bits of one word.
pub(crate) const MAX_NODES: usize = 64;
/// Lists with an entry for each node keep this many in place, and allocate for more.
pub(crate) const USUAL_NODES: usize = 5;
/// The longest name that a caller may give to a node.
pub(crate) const MAX_NODE_NAME_BYTES: usize = 255;
/// The most resources in one lock: each is a key of the same script.
pub(crate) const MAX_RESOURCES: usize = 64;
/// The longest lock key, prefix included.
pub(crate) const MAX_KEY_BYTES: usize = 1024;
/// The longest label of a client.
pub(crate) const MAX_LABEL_BYTES: usize = 64;
/// Keys with this prefix are quorlock's own (fence counters and membership records), so the key of
/// a lock may not have it.
pub(crate) const RESERVED_PREFIX: &str = "quorlock:";
