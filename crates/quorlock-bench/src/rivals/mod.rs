//! Runs the servers of the rivals, which are the contenders that do not use Redis.

mod etcd;
mod postgres;
mod process;

use std::process::Command;

use nix::sys::signal::Signal;

use self::process::Process;
use crate::Outcome;
use crate::contender::Name;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rival {
    Etcd,
    Postgres,
}

impl Rival {
    pub(crate) fn of(contender: Name) -> Option<Self> {
        match contender {
            Name::Etcd => Some(Self::Etcd),
            Name::Postgres => Some(Self::Postgres),
            _ => None,
        }
    }

    /// Returns the URL of a server or proxy that listens on `port`.
    pub(crate) fn url(self, port: u16) -> String {
        match self {
            Self::Etcd => etcd::url(port),
            Self::Postgres => postgres::url(port),
        }
    }

    /// Returns the server's version and durability settings for the report, or the reason why this
    /// rival cannot run.
    pub(crate) fn describe(self) -> Result<String, String> {
        let (name, is_built) = match self {
            Self::Etcd => ("etcd", cfg!(feature = "etcd")),
            Self::Postgres => ("postgres", cfg!(feature = "postgres")),
        };
        if !is_built {
            return Err(format!("the benchmark was built without `--features {name}`"));
        }
        let version = |program| {
            version(program).map_err(|why| {
                format!("{why}; `scripts/servers/install {name}` prints a directory to add to PATH")
            })
        };
        let durability = match self {
            Self::Etcd => {
                format!("every write is synced to a log in {}", std::env::temp_dir().display())
            }
            Self::Postgres => {
                version("initdb")?;
                "one server, whose advisory locks are neither logged nor replicated".to_owned()
            }
        };
        Ok(format!("{}, {durability}", version(name)?))
    }
}

/// Returns the first line that `program --version` prints.
fn version(program: &str) -> Result<String, String> {
    match Command::new(program).arg("--version").output() {
        Ok(output) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or(program).to_owned())
        }
        Ok(output) => Err(format!("`{program} --version` failed ({})", output.status)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            Err(format!("`{program}` is not on PATH"))
        }
        Err(error) => Err(format!("`{program}` does not run: {error}")),
    }
}

/// A rival's servers, which are stopped when this value is dropped.
pub(crate) struct RivalServers {
    rival: Rival,
    /// Each server with its port, the leader first.
    servers: Vec<(Process, u16)>,
}

impl RivalServers {
    /// Starts an etcd cluster with `nodes` members, or one PostgreSQL server for `clients` clients.
    pub(crate) async fn start(rival: Rival, nodes: usize, clients: usize) -> Outcome<Self> {
        let servers = match rival {
            Rival::Etcd => etcd::start(nodes).await?,
            Rival::Postgres => vec![postgres::start(clients).await?],
        };
        Ok(Self { rival, servers })
    }

    /// Returns the port that serves a client best. For etcd, that is the leader's, or a follower's
    /// if the leader is going to be frozen.
    pub(crate) fn port(&self, will_freeze: bool) -> u16 {
        match self.rival {
            Rival::Etcd => self.servers[usize::from(will_freeze)].1,
            Rival::Postgres => self.servers[0].1,
        }
    }

    /// Freezes etcd's leader, or the only PostgreSQL server.
    pub(crate) async fn freeze(&self) -> Outcome {
        let (server, port) = &self.servers[0];
        if self.rival == Rival::Etcd && !etcd::is_leader(*port).await {
            return Err("etcd elected another leader during the warm-up".into());
        }
        server.signal(Signal::SIGSTOP)
    }

    /// Returns the CPU seconds that all servers have used.
    pub(crate) fn cpu(&self) -> f64 {
        self.servers.iter().map(|(server, _)| server.cpu()).sum()
    }
}
