//! Selects the backend: the one that the user names, or the first one that works on this machine.

use tokio::sync::OnceCell;

use crate::backend::Backend;
use crate::entrance::Entrance;
use crate::error::Error;
use crate::notice;
use crate::pool::Lease;

const VARIABLE: &str = "QUORLOCK_BACKEND";

impl Backend {
    /// Returns the backend that `QUORLOCK_BACKEND` names. With `auto`, the default, returns the
    /// first of [`ALL`](Self::ALL) that passes [`check`](Self::check). Prints the choice once per
    /// process, with the error of each backend that was passed over.
    ///
    /// # Errors
    ///
    /// [`Error::UnknownBackend`], and [`Error::BackendUnavailable`] if this machine cannot run the
    /// named one: no other takes its place.
    pub async fn from_env() -> Result<Self, Error> {
        static CHOSEN: OnceCell<Backend> = OnceCell::const_new();
        let choosing = async || Self::named(&std::env::var(VARIABLE).unwrap_or_default()).await;
        CHOSEN.get_or_try_init(choosing).await.copied()
    }

    /// The back end for a value that `QUORLOCK_BACKEND` may have: for the command-line option of a
    /// program.
    ///
    /// # Errors
    ///
    /// [`Error::UnknownBackend`] and [`Error::BackendUnavailable`].
    pub async fn named(word: &str) -> Result<Self, Error> {
        let Some(backend) = Self::parse(word)? else { return most_realistic().await };
        backend.check_installed().await?;
        eprintln!("quorlock-testkit: {backend}, as asked for");
        Ok(backend)
    }

    /// Checks that the backend works on this machine, by starting, pausing and removing one node.
    /// The result is cached for the life of the process.
    ///
    /// # Errors
    ///
    /// [`Error::BackendUnavailable`], with the missing program or the first step that failed.
    pub async fn check(self) -> Result<(), Error> {
        static RESULTS: [OnceCell<Result<(), String>>; Backend::ALL.len()] =
            [const { OnceCell::const_new() }; Backend::ALL.len()];
        self.check_installed().await?;
        if self == Self::Embedded {
            return Ok(());
        }
        let trial = async || self.try_one_node().await.map_err(|error| summary(self, error));
        let result = RESULTS[self as usize].get_or_init(trial).await;
        result.clone().map_err(|reason| self.unavailable(&reason))
    }

    async fn try_one_node(self) -> Result<(), Error> {
        // A server older than Redis 6.2 rejects the documented ACL rules and does not start.
        let entrance = if self == Self::Processes { Entrance::LeastRights } else { Entrance::Open };
        let lease = Lease::fresh(self, entrance, 1).await?;
        // A rootless engine without cgroup v2 runs containers but cannot pause them.
        lease.nodes()[0].pause().await?;
        lease.nodes()[0].resume().await
    }

    /// Reads the value of `QUORLOCK_BACKEND`. `None` is `auto`.
    fn parse(word: &str) -> Result<Option<Self>, Error> {
        let named = Self::ALL.into_iter().find(|backend| backend.to_string() == word);
        if named.is_none() && !matches!(word, "" | "auto") {
            return Err(Error::UnknownBackend(word.to_owned()));
        }
        Ok(named)
    }
}

async fn most_realistic() -> Result<Backend, Error> {
    let mut why_not_better = Vec::new();
    for backend in Backend::ALL {
        match backend.check().await {
            Ok(()) if why_not_better.is_empty() => {
                eprintln!("quorlock-testkit: {backend}");
                return Ok(backend);
            }
            Ok(()) => {
                notice(&format!("{backend} ({})", why_not_better.join("; ")));
                return Ok(backend);
            }
            Err(Error::BackendUnavailable { reason, .. }) => {
                why_not_better.push(format!("{backend}: {reason}"))
            }
            Err(error) => return Err(error),
        }
    }
    unreachable!("embedded nodes need nothing")
}

/// Condenses the error of a trial node to one line.
fn summary(backend: Backend, error: Error) -> String {
    let message = match error {
        Error::BackendUnavailable { reason, .. } => reason,
        Error::NotReady { node, problem, log }
            if backend == Backend::Containers && log.contains("Ready to accept connections") =>
        {
            format!(
                "{node} is running but unreachable ({problem}); the engine may be on another \
                 machine, or this process may be inside a container"
            )
        }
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
    fn the_four_words_are_understood_and_no_others() {
        assert_eq!(Backend::parse("").unwrap(), None);
        assert_eq!(Backend::parse("auto").unwrap(), None);
        for backend in Backend::ALL {
            assert_eq!(Backend::parse(&backend.to_string()).unwrap(), Some(backend));
        }
        assert!(
            matches!(Backend::parse("docker"), Err(Error::UnknownBackend(word)) if word == "docker")
        );
    }
}
