//! The kinds of nodes, and the program or image that each needs.

use std::fmt;
use std::path::PathBuf;

use tokio::sync::OnceCell;

use crate::container;
use crate::error::Error;
use crate::process;

/// What kind of nodes a cluster has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum Backend {
    /// Containers on a private network: real servers with addresses of their own. Needs a Docker
    /// engine and an image.
    Containers,
    /// Server processes on loopback. Needs `redis-server` or `valkey-server`.
    Processes,
    /// Test doubles inside this process that speak the protocol over loopback. Needs nothing.
    Embedded,
}

impl Backend {
    /// Every back end, the most realistic one first.
    pub const ALL: [Self; 3] = [Self::Containers, Self::Processes, Self::Embedded];

    /// Checks only that the server program or the engine and its image are present.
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

/// The image that containers run.
pub(crate) async fn image() -> Result<String, Error> {
    static IMAGE: OnceCell<Result<String, String>> = OnceCell::const_new();
    let found = IMAGE.get_or_init(container::find_image).await.clone();
    found.map_err(|reason| Backend::Containers.unavailable(&reason))
}

/// The server that processes run.
pub(crate) async fn server() -> Result<PathBuf, Error> {
    static SERVER: OnceCell<Result<PathBuf, String>> = OnceCell::const_new();
    let found = SERVER.get_or_init(async || process::find_server()).await.clone();
    found.map_err(|reason| Backend::Processes.unavailable(&reason))
}
