//! The list of lock recipes, and the trait that their clients implement.

mod one_server;
mod quorlock;

use std::time::Duration;

use futures::future::BoxFuture;

use self::one_server::{Acquire, Client, Release};
use self::quorlock::Fencing;
use crate::Result;
use crate::session::Session;

/// A client that follows one lock recipe.
///
/// A single-server client sends every command through its [`Session`], which lets a hazard pause it
/// between any two commands.
pub trait Recipe: Send {
    /// Makes one attempt to acquire the lock. [`WaitStrategy`] describes how the recipe retries.
    fn acquire(&mut self) -> BoxFuture<'_, Result<OpResult>>;

    /// Releases the lock.
    fn release(&mut self) -> BoxFuture<'_, Result<()>>;

    /// Returns whether the client believes that it still holds the lock it acquired. The
    /// single-server recipes never check, so the default is `true`.
    fn holds(&self) -> bool {
        true
    }

    /// Returns the fencing token of the held lock, if there is one.
    fn token(&self) -> Option<u64> {
        None
    }

    /// Suspends the client's background work, as if its process were paused.
    fn pause(&mut self) {}

    /// Resumes the client's background work.
    fn unpause(&mut self) {}

    /// Waits up to `limit` for the lock. Only recipes that have [their own wait
    /// loop](WaitStrategy::BuiltIn) use this method.
    fn wait(&mut self, limit: Duration) -> BoxFuture<'_, Result<OpResult>>;
}

/// The result of an acquire or release operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpResult {
    /// The client acquired the lock.
    Held,
    /// Another client holds the lock, or the nodes are in quarantine. The string gives details and
    /// may be empty.
    Denied(String),
    /// The attempt was neither granted nor denied, for example because too few servers replied in
    /// time.
    Failed(String),
    /// The client released the lock.
    Released,
}

impl From<bool> for OpResult {
    fn from(held: bool) -> Self {
        if held { Self::Held } else { Self::Denied(String::new()) }
    }
}

/// The servers that a recipe uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Servers {
    /// A single server.
    One,
    /// A primary and a replica that can be promoted.
    WithReplica,
    /// Five independent nodes.
    Five,
}

/// The way in which a crashed client's lock expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expiration {
    /// The key has a TTL, and the server deletes it.
    KeyTtl,
    /// The key holds a timestamp, which other clients compare with their own clocks.
    Timestamp,
}

/// The way in which a recipe waits for a lock that is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitStrategy {
    /// The recipe does not specify how to wait.
    Unspecified,
    /// The client retries immediately.
    Spin,
    /// The client sleeps for a fixed time between attempts.
    Sleep(Duration),
    /// The recipe has its own loop in [`Recipe::wait`].
    BuiltIn,
}

/// The description of a recipe.
#[derive(Debug)]
pub struct RecipeInfo {
    /// The recipe's position in [`RECIPES`], starting at 1.
    pub number: u8,
    /// The name that selects the recipe on the command line.
    pub name: &'static str,
    /// A one-line summary of the recipe's commands.
    pub title: &'static str,
    /// The lesson to draw from the recipe's failures.
    pub lesson: &'static str,
    /// The servers that the recipe uses.
    pub servers: Servers,
    /// How a crashed client's lock expires.
    pub expiration: Expiration,
    /// How a client waits for the lock.
    pub wait_strategy: WaitStrategy,
    /// Creates a client that follows the recipe.
    pub client: fn(Session) -> Box<dyn Recipe>,
}

/// The default fields for single-server recipes.
const ONE_SERVER: RecipeInfo = RecipeInfo {
    number: 0,
    name: "",
    title: "",
    lesson: "",
    servers: Servers::One,
    expiration: Expiration::KeyTtl,
    wait_strategy: WaitStrategy::Unspecified,
    client: |session| Client::boxed(session, Acquire::Set, Release::Script),
};
/// The default fields for the two quorlock recipes.
const FIVE_SERVERS: RecipeInfo = RecipeInfo {
    servers: Servers::Five,
    wait_strategy: WaitStrategy::BuiltIn,
    client: |session| quorlock::Client::boxed(session, Fencing::Off),
    ..ONE_SERVER
};

/// All recipes, in the order of the matrix's columns.
pub static RECIPES: [RecipeInfo; 13] = [
    RecipeInfo {
        number: 1,
        name: "incr-expire",
        title: "INCR, then EXPIRE; release with DEL",
        lesson: "set the key and its expiry atomically, and never modify another client's key",
        client: |session| Client::boxed(session, Acquire::IncrExpire, Release::Del),
        ..ONE_SERVER
    },
    RecipeInfo {
        number: 2,
        name: "incr-multi",
        title: "INCR and EXPIRE in MULTI/EXEC; release with DEL",
        lesson: "never modify another client's key: here, waiters keep renewing a crashed holder's lock",
        client: |session| Client::boxed(session, Acquire::IncrMulti, Release::Del),
        ..ONE_SERVER
    },
    RecipeInfo {
        number: 3,
        name: "setnx-expire",
        title: "SETNX, then EXPIRE; release with TTL and DEL",
        lesson: "set the key and its expiry atomically with SET NX EX",
        wait_strategy: WaitStrategy::Sleep(Duration::from_secs(1)),
        client: |session| Client::boxed(session, Acquire::SetnxExpire, Release::TtlDel),
        ..ONE_SERVER
    },
    RecipeInfo {
        number: 4,
        name: "setnx-multi",
        title: "SETNX and EXPIRE in MULTI/EXEC; release with DEL",
        lesson: "a transaction cannot branch on its SETNX reply, so losers also run EXPIRE",
        client: |session| Client::boxed(session, Acquire::SetnxMulti, Release::Del),
        ..ONE_SERVER
    },
    RecipeInfo {
        number: 5,
        name: "getset",
        title: "SETNX with a timestamp, GET and GETSET to take over an expired lock; release with DEL unless expired",
        lesson: "never let a client's wall clock decide who holds the lock",
        expiration: Expiration::Timestamp,
        // The short version of this recipe loops without sleeping.
        wait_strategy: WaitStrategy::Spin,
        client: |session| Client::boxed(session, Acquire::GetSet, Release::DelIfUnexpired),
        ..ONE_SERVER
    },
    RecipeInfo {
        number: 6,
        name: "del-stale",
        title: "SETNX with a timestamp, DEL to clear an expired lock; release with DEL",
        lesson: "let the server expire keys, or a client may delete a newly acquired lock",
        expiration: Expiration::Timestamp,
        wait_strategy: WaitStrategy::Sleep(Duration::from_millis(1)),
        client: |session| Client::boxed(session, Acquire::DelStale, Release::Del),
        ..ONE_SERVER
    },
    RecipeInfo {
        number: 7,
        name: "set-del",
        title: "SET NX EX; release with DEL",
        lesson: "give each lock a unique value, and delete the key only if the value matches",
        wait_strategy: WaitStrategy::Sleep(Duration::from_millis(5)),
        client: |session| Client::boxed(session, Acquire::Set, Release::Del),
        ..ONE_SERVER
    },
    RecipeInfo {
        number: 8,
        name: "set-get-del",
        title: "SET NX EX; release with GET and DEL",
        lesson: "compare and delete atomically",
        client: |session| Client::boxed(session, Acquire::Set, Release::GetDel),
        ..ONE_SERVER
    },
    RecipeInfo {
        number: 9,
        name: "set-script",
        title: "SET NX EX; release with a compare-and-delete script",
        lesson: "even the best single-server recipe fails if work outlasts the TTL or the server restarts",
        ..ONE_SERVER
    },
    RecipeInfo {
        number: 10,
        name: "try-lock",
        title: "recipe 9, retried about every 100 ms until a timeout",
        lesson: "retry after a random delay, and set a timeout",
        wait_strategy: WaitStrategy::BuiltIn,
        ..ONE_SERVER
    },
    RecipeInfo {
        number: 11,
        name: "replica",
        title: "recipe 9 on a primary with a replica",
        lesson: "a replica is not an independent node, and may not have the lock yet",
        servers: Servers::WithReplica,
        ..ONE_SERVER
    },
    RecipeInfo {
        number: 12,
        name: "quorlock",
        title: "Redlock on five nodes, using quorlock",
        lesson: "a quorum tolerates faults on a minority, but only the store can reject late writes",
        ..FIVE_SERVERS
    },
    RecipeInfo {
        number: 13,
        name: "quorlock-fenced",
        title: "recipe 12 with a fencing token that the store checks",
        lesson: "a lock cannot prevent late writes, so check fencing tokens in the store",
        client: |session| quorlock::Client::boxed(session, Fencing::On),
        ..FIVE_SERVERS
    },
];

/// Returns the recipe with the given number or name.
pub fn named(word: &str) -> Option<&'static RecipeInfo> {
    RECIPES.iter().find(|info| info.name == word || info.number.to_string() == word)
}
