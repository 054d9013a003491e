//! Defines the backends, and finds the executable or image that each one needs.

use std::fmt;
use std::path::PathBuf;

use tokio::sync::OnceCell;

use crate::cluster::container;
use crate::cluster::process;
use crate::cluster::runtime;
use crate::error::Error;

/// The way in which a cluster runs its nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum Backend {
    /// Real servers in containers, each with its own address on a private network. Requires a
    /// Docker engine and an image.
    Containers,
    /// Real servers as local processes on the loopback interface. Requires `redis-server` or
    /// `valkey-server`.
    Processes,
    /// Test doubles inside this process that speak the Redis protocol on the loopback interface.
    /// Always available.
    Embedded,
}

impl Backend {
    /// All backends, from the most realistic to the least.
    pub const ALL: [Self; 3] = [Self::Containers, Self::Processes, Self::Embedded];

    /// Checks that the server executable, or the container engine and image, are present. This does
    /// not start a node.
    pub(crate) async fn check_installed(self) -> Result<(), Error> {
        match self {
            Self::Containers => image().await.map(drop),
            Self::Processes => server().await.map(drop),
            Self::Embedded => Ok(()),
        }
    }

    pub(crate) fn unavailable(self, reason: &str) -> Error {
        Error::BackendUnavailable { backend: self, reason: reason.to_owned() }
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Containers => "containers",
            Self::Processes => "processes",
            Self::Embedded => "embedded",
        })
    }
}

/// Returns the image for the container backend. The result is cached.
pub(crate) async fn image() -> Result<String, Error> {
    static IMAGE: OnceCell<Result<String, String>> = OnceCell::const_new();
    runtime::require_real_time()?;
    let found = IMAGE.get_or_init(container::find_image).await.clone();
    found.map_err(|reason| Backend::Containers.unavailable(&reason))
}

/// Returns the server executable for the process backend. The result is cached.
pub(crate) async fn server() -> Result<PathBuf, Error> {
    static SERVER: OnceCell<Result<PathBuf, String>> = OnceCell::const_new();
    let found = SERVER.get_or_init(|| runtime::unblock(process::find_server)).await.clone();
    found.map_err(|reason| Backend::Processes.unavailable(&reason))
}
