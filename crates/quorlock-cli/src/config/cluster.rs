//! The settings that all clients of a cluster share: their values, checked, and the handle that
//! they make.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorlock::tools::{Address, parse_addresses};
use quorlock::{Builder, Error, InvalidInput, Redlock};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::config::lint::{LoginHint, credential_mistake, url_mistake};
use crate::config::settings::{NODES, PASSWORD_FILE, PASSWORDS, SETTINGS, Settings, TLS_FILES};
#[cfg(unix)]
use crate::config::{Withheld, environment};
use crate::failure::in_own_words;
use crate::one_shot::is_stream;
use crate::text_file::read;

/// How the clients reach a node. Has no secrets.
#[derive(Clone, Debug)]
pub(crate) struct Access {
    pub(crate) address: Address,
    pub(crate) user: String,
    pub(crate) has_password: bool,
}

/// The settings that all clients of a cluster share. `quorlock run` sends them to the process that
/// keeps the lock. They may contain passwords, so there is no `Debug` form.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Cluster {
    urls: Vec<String>,
    login: Option<Login>,
    /// What to tell the user if a node rejects the credentials.
    login_hint: Option<String>,
    pub(crate) node_names: Option<Vec<String>>,
    prefix: Option<String>,
    ttl: Option<Duration>,
    max_ttl: Option<Duration>,
    time_limit: Option<Duration>,
    pub(crate) has_durable_nodes: bool,
    drift_factor: Option<f64>,
    tls_roots: Option<PathBuf>,
    /// The certificate and its key.
    tls_identity: Option<(PathBuf, PathBuf)>,
    /// The contents of the TLS files that can be read only once.
    tls_contents: Vec<(PathBuf, String)>,
    label: Option<String>,
    /// As they were written. The process that keeps the lock does not need them.
    #[serde(skip)]
    pub(crate) settings: Settings,
}

impl Cluster {
    /// Reads the values of the settings, and checks that the library accepts them. `variable` reads
    /// the environment.
    ///
    /// # Errors
    ///
    /// Names the place of the setting that is wrong, and what would be right.
    pub(crate) fn new(
        mut settings: Settings,
        variable: impl Fn(&str) -> Result<Option<String>, String>,
    ) -> Result<Self, String> {
        let nodes = settings.get(NODES).ok_or("no nodes")?.clone();
        let urls = nodes.values.clone();
        let addresses = parse_addresses(&urls)
            .map_err(|error| format!("{}: {}", nodes.place, in_own_words(&error.to_string())))?;
        let identity = (settings.path("tls_certificate")?, settings.path("tls_key")?);
        let tls_identity = match identity {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => {
                return Err("`tls_certificate` and `tls_key` need one another: set both".to_owned());
            }
        };
        settings.read_one_shot_files(addresses.iter().any(Address::has_tls))?;
        let contents = |name| Some((settings.path(name).ok()??, settings.contents(name)?.into()));
        let login = Login::find(&settings, &addresses, variable)?;
        let cluster = Self {
            login_hint: login_hint(login.as_ref(), &settings),
            login,
            urls,
            node_names: settings.list("node_names"),
            prefix: settings.text("prefix")?,
            ttl: settings.one("ttl", duration)?,
            max_ttl: settings.one("max_ttl", duration)?,
            time_limit: settings.one("time_limit", duration)?,
            has_durable_nodes: settings.one("durable_nodes", flag)?.unwrap_or_default(),
            drift_factor: settings.one("drift_factor", number)?,
            tls_roots: settings.path("tls_roots")?,
            tls_identity,
            tls_contents: TLS_FILES.into_iter().filter_map(contents).collect(),
            label: settings.text("label")?.or_else(host_name),
            settings: Settings::default(),
        };
        cluster.builder().build().map_err(|error| {
            let place = place_of(&error, &settings).unwrap_or(&nodes.place);
            format!("{place}: {}", in_own_words(&error.to_string()))
        })?;
        Ok(Self { settings, ..cluster })
    }

    /// What a command that is started under a lock of this cluster does not inherit.
    #[cfg(unix)]
    pub(crate) fn withheld(&self) -> Withheld {
        Withheld::new(self.settings.clone(), &environment())
    }

    /// Each setting that somebody has written, and where.
    pub(crate) fn places(&self) -> Vec<(&'static str, String)> {
        let place = |name| {
            let place = &self.settings.get(name)?.place;
            // A line of a file is followed by the name, as it is written there.
            Some((name, place.split(": `").next().unwrap_or(place).to_owned()))
        };
        SETTINGS.into_iter().filter_map(|(name, _)| place(name)).collect()
    }

    /// The key of a lock on the nodes.
    pub(crate) fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix.as_deref().unwrap_or_default())
    }

    /// How the clients reach each node, in the order of the URLs.
    pub(crate) fn access(&self) -> Vec<Access> {
        let user = self.login.as_ref().map(Login::user);
        let access = |address: Address| {
            let user = address.user().or(user);
            Access {
                user: user.filter(|user| !user.is_empty()).unwrap_or("default").to_owned(),
                // A user without one logs in with an empty password.
                has_password: user.is_some() || address.has_password(),
                address,
            }
        };
        // They were read without an error before.
        parse_addresses(&self.urls).unwrap_or_default().into_iter().map(access).collect()
    }

    /// Returns the observer that [`builder`](Self::builder) installs. A caller that sets its own
    /// observer must include this one.
    pub(crate) fn observer(&self) -> LoginHint {
        LoginHint::new(self.login_hint.clone())
    }

    /// Starts to build a handle for the cluster.
    pub(crate) fn builder(&self) -> Builder {
        let mut builder = Redlock::builder(self.urls.iter().cloned()).observer(self.observer());
        if self.has_durable_nodes {
            builder = builder.durable_nodes();
        }
        builder = set_some(builder, self.node_names.clone(), Builder::node_names);
        builder = set_some(builder, self.prefix.clone(), Builder::prefix);
        builder = set_some(builder, self.ttl, Builder::ttl);
        builder = set_some(builder, self.max_ttl, Builder::max_ttl);
        builder = set_some(builder, self.time_limit, Builder::time_limit);
        builder = set_some(builder, self.drift_factor, Builder::drift_factor);
        builder = set_some(builder, self.tls_roots.clone(), Builder::tls_roots);
        builder = set_some(builder, self.tls_identity.clone(), |builder, (certificate, key)| {
            builder.tls_identity(certificate, key)
        });
        for (file, contents) in self.tls_contents.clone() {
            builder = builder.tls_file_contents(file, contents.into());
        }
        builder = set_some(builder, self.label.clone(), Builder::label);
        set_some(builder, self.login.clone(), |builder, login| {
            builder.credentials(move |_| {
                let login = login.clone();
                async move {
                    Ok(match login.password {
                        Password::Text(password) => (login.user, password),
                        // A stalled file system must not block signal handling or renewal.
                        Password::File(_) => spawn_blocking(move || login.read()).await??,
                    })
                }
            })
        })
    }
}

/// Sets an option of a builder or of a request, if there is a value.
pub(crate) fn set_some<B, T>(builder: B, value: Option<T>, set: impl FnOnce(B, T) -> B) -> B {
    match value {
        Some(value) => set(builder, value),
        None => builder,
    }
}

/// Describes what looks wrong with the credentials, and where they come from.
fn login_hint(login: Option<&Login>, settings: &Settings) -> Option<String> {
    let describe = |what: &str, names: &[&str], mistake: Option<&str>| {
        let written = names.iter().find_map(|name| settings.get(name))?;
        Some(format!("{what} from {} {}", written.place, mistake?))
    };
    let (user, password) = login.and_then(|login| login.read().ok()).unwrap_or_default();
    let urls = settings.get(NODES)?.values.join(",");
    describe("the password", &PASSWORDS, credential_mistake(&password))
        .or_else(|| describe("the user name", &["username"], credential_mistake(&user)))
        .or_else(|| describe("a user name or password in a URL", &[NODES], url_mistake(&urls)))
}

/// Where the setting stands that the library refuses.
fn place_of<'a>(error: &Error, settings: &'a Settings) -> Option<&'a str> {
    let Error::InvalidInput(error) = error else { return None };
    let names: &[&str] = match error {
        InvalidInput::NodeName { .. } | InvalidInput::NodeNames { .. } => &["node_names"],
        InvalidInput::MaxTtlTooLong { .. } => &["max_ttl"],
        InvalidInput::ZeroLimit { .. } => &["time_limit"],
        InvalidInput::DriftFactor { .. } => &["drift_factor"],
        InvalidInput::Label { .. } => &["label"],
        InvalidInput::KeyTooLong { .. } | InvalidInput::ReservedPrefix { .. } => &["prefix"],
        // The default of one may be too long for the other.
        _ => &["ttl", "max_ttl"],
    };
    names.iter().find_map(|name| settings.get(name)).map(|written| written.place.as_str())
}

/// The name of this machine, by which people know where a lock is held.
fn host_name() -> Option<String> {
    #[cfg(unix)]
    let name = rustix::system::uname().nodename().to_str().map(str::to_owned);
    #[cfg(windows)]
    let name = std::env::var("COMPUTERNAME");
    name.ok().filter(|name| !name.is_empty())
}

fn flag(text: &str) -> Result<bool, String> {
    text.trim().to_lowercase().parse().map_err(|_| "write true or false".to_owned())
}

fn number(text: &str) -> Result<f64, String> {
    text.trim().parse().map_err(|_| "write a number such as 0.01".to_owned())
}

/// The login for all nodes. Has no `Debug` form, since that would show the password.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Login {
    /// Empty for the default user.
    user: String,
    password: Password,
}

#[derive(Clone, Deserialize, Serialize)]
enum Password {
    Text(String),
    /// Read for each connection, since it may change while a lock is held.
    File(PathBuf),
}

impl Login {
    /// Finds the login among the settings. `None` if the URLs have it, or if the nodes need none.
    ///
    /// # Errors
    ///
    /// The password is given twice or cannot be read, or there are several users.
    pub(crate) fn find(
        settings: &Settings,
        nodes: &[Address],
        variable: impl Fn(&str) -> Result<Option<String>, String>,
    ) -> Result<Option<Self>, String> {
        let of_variable = |name: &str| match variable(name)? {
            Some(password) => Ok(Password::Text(password)),
            // Not by its name: somebody may have written the password there.
            None => Err("the environment variable that it names is not set".to_owned()),
        };
        let of_file = |path: PathBuf| match settings.contents(PASSWORD_FILE) {
            Some(text) => password_in(text, &path).map(Password::Text),
            None => Ok(Password::File(path)),
        };
        let place = |name| settings.get(name).map(|it| it.place.as_str()).unwrap_or_default();
        let file = settings.path(PASSWORD_FILE)?.map(of_file).transpose();
        let given = [
            ("password", settings.text("password")?.map(Password::Text)),
            (PASSWORD_FILE, file.map_err(|error| format!("{}: {error}", place(PASSWORD_FILE)))?),
            ("password_env", settings.one("password_env", of_variable)?),
        ];
        let mut given = given.into_iter().filter_map(|(name, password)| Some((name, password?)));
        let user = settings.text("username")?;
        let Some((name, password)) = given.next() else {
            return match user {
                Some(_) => Err(format!("{}: set `password_file` as well", place("username"))),
                None => Ok(None),
            };
        };
        if let Some((second, _)) = given.next() {
            return Err(format!("{}: `{second}` is set as well: remove one", place(name)));
        }
        if nodes.iter().any(Address::has_password) {
            let place = place(name);
            return Err(format!("{place}: the URL of a node has a password as well: remove one"));
        }
        let users = nodes.iter().filter_map(Address::user).chain(user.as_deref());
        let mut users: BTreeSet<_> = users.collect();
        let user = users.pop_first().unwrap_or_default().to_owned();
        if !users.is_empty() {
            let place = place(name);
            return Err(format!(
                "{place}: the nodes have several users: put each login into its URL"
            ));
        }
        let login = Self { user, password };
        login.read().map(|_| Some(login)).map_err(|error| format!("{}: {error}", place(name)))
    }

    /// Empty for the default user.
    pub(crate) fn user(&self) -> &str {
        &self.user
    }

    /// Returns user and password.
    ///
    /// # Errors
    ///
    /// The file cannot be read, or is empty.
    pub(crate) fn read(&self) -> Result<(String, String), String> {
        let password = match &self.password {
            Password::Text(password) => password.clone(),
            Password::File(path) if is_stream(path) => {
                return Err(format!("{} is no longer a regular file", path.display()));
            }
            Password::File(path) => password_in(&read(path)?, path)?,
        };
        Ok((self.user.clone(), password))
    }
}

/// Extracts the password from the contents of a password file.
fn password_in(contents: &str, path: &Path) -> Result<String, String> {
    match contents.trim_end_matches('\n') {
        "" => Err(format!("{} is empty: write the password into it", path.display())),
        password => Ok(password.to_owned()),
    }
}

/// Reads `30`, `30s`, `30 s`, `500ms`, `2m`, `1h 30m`, `0.5 s`, in capitals as well. A number
/// without a unit is in seconds.
///
/// # Errors
///
/// What would be right, for the user.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    // In lower case, since the parser takes `M` for months.
    let mut written = text.trim().to_lowercase();
    if written.ends_with(|last: char| last.is_ascii_digit()) {
        written.push('s');
    }
    humantime::parse_duration(&written)
        .map_err(|_| format!("{text:?} is no duration: write 500ms, 30s, 2m or 1h"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_read_as_people_write_it() {
        for (text, ms) in [
            ("30", 30_000),
            (" 30s\n", 30_000),
            ("30 s", 30_000),
            ("30S", 30_000),
            ("30 Sec", 30_000),
            ("0", 0),
            ("0.5", 500),
            ("1.5 s", 1_500),
            ("500ms", 500),
            ("500 MS", 500),
            ("2m", 120_000),
            ("2M", 120_000),
            ("2 minutes", 120_000),
            ("1h", 3_600_000),
            ("1h 30m", 5_400_000),
            ("1 day", 86_400_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text:?}");
        }
    }

    #[test]
    fn anything_else_is_refused_with_what_would_be_right() {
        for text in ["", "s", "soon", "-5s", "1,5s", "30 bananas", "5s!", "99999999999999999999"] {
            let error = duration(text).unwrap_err();
            assert!(error.ends_with("write 500ms, 30s, 2m or 1h"), "{error}");
        }
        assert!(!duration("\x1b[2J").unwrap_err().contains('\x1b'));
    }
}
