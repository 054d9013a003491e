//! Finds the user name and the passwords in the settings, and reads them for each connection.

use std::collections::BTreeSet;
use std::error::Error;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use tokio::task::spawn_blocking;

use crate::config::files::{is_stream, read, read_bytes};
use crate::config::settings::{
    PasswordSettings, SENTINEL_PASSWORD, SERVER_PASSWORD, SettingError, Settings,
};
use crate::tools::Address;

/// Looks up an environment variable.
pub type Variables<'a> = &'a dyn Fn(&str) -> Result<Option<String>, String>;

const ALSO_IN_URL: &str = "a node's URL also contains a password; remove one";

/// The credentials for all nodes. This type does not implement `Debug`, which would reveal the
/// password.
#[derive(Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub struct Login {
    /// The user name, which is empty for the default user.
    pub user: String,
    pub password: Password,
}

impl Login {
    /// Returns the credentials in `settings`. Returns `None` if no password setting is defined,
    /// because the URLs contain the credentials or the nodes need none.
    ///
    /// # Errors
    ///
    /// Fails if the password is defined twice or cannot be read, if `username` has no password, or
    /// if there are several user names.
    pub fn find(
        settings: &Settings,
        nodes: &[Address],
        variables: Variables<'_>,
    ) -> Result<Option<Self>, SettingError> {
        let found = Password::find(settings, SERVER_PASSWORD, variables)?;
        let user = settings.text("username")?;
        let Some((source, password)) = found else {
            return match user {
                Some(_) => {
                    let why = "a user name requires a password; set `password_file`";
                    Err(SettingError::at(source_of(settings, "username"), why))
                }
                None => Ok(None),
            };
        };
        if nodes.iter().any(Address::has_server_password) {
            return Err(SettingError::at(source, ALSO_IN_URL));
        }
        let users = nodes.iter().filter_map(Address::user).chain(user.as_deref());
        let mut users: BTreeSet<_> = users.collect();
        let user = users.pop_first().unwrap_or_default().to_owned();
        if !users.is_empty() {
            let why = "one password cannot be used with several user names; put each node's \
                 credentials in its URL";
            return Err(SettingError::at(source, why));
        }
        Ok(Some(Self { user, password }))
    }
}

/// A password, or the place to read it from. This type does not implement `Debug`.
#[derive(Clone, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub enum Password {
    Text(String),
    /// A file that is reread for each connection, because the password may be rotated while a lock
    /// is held. `first` is the password that it contained at startup.
    File {
        path: PathBuf,
        first: String,
    },
}

impl Password {
    /// Returns the password for sentinels, if `settings` define one.
    ///
    /// # Errors
    ///
    /// Fails if the password is defined twice or cannot be read.
    pub fn for_sentinels(
        settings: &Settings,
        nodes: &[Address],
        variables: Variables<'_>,
    ) -> Result<Option<Self>, SettingError> {
        let found = Self::find(settings, SENTINEL_PASSWORD, variables)?;
        let Some((source, password)) = found else { return Ok(None) };
        if nodes.iter().any(Address::has_sentinel_password) {
            return Err(SettingError::at(source, ALSO_IN_URL));
        }
        Ok(Some(password))
    }

    /// Returns the password that one of the settings in `names` defines, and that setting's source.
    fn find<'a>(
        settings: &'a Settings,
        names: PasswordSettings,
        variables: Variables<'_>,
    ) -> Result<Option<(&'a str, Self)>, SettingError> {
        let from_variable = |name: &str| match variables(name)? {
            Some(password) => Ok(Self::Text(password)),
            // Do not print the variable's name, in case the user put the password there by mistake.
            None => Err("the named environment variable is not set".to_owned()),
        };
        let from_file = |path: PathBuf| match settings.contents(names.file) {
            Some(text) => password_in(text, &path).map(Self::Text),
            None => password_in(&read(&path, read_bytes)?, &path)
                .map(|first| Self::File { path, first }),
        };
        let source = |name| source_of(settings, name);
        let file = settings.path(names.file)?.map(from_file).transpose();
        let given = [
            (names.text, settings.text(names.text)?.map(Self::Text)),
            (names.file, file.map_err(|why| SettingError::at(source(names.file), why))?),
            (names.variable, settings.one(names.variable, from_variable)?),
        ];
        let mut given = given.into_iter().filter_map(|(name, password)| Some((name, password?)));
        let Some((name, password)) = given.next() else { return Ok(None) };
        if let Some((second, _)) = given.next() {
            let why = format!("`{second}` is also set; remove one");
            return Err(SettingError::at(source(name), why));
        }
        Ok(Some((source(name), password)))
    }

    /// Returns the current password.
    ///
    /// # Errors
    ///
    /// Fails if the password file is unreadable, empty or no longer a regular file.
    pub fn read(&self) -> Result<String, String> {
        match self {
            Self::Text(password) => Ok(password.clone()),
            Self::File { path, .. } if is_stream(path) => {
                Err(format!("{} is no longer a regular file", path.display()))
            }
            Self::File { path, .. } => password_in(&read(path, read_bytes)?, path),
        }
    }

    /// Like [`read`](Self::read), but a stalled file system does not block signals or renewals.
    pub async fn fetch(self) -> Result<String, Box<dyn Error + Send + Sync>> {
        let first = match &self {
            Self::Text(password) => return Ok(password.clone()),
            Self::File { first, .. } => first.clone(),
        };
        // The command may have used up the threads that this process is allowed to start.
        match catch_unwind(AssertUnwindSafe(|| spawn_blocking(move || self.read()))) {
            Ok(task) => Ok(task.await.unwrap_or(Ok(first))?),
            Err(_) => Ok(first),
        }
    }
}

fn source_of<'a>(settings: &'a Settings, name: &str) -> &'a str {
    settings.get(name).map_or_default(|raw| raw.source.as_str())
}

/// Extracts the password from the contents of a password file.
fn password_in(contents: &str, path: &Path) -> Result<String, String> {
    match contents.trim_end_matches(['\r', '\n']) {
        "" => Err(format!("{} is empty; it must contain the password", path.display())),
        password => Ok(password.to_owned()),
    }
}
