//! The steps that the model can take, and how they appear in a counterexample.

use std::fmt;

/// One state transition. Attempts, nodes, memberships and changes are identified by index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// A client starts an attempt by sending an acquire request to every node in its membership.
    Begin {
        /// The attempt that starts.
        attempt: usize,
        /// The client's membership.
        membership: usize,
        /// The minimum fencing token that the client proposes.
        proposal: u8,
        /// The client's TTL, in ticks, or 0 if the world has no clock.
        ttl: u8,
    },
    /// A fenced attempt wins its first round. The highest granted counter becomes the candidate
    /// token, and nodes with lower counters are sent a request to confirm it.
    Win {
        /// The attempt that wins.
        attempt: usize,
        /// The nodes whose grants the client has received.
        granted_by: NodeSet,
    },
    /// A message between an attempt and a node is delivered.
    Deliver {
        /// The attempt that the message belongs to.
        attempt: usize,
        /// The node that receives or sent the message.
        node: usize,
        /// The kind of message.
        what: Message,
    },
    /// A client makes a local decision.
    Client {
        /// The client's attempt.
        attempt: usize,
        /// The decision.
        what: Client,
    },
    /// An operator performs one step of a membership change on one node.
    Operator {
        /// The change that the step belongs to.
        change: usize,
        /// The affected node.
        node: usize,
        /// The step.
        what: Operator,
    },
    /// A node suffers a fault.
    Fault {
        /// The affected node.
        node: usize,
        /// The kind of fault.
        what: Fault,
    },
    /// A client writes a membership record to a node that has no current one.
    Join {
        /// The affected node.
        node: usize,
        /// The client's membership.
        membership: usize,
    },
    /// A request to count a node's quarantine from the server's start is sent or delivered.
    Backdate {
        /// The affected node.
        node: usize,
        /// Whether the request is sent or delivered.
        what: BackdateStep,
    },
    /// An operator declares that a node is new, which ends its quarantine.
    Bootstrap {
        /// The affected node.
        node: usize,
    },
    /// Time advances by one tick.
    Tick,
}

/// A request that a node executes, or a reply that reaches the client late.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message {
    /// The node executes the acquire request.
    Acquire,
    /// A grant reaches the client after the first round has been won.
    LateGrant,
    /// The node executes the request to confirm a fencing token.
    Certify,
    /// The node executes the renewal.
    Extend,
    /// The node executes a renewal, but the client sees it fail because the reply is lost or late.
    ExtendReplyLost,
    /// The node executes the repair.
    Repair,
    /// The node executes the release or rollback.
    Release,
    /// A renewal, repair or release, however late, raises the node's fencing counter to the token.
    RaiseCounter,
}

/// A decision that a client makes locally.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Client {
    /// The client returns the lock to its caller.
    Acquired,
    /// The client abandons the attempt or releases the lock.
    End,
    /// The client starts a renewal round.
    Extend,
    /// The client starts a round that restores missing keys without extending the lease.
    RepairOnly,
    /// The client concludes that the current renewal round has succeeded.
    Extended,
}

/// A step in counting a quarantine from the start of the server process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackdateStep {
    /// The client that wrote the membership record sends the request.
    Send,
    /// The node executes the request.
    Deliver,
}

/// A step of a membership change on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    /// The node starts to serve clients of the new membership as well as the old one.
    Begin,
    /// The node stops serving clients of the old membership.
    Finish,
}

/// A fault that a node can suffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The key expires, is evicted or is deleted.
    LoseKey,
    /// The node restarts without its data.
    Restart,
    /// The node restarts from a snapshot that contains its membership record but not the lock.
    RollBack,
    /// The node restarts from a backup with the key that it lost in an earlier restart.
    Restore,
    /// The server loses its data without restarting, and its statistics show the loss.
    Flush,
    /// The node's name moves to another, empty server that has been running for at least one TTL.
    Replace,
}

/// Returns the name of an attempt in a counterexample: `A`, `B` or `C`.
pub fn attempt(index: usize) -> char {
    char::from(b'A' + u8::try_from(index).unwrap_or_default())
}

/// Returns the name of a membership in a counterexample: `M`, `M'` or `M''`.
pub fn membership(index: usize) -> String {
    format!("M{}", "'".repeat(index))
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = attempt;
        match *self {
            Self::Begin { attempt, membership: list, proposal, ttl } => {
                write!(f, "{} starts with node list {}", name(attempt), membership(list))?;
                if ttl > 1 {
                    write!(f, " and a TTL of {ttl} ticks")?;
                }
                if proposal > 0 { write!(f, " and proposes token {proposal}") } else { Ok(()) }
            }
            Self::Win { attempt, granted_by } => {
                let granted_by: Vec<_> =
                    granted_by.iter().map(|node| format!("n{}", node + 1)).collect();
                write!(f, "{} wins its first round on {}", name(attempt), granted_by.join(", "))
            }
            Self::Deliver { attempt, node, what } => {
                write!(f, "n{}: {} {}", node + 1, what.describe(), name(attempt))
            }
            Self::Client { attempt, what } => write!(f, "{} {}", name(attempt), what.describe()),
            Self::Operator { change, node, what } => {
                let verb = match what {
                    Operator::Begin => "begins",
                    Operator::Finish => "finishes",
                };
                write!(f, "n{}: operator {verb} change {}", node + 1, change + 1)
            }
            Self::Fault { node, what } => write!(f, "n{}: {}", node + 1, what.describe()),
            Self::Join { node, membership: list } => {
                write!(f, "n{}: initialized by a client of {}", node + 1, membership(list))
            }
            Self::Backdate { node, what: BackdateStep::Send } => {
                write!(f, "a client asks n{} to count its quarantine from server start", node + 1)
            }
            Self::Backdate { node, what: BackdateStep::Deliver } => {
                write!(f, "n{}: counts its quarantine from server start", node + 1)
            }
            Self::Bootstrap { node } => write!(f, "n{}: operator calls bootstrap", node + 1),
            Self::Tick => f.write_str("a tick passes"),
        }
    }
}

impl Message {
    /// Returns the text that precedes the attempt's name in a counterexample.
    const fn describe(self) -> &'static str {
        match self {
            Self::Acquire => "acquire from",
            Self::LateGrant => "late grant reaches",
            Self::Certify => "token confirmation request from",
            Self::Extend => "renewal from",
            Self::ExtendReplyLost => "renewal runs, but appears to fail to",
            Self::Repair => "repair from",
            Self::Release => "release from",
            Self::RaiseCounter => "counter is raised to the token of",
        }
    }
}

impl Client {
    /// Returns the text that follows the attempt's name in a counterexample.
    const fn describe(self) -> &'static str {
        match self {
            Self::Acquired => "acquires the lock",
            Self::End => "gives up or releases the lock",
            Self::Extend => "starts a renewal",
            Self::RepairOnly => "starts a repair-only round",
            Self::Extended => "completes the round with a quorum",
        }
    }
}

impl Fault {
    /// Returns the text that follows the node's name in a counterexample.
    const fn describe(self) -> &'static str {
        match self {
            Self::LoseKey => "loses the key",
            Self::Restart => "restarts without its data",
            Self::RollBack => "restarts from a snapshot without the lock",
            Self::Restore => "restarts from a backup with the lock",
            Self::Flush => "is flushed",
            Self::Replace => "is replaced by an already running server",
        }
    }
}

/// A set of nodes, stored as a bit mask.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct NodeSet(u8);

impl NodeSet {
    /// The empty set.
    pub const EMPTY: Self = Self(0);

    /// Creates a set from node numbers, which start at 1 as they do in counterexamples.
    pub const fn of(numbers: &[u8]) -> Self {
        let (mut bits, mut i) = (0, 0);
        while i < numbers.len() {
            bits |= 1 << (numbers[i] - 1);
            i += 1;
        }
        Self(bits)
    }

    /// Returns whether the set contains the node with this zero-based index.
    pub const fn contains(self, index: usize) -> bool {
        self.0 & (1 << index) != 0
    }

    /// Returns the union of two sets.
    #[must_use]
    pub const fn or(self, others: Self) -> Self {
        Self(self.0 | others.0)
    }

    /// Returns the number of nodes in the set.
    pub const fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Returns whether the set is empty.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns an iterator over the nodes' zero-based indices.
    pub fn iter(self) -> impl Iterator<Item = usize> {
        (0..8).filter(move |index| self.contains(*index))
    }

    /// Returns an iterator over all subsets with exactly `size` nodes.
    pub fn subsets(self, size: usize) -> impl Iterator<Item = Self> {
        (0..=self.0).map(Self).filter(move |set| set.0 & !self.0 == 0 && set.len() == size)
    }
}
