//! Settings as they were written: those of several places put together, and those that a
//! `quorlock run` passes on.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::PathBuf;

use quorlock::InvalidInput;
use quorlock::tools::{Address, parse_addresses};
use serde::{Deserialize, Serialize};

use crate::config::{CONFIG_VARIABLE, Environment};
use crate::one_shot::is_one_shot;
use crate::text_file::{read, read_pem};

/// All settings: the name in the file, and what it sets. Each has an environment variable as well.
pub(crate) const SETTINGS: [(&str, &str); 16] = [
    (NODES, "The URLs of all nodes: a list, or one text with commas"),
    ("node_names", "The names of the nodes, if the clients reach them by different addresses"),
    ("prefix", "The text in front of each name on the nodes"),
    ("ttl", "For how long a holder that crashes blocks the others. Default: 10s"),
    ("max_ttl", "The longest TTL of all clients. Default: 60s"),
    (
        "time_limit",
        "How long a node may take to answer. Default: a twentieth of the TTL, at most 0.5s",
    ),
    ("durable_nodes", "`true` if no node ever loses a confirmed write"),
    ("drift_factor", "By how much the clocks of the nodes may differ. Default: 0.01"),
    ("username", "The user for nodes whose URL has none"),
    ("password", "The password for nodes whose URL has none"),
    (
        "password_file",
        "The file that has the password. It is read for each connection, or once if it is a pipe",
    ),
    ("password_env", "The environment variable that has the password"),
    ("tls_roots", "A PEM file with the certificates that sign those of `rediss://` nodes"),
    ("tls_certificate", "A PEM file with the certificate that this client shows"),
    ("tls_key", "A PEM file with the key of that certificate"),
    ("label", "The name of this client in `quorlock status`. Default: that of the machine"),
];

pub(crate) const NODES: &str = "nodes";
/// The first part of the names of all environment variables.
pub(crate) const PREFIX: &str = "QUORLOCK_";

/// Three ways to give one thing: the place that has one of them has precedence with that one.
pub(crate) const PASSWORDS: [&str; 3] = ["password", "password_file", "password_env"];

/// The settings that name PEM files.
pub(crate) const TLS_FILES: [&str; 3] = ["tls_roots", "tls_certificate", "tls_key"];
pub(crate) const PASSWORD_FILE: &str = "password_file";

/// One setting as it was written. Has no `Debug` form, since it may be a password.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Written {
    /// Several for a list.
    pub(crate) values: Vec<String>,
    /// Where it stands, for messages.
    pub(crate) place: String,
    /// Where relative paths begin.
    pub(crate) folder: PathBuf,
    /// The contents of the file that the setting names, if that file can be read only once.
    #[serde(default)]
    contents: Option<Contents>,
}

#[derive(Clone, Deserialize, Serialize)]
enum Contents {
    Read(String),
    /// A `quorlock run` of another user has read the file, and does not share its secrets.
    Withheld,
}

/// The environment variable for this setting.
pub(crate) fn variable_of(name: &str) -> String {
    format!("{PREFIX}{}", name.to_uppercase())
}

/// The settings of one place, or of several.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct Settings(pub(crate) BTreeMap<String, Written>);

impl Settings {
    /// Adds a setting by its name: capitals and hyphens make no difference.
    ///
    /// # Errors
    ///
    /// There is no such setting, or it was added before.
    pub(crate) fn add(&mut self, name: &str, written: Written) -> Result<(), String> {
        let plain = name.trim().to_lowercase().replace('-', "_");
        let Some((known, _)) = SETTINGS.iter().find(|(known, _)| *known == plain) else {
            return Err(format!("{}: {}", written.place, unknown(&plain)));
        };
        match self.0.insert((*known).to_owned(), written) {
            Some(first) => Err(format!("{} is given twice: remove one", first.place)),
            None => Ok(()),
        }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Written> {
        self.0.get(name)
    }

    /// Adds those of `others` that are missing here.
    pub(crate) fn fill(&mut self, others: Self) {
        let has_password = PASSWORDS.iter().any(|&name| self.0.contains_key(name));
        for (name, written) in others.0 {
            if !(has_password && PASSWORDS.contains(&&*name)) {
                self.0.entry(name).or_insert(written);
            }
        }
    }

    /// Reads a setting that has one value, with `parse`.
    ///
    /// # Errors
    ///
    /// Names the place, and what is wrong there. Shows no value unless `parse` does.
    pub(crate) fn one<T>(
        &self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<Option<T>, String> {
        let Some(Written { values, place, .. }) = self.0.get(name) else { return Ok(None) };
        let parsed = match values.as_slice() {
            [value] if value.trim().is_empty() && name != "prefix" => {
                Err("is empty: give a value, or remove it".to_owned())
            }
            [value] => parse(value),
            _ => Err("takes one value, not a list".to_owned()),
        };
        parsed.map(Some).map_err(|why| format!("{place}: {why}"))
    }

    pub(crate) fn text(&self, name: &str) -> Result<Option<String>, String> {
        self.one(name, |value| Ok(value.to_owned()))
    }

    /// Reads a list of names: several values, or one text with commas.
    pub(crate) fn list(&self, name: &str) -> Option<Vec<String>> {
        let parts = self.0.get(name)?.values.iter().flat_map(|value| value.split(','));
        Some(parts.map(|part| part.trim().to_owned()).collect())
    }

    /// Reads the path of a file. Relative paths begin at the file that names them, `~/` at the home
    /// folder.
    pub(crate) fn path(&self, name: &str) -> Result<Option<PathBuf>, String> {
        let folder = self.0.get(name).map(|written| written.folder.clone()).unwrap_or_default();
        self.one(name, |value| {
            let path = match (value.strip_prefix("~/"), std::env::home_dir()) {
                (Some(rest), Some(home)) => home.join(rest),
                _ => folder.join(value),
            };
            // The process that keeps a lock may run in another folder.
            std::path::absolute(path).map_err(|error| error.to_string())
        })
    }

    /// Reads the password and TLS files that can be read only once. All connections, the keeper and
    /// nested commands then use these [`contents`](Self::contents).
    ///
    /// # Errors
    ///
    /// Such a file is unreadable or empty.
    pub(crate) fn read_one_shot_files(&mut self, uses_tls: bool) -> Result<(), String> {
        // The certificate and its key may be in the same file.
        let mut pem_files = BTreeMap::new();
        for name in [PASSWORD_FILE].into_iter().chain(TLS_FILES.into_iter().filter(|_| uses_tls)) {
            let (Some(path), Some(written)) = (self.path(name)?, self.0.get_mut(name)) else {
                continue;
            };
            let text = match &written.contents {
                Some(Contents::Read(_)) => continue,
                Some(Contents::Withheld) => {
                    Err("was read from a pipe, and is not shared with other users".to_owned())
                }
                None if !is_one_shot(&path) => continue,
                None if name == PASSWORD_FILE => read(&path),
                None => pem_files.entry(path.clone()).or_insert_with(|| read_pem(&path)).clone(),
            };
            let text = text.map_err(|error| format!("{}: {error}", written.place))?;
            if text.is_empty() {
                return Err(format!(
                    "{}: {} is empty: either nothing was written to it, or it was already read",
                    written.place,
                    path.display()
                ));
            }
            written.contents = Some(Contents::Read(text));
        }
        Ok(())
    }

    /// Returns what [`read_one_shot_files`](Self::read_one_shot_files) has read for a setting.
    pub(crate) fn contents(&self, name: &str) -> Option<&str> {
        match self.0.get(name)?.contents.as_ref()? {
            Contents::Read(text) => Some(text),
            Contents::Withheld => None,
        }
    }
}

/// Says that there is no such setting, and which one is probably meant.
fn unknown(name: &str) -> String {
    let names = SETTINGS.map(|(known, _)| known);
    match nearest(name, names) {
        Some(known) => format!("there is no such setting: did you mean `{known}`?"),
        None => format!("there is no such setting. There are: {}", names.join(", ")),
    }
}

/// The name that is probably meant. `None` if none is like it.
pub(crate) fn nearest<'a>(name: &str, names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let likeness = |known: &str| strsim::jaro_winkler(name, known);
    let nearest = names.into_iter().max_by(|a, b| likeness(a).total_cmp(&likeness(b)));
    nearest.filter(|known| likeness(known) > 0.75)
}

/// The settings that each client chooses for itself. All others are for certain nodes.
const OF_CLIENT: [&str; 4] = ["ttl", "time_limit", "drift_factor", "label"];

/// How a place has come to be looked at.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// Somebody has named this file.
    Named,
    /// The environment, or the options.
    Variables,
    /// Nobody has asked for it: a file in its usual place, or the settings of a `quorlock run`
    /// above.
    Found,
}

/// The settings of all places. The first one that has a setting has precedence.
#[derive(Default)]
pub(crate) struct Joined {
    pub(crate) settings: Settings,
    /// What the user has to know about a place that is not used.
    pub(crate) notice: Option<String>,
}

impl Joined {
    /// Adds what is missing so far, if it is for the same nodes.
    ///
    /// # Errors
    ///
    /// The place names other nodes, and it is not clear which ones are meant.
    pub(crate) fn add(&mut self, mut others: Settings, place: Place) -> Result<(), String> {
        let Some((own, theirs)) = self.settings.get(NODES).zip(others.get(NODES)) else {
            self.check_prefix(&others, place)?;
            self.settings.fill(others);
            return Ok(());
        };
        let [nodes, known] = [own, theirs].map(names);
        if nodes.is_subset(&known) {
            self.check_prefix(&others, place)?;
            // A user without the password that belongs to it is of no use.
            let has_password = has_password(&own.values).unwrap_or_default()
                || PASSWORDS.iter().any(|name| self.settings.get(name).is_some());
            if has_password {
                others.0.retain(|name, _| name != "username" && !PASSWORDS.contains(&&**name));
            }
            self.settings.fill(others);
            return Ok(());
        }
        let is_lost = |name: &str| !OF_CLIENT.contains(&name) && self.settings.get(name).is_none();
        let lost = others.0.iter().find(|(name, _)| is_lost(name)).map(|(_, written)| written);
        // The nodes notice any other difference.
        let prefix = others.get("prefix").filter(|prefix| is_lost("prefix") && prefix.has_text());
        let differ = format!("{} and {} name different nodes", own.place, theirs.place);
        match (place, lost, prefix) {
            (Place::Named, Some(lost), _) => {
                let lost = &lost.place;
                return Err(format!(
                    "{differ}, and {lost} is for the second ones: remove one of the two lists"
                ));
            }
            // A file that names its nodes says all about them.
            (Place::Variables, ..) if own.is_in_file() => {}
            // An option has been chosen for this one command.
            (_, _, Some(prefix)) if own.place.starts_with(PREFIX) && !nodes.is_disjoint(&known) => {
                let prefix = &prefix.place;
                return Err(format!(
                    "{differ}, some of which are the same, and only the second ones have a prefix ({prefix}): remove one \
                     of the two lists, or set {PREFIX}PREFIX"
                ));
            }
            (_, _, Some(prefix)) => {
                let prefix = &prefix.place;
                self.notice = Some(format!(
                    "{differ}, so {prefix} is not used. If it is for both, remove one of the two lists"
                ));
            }
            _ => {}
        }
        if place != Place::Found {
            others.0.retain(|name, _| OF_CLIENT.contains(&&**name));
            self.settings.fill(others);
        }
        Ok(())
    }

    /// Clients with different prefixes do not exclude each other, and no node notices it.
    fn check_prefix(&self, others: &Settings, place: Place) -> Result<(), String> {
        let both = self.settings.get("prefix").zip(others.get("prefix"));
        match both.filter(|(own, _)| place == Place::Variables && own.is_in_file()) {
            Some((own, other)) if own.values != other.values => {
                Err(format!("{} and {} differ: remove one", own.place, other.place))
            }
            _ => Ok(()),
        }
    }
}

impl Written {
    pub(crate) fn new(values: Vec<String>, place: String, folder: PathBuf) -> Self {
        Self { values, place, folder, contents: None }
    }

    fn has_text(&self) -> bool {
        self.values.iter().any(|value| !value.is_empty())
    }

    fn is_in_file(&self) -> bool {
        !self.folder.as_os_str().is_empty()
    }
}

/// The nodes of these URLs, each by its name. Empty if a URL is wrong, which is reported where it
/// is used.
fn names(nodes: &Written) -> BTreeSet<String> {
    let nodes = parse_addresses(&nodes.values).unwrap_or_default().into_iter();
    let names = nodes.map(|address| address.to_string().to_lowercase());
    names.map(|name| name.replace("localhost:", "127.0.0.1:")).collect()
}

/// Whether one of these URLs has a password.
///
/// # Errors
///
/// What is wrong with a URL.
pub(crate) fn has_password(urls: &[String]) -> Result<bool, InvalidInput> {
    Ok(parse_addresses(urls)?.iter().any(Address::has_password))
}

/// These URLs without users and passwords. `None` if one has its password in another place.
#[cfg(unix)]
pub(crate) fn without_logins(urls: &str) -> Option<String> {
    let mut parts = urls.split("://");
    let mut text = parts.next()?.to_owned();
    for part in parts {
        let end = part.find(['/', '?', '#', ',', ' ', '\n']).unwrap_or(part.len());
        let host = part[..end].rfind('@').map_or(0, |at| at + 1);
        text = text + "://" + &part[host..];
    }
    (has_password(&[text.clone()]) == Ok(false)).then_some(text)
}

/// The settings of a `quorlock run` for those that run under it. Has no `Debug` form, since there
/// may be passwords in it.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Withheld {
    pub(crate) settings: Settings,
    /// The environment variables with settings as the command gets them; `None` for those that it
    /// does not get.
    pub(crate) variables: BTreeMap<String, Option<String>>,
}

#[cfg(unix)]
impl Withheld {
    /// What a command does not inherit from a program with these settings and this environment.
    pub(crate) fn new(mut settings: Settings, environment: &Environment) -> Self {
        let text = |name: &str| environment.get(name)?.to_str().map(str::to_owned);
        let own = environment.keys().filter(|name| name.starts_with(PREFIX));
        let own = own.filter_map(|name| Some((name.clone(), Some(text(name)?))));
        let mut variables: BTreeMap<_, _> = own.collect();
        variables.insert(variable_of("password"), None);
        if let Some(urls) = variables.get_mut(&variable_of(NODES)) {
            *urls = urls.take().and_then(|urls| stripped(&urls));
        }
        if let Some(named) = settings.0.remove("password_env") {
            let name = named.values.concat();
            let values = text(&name).into_iter().collect();
            settings.0.insert("password".to_owned(), Written { values, ..named });
            variables.insert(name, None);
        }
        // A nested command must not wait for a pipe that has already been read.
        if text(CONFIG_VARIABLE).is_some_and(|path| is_one_shot(path.as_ref())) {
            variables.insert(CONFIG_VARIABLE.to_owned(), None);
        }
        for name in [PASSWORD_FILE].into_iter().chain(TLS_FILES) {
            let variable = variable_of(name);
            if settings.contents(name).is_some()
                && settings.get(name).is_some_and(|written| written.place == variable)
            {
                variables.insert(variable, None);
            }
            // The command may run in another folder, and under another user.
            if let (Ok(Some(path)), Some(written)) = (settings.path(name), settings.0.get_mut(name))
            {
                written.values = vec![path.display().to_string()];
            }
        }
        // That there is none is a setting as well.
        let place = "default".to_owned();
        let none = Written::new(vec![String::new()], place, PathBuf::new());
        settings.0.entry("prefix".to_owned()).or_insert(none);
        for written in settings.0.values_mut() {
            if !written.place.starts_with(ABOVE) {
                written.place.insert_str(0, ABOVE);
            }
        }
        Self { settings, variables }
    }

    /// The same for other users, who get no password.
    pub(crate) fn without_logins(mut self) -> Self {
        if let (Some(_), Some(user)) =
            (self.settings.0.remove("password"), self.settings.0.get_mut("username"))
        {
            user.place = "other users do not get the password of the quorlock run above".to_owned();
        }
        for name in [PASSWORD_FILE, "tls_key"] {
            if let Some(secret) = self.settings.0.get_mut(name).and_then(|it| it.contents.as_mut())
            {
                *secret = Contents::Withheld;
            }
        }
        if let Some(nodes) = self.settings.0.get_mut(NODES) {
            nodes.values = nodes.values.iter().filter_map(|urls| stripped(urls)).collect();
        }
        self
    }
}

/// Stands before the place of a setting that comes from the caller.
#[cfg(unix)]
const ABOVE: &str = "the quorlock run above: ";

/// These URLs, without logins if there is a password. `None` if it cannot be taken out.
#[cfg(unix)]
fn stripped(urls: &str) -> Option<String> {
    match has_password(&[urls.to_owned()]) {
        Ok(false) => Some(urls.to_owned()),
        _ => without_logins(urls),
    }
}

impl Withheld {
    /// Leaves out the variables that a command has inherited, unless it has chosen its nodes
    /// itself: `settings` has them all, and those that its caller has not used as well.
    pub(crate) fn leave_own(&self, environment: &mut Environment) {
        let is_inherited = |name: &str, value: &OsString| {
            let theirs = self.variables.get(name).and_then(Option::as_deref);
            theirs.is_some_and(|theirs| value == theirs)
        };
        let has_chosen = [variable_of(NODES), CONFIG_VARIABLE.to_owned()]
            .iter()
            .any(|name| environment.get(name).is_some_and(|value| !is_inherited(name, value)));
        if !has_chosen {
            environment.retain(|name, value| !is_inherited(name, value));
        }
    }
}
