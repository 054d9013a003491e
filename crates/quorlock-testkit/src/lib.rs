//! Test kit of quorlock: clusters of Redis nodes, faults, recorded histories and a checker that
//! judges them. For tests only.
//!
//! **Most tests of a program that uses locks need none of this**: `quorlock::InMemory` has locks
//! without nodes, takes them from their holders, and works in paused time. Use nodes for what
//! exists only with them: URLs, logins, a minority that is down or slow, restarts with their
//! quarantine, several processes.
//!
//! | module or type | what it does |
//! |---|---|
//! | [`Cluster`] | starts some independent nodes: containers, server processes, or nodes inside the test process |
//! | [`Fault`] | injects one fault into a node of a cluster, and heals it |
//! | [`embedded`] | a node inside the test process, also for tests in paused time |
//! | [`proxy`] | a proxy in front of a node, for faults of the network |
//! | [`history`], [`checker`] | record what clients did, and report each promise that was broken |
//! | [`picture`] | draws a history as an HTML page |
//! | [`HostClock`] | gives the times of a history that several processes write |
//! | [`platform`] | what operating systems do differently |
//! | [`simulation`] | runs the whole library in virtual time, with faults drawn from a seed |
//! | [`fuzz`] | feeds random bytes to everything that the library reads from outside |
//!
//! A cluster prints which kind of nodes it uses, and why not a more realistic one. Environment
//! variables choose:
//!
//! | variable | meaning |
//! |---|---|
//! | `QUORLOCK_BACKEND` | `containers`, `processes` or `embedded`. The default, `auto`, uses the first of these on which a trial node works. |
//! | `QUORLOCK_PUBLISH_PORTS` | Set it to `1` to reach containers through published ports, as on Docker Desktop. By default, ports are published only if the container network is not directly reachable. |
//! | `QUORLOCK_SEED` | The seed for the random choices of handles on a [`PipeNet`](embedded::PipeNet). By default, it is random, and a failed test prints it. |
//! | `QUORLOCK_REDIS_IMAGE` | the container image. Default: `redis:8`, or `quorlock-node:local` if only that one is present |
//! | `QUORLOCK_REDIS_SERVER` | the server program. Default: `redis-server` or `valkey-server` from `PATH` |
//! | `QUORLOCK_TLS` | a folder made by `docs/tls-nodes`: clients with the least rights then use TLS to server processes |
//!
//! Containers and server processes run in real time, so a test with paused time needs embedded
//! nodes.
//!
//! # Testing a program that uses locks
//!
//! The test causes each situation on the nodes, and the program gets the same errors as in
//! production:
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//!
//! use quorlock::{Error, LostReason, Redlock};
//! use quorlock_testkit::{Backend, Cluster};
//!
//! // Nodes inside the test process. Without `backend`, the most realistic nodes that this machine can run.
//! let cluster = Cluster::builder(3).backend(Backend::Embedded).start().await?;
//! let redlock = Redlock::builder(cluster.urls()).build()?;
//! // New nodes refuse new locks for a minute, unless they are bootstrapped. On real servers this call takes four seconds;
//! // `Cluster::bootstrap` does the same at once.
//! redlock.bootstrap().await?;
//!
//! // Another client holds the lock.
//! let other = Redlock::builder(cluster.urls()).build()?;
//! let held = other.lock("invoice:42").await?;
//! assert!(redlock.try_lock("invoice:42").await?.is_none());
//! held.release().await?;
//!
//! // The lock is lost while it is held.
//! let guard = redlock.lock("invoice:42").await?;
//! for node in cluster.nodes() {
//!     node.command(&["DEL", "invoice:42"]).await?;
//! }
//! guard.extend().await.unwrap_err(); // Finds the loss at once; the keeper does so after a third of the TTL.
//! assert_eq!(guard.lost().await, LostReason::MajorityGone);
//!
//! // Too few nodes for a quorum.
//! cluster.node(0).crash().await?;
//! cluster.node(1).crash().await?;
//! let none = redlock.lock("invoice:42").wait_for(Duration::from_millis(100)).await;
//! assert!(matches!(none, Err(Error::NoQuorum { .. })));
//! # Ok(())
//! # }
//! ```

mod backend;
mod bootstrap;
pub mod checker;
mod cluster;
mod container;
pub mod embedded;
mod entrance;
mod error;
mod fault;
pub mod fuzz;
pub mod history;
mod host_clock;
mod node;
mod open_files;
pub mod picture;
#[cfg_attr(windows, path = "windows.rs")]
pub mod platform;
mod pool;
mod process;
pub mod proxy;
mod reaper;
mod seed;
mod selection;
pub mod simulation;

pub use self::{
    backend::Backend,
    cluster::{Cluster, ClusterBuilder},
    entrance::{NEWER_RIGHTS, Tls, USER, rights},
    error::Error,
    fault::Fault,
    host_clock::HostClock,
    node::Node,
    reaper::scratch_folder,
};

/// Prints a message to standard error. Unlike `eprintln!`, this bypasses the output capture of the
/// test harness, so the user sees the message even if the test passes.
fn notice(message: &str) {
    use std::io::Write;
    let _ = std::io::stderr().write_all(format!("quorlock-testkit: {message}\n").as_bytes());
}
