//! Defines the error type for clusters, nodes and faults.

use std::path::PathBuf;
use std::time::Duration;

use crate::Backend;

/// An error from starting a cluster, sending a command or injecting a fault.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// `QUORLOCK_BACKEND` has an invalid value.
    #[error("invalid QUORLOCK_BACKEND={0}: expected auto, containers, processes or embedded")]
    UnknownBackend(String),

    /// The selected backend cannot run on this machine.
    #[error("the {backend} backend is unavailable: {reason}")]
    BackendUnavailable {
        /// The selected backend.
        backend: Backend,
        /// A description of the problem, such as a missing program.
        reason: String,
    },

    /// Tokio's time is paused, but these nodes need real time. Use a
    /// [`PipeNet`](crate::embedded::PipeNet) instead.
    // The message is a field, because a test that returns an error prints its `Debug` form.
    #[error("{0}")]
    PausedTime(&'static str),

    /// The requested number of nodes is not between 1 and 16.
    #[error("invalid cluster size {0}: expected 1 to 16 nodes")]
    ClusterSize(usize),

    /// The settings of a Sentinel group or Redis Cluster contradict each other.
    #[error("invalid group: {0}")]
    InvalidGroup(String),

    /// A Sentinel group or Redis Cluster did not reach the expected state in time.
    #[error("timed out after {waited:?} waiting until {goal}: {obstacle}")]
    Unsettled {
        /// A description of the expected state.
        goal: String,
        /// How long the test kit waited.
        waited: Duration,
        /// The reason why the last check failed.
        obstacle: String,
    },

    /// All pooled clusters were in use, and none became free in time.
    #[error(
        "no cluster of {backend} became free within {waited:?}; check for a test that hangs or holds several clusters"
    )]
    PoolExhausted {
        /// The backend whose clusters were all in use.
        backend: Backend,
        /// How long `start` waited.
        waited: Duration,
    },

    /// A node failed to start or did not respond in time.
    #[error("{node}: {problem}\n--- server log ---\n{log}")]
    NotReady {
        /// A description of the node, including its address.
        node: String,
        /// A description of the failure.
        problem: String,
        /// The server's log.
        log: String,
    },

    /// A node rejected a command, or the connection failed before the reply arrived.
    #[error("{node}: {command}: {source}")]
    Command {
        /// A description of the node, including its name and address.
        node: String,
        /// The command's name.
        command: String,
        /// The error from the Redis client.
        source: Box<redis::RedisError>,
    },

    /// A container engine command failed.
    #[error("docker {command}: {output}")]
    Engine {
        /// The command's arguments.
        command: String,
        /// The engine's error output.
        output: String,
    },

    /// The cluster does not support the requested fault.
    #[error("fault `{fault}` is not available: {reason}")]
    FaultUnavailable {
        /// A description of the fault.
        fault: String,
        /// The requirement that the cluster does not meet.
        reason: String,
    },

    /// An operation on a local file, directory, port or program failed.
    #[error("{path}: {source}")]
    Io {
        /// The path, or a description of the resource if it has no path.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
}

impl Error {
    pub(crate) fn io(path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { path, source }
    }
}
