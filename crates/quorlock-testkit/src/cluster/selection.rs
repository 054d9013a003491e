//! Selects the backend that the user requested, or the first one that works on this machine.

use tokio::sync::OnceCell;

use crate::cluster::access::Access;
use crate::cluster::backend::Backend;
use crate::cluster::container;
use crate::cluster::pool::Lease;
use crate::cluster::runtime;
use crate::error::Error;
use crate::notice;

const VARIABLE: &str = "QUORLOCK_BACKEND";

impl Backend {
    /// Returns the backend selected by `QUORLOCK_BACKEND`.
    ///
    /// With the default value, `auto`, this is the first backend in [`ALL`](Self::ALL) that passes
    /// [`check`](Self::check). The choice is printed once per process, along with the error from
    /// each backend that was skipped.
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownBackend`] if the value is invalid, and [`Error::BackendUnavailable`]
    /// if the requested backend cannot run on this machine. An explicit choice never falls back to
    /// another backend. Neither does `auto` if other tests keep using the container engine's last
    /// networks, which returns [`Error::Engine`].
    pub async fn from_env() -> Result<Self, Error> {
        static CHOSEN: OnceCell<Backend> = OnceCell::const_new();
        let choosing = async || Self::named(&std::env::var(VARIABLE).unwrap_or_default()).await;
        CHOSEN.get_or_try_init(choosing).await.copied()
    }

    /// Like [`from_env`](Self::from_env), but does not try containers if the variable is unset or
    /// empty. Most of quorlock's own tests use this, because containers are slow to start.
    #[doc(hidden)]
    pub async fn for_own_tests() -> Result<Self, Error> {
        static CHOSEN: OnceCell<Backend> = OnceCell::const_new();
        if std::env::var_os(VARIABLE).is_some_and(|value| !value.is_empty()) {
            return Self::from_env().await;
        }
        CHOSEN.get_or_try_init(|| first_working(&[Self::Processes, Self::Embedded])).await.copied()
    }

    /// Like [`from_env`](Self::from_env), but takes the value as an argument, for example from a
    /// command-line option.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`from_env`](Self::from_env).
    pub async fn named(name: &str) -> Result<Self, Error> {
        let Some(backend) = Self::parse(name)? else { return first_working(&Self::ALL).await };
        backend.check_installed().await?;
        eprintln!("quorlock-testkit: {backend}, as requested");
        Ok(backend)
    }

    /// Checks that the backend works on this machine, by starting, pausing and removing one node.
    /// The result is cached for the life of the process.
    ///
    /// # Errors
    ///
    /// Returns [`Error::BackendUnavailable`], which names the missing program or the first step
    /// that failed. Returns [`Error::PausedTime`] for real servers if tokio's time is paused, and
    /// [`Error::Engine`] if other tests use the container engine's last networks for five minutes.
    pub async fn check(self) -> Result<(), Error> {
        static RESULTS: [OnceCell<Result<(), Failure>>; Backend::ALL.len()] =
            [const { OnceCell::const_new() }; Backend::ALL.len()];
        self.check_installed().await?;
        if self == Self::Embedded {
            return Ok(());
        }
        runtime::require_real_time()?;
        let trial = async || self.try_one_node().await.map_err(Failure::of);
        let result = RESULTS[self as usize].get_or_init(trial).await;
        result.clone().map_err(|failure| match failure {
            Failure::Unavailable(reason) => self.unavailable(&reason),
            Failure::OutOfNetworks { command, output } => Error::Engine { command, output },
        })
    }

    async fn try_one_node(self) -> Result<(), Error> {
        // A server older than Redis 6.2 rejects the documented ACL rules and does not start.
        let access = if self == Self::Processes { Access::Restricted } else { Access::Open };
        let lease = Lease::fresh(self, access, 1).await?;
        // A rootless engine without cgroup v2 runs containers but cannot pause them.
        let pause_and_resume = async {
            lease.nodes()[0].pause().await?;
            lease.nodes()[0].resume().await
        };
        let result = pause_and_resume.await;
        runtime::stop(lease).await;
        result
    }

    /// Parses a value of `QUORLOCK_BACKEND`. Returns `None` for `auto` or an empty string.
    fn parse(name: &str) -> Result<Option<Self>, Error> {
        let named = Self::ALL.into_iter().find(|backend| backend.to_string() == name);
        if named.is_none() && !matches!(name, "" | "auto") {
            return Err(Error::UnknownBackend(name.to_owned()));
        }
        Ok(named)
    }
}

/// Returns the backend that `QUORLOCK_BACKEND` names, without checking that it works.
pub(crate) fn requested() -> Result<Option<Backend>, Error> {
    Backend::parse(&std::env::var(VARIABLE).unwrap_or_default())
}

async fn first_working(candidates: &[Backend]) -> Result<Backend, Error> {
    let mut skipped = Vec::new();
    for &backend in candidates {
        match backend.check().await {
            Ok(()) if skipped.is_empty() => {
                eprintln!("quorlock-testkit: {backend}");
                return Ok(backend);
            }
            Ok(()) => {
                notice(&format!("{backend} ({})", skipped.join("; ")));
                return Ok(backend);
            }
            Err(Error::BackendUnavailable { reason, .. }) => {
                skipped.push(format!("{backend}: {reason}"))
            }
            Err(error) => return Err(error),
        }
    }
    unreachable!("the embedded backend is always available")
}

/// The reason why a trial node failed. Unlike an [`Error`], it can be cloned for each caller.
#[derive(Debug, Clone)]
enum Failure {
    Unavailable(String),
    /// The engine is only busy, which is no reason to use another backend.
    OutOfNetworks {
        command: String,
        output: String,
    },
}

impl Failure {
    fn of(error: Error) -> Self {
        let is_out_of_networks = container::is_out_of_networks(&error);
        match error {
            Error::Engine { command, output } if is_out_of_networks => {
                Self::OutOfNetworks { command, output }
            }
            error => Self::Unavailable(summary(error)),
        }
    }
}

/// Condenses the error of a trial node to one line.
fn summary(error: Error) -> String {
    let message = match error {
        Error::BackendUnavailable { reason, .. } => reason,
        Error::NotReady { node, problem, log } => {
            format!(
                "{node}: {problem}; last log line: {}",
                log.trim().lines().last().unwrap_or("none")
            )
        }
        other => other.to_string(),
    };
    message.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_engine_without_a_free_network_does_not_count_as_unavailable() {
        let failure = |output: &str| {
            Failure::of(Error::Engine { command: String::new(), output: output.to_owned() })
        };
        assert!(matches!(failure("could not find free subnet"), Failure::OutOfNetworks { .. }));
        assert!(matches!(failure("permission denied"), Failure::Unavailable(_)));
    }

    #[test]
    fn only_auto_and_the_backend_names_are_accepted() {
        assert_eq!(Backend::parse("").unwrap(), None);
        assert_eq!(Backend::parse("auto").unwrap(), None);
        for backend in Backend::ALL {
            assert_eq!(Backend::parse(&backend.to_string()).unwrap(), Some(backend));
        }
        assert!(
            matches!(Backend::parse("docker"), Err(Error::UnknownBackend(name)) if name == "docker")
        );
    }
}
