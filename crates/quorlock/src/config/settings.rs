//! Stores the unparsed settings of one configuration source.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::InvalidInput;
use crate::config::files::{ReadBytes, is_one_shot, read, read_pem};
use crate::tools::{Address, parse_addresses};

/// The name and help text of every setting. Each setting also has an environment variable.
pub const SETTINGS: [(&str, &str); 20] = [
    (NODES, "The URLs of all nodes, as a list or a comma-separated string"),
    ("node_names", "Names for the nodes, needed if clients reach them at different addresses"),
    ("prefix", "A string to prepend to each lock name to form its key"),
    ("ttl", "How long a lock blocks other clients if its holder crashes [default: 10s]"),
    ("max_ttl", "The longest TTL that any client may use [default: 60s]"),
    (
        "time_limit",
        "How long to wait for a node to reply to a request [default: 1/20 of the TTL, at most \
         500ms]",
    ),
    ("durable_nodes", "Set to true only if no node can ever lose a write that it has acknowledged"),
    ("certify_on", "How many nodes must confirm each fencing token [default: a majority]"),
    ("drift_factor", "The allowance for clock drift, as a fraction of the TTL [default: 0.01]"),
    ("username", "The user name, unless it is in the URLs"),
    ("password", "The password, unless it is in the URLs"),
    (
        "password_file",
        "A file that contains the password. It is reread for each connection, unless it is a pipe",
    ),
    ("password_env", "The name of an environment variable that contains the password"),
    ("sentinel_password", "The password for sentinels, if it differs from that of the servers"),
    ("sentinel_password_file", "A file that contains the password for sentinels"),
    ("sentinel_password_env", "The name of a variable that contains the password for sentinels"),
    ("tls_roots", "A PEM file with the CA certificates to trust for rediss:// nodes"),
    ("tls_certificate", "A PEM file with the client certificate"),
    ("tls_key", "A PEM file with the client certificate's private key"),
    ("label", "The name of this client in `quorlock status` [default: the host name]"),
];

pub const NODES: &str = "nodes";
/// The prefix of the CLI's environment variables.
pub const PREFIX: &str = "QUORLOCK_";

/// The three settings that can provide one password. A source that defines any of them overrides all
/// three in lower-priority sources.
#[derive(Clone, Copy)]
pub struct PasswordSettings {
    pub text: &'static str,
    pub file: &'static str,
    pub variable: &'static str,
}

impl PasswordSettings {
    pub fn names(self) -> [&'static str; 3] {
        [self.text, self.file, self.variable]
    }
}

pub const SERVER_PASSWORD: PasswordSettings =
    PasswordSettings { text: "password", file: "password_file", variable: "password_env" };
pub const SENTINEL_PASSWORD: PasswordSettings = PasswordSettings {
    text: "sentinel_password",
    file: "sentinel_password_file",
    variable: "sentinel_password_env",
};
pub const PASSWORDS: [PasswordSettings; 2] = [SERVER_PASSWORD, SENTINEL_PASSWORD];
pub const PASSWORD_FILES: [&str; 2] = [SERVER_PASSWORD.file, SENTINEL_PASSWORD.file];

/// The settings that name PEM files.
pub const TLS_FILES: [&str; 3] = ["tls_roots", "tls_certificate", "tls_key"];

/// The unparsed value of a setting, and where it was defined. This type does not implement `Debug`,
/// because the value may be a password.
///
/// The serialized field names must not change, because a nested `quorlock` may be a different
/// version than the `quorlock run` that sends it the settings.
#[derive(Clone)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub struct RawSetting {
    /// The value, or the elements of a list.
    pub values: Vec<String>,
    /// The option, variable, or file and line that defines the setting, as shown in messages.
    #[cfg_attr(feature = "serde", serde(rename = "place"))]
    pub source: String,
    /// The base directory for relative paths. It is empty unless the setting comes from a file.
    #[cfg_attr(feature = "serde", serde(rename = "folder"))]
    pub directory: PathBuf,
    /// The contents of the file that the setting names, if that file can be read only once.
    pub contents: Option<Contents>,
}

#[derive(Clone)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub enum Contents {
    Read(String),
    /// The file was read by another user's `quorlock run`, which does not share its secrets.
    Withheld,
}

/// The reason why the settings cannot be used.
#[derive(Debug)]
pub struct SettingError {
    /// The [source](RawSetting::source) of the invalid setting, if a single one is at fault.
    pub source: Option<String>,
    pub why: String,
}

impl SettingError {
    pub fn at(source: &str, why: impl Into<String>) -> Self {
        Self { source: Some(source.to_owned()), why: why.into() }
    }
}

impl From<&str> for SettingError {
    fn from(why: &str) -> Self {
        Self { source: None, why: why.to_owned() }
    }
}

impl From<SettingError> for String {
    fn from(error: SettingError) -> Self {
        match error.source {
            Some(source) => format!("{source}: {}", error.why),
            None => error.why,
        }
    }
}

/// Returns the name of the environment variable for a setting.
pub fn variable_name(name: &str) -> String {
    format!("{PREFIX}{}", name.to_uppercase())
}

/// The settings from one or more sources, by name.
#[derive(Clone, Default)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub struct Settings(pub BTreeMap<String, RawSetting>);

impl Settings {
    /// Adds a setting. The name is case-insensitive, and `-` is equivalent to `_`.
    ///
    /// # Errors
    ///
    /// Fails if the setting is unknown or has already been added.
    pub fn add(&mut self, name: &str, raw: RawSetting) -> Result<(), String> {
        let name = name.trim().to_lowercase().replace('-', "_");
        let Some((known, _)) = SETTINGS.iter().find(|(known, _)| *known == name) else {
            return Err(format!("{}: {}", raw.source, unknown(&name)));
        };
        match self.0.insert((*known).to_owned(), raw) {
            Some(first) => Err(format!("{} is set twice; remove one", first.source)),
            None => Ok(()),
        }
    }

    pub fn get(&self, name: &str) -> Option<&RawSetting> {
        self.0.get(name)
    }

    /// Adds the settings from `others` that are not defined yet.
    pub fn fill(&mut self, mut others: Self) {
        for password in PASSWORDS.into_iter().filter(|password| self.defines(*password)) {
            others.0.retain(|name, _| !password.names().contains(&&**name));
        }
        for (name, raw) in others.0 {
            self.0.entry(name).or_insert(raw);
        }
    }

    pub fn defines(&self, password: PasswordSettings) -> bool {
        password.names().iter().any(|name| self.get(name).is_some())
    }

    /// Parses a single-valued setting with `parse`. Returns `None` if it is not defined.
    ///
    /// # Errors
    ///
    /// Returns a message that starts with the setting's source. It contains the value only if the
    /// error from `parse` does.
    pub fn one<T>(
        &self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<Option<T>, SettingError> {
        let Some(RawSetting { values, source, .. }) = self.0.get(name) else { return Ok(None) };
        let parsed = match values.as_slice() {
            [value] if value.trim().is_empty() && name != "prefix" => {
                Err("the value is empty; set a value or remove the setting".to_owned())
            }
            [value] => parse(value),
            _ => Err("expected a single value, not a list".to_owned()),
        };
        parsed.map(Some).map_err(|why| SettingError::at(source, why))
    }

    pub fn text(&self, name: &str) -> Result<Option<String>, SettingError> {
        self.one(name, |value| Ok(value.to_owned()))
    }

    /// Returns the elements of a setting that is either a list or a comma-separated string.
    pub fn list(&self, name: &str) -> Option<Vec<String>> {
        let parts = self.0.get(name)?.values.iter().flat_map(|value| value.split(','));
        Some(parts.map(|part| part.trim().to_owned()).collect())
    }

    /// Returns a setting as an absolute path. A leading `~/` is expanded, and a relative path in a
    /// configuration file is resolved against that file's directory.
    pub fn path(&self, name: &str) -> Result<Option<PathBuf>, SettingError> {
        let directory = self.0.get(name).map_or_default(|raw| raw.directory.clone());
        self.one(name, |value| {
            let path = match (value.strip_prefix("~/"), std::env::home_dir()) {
                (Some(rest), Some(home)) => home.join(rest),
                _ => directory.join(value),
            };
            let may_be_password = PASSWORD_FILES.contains(&name);
            if may_be_password && self.contents(name).is_none() && !path.exists() {
                let why = "the named file cannot be found, and is not shown in case its name is the \
                           password; check the path";
                return Err(why.to_owned());
            }
            // The supervisor may have a different working directory.
            std::path::absolute(path).map_err(|error| error.to_string())
        })
    }

    /// Reads the password and TLS files that can be read only once. All connections, the supervisor
    /// and nested commands then use these [`contents`](Self::contents).
    ///
    /// # Errors
    ///
    /// Fails if such a file is unreadable or empty.
    pub fn read_one_shot_files(
        &mut self,
        uses_tls: bool,
        bytes: ReadBytes,
    ) -> Result<(), SettingError> {
        // The certificate and its key may be in the same file.
        let mut pem_files = BTreeMap::new();
        for name in PASSWORD_FILES.into_iter().chain(TLS_FILES.into_iter().filter(|_| uses_tls)) {
            let (Some(path), Some(raw)) = (self.path(name)?, self.0.get_mut(name)) else {
                continue;
            };
            let text = match &raw.contents {
                Some(Contents::Read(_)) => continue,
                Some(Contents::Withheld) => {
                    Err("was read from a pipe, and is not shared with other users".to_owned())
                }
                None if !is_one_shot(&path) => continue,
                None if PASSWORD_FILES.contains(&name) => read(&path, bytes),
                None => {
                    pem_files.entry(path.clone()).or_insert_with(|| read_pem(&path, bytes)).clone()
                }
            };
            let text = text.map_err(|why| SettingError::at(&raw.source, why))?;
            if text.is_empty() {
                let why = format!(
                    "{} is empty: either nothing was written to it, or it was already read",
                    path.display()
                );
                return Err(SettingError::at(&raw.source, why));
            }
            raw.contents = Some(Contents::Read(text));
        }
        Ok(())
    }

    /// Returns the contents that [`read_one_shot_files`](Self::read_one_shot_files) has read for a
    /// setting.
    pub fn contents(&self, name: &str) -> Option<&str> {
        match self.0.get(name)?.contents.as_ref()? {
            Contents::Read(text) => Some(text),
            Contents::Withheld => None,
        }
    }
}

/// The message for `quarantine`, which is easily mistaken for a setting.
pub const QUARANTINE_IN_URL: &str =
    "this is not a setting but a URL parameter, as in `redis://HOST?quarantine=off`";

/// The message for a name such as `max_hold`. Suggesting `max_ttl` could stop all locks for hours.
pub const JOB_LIMITS: &str = "unknown setting; `quorlock run` has --max-hold to limit how long a job runs, \
     and --wait to limit how long it waits";

/// Returns whether an unknown setting probably limits a job, and is not a misspelling of `max_ttl`.
pub fn is_job_limit(name: &str) -> bool {
    let is_misspelling = name.contains("ttl") || strsim::osa_distance(name, "max_ttl") == 1;
    name.starts_with("max") && !is_misspelling
}

/// Returns the message for an unknown setting, with a suggestion if a known one is similar.
fn unknown(name: &str) -> String {
    if name == "quarantine" {
        return QUARANTINE_IN_URL.to_owned();
    }
    let names = SETTINGS.map(|(known, _)| known);
    match nearest(name, names) {
        Some(_) if is_job_limit(name) => JOB_LIMITS.to_owned(),
        Some(known) => format!("unknown setting; did you mean `{known}`?"),
        None => format!("unknown setting; expected one of: {}", names.join(", ")),
    }
}

/// Returns the element of `names` that is most similar to `name`, if any is similar enough.
pub fn nearest<'a>(name: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let similarity = |known: &str| strsim::jaro_winkler(name, known);
    let nearest = names.into_iter().max_by(|a, b| similarity(a).total_cmp(&similarity(b)));
    nearest.filter(|known| similarity(known) > 0.75)
}

impl RawSetting {
    pub fn new(values: Vec<String>, source: String, directory: PathBuf) -> Self {
        Self { values, source, directory, contents: None }
    }

    pub fn has_text(&self) -> bool {
        self.values.iter().any(|value| !value.is_empty())
    }

    pub fn is_in_file(&self) -> bool {
        !self.directory.as_os_str().is_empty()
    }
}

/// Returns `true` if any of `urls` contains a password.
///
/// # Errors
///
/// Fails if a URL is invalid.
pub fn has_password(urls: &[String]) -> Result<bool, InvalidInput> {
    Ok(parse_addresses(urls)?.iter().any(Address::has_password))
}
