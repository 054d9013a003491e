//! Defines the bounds, the rules and the state of the group model.

use std::fmt;

/// The TTL of the lock and the clients' `max_ttl`, in ticks.
pub const TTL: u8 = 3;
/// A third of the TTL, which is the longest that an acquire or a renewal may take.
pub const THIRD: u8 = TTL / 3;
/// The largest number of tenures, servers, witnesses or nodes.
const MAX: usize = 3;

/// The bounds of the search.
#[derive(Clone, Copy, Debug)]
pub struct World {
    /// The number of nodes, including the group.
    pub nodes: u8,
    /// The number of witnesses. A single witness stands for a majority that answers at once.
    pub witnesses: usize,
    /// The tenures, in the order in which witnesses pass through them.
    pub tenures: &'static [Tenure],
    /// The number of beats for which a roll call covers replies, after the beat in which it began.
    /// The pause is one beat longer.
    pub trust: u8,
    /// The number of ticks by which a key outlasts its original on a replica whose clock is behind.
    pub clock_offset: u8,
    /// Whether one witness may return to an earlier tenure, which violates assumption A8.
    pub witness_forgets: bool,
}

/// What a witness names as the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tenure {
    /// The server process. Servers are numbered in the order in which they first become the primary.
    pub server: u8,
    /// The configuration epoch. Tenures with the same epoch also have the same address.
    pub epoch: u8,
}

impl World {
    /// Returns the index of each tenure.
    pub fn tenure_indices(&self) -> impl Iterator<Item = u8> + use<> {
        0..=self.last_tenure()
    }

    /// Returns the index of the last tenure.
    pub fn last_tenure(&self) -> u8 {
        self.tenures.len() as u8 - 1
    }

    /// Returns the tenure with this index.
    pub fn tenure(&self, index: u8) -> Tenure {
        self.tenures[usize::from(index)]
    }

    /// Returns the number of servers in the group.
    pub fn servers(&self) -> u8 {
        self.tenures.iter().map(|tenure| tenure.server + 1).max().unwrap_or_default()
    }

    /// Returns every destination for a request.
    pub fn targets(&self) -> impl Iterator<Item = Target> + use<> {
        self.tenure_indices().map(Target::Group).chain((1..self.nodes).map(Target::Independent))
    }
}

/// The rules that variants can break.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    /// A reply counts only if a roll call that began recently, or later, confirms its tenure.
    pub holds_back_replies: bool,
    /// A confirmation needs more than half of the witnesses, rather than one.
    pub needs_majority: bool,
    /// A new tenure serves no requests until its membership record is older than any confirmation
    /// of an earlier tenure.
    pub pauses: bool,
    /// The quarantine lasts for `max_ttl` after the pause, rather than after the record was written.
    pub quarantine_follows_pause: bool,
    /// The membership record names the epoch as well as the server.
    pub records_epoch: bool,
    /// A tenure names the server's ID as well as its address.
    pub compares_id: bool,
    /// In the last third of a lease, a quarantined group's key counts only if the group has confirmed
    /// it before. For an independent server, it also counts if it expires soon enough.
    pub distrusts_old_keys: bool,
}

impl Rules {
    /// The rules that the library follows.
    pub const CORRECT: Self = Self {
        holds_back_replies: true,
        needs_majority: true,
        pauses: true,
        quarantine_follows_pause: true,
        records_epoch: true,
        compares_id: true,
        distrusts_old_keys: true,
    };
}

/// One of the two clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Client {
    /// The client that acquires the lock first, called A.
    Holder,
    /// The client that acquires the lock second, called B.
    Contender,
}

impl Client {
    /// Both clients.
    pub const ALL: [Self; 2] = [Self::Holder, Self::Contender];
}

/// The destination of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The group, through a connection to the server of this tenure.
    Group(u8),
    /// The independent node with this index.
    Independent(u8),
}

/// The lock key on one server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Key {
    /// The key does not exist.
    #[default]
    Free,
    /// The holder's key, which expires after this many ticks.
    Holder(u8),
    /// The contender's key, which outlasts the contender's attempt.
    Contender,
}

/// The holder's view of its lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Lease {
    /// The holder has not started.
    #[default]
    Waiting,
    /// The holder is acquiring the lock.
    Acquiring,
    /// The lease is valid for this many ticks.
    Valid(u8),
    /// The lease has expired.
    Ended,
}

/// An acquire or a renewal in progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Request {
    /// The number of ticks since the request was sent.
    pub age: u8,
    /// The nodes whose replies count, as a bit set.
    pub votes: u8,
    /// The group's reply, while it is held back.
    pub held: Option<HeldReply>,
}

/// A reply that waits for its tenure to be confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct HeldReply {
    /// The tenure of the connection.
    pub tenure: u8,
    /// Whether the tenure's current roll call began late enough to cover the reply.
    pub is_covered: bool,
}

/// The time that remains of a tenure's pause and quarantine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Record {
    /// The remaining beats of the pause.
    pub pause: u8,
    /// The remaining ticks of the quarantine.
    pub quarantine: u8,
}

impl Record {
    /// Returns whether both the pause and the quarantine are over.
    pub fn has_served(self) -> bool {
        self == Self::default()
    }
}

/// What clients know about one tenure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct TenureState {
    /// Whether any client may have confirmed the tenure so far.
    pub was_confirmed: bool,
    /// The age in beats of the roll call in progress.
    pub roll_call: Option<u8>,
    /// The age in beats of the last successful roll call, while it covers replies.
    pub confirmation: Option<u8>,
    /// The first membership record of the tenure. A record that is rewritten only delays clients.
    pub record: Option<Record>,
}

/// A sentinel or a member of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Witness {
    /// The tenure that the witness names.
    pub tenure: u8,
    /// The tenures whose current roll call has a vote from this witness, as a bit set.
    pub votes: u8,
}

/// The complete state of the model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// The witnesses.
    pub witnesses: [Witness; MAX],
    /// Whether a witness has returned to an earlier tenure.
    pub has_forgotten: bool,
    /// The state of each tenure.
    pub tenures: [TenureState; MAX],
    /// The key on each of the group's servers, followed by the key on each independent node.
    pub keys: [Key; 2 * MAX - 1],
    /// The holder's lease.
    pub lease: Lease,
    /// The number of ticks for which the group has confirmed that it keeps the holder's key.
    pub baseline: u8,
    /// The current request of each client.
    pub requests: [Option<Request>; 2],
    /// Whether the contender has acquired the lock.
    pub has_contender_won: bool,
}

impl State {
    /// Returns the state in which all witnesses name tenure 0, whose quarantine is over.
    pub fn initial() -> Self {
        let mut state = Self::default();
        state.tenures[0].was_confirmed = true;
        state.tenures[0].record = Some(Record::default());
        state
    }

    /// Returns the key that a request to `target` operates on.
    pub fn key(&mut self, world: &World, target: Target) -> &mut Key {
        &mut self.keys[match target {
            Target::Group(tenure) => usize::from(world.tenure(tenure).server),
            Target::Independent(node) => MAX + usize::from(node) - 1,
        }]
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Holder { "A" } else { "B" })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Group(tenure) => write!(f, "n1 in tenure {tenure}"),
            Self::Independent(node) => write!(f, "n{}", node + 1),
        }
    }
}
