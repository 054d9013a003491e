//! A teaching tool that runs common Redis lock recipes and shows which faults break them. It is a
//! companion to the `quorlock` crate.
//!
//! A *recipe* is one way to implement a lock, and each of its clients implements the
//! [`Recipe`](recipe::Recipe) trait. A [`Hazard`](hazard::Hazard) is a scripted sequence of faults.
//! It runs on a [`Stage`](stage::Stage), which provides the servers, and controls each client
//! through an [`Actor`](actor::Actor). A single-server client sends its commands through a
//! [`Session`](session::Session), so the hazard can pause the client before any command.
//!
//! Running one hazard against one recipe is called a *scenario*, and produces a
//! [`Verdict`](log::Verdict). The [`matrix`] module runs every combination.

pub mod actor;
pub mod hazard;
pub mod html;
pub mod log;
pub mod matrix;
mod monitor;
pub mod race;
pub mod recipe;
pub mod session;
pub mod stage;

/// The result of an operation that involves the servers.
pub type Result<T> = std::result::Result<T, Error>;

/// An error that prevented a scenario from running.
///
/// A recipe that fails under a hazard is not an error. That outcome is reported as a
/// [`Verdict`](log::Verdict).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The test kit could not start or reach the nodes, or could not inject a fault.
    #[error("failed to start or control the nodes: {0}")]
    Nodes(#[from] quorlock_testkit::Error),
    /// A server was unreachable, or returned an error or an unexpected reply.
    #[error("request to a server failed: {0}")]
    Server(#[from] redis::RedisError),
    /// A quorlock operation failed.
    #[error("quorlock failed: {0}")]
    Quorlock(#[from] quorlock::Error),
    /// A client's thread exited before it replied.
    #[error("the client's thread exited unexpectedly")]
    ClientGone,
    /// The scenario did not go as scripted, usually because the servers or this host were too slow.
    #[error("failed to run the scenario: {0}")]
    Scene(String),
}
