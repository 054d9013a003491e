//! The configuration that [`Builder::from_env`] shares with the CLI.

#![expect(missing_docs, reason = "only the CLI can name these items")]
#![expect(missing_debug_implementations, reason = "settings may contain passwords")]

pub mod files;
pub mod lint;
pub mod login;
mod merge;
pub mod settings;
pub mod sources;
pub mod values;

use std::path::Path;

use self::sources::{Environment, Sources, WITHHELD_VARIABLE, environment, read_variable};
use self::values::Values;
use crate::{Builder, Error, InvalidInput};

impl Builder {
    /// Returns a builder with the settings that the `quorlock` CLI would use, from the `QUORLOCK_`
    /// variables and the [configuration file](crate::manual::command#configuration).
    ///
    /// **If the configuration has another prefix than your running instances, they do not exclude
    /// the new ones.** Follow [Stop all clients](crate::manual::maintenance#stop-all-clients) to
    /// change a prefix.
    ///
    /// Later calls override these settings, so leave those that [must match](Self#settings-that-must-match)
    /// to the configuration. This method requires the `config` feature, and nothing else in the
    /// library reads the configuration.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidInput`] if the CLI would refuse to lock with the configuration, if a
    /// file is a pipe, or if an enclosing `quorlock run` has withheld any of its settings.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # fn main() -> Result<(), quorlock::Error> {
    /// let redlock = quorlock::Builder::from_env()?.build()?;
    /// # Ok(()) }
    /// ```
    pub fn from_env() -> Result<Self, Error> {
        let values = load(&environment()).map_err(|reason| InvalidInput::Config { reason })?;
        Ok(values.builder())
    }
}

/// Returns the settings that [`Builder::from_env`] uses in a process with these variables.
pub fn load(environment: &Environment) -> Result<Values, String> {
    if environment.contains_key(WITHHELD_VARIABLE) {
        return Err(format!(
            "the enclosing `quorlock run` does not pass on its options, passwords, pipes or inherited \
             settings; configure it with variables and regular files such as `password_file`, or unset \
             {WITHHELD_VARIABLE} if this program has its own settings"
        ));
    }
    let (mut settings, _) = Sources::default().merge(environment, read_regular_file)?;
    let variable = |name: &str| read_variable(environment, name);
    let values = Values::new(&mut settings, &variable, read_regular_file)
        .map_err(|error| lint::explain(error, &settings))?;
    lint::mistake(&settings, "prefix").map_or(Ok(values), Err)
}

/// Refuses a pipe, which could block forever, and which a second call would find empty.
fn read_regular_file(path: &Path, max_kib: usize) -> Result<Vec<u8>, String> {
    if files::is_one_shot(path) && path != Path::new("/dev/null") {
        return Err(files::unreadable(path, "only the CLI accepts a pipe; use a regular file"));
    }
    files::read_bytes(path, max_kib)
}

#[cfg(test)]
mod tests;
