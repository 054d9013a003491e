//! Loads the settings from environment variables and configuration files.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use toml::de::{DeTable, DeValue};

use crate::config::files::{ReadBytes, is_descriptor, line_at, read};
use crate::config::lint;
use crate::config::merge::{MergedSettings, SourceKind};
use crate::config::settings::{
    self, NODES, PREFIX, QUARANTINE_IN_URL, RawSetting, SETTINGS, Settings, nearest, variable_name,
};

/// The environment variable that names the configuration file.
pub const CONFIG_VARIABLE: &str = "QUORLOCK_CONFIG";

/// Set by a `quorlock run` whose settings cannot be derived from its command's environment.
pub const WITHHELD_VARIABLE: &str = "QUORLOCK_WITHHELD";

/// The variables that `quorlock run` sets for its command. A nested `quorlock` must not mistake
/// them for misspelled settings.
const RUN_VARIABLES: [&str; 7] = [
    WITHHELD_VARIABLE,
    "QUORLOCK_NAME",
    "QUORLOCK_VALID_UNTIL",
    "QUORLOCK_FENCING_TOKEN",
    "QUORLOCK_ONCE",
    "QUORLOCK_SCHEDULED_AT",
    "QUORLOCK_KEEPERS",
];

/// The environment variables whose names are valid UTF-8.
pub type Environment = BTreeMap<String, OsString>;

/// The sources that only the CLI has.
#[derive(Default)]
pub struct Sources {
    /// The value of `--nodes`.
    pub options: Settings,
    /// The value of `--config`.
    pub file: Option<PathBuf>,
    /// The settings of the enclosing `quorlock run`.
    pub inherited: Option<Settings>,
}

impl Sources {
    /// Merges these sources with the environment and the files. Also returns warnings.
    pub fn merge(
        self,
        environment: &Environment,
        bytes: ReadBytes,
    ) -> Result<(Settings, Vec<String>), String> {
        let has_options = self.options.get(NODES).is_some();
        let mut merged = MergedSettings::default();
        merged.add(self.options, SourceKind::Direct)?;
        if let Some(path) = &self.file {
            merged.add(read_named_file(path, bytes)?, SourceKind::NamedFile)?;
        }
        merged.add(variables(environment)?, SourceKind::Direct)?;
        let mut file = self.file.clone();
        if file.is_none()
            && let Some(path) = read_variable(environment, CONFIG_VARIABLE)?
        {
            // `--nodes` overrides the whole environment, including a file that is named there.
            let kind = if has_options { SourceKind::Direct } else { SourceKind::NamedFile };
            merged.add(read_named_file(path.as_ref(), bytes)?, kind)?;
            file = Some(path.into());
        }
        if let Some(inherited) = self.inherited {
            merged.add(inherited, SourceKind::Implicit)?;
        }
        if file.is_none() {
            let paths = default_paths(|name| environment.get(name).cloned());
            // An inaccessible directory is usually another user's `HOME`. Report it only if the
            // nodes are missing.
            let has_nodes = merged.settings.get(NODES).is_some();
            let mut files = paths.into_iter().filter(|it| it.try_exists().unwrap_or(!has_nodes));
            file = files.next();
            let has_prefix = merged.settings.get("prefix").is_some() || merged.wants_no_prefix;
            match file.as_deref().map(|file| read_file(file, bytes)) {
                Some(Err(_)) if has_nodes && has_prefix => {}
                // The file may define a prefix, and the nodes cannot detect that it is missing.
                Some(Err(error)) if has_nodes => {
                    return Err(format!(
                        "{error}; to ignore this file, set {PREFIX}PREFIX, which may be empty"
                    ));
                }
                Some(found) => merged.add(found?, SourceKind::Implicit)?,
                None => {}
            }
            // The user's file hides that in `/etc`, which other accounts and hosts may be using.
            if let (Some(own), Some(hidden)) = (&file, files.next()) {
                merged.check_hidden(own, &read_file(&hidden, bytes).unwrap_or_default())?;
            }
        }
        let settings = merged.settings;
        let Some(nodes) = settings.get(NODES) else {
            return Err(no_nodes(file.as_deref(), environment));
        };
        let mut warnings = lint::warnings(&settings);
        // A script may use this variable to build its URLs.
        let variable = variable_name("quarantine");
        if environment.contains_key(&variable) && !nodes.values.concat().contains("quarantine=") {
            warnings.push(format!("{variable} is ignored: {QUARANTINE_IN_URL}"));
        }
        Ok((settings, warnings))
    }
}

pub fn environment() -> Environment {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value)))
        .collect()
}

/// Reads the settings from their environment variables.
///
/// # Errors
///
/// Fails if a value is invalid, or if a variable's name looks like a misspelled setting.
fn variables(environment: &Environment) -> Result<Settings, String> {
    let names = || SETTINGS.iter().map(|(name, _)| *name).chain(["config"]);
    for variable in environment.keys().filter(|name| !RUN_VARIABLES.contains(&name.as_str())) {
        let Some(name) = variable.strip_prefix(PREFIX) else { continue };
        // Kubernetes sets variables like these for every service, which may be named `quorlock`.
        let is_from_kubernetes = ["_SERVICE_", "_PORT"].iter().any(|part| variable.contains(part));
        let name = name.to_lowercase();
        // A script may have its own variables, such as `QUORLOCK_SENTINELS` or `QUORLOCK_CERT_DIR`.
        let may_be_meant = |known: &&str| match *known {
            "certify_on" => name.starts_with("certify"),
            _ => !known.starts_with("sentinel") || name.starts_with("sentinel_pas"),
        };
        let suggestion = nearest(&name, names().filter(may_be_meant)).map(variable_name);
        if let Some(suggestion) =
            suggestion.filter(|suggestion| suggestion != variable && !is_from_kubernetes)
        {
            if settings::is_job_limit(&name) {
                return Err(format!("{variable}: {}", settings::JOB_LIMITS));
            }
            return Err(format!("{variable}: unknown setting; did you mean {suggestion}?"));
        }
    }
    let mut settings = Settings::default();
    for (name, _) in SETTINGS {
        let source = variable_name(name);
        if let Some(value) = read_variable(environment, &source)? {
            settings.add(name, RawSetting::new(vec![value], source, PathBuf::new()))?;
        }
    }
    Ok(settings)
}

/// Returns the value of an environment variable. Fails if the value is not UTF-8 or is enclosed in
/// quotes.
pub fn read_variable(environment: &Environment, name: &str) -> Result<Option<String>, String> {
    let Some(value) = environment.get(name) else { return Ok(None) };
    let text = value.to_str().ok_or_else(|| format!("{name} is not valid UTF-8"))?;
    let is_quoted =
        |quote: char| text.len() > 1 && text.starts_with(quote) && text.ends_with(quote);
    if ['\'', '"'].into_iter().any(is_quoted) {
        return Err(format!(
            "{name} has quotes around its value; remove them (`docker --env-file` does not strip quotes)"
        ));
    }
    Ok(Some(text.to_owned()))
}

/// Reads the file that was named with `--config` or `QUORLOCK_CONFIG`.
fn read_named_file(path: &Path, bytes: ReadBytes) -> Result<Settings, String> {
    if path.is_empty() {
        return Err(format!("--config or {CONFIG_VARIABLE} is empty; expected the path of a file"));
    }
    read_file(path, bytes)
}

fn no_nodes(file: Option<&Path>, environment: &Environment) -> String {
    const NODES: &str = "\"redis://a\", \"redis://b\", \"redis://c\"";
    let add_to = |file: &Path| format!("add `nodes = [{NODES}]` to {}", file.display());
    let set_variable = format!("set {PREFIX}NODES=redis://a,redis://b,redis://c");
    let defaults = default_paths(|name| environment.get(name).cloned());
    let advice = match (file, defaults.first()) {
        (Some(file), _) => add_to(file),
        (None, Some(default)) => format!("{set_variable}, or {}", add_to(default)),
        (None, None) => set_variable,
    };
    format!("no nodes are configured: {advice}")
}

/// The name of the default configuration file.
const FILE_NAME: &str = "quorlock.toml";

/// Returns the paths of the default configuration file, in search order.
pub fn default_paths(variable: impl Fn(&str) -> Option<OsString>) -> Vec<PathBuf> {
    let directory =
        |name| variable(name).map(PathBuf::from).filter(|directory| directory.is_absolute());
    if cfg!(windows) {
        return directory("APPDATA")
            .map(|directory| directory.join(FILE_NAME))
            .into_iter()
            .collect();
    }
    let own = directory("XDG_CONFIG_HOME").or_else(|| Some(directory("HOME")?.join(".config")));
    own.into_iter()
        .chain([PathBuf::from("/etc")])
        .map(|directory| directory.join(FILE_NAME))
        .collect()
}

/// Reads the settings from the file at `path`.
///
/// # Errors
///
/// Returns a message with the file, the line and the cause. It never contains a value, which could
/// be a password.
fn read_file(path: &Path, bytes: ReadBytes) -> Result<Settings, String> {
    let text = read(path, bytes)?;
    let source = |at: Option<usize>| format!("{}:{}", path.display(), line_at(&text, at));
    let table = DeTable::parse(&text).map_err(|error| {
        let at = error.span().map(|span| span.start);
        let line = text.lines().nth(line_at(&text, at) - 1).unwrap_or_default();
        // Text copied from a web page may contain no-break spaces, which look like ordinary ones.
        let has_nbsp = line.contains('\u{a0}');
        let why = if has_nbsp {
            "found a no-break space; replace it with an ordinary space"
        } else {
            error.message()
        };
        format!("{}: {why}", source(at))
    })?;
    // `<(...)` and `/dev/stdin` have no directory, so relative paths start at the current one.
    let anchor = if is_descriptor(path) { Path::new(FILE_NAME) } else { path };
    let absolute = std::path::absolute(anchor).map_err(|error| error.to_string())?;
    let directory = absolute.parent().map_or_default(Path::to_path_buf);
    let mut settings = Settings::default();
    for (name, value) in table.into_inner() {
        let source = format!("{}: `{}`", source(Some(name.span().start)), name.get_ref());
        let why = "unsupported type of value; all settings must be at the top level of the file";
        let values = values(value.get_ref()).ok_or_else(|| format!("{source}: {why}"))?;
        settings.add(name.get_ref(), RawSetting::new(values, source, directory.clone()))?;
    }
    Ok(settings)
}

/// Converts a scalar or an array of scalars to strings. Returns `None` for tables, dates and times,
/// and nested arrays.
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
