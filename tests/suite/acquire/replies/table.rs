//! The replies that a node can send to an acquire, and how the client must classify each of them.
//! The tests in `replies.rs` iterate over this table.

use quorlock::NodeErrorKind::{self, Disconnected, Misconfigured, NoAnswer, Refused, Unclear};

use self::Class::{Denied, Granted, NotApplied, Unknown};
use crate::support::fake_node::Behavior::{self, Closes, Hangs, Huge, Sends, Trickles};

/// What a reply reveals about the outcome of the request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Class {
    /// The node granted the lock. This is the only class that counts toward the quorum.
    Granted,
    /// Another client holds the lock.
    Denied,
    /// The command had no effect, so no release is needed.
    NotApplied(NodeErrorKind),
    /// The outcome is unknown, so a release is needed. The failure is reported as one of these
    /// kinds.
    Unknown(&'static [NodeErrorKind]),
}

/// A reply and its expected classification.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Row {
    /// Identifies the row in failure messages, and is also used as the lock name.
    pub(crate) name: &'static str,
    pub(crate) behavior: Behavior,
    pub(crate) class: Class,
    /// Text that the error message must contain.
    pub(crate) text: &'static str,
}

impl Row {
    /// Returns whether the reply is never completed, so that only the request timeout ends the
    /// wait.
    pub(crate) fn is_silent(&self) -> bool {
        matches!(self.behavior, Hangs(_))
    }

    /// Returns whether the client must replace the connection after this reply.
    pub(crate) fn breaks_connection(&self) -> bool {
        matches!(self.class, Unknown([NoAnswer | Disconnected]))
    }

    /// Returns whether this reply can leave the connection unusable.
    pub(crate) fn may_break_connection(&self) -> bool {
        matches!(self.class, Unknown([NoAnswer | Disconnected] | [_, _, ..]))
    }

    /// Returns whether the client must keep using the connection after this reply.
    ///
    /// The replies of a former primary are an exception. The node's host name may point to another
    /// server by then, so the client resolves the name again a second later.
    pub(crate) fn keeps_connection(&self) -> bool {
        !["readonly", "loading", "masterdown", "moved", "ask", "clusterdown"].contains(&self.name)
            && !self.may_break_connection()
    }
}

const fn refused(name: &'static str, line: &'static [u8], text: &'static str) -> Row {
    Row { name, behavior: Sends(line), class: NotApplied(Refused), text }
}

const fn misconfigured(name: &'static str, line: &'static [u8], text: &'static str) -> Row {
    Row { name, behavior: Sends(line), class: NotApplied(Misconfigured), text }
}

const fn unclear(name: &'static str, bytes: &'static [u8], text: &'static str) -> Row {
    Row { name, behavior: Sends(bytes), class: Unknown(&[Unclear]), text }
}

const fn broken(name: &'static str, behavior: Behavior) -> Row {
    Row { name, behavior, class: Unknown(&[Disconnected]), text: "disconnected before it replied" }
}

const fn silent(name: &'static str, half: &'static [u8]) -> Row {
    let text = "no reply within the request timeout";
    Row { name, behavior: Hangs(half), class: Unknown(&[NoAnswer]), text }
}

/// The replies to `SET key value NX PX ttl`.
pub(crate) const TABLE: &[Row] = &[
    Row { name: "granted", behavior: Sends(b"+OK\r\n"), class: Granted, text: "" },
    Row { name: "granted byte by byte", behavior: Trickles(b"+OK\r\n"), class: Granted, text: "" },
    Row { name: "denied", behavior: Sends(b"$-1\r\n"), class: Denied, text: "" },
    Row { name: "denied byte by byte", behavior: Trickles(b"$-1\r\n"), class: Denied, text: "" },
    Row { name: "denied in RESP3", behavior: Sends(b"_\r\n"), class: Denied, text: "" },
    refused("oom", b"-OOM command not allowed when used memory > 'maxmemory'.\r\n", "OOM command"),
    Row {
        name: "oom byte by byte",
        behavior: Trickles(b"-OOM command not allowed.\r\n"),
        class: NotApplied(Refused),
        text: "OOM command not allowed",
    },
    refused("readonly", b"-READONLY You can't write against a read only replica.\r\n", "READONLY"),
    refused("loading", b"-LOADING Redis is loading the dataset in memory\r\n", "LOADING Redis"),
    refused("misconf", b"-MISCONF Redis is configured to save RDB snapshots\r\n", "MISCONF Redis"),
    refused("busy", b"-BUSY Redis is busy running a script.\r\n", "BUSY Redis"),
    refused("noreplicas", b"-NOREPLICAS Not enough good replicas to write.\r\n", "NOREPLICAS Not"),
    refused("masterdown", b"-MASTERDOWN Link with MASTER is down\r\n", "MASTERDOWN Link"),
    refused("tryagain", b"-TRYAGAIN Multiple keys request during rehashing\r\n", "TRYAGAIN Mul"),
    refused("noscript", b"-NOSCRIPT No matching script. Please use EVAL.\r\n", "NOSCRIPT No"),
    refused("wrongtype", b"-WRONGTYPE Operation against a key\r\n", "WRONGTYPE Operation"),
    refused("max clients", b"-ERR max number of clients reached\r\n", "max number of clients"),
    misconfigured("noauth", b"-NOAUTH Authentication required.\r\n", "NOAUTH Authentication"),
    misconfigured("noperm", b"-NOPERM this user has no permissions\r\n", "NOPERM this user"),
    misconfigured("wrongpass", b"-WRONGPASS invalid username-password pair\r\n", "WRONGPASS inv"),
    misconfigured("moved", b"-MOVED 866 10.0.0.9:6379\r\n", "MOVED 866 10.0.0.9:6379"),
    misconfigured("ask", b"-ASK 866 10.0.0.9:6379\r\n", "ASK 866 10.0.0.9:6379"),
    misconfigured(
        "crossslot",
        b"-CROSSSLOT Keys don't hash to the same slot\r\n",
        "CROSSSLOT Keys",
    ),
    misconfigured("clusterdown", b"-CLUSTERDOWN Hash slot not served\r\n", "CLUSTERDOWN Hash"),
    misconfigured(
        "unknown command",
        b"-ERR unknown command 'SET', with args beginning with: 'a' '{lock_value}' 'NX' \r\n",
        "unknown command 'SET'",
    ),
    unclear(
        "an error that echoes the lock value",
        b"-ERR what is {lock_value} to you\r\n",
        "what is ...",
    ),
    unclear(
        "an error that echoes the lock value where the message is truncated",
        b"-ERR 1234567890123456789012345678901234567890123456789012345678901234567890123456789012\
          345678901234567890123456789012345678901234567890 {lock_value}\r\n",
        "ERR 1234567890",
    ),
    unclear("an unknown error code", b"-NEWCODE of another time\r\n", "NEWCODE of another time"),
    unclear(
        "an error inside a script",
        b"-OOM command not allowed script: abc, on @user_script:7.\r\n",
        "OOM command not allowed script: abc",
    ),
    unclear("a number", b":1\r\n", "a number"),
    unclear("another status", b"+QUEUED\r\n", "a status"),
    unclear("OK as a string", b"$2\r\nOK\r\n", "a string"),
    unclear("OK in a list", b"*1\r\n+OK\r\n", "a list"),
    unclear("the lock value as a string", b"$69\r\n{lock_value}\r\n", "a string"),
    unclear("the lock value as a status", b"+{lock_value}\r\n", "a status"),
    unclear("the lock value in a list", b"*2\r\n+OK\r\n$69\r\n{lock_value}\r\n", "a list"),
    Row {
        name: "a string of 64 MiB",
        behavior: Huge(64 << 20),
        // The kind depends on whether the client reads the whole reply.
        class: Unknown(&[Unclear, Disconnected]),
        text: "",
    },
    broken("another protocol", Sends(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n")),
    broken("random bytes", Sends(b"\xff\xfe\x00\x80garbage\r\n\r\n")),
    broken("a non-numeric length", Sends(b"$many\r\n")),
    broken("the lock value as a length", Sends(b"${lock_value}\r\n")),
    broken("the lock value as a number", Sends(b":{lock_value}\r\n")),
    broken("the lock value as a double", Sends(b",{lock_value}\r\n")),
    broken("the lock value as an unknown type", Sends(b"?{lock_value}\r\n")),
    broken("half a reply, then EOF", Closes(b"+O")),
    broken("half a string, then EOF", Closes(b"$100\r\nhalf")),
    broken("EOF", Closes(b"")),
    silent("half a reply, then silence", b"+O"),
    silent("a reply without its last byte", b"+OK\r"),
    silent("half a string, then silence", b"$100\r\nhalf"),
    silent("silence", b""),
];
