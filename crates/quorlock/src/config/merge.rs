//! Merges the settings of several configuration sources.

use std::collections::BTreeSet;
use std::path::Path;

use crate::config::settings::{NODES, PREFIX, RawSetting, SERVER_PASSWORD, Settings, has_password};
use crate::tools::parse_addresses;

/// The settings that each client may choose freely. All others apply to a specific set of nodes.
const CLIENT_SETTINGS: [&str; 4] = ["ttl", "time_limit", "drift_factor", "label"];

/// The kind of a configuration source, which determines how conflicts with it are handled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SourceKind {
    /// A file that the user named explicitly.
    NamedFile,
    /// A command-line option or the environment.
    Direct,
    /// A source that the user did not name, which is either the default configuration file or an
    /// enclosing `quorlock run`.
    Implicit,
}

/// The result of merging sources in order of priority. The first source to define a setting wins.
#[derive(Default)]
pub(crate) struct MergedSettings {
    pub(crate) settings: Settings,
    /// Whether the user has asked for no prefix, even if that was in a source with other nodes.
    pub(crate) wants_no_prefix: bool,
}

impl MergedSettings {
    /// Merges in `others`, which has a lower priority than the sources added so far.
    ///
    /// If `others` lists different nodes, its credentials, prefix and other node-specific settings
    /// are ignored. Its [`CLIENT_SETTINGS`] are still used, unless it is an implicit source.
    ///
    /// # Errors
    ///
    /// Fails if the sources disagree about the nodes or the prefix, and it is unclear which the
    /// user intended.
    pub(crate) fn add(&mut self, mut others: Settings, kind: SourceKind) -> Result<(), String> {
        self.wants_no_prefix |=
            kind == SourceKind::Direct && others.get("prefix").is_some_and(|it| !it.has_text());
        let Some((own, theirs)) = self.settings.get(NODES).zip(others.get(NODES)) else {
            self.check_prefix(&others, kind)?;
            self.settings.fill(others);
            return Ok(());
        };
        // The CLI can parse every URL, so it might combine two lists that this build cannot compare.
        if cfg!(not(feature = "_tls-insecure")) {
            parse_addresses(&theirs.values).map_err(|why| format!("{}: {why}", theirs.source))?;
        }
        let [nodes, known] = [own, theirs].map(node_set);
        if nodes.is_subset(&known) {
            self.check_prefix(&others, kind)?;
            // Never combine a password with a user name from a lower-priority source.
            let has_password = has_password(&own.values).unwrap_or_default()
                || self.settings.defines(SERVER_PASSWORD);
            if has_password {
                let passwords = SERVER_PASSWORD.names();
                others.0.retain(|name, _| name != "username" && !passwords.contains(&&**name));
            }
            self.settings.fill(others);
            return Ok(());
        }
        let is_dropped =
            |name: &str| !CLIENT_SETTINGS.contains(&name) && self.settings.get(name).is_none();
        let dropped = others.0.iter().find(|(name, _)| is_dropped(name)).map(|(_, raw)| raw);
        // Dropping a prefix needs special care, because the nodes cannot detect that mistake.
        let prefix =
            others.get("prefix").filter(|prefix| is_dropped("prefix") && prefix.has_text());
        let differ = format!("{} and {} list different nodes", own.source, theirs.source);
        match (kind, dropped, prefix) {
            (SourceKind::NamedFile, Some(dropped), _) => {
                let dropped = &dropped.source;
                return Err(format!(
                    "{differ}, and {dropped} applies only to the second list; remove one of the lists"
                ));
            }
            // A file that lists its own nodes is taken to describe them completely.
            (SourceKind::Direct, ..) if own.is_in_file() => {}
            // The lists may be different addresses of the same servers.
            (_, _, Some(prefix)) if !self.wants_no_prefix => {
                let prefix = &prefix.source;
                return Err(format!(
                    "{differ}, but only the second has a prefix ({prefix}); to use it, remove one \
                     of the lists; to use none, set {PREFIX}PREFIX to an empty string"
                ));
            }
            _ => {}
        }
        if kind != SourceKind::Implicit {
            others.0.retain(|name, _| CLIENT_SETTINGS.contains(&&**name));
            self.settings.fill(others);
        }
        Ok(())
    }

    /// Fails if the file `own` makes this client drop the prefix in the `hidden` settings.
    pub(crate) fn check_hidden(&self, own: &Path, hidden: &Settings) -> Result<(), String> {
        let has_chosen = self.settings.get("prefix").is_some() || self.wants_no_prefix;
        let Some(prefix) = hidden.get("prefix").filter(|it| it.has_text() && !has_chosen) else {
            return Ok(());
        };
        let (own, prefix) = (own.display(), &prefix.source);
        Err(format!(
            "{own} hides a prefix ({prefix}); to use it, copy it to that file; to use none, set \
             {PREFIX}PREFIX to an empty string"
        ))
    }

    /// Fails if a configuration file and the environment define different prefixes. Clients with
    /// different prefixes do not exclude each other, and the nodes cannot detect this.
    fn check_prefix(&self, others: &Settings, kind: SourceKind) -> Result<(), String> {
        let both = self.settings.get("prefix").zip(others.get("prefix"));
        match both.filter(|(own, _)| kind == SourceKind::Direct && own.is_in_file()) {
            Some((own, other)) if own.values != other.values => {
                Err(format!("{} and {} differ; remove one", own.source, other.source))
            }
            _ => Ok(()),
        }
    }
}

/// Returns the normalized addresses of `nodes`, for comparing two lists. The set is empty if a URL
/// is invalid. That error is reported later, if the list is used.
fn node_set(nodes: &RawSetting) -> BTreeSet<String> {
    let nodes = parse_addresses(&nodes.values).unwrap_or_default().into_iter();
    // Two groups can have the same name, so compare their hosts.
    let names = nodes.flat_map(|address| address.locations()).map(|name| name.to_lowercase());
    names.map(|name| name.replace("localhost:", "127.0.0.1:")).collect()
}
