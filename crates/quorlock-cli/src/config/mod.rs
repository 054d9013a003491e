//! Where settings are found: in options, environment variables and files.

mod cluster;
mod lint;
mod settings;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Args;
use toml::de::{DeTable, DeValue};

pub(crate) use self::cluster::{Access, Cluster, duration, set_some};
pub(crate) use self::lint::warn_about_names;
use self::settings::{
    Joined, NODES, PREFIX, Place, Settings, Written, has_password, nearest, variable_of,
};
pub(crate) use self::settings::{SETTINGS, Withheld};
use crate::one_shot::is_descriptor;
use crate::text_file::{line_at, read};

/// The order of precedence, for the help.
pub(crate) const PRECEDENCE: &str = "\
Each setting comes from the first place that has it: --nodes, the file of --config, environment
variables, the file that QUORLOCK_CONFIG names. Without such a file, it is the first of these that
exists: $XDG_CONFIG_HOME/quorlock.toml (by default ~/.config/quorlock.toml), /etc/quorlock.toml;
on Windows %APPDATA%/quorlock.toml.
A place that names other nodes gives neither a login nor a prefix to these.";

/// Names the file, as `--config` does.
const CONFIG_VARIABLE: &str = "QUORLOCK_CONFIG";

/// What `quorlock run` tells its command: no settings, also if a `quorlock` below sees them.
const TOLD: [&str; 5] = [
    "QUORLOCK_NAME",
    "QUORLOCK_VALID_UNTIL",
    "QUORLOCK_FENCING_TOKEN",
    "QUORLOCK_ONCE",
    "QUORLOCK_KEEPERS",
];

/// The environment variables whose names are text.
pub(crate) type Environment = BTreeMap<String, OsString>;

/// The options that say which cluster is meant. There is no `Debug` form, since a refused URL may
/// have a password.
#[derive(Args)]
#[command(next_help_heading = "Nodes")]
pub(crate) struct ClusterArgs {
    /// The URLs of all nodes, separated by commas [env: QUORLOCK_NODES]
    #[arg(long, global = true, value_name = "URL,...")]
    nodes: Vec<String>,
    /// The file with the settings of the cluster [env: QUORLOCK_CONFIG]
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,
}

impl ClusterArgs {
    /// Finds the settings, and checks them. `caller` is a `quorlock run` that this process runs
    /// under. Also returns warnings about settings that are ignored or look like mistakes.
    ///
    /// # Errors
    ///
    /// What is missing or wrong, and what to do, for the user. Shows no password.
    pub(crate) fn resolve_in(
        &self,
        mut environment: Environment,
        caller: Option<Withheld>,
    ) -> Result<(Cluster, Vec<String>), String> {
        let mut joined = Joined::default();
        joined.add(self.options()?, Place::Variables)?;
        if let Some(path) = &self.config {
            joined.add(named(path)?, Place::Named)?;
        }
        if let (Some(caller), [], None) = (&caller, &*self.nodes, &self.config) {
            caller.leave_own(&mut environment);
        }
        joined.add(variables(&environment)?, Place::Variables)?;
        let mut file = self.config.clone();
        if file.is_none()
            && let Some(path) = text_of(&environment, CONFIG_VARIABLE)?
        {
            // Next to an option, the whole environment stands back.
            let place = if self.nodes.is_empty() { Place::Named } else { Place::Variables };
            joined.add(named(path.as_ref())?, place)?;
            file = Some(path.into());
        }
        if let Some(caller) = caller {
            joined.add(caller.settings, Place::Found)?;
        }
        if file.is_none() {
            let places = usual_places(|name| environment.get(name).cloned());
            // One that cannot be looked at counts, so that the user learns of it.
            file = places.into_iter().find(|path| path.try_exists().unwrap_or(true));
            match file.as_deref().map(settings_in) {
                // Nobody has asked for it, but it may have a prefix.
                Some(Err(error)) if joined.settings.get(NODES).is_some() => {
                    let is_clear = joined.settings.get("prefix").is_some();
                    let notice = format!("a settings file is not used: {error}");
                    joined.notice = joined.notice.or_else(|| Some(notice).filter(|_| !is_clear));
                }
                Some(found) => joined.add(found?, Place::Found)?,
                None => {}
            }
        }
        let Joined { settings, notice } = joined;
        if settings.get(NODES).is_none() {
            return Err(no_nodes(file.as_deref()));
        }
        let warnings = notice.into_iter().chain(lint::warnings(&settings)).collect();
        let cluster = Cluster::new(settings.clone(), |name| text_of(&environment, name));
        Ok((cluster.map_err(|error| lint::explain(error, &settings))?, warnings))
    }

    fn options(&self) -> Result<Settings, String> {
        let mut settings = Settings::default();
        if self.nodes.is_empty() {
            return Ok(settings);
        }
        if has_password(&self.nodes).unwrap_or_default() {
            return Err(format!(
                "--nodes has a password, which `ps` shows to all users of this machine: put it into \
                 {PREFIX}PASSWORD, or the URLs into {PREFIX}NODES or a file (see `quorlock --help`)"
            ));
        }
        let place = "--nodes".to_owned();
        let written = Written::new(self.nodes.clone(), place, PathBuf::new());
        settings.add(NODES, written)?;
        Ok(settings)
    }
}

pub(crate) fn environment() -> Environment {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value)))
        .collect()
}

/// The settings that stand in environment variables of their own.
///
/// # Errors
///
/// A value cannot be used, or a name is nearly that of a setting.
fn variables(environment: &Environment) -> Result<Settings, String> {
    let names = || SETTINGS.iter().map(|(name, _)| *name).chain(["config"]);
    for variable in environment.keys().filter(|name| !TOLD.contains(&name.as_str())) {
        let Some(name) = variable.strip_prefix(PREFIX) else { continue };
        // Kubernetes sets such variables for each of its services.
        let is_for_others = ["_SERVICE_", "_PORT"].iter().any(|part| variable.contains(part));
        let meant = nearest(&name.to_lowercase(), names()).map(variable_of);
        if let Some(meant) = meant.filter(|meant| meant != variable && !is_for_others) {
            return Err(format!("{variable}: there is no such setting: did you mean {meant}?"));
        }
    }
    let mut settings = Settings::default();
    for (name, _) in SETTINGS {
        let place = variable_of(name);
        if let Some(value) = text_of(environment, &place)? {
            settings.add(name, Written::new(vec![value], place, PathBuf::new()))?;
        }
    }
    Ok(settings)
}

/// The value of an environment variable.
fn text_of(environment: &Environment, name: &str) -> Result<Option<String>, String> {
    let Some(value) = environment.get(name) else { return Ok(None) };
    let text =
        value.to_str().ok_or_else(|| format!("{name} is no text in UTF-8: set another value"))?;
    let is_quoted =
        |quote: char| text.len() > 1 && text.starts_with(quote) && text.ends_with(quote);
    if ['\'', '"'].into_iter().any(is_quoted) {
        return Err(format!(
            "{name} has quotes around its value, which `docker --env-file` keeps: write it without them"
        ));
    }
    Ok(Some(text.to_owned()))
}

/// Reads a file that somebody has named.
fn named(path: &Path) -> Result<Settings, String> {
    if path.as_os_str().is_empty() {
        return Err(format!("--config or {CONFIG_VARIABLE} is empty: name a file"));
    }
    settings_in(path)
}

fn no_nodes(file: Option<&Path>) -> String {
    const NODES: &str = "\"redis://a\", \"redis://b\", \"redis://c\"";
    match file {
        Some(file) => {
            format!("no nodes are configured: add `nodes = [{NODES}]` to {}", file.display())
        }
        None => format!(
            "no nodes are configured: set {PREFIX}NODES=redis://a,redis://b,redis://c, or write \
             `nodes = [{NODES}]` into ~/.config/quorlock.toml"
        ),
    }
}

/// The name of the file in each of its folders.
const NAME: &str = "quorlock.toml";

/// The places where the file is looked for, the first one first.
fn usual_places(variable: impl Fn(&str) -> Option<OsString>) -> Vec<PathBuf> {
    let folder = |name| variable(name).map(PathBuf::from).filter(|folder| folder.is_absolute());
    if cfg!(windows) {
        return folder("APPDATA").map(|folder| folder.join(NAME)).into_iter().collect();
    }
    let own = folder("XDG_CONFIG_HOME").or_else(|| Some(folder("HOME")?.join(".config")));
    own.into_iter().chain([PathBuf::from("/etc")]).map(|folder| folder.join(NAME)).collect()
}

/// Reads the settings from the file at `path`.
///
/// # Errors
///
/// Names the file, the line and the cause. Shows no value, since it could be a password.
fn settings_in(path: &Path) -> Result<Settings, String> {
    let text = read(path)?;
    let place = |at: Option<usize>| format!("{}:{}", path.display(), line_at(&text, at));
    let table = DeTable::parse(&text).map_err(|error| {
        let at = error.span().map(|span| span.start);
        let line = text.lines().nth(line_at(&text, at) - 1).unwrap_or_default();
        // A text that was copied from a web page may have some, and they cannot be seen.
        let is_copied = line.contains('\u{a0}');
        let why =
            if is_copied { "a no-break space: replace it by a blank" } else { error.message() };
        format!("{}: {why}", place(at))
    })?;
    // `<(...)` and `/dev/stdin` have no directory, so relative paths start at the current one.
    let anchor = if is_descriptor(path) { Path::new(NAME) } else { path };
    let absolute = std::path::absolute(anchor).map_err(|error| error.to_string())?;
    let folder = absolute.parent().map(Path::to_path_buf).unwrap_or_default();
    let mut settings = Settings::default();
    for (name, value) in table.into_inner() {
        let place = format!("{}: `{}`", place(Some(name.span().start)), name.get_ref());
        let why = "no value that a setting can have. All settings stand at the top level";
        let values = values(value.get_ref()).ok_or_else(|| format!("{place}: {why}"))?;
        settings.add(name.get_ref(), Written::new(values, place, folder.clone()))?;
    }
    Ok(settings)
}

/// The texts of a value or a list, as they were written. `None` for tables, times and lists of
/// lists.
fn values(value: &DeValue<'_>) -> Option<Vec<String>> {
    let one = |value: &DeValue<'_>| match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => Some(number.to_string()),
        DeValue::Float(number) => Some(number.to_string()),
        DeValue::Boolean(flag) => Some(flag.to_string()),
        DeValue::Datetime(_) | DeValue::Array(_) | DeValue::Table(_) => None,
    };
    match value {
        DeValue::Array(list) => list.iter().map(|value| one(value.get_ref())).collect(),
        value => Some(vec![one(value)?]),
    }
}

#[cfg(test)]
mod tests;
