//! Redlock for Rust: a distributed lock held on a majority of independent Redis or Valkey nodes.
//!
//! ```no_run
//! # async fn charge() -> Result<(), std::io::Error> { Ok(()) }
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//! use quorlock::Redlock;
//!
//! let redlock = Redlock::builder(["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"]).build()?;
//!
//! // Waits up to 5 s for the lock, runs `charge` while it is held, and releases it.
//! redlock.lock("invoice:42").wait_for(Duration::from_secs(5)).run(charge()).await??;
//! # Ok(()) }
//! ```
//!
//! # Where to look
//!
//! | you want to | see |
//! |---|---|
//! | run work under a lock | [`LockRequest::run`] |
//! | run it only if no other client does | [`TryLockRequest::run`](TryLockRequest#method.run) |
//! | run it until it has succeeded once, on whichever machine | [`LockRequest::run_once`] |
//! | run it in one of several processes, always | [`Redlock::lead`] |
//! | hold a lock across several calls | [`Redlock::lock`], [`Guard`] |
//! | lock several names at once | [`Resources`] |
//! | let several clients in at a time | [`Redlock::any_of`], [`Redlock::read`] |
//! | change a setting | [`Builder`] |
//! | handle a failure | [`Error`], [`Error::is_worth_retrying`] |
//! | let your store refuse late writes | [`FencingToken`], [`Fenced`] |
//! | check the nodes when a program starts | [`Redlock::connect`], [`Redlock::has_quorum`] |
//! | find out who holds a lock | [`Redlock::holders`] |
//! | log or count what happens | [`Observer`], [`Event`] |
//! | move a lock to another process | [`Lease`] |
//! | write a tool that looks after the nodes | [`tools`], [`Redlock::raw_command`] |
//! | end a program | [`Redlock::close`] |
//! | test a program, or run one without servers | [`Redlock::in_memory`], [`InMemory`] |
//!
//! # New and restarted servers
//!
//! A server that has just started may have forgotten locks, so it refuses new ones for one
//! [`Builder::max_ttl`] (60 s). If too many servers do, [`Redlock::lock`] fails with
//! [`Error::Quarantined`]. Servers that have been running for a minute grant locks at once. For
//! servers that you have started yourself, in a test or for a first deployment,
//! [`Redlock::bootstrap`] ends the wait.
//!
//! # Guarantees
//!
//! At most one client holds a lock at a time, as long as nodes do not forget locks without a
//! restart and clocks run about equally fast. A minority of nodes that are down or frozen costs no
//! waiting. Nothing stays behind after an error or a cancelled call. A guard reports the loss of
//! its lock before the validity ends. `docs/guarantees.md` in the repository has the exact
//! conditions.
//!
//! Not guaranteed: **a process that stands still does not notice that its lock expires**, and may
//! write late. A [`FencingToken`] lets the store refuse such a write.
//!
//! # Features
//!
//! - `blocking`: the module `blocking`, for code that is not async.
//! - `metrics`: `MetricsObserver`, which counts and times every event.
//! - `redis-1`: `Redlock::builder_from_clients`, for programs that have clients of redis-rs 1.
//! - `serde`: [`Lease`] and [`FencingToken`] can be serialized and deserialized.
//! - `tls`: `rediss://` nodes, verified against the system's certificates or `Builder::tls_roots`.
//!   Uses the `CryptoProvider` that the program has installed as rustls's default, or else ring's.
//! - `tracing`: `TracingObserver`, which logs every event.

// The way of one free lock, from the call to the queue of a connection:
//
// 1. `redlock.rs`: `Redlock::lock` makes a request.
// 2. `request.rs`: awaiting it calls `RequestOptions::send`, which checks its settings.
// 3. `acquire/mod.rs`: `Client::lock` makes an attempt. If that fails, it waits (`wait/`) and makes
//    the next one.
// 4. `acquire/attempt.rs`: `Client::attempt_direct` draws a token and starts a round.
// 5. `acquire/round.rs`: `acquire` is the published algorithm. It makes one `NodeRequest`.
// 6. `quorum/mod.rs`: `Nodes::ask` hands that to each node.
// 7. `redis_node/mod.rs`: `RedisNode::ask` starts the connection if there is none.
// 8. `redis_node/exchange.rs`: `submit` lets the request pass if the node grants new locks.
// 9. `redis_node/pipeline/mod.rs`: `Pipeline::push` queues it, and wakes the task that writes.
// 10. `redis_node/pipeline/batch.rs`: `SendQueue` holds it as bytes, `SET a TOKEN NX PX 10000`,
//     packed by `redis_node/protocol/command.rs`.
//
// And back: `drive` (`redis_node/connection.rs`) writes and reads the bytes.
// `redis_node/protocol/reply.rs` turns each answer into a `Reply`, step 8 puts that into the
// `Inbox` (`quorum/node.rs`), and step 5 counts it. With a quorum of grants in time, `hold/` keeps
// the lease, and the caller gets a guard. Else, or if the future is dropped, the `Undo` of step 5
// deletes the keys.
//
// Comments cite guarantees (G1 to G9) and assumptions (A1 to A7) by their numbers in
// `docs/guarantees.md`, and hazards (H1 to H36) by those in `docs/how-it-works.md`.

mod acquire;
#[cfg(feature = "blocking")]
pub mod blocking;
mod builder;
mod client;
mod deprecated;
mod error;
mod guard;
mod hold;
mod holders;
mod in_memory;
mod lease;
mod node_status;
mod observe;
mod quorum;
mod redis_node;
mod redlock;
mod release_report;
mod request;
mod resources;
mod retry;
mod runtime;
#[cfg(test)]
mod scripted;
mod settings;
mod shutdown;
mod wait;
mod work;

pub use crate::builder::Builder;
pub use crate::error::invalid_input::InvalidInput;
pub use crate::error::{Error, LostReason, NodeError, NodeErrorKind};
pub use crate::guard::kinds::{Fenced, ReadGuard};
pub use crate::guard::{Guard, Lost};
pub use crate::holders::{Holder, Holders};
pub use crate::in_memory::InMemory;
pub use crate::lease::Lease;
pub use crate::node_status::NodeStatus;
#[cfg(feature = "metrics")]
pub use crate::observe::metrics::MetricsObserver;
#[cfg(feature = "tracing")]
pub use crate::observe::tracing::TracingObserver;
pub use crate::observe::{Event, Observer};
pub use crate::quorum::completion::Success;
pub use crate::quorum::fencing::FencingToken;
pub use crate::redlock::Redlock;
pub use crate::release_report::{NodeRelease, ReleaseReport};
pub use crate::request::{LockRequest, ReadRequest, Request, TryLockRequest, TryReadRequest};
pub use crate::resources::Resources;
pub use crate::retry::Retry;
// A re-export, because a type alias would break `use Standing::Voting`.
#[doc(hidden)]
pub use crate::node_status::NodeStatus as Standing;
pub use crate::work::Term;

/// For operators' tools: what the URLs of the nodes say, and which keys quorlock keeps on them.
///
/// [`Redlock::raw_command`] asks a server what the tool wants to know.
pub mod tools {
    pub use crate::redis_node::{Address, parse_addresses};
    pub use crate::resources::{MEMBERSHIP_KEY_PREFIX, key_patterns};

    #[doc(hidden)]
    #[deprecated(note = "renamed to `MEMBERSHIP_KEY_PREFIX`")]
    pub const MARKERS: &str = MEMBERSHIP_KEY_PREFIX;
}

/// The examples of the manual, compiled.
#[cfg(doctest)]
mod manual {
    #[doc = include_str!("../README.md")]
    mod readme {}
    // Where `docs` is a link, that of the repository.
    #[doc = include_str!("../docs/../README.md")]
    mod readme_of_the_repository {}
    #[doc = include_str!("../docs/alternatives.md")]
    mod alternatives {}
    #[doc = include_str!("../docs/errors.md")]
    mod errors {}
    #[doc = include_str!("../docs/fencing.md")]
    mod fencing {}
    #[doc = include_str!("../docs/guarantees.md")]
    mod guarantees {}
    #[doc = include_str!("../docs/how-it-works.md")]
    mod how_it_works {}
    #[doc = include_str!("../docs/maintenance.md")]
    mod maintenance {}
    #[doc = include_str!("../docs/migration.md")]
    mod migration {}
    #[doc = include_str!("../docs/monitoring.md")]
    mod monitoring {}
    #[doc = include_str!("../docs/quick-start.md")]
    mod quick_start {}
    #[doc = include_str!("../docs/recipes.md")]
    mod recipes {}
    #[doc = include_str!("../docs/reference.md")]
    mod reference {}
    #[doc = include_str!("../docs/servers.md")]
    mod servers {}
}

/// The interface for the test kit, which replaces the clock, the connections and the nodes. No
/// promise of stability.
#[doc(hidden)]
pub mod seam {
    pub use crate::error::Failure;
    pub use crate::guard::kinds::guard_of;
    pub use crate::guard::token_of;
    pub use crate::quorum::message::{Access, Fence, Reply, Verb};
    pub use crate::redis_node::protocol::scripts as text;
    pub use crate::redis_node::{Abort, Connector, Server, Wire, connections};
    pub use crate::resources::{MEMBERSHIP_KEY_PREFIX, Name};
    pub use crate::runtime::clock::{Clock, Spawner};
    pub use crate::settings::DEFAULT_MAX_TTL;

    /// The parsers of replies, URLs and names, for fuzzing.
    pub mod fuzz {
        pub use crate::redis_node::fuzz::{
            Read, Way, first_answer, keys, nodes, replies, replies_to_readers,
        };
    }
}
