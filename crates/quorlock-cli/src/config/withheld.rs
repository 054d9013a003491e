//! Passes settings from `quorlock run` to nested commands, without putting secrets in their environment.

use std::collections::BTreeMap;
use std::ffi::OsString;
#[cfg(unix)]
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

#[cfg(unix)]
use crate::config::settings::{
    Contents, PASSWORD_FILES, PASSWORDS, PREFIX, RawSetting, SENTINEL_PASSWORD, SERVER_PASSWORD,
    TLS_FILES, has_password,
};
use crate::config::settings::{NODES, Settings, variable_name};
use crate::config::{CONFIG_VARIABLE, Environment, WITHHELD_VARIABLE};
#[cfg(unix)]
use crate::one_shot::is_one_shot;

/// Removes the `user:password@` part from each URL. Returns `None` if a URL is invalid or still
/// contains a password, for example in a query parameter.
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

/// The settings that `quorlock run` keeps out of its command's environment, and sends to a nested
/// `quorlock` on request. This type does not implement `Debug`, because it may contain passwords.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Withheld {
    pub(crate) settings: Settings,
    /// The configuration variables as the command receives them. A value of `None` means that the
    /// variable is removed from its environment.
    pub(crate) variables: BTreeMap<String, Option<String>>,
}

#[cfg(unix)]
impl Withheld {
    /// Determines which secrets to remove from `environment`, and prepares `settings` for use by a
    /// nested `quorlock`.
    pub(crate) fn new(mut settings: Settings, environment: &Environment) -> Self {
        let text = |name: &str| environment.get(name)?.to_str().map(str::to_owned);
        let own = environment.keys().filter(|name| name.starts_with(PREFIX));
        let own = own.filter_map(|name| Some((name.clone(), Some(text(name)?))));
        let mut variables: BTreeMap<_, _> = own.collect();
        if let Some(urls) = variables.get_mut(&variable_name(NODES)) {
            *urls = urls.take().and_then(|urls| without_passwords(&urls));
        }
        variables.insert(variable_name(SERVER_PASSWORD.text), None);
        variables.entry(variable_name(SENTINEL_PASSWORD.text)).and_modify(|value| *value = None);
        for password in PASSWORDS {
            if let Some(named) = settings.0.remove(password.variable) {
                let name = named.values.concat();
                let values = text(&name).into_iter().collect();
                settings.0.insert(password.text.to_owned(), RawSetting { values, ..named });
                // Any other variable may be the one with which the command itself logs in.
                if name.starts_with(PREFIX) {
                    variables.insert(name, None);
                }
            }
        }
        // A nested command must not wait for a pipe that has already been read.
        if text(CONFIG_VARIABLE).is_some_and(|path| is_one_shot(path.as_ref())) {
            variables.insert(CONFIG_VARIABLE.to_owned(), None);
        }
        for name in PASSWORD_FILES.into_iter().chain(TLS_FILES) {
            let variable = variable_name(name);
            if settings.contents(name).is_some()
                && settings.get(name).is_some_and(|raw| raw.source == variable)
            {
                variables.insert(variable, None);
            }
            // The nested command may have a different working directory and user.
            if let (Ok(Some(path)), Some(raw)) = (settings.path(name), settings.0.get_mut(name)) {
                raw.values = vec![path.display().to_string()];
            }
        }
        // Record the absence of a prefix, so that a nested command does not take one from its
        // default configuration file.
        let source = "default".to_owned();
        let none = RawSetting::new(vec![String::new()], source, PathBuf::new());
        settings.0.entry("prefix".to_owned()).or_insert(none);
        for raw in settings.0.values_mut() {
            if !raw.source.starts_with(INHERITED_PREFIX) {
                raw.source.insert_str(0, INHERITED_PREFIX);
            }
        }
        Self { settings, variables }
    }

    /// Tells `Builder::from_env` in the command if it would not arrive at these settings.
    pub(crate) fn marked(mut self, environment: &Environment, has_other_sources: bool) -> Self {
        let is_changed = |(name, value): (&String, &Option<String>)| {
            environment.get(name).and_then(|it| it.to_str()) != value.as_deref()
        };
        if has_other_sources || self.variables.iter().any(is_changed) {
            self.variables.insert(WITHHELD_VARIABLE.to_owned(), Some("1".to_owned()));
        }
        self
    }

    /// Removes the passwords and private keys, which must not be shared with other users.
    pub(crate) fn without_logins(mut self) -> Self {
        if let (Some(_), Some(user)) =
            (self.settings.0.remove("password"), self.settings.0.get_mut("username"))
        {
            user.source = "the enclosing quorlock run does not share its password with other users"
                .to_owned();
        }
        self.settings.0.remove(SENTINEL_PASSWORD.text);
        for (name, raw) in &mut self.settings.0 {
            let Some(Contents::Read(text)) = &raw.contents else { continue };
            let is_certificate = matches!(name.as_str(), "tls_certificate" | "tls_roots");
            // A PEM file can contain a key as well as certificates.
            if !is_certificate || text.contains("PRIVATE KEY-----") {
                raw.contents = Some(Contents::Withheld);
            }
        }
        if let Some(nodes) = self.settings.0.get_mut(NODES) {
            nodes.values = nodes.values.iter().filter_map(|urls| without_passwords(urls)).collect();
        }
        self
    }
}

/// The text that is prepended to the source of an inherited setting.
#[cfg(unix)]
const INHERITED_PREFIX: &str = "the enclosing quorlock run: ";

/// Returns `urls` unchanged if they contain no password, and otherwise [`without_logins`].
#[cfg(unix)]
fn without_passwords(urls: &str) -> Option<String> {
    match has_password(&[urls.to_owned()]) {
        Ok(false) => Some(urls.to_owned()),
        _ => without_logins(urls),
    }
}

impl Withheld {
    /// Removes the variables that were inherited unchanged from `quorlock run`, unless the nested
    /// command sets its own nodes or configuration file.
    ///
    /// `self.settings` already has the values that `quorlock run` used. The environment may also
    /// contain values that it overrode or ignored.
    pub(crate) fn remove_inherited(&self, environment: &mut Environment) {
        let is_inherited = |name: &str, value: &OsString| {
            let theirs = self.variables.get(name).and_then(Option::as_deref);
            theirs.is_some_and(|theirs| value == theirs)
        };
        let has_own_nodes = [variable_name(NODES), CONFIG_VARIABLE.to_owned()]
            .iter()
            .any(|name| environment.get(name).is_some_and(|value| !is_inherited(name, value)));
        if !has_own_nodes {
            environment.retain(|name, value| !is_inherited(name, value));
        }
    }
}
