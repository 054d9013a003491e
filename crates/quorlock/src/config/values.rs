//! Parses and validates the merged settings, and configures a handle from them.

use std::path::PathBuf;
use std::time::Duration;

use humantime::DurationError;

use crate::config::files::ReadBytes;
use crate::config::login::{Login, Password, Variables};
use crate::config::settings::{NODES, SettingError, Settings, TLS_FILES};
use crate::redis_node::{Address, BuilderMethod, parse_addresses, suggested_method};
use crate::{Builder, Error, InvalidInput, Redlock};

/// The validated settings. This type does not implement `Debug`, because it may contain passwords.
#[derive(Clone, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
pub struct Values {
    pub urls: Vec<String>,
    pub login: Option<Login>,
    pub sentinel_password: Option<Password>,
    pub node_names: Option<Vec<String>>,
    pub prefix: Option<String>,
    pub ttl: Option<Duration>,
    pub max_ttl: Option<Duration>,
    pub time_limit: Option<Duration>,
    pub has_durable_nodes: bool,
    pub certify_on: Option<usize>,
    pub drift_factor: Option<f64>,
    pub tls_roots: Option<PathBuf>,
    /// The paths of the client certificate and its private key.
    pub tls_identity: Option<(PathBuf, PathBuf)>,
    /// The contents of the TLS files that can be read only once.
    pub tls_contents: Vec<(PathBuf, String)>,
    pub label: Option<String>,
}

impl Values {
    /// Parses `settings`, and checks that a handle accepts them.
    pub fn new(
        settings: &mut Settings,
        variable: Variables<'_>,
        bytes: ReadBytes,
    ) -> Result<Self, SettingError> {
        let nodes = settings.get(NODES).ok_or("no nodes")?.clone();
        let urls = nodes.values.clone();
        let addresses = parse_addresses(&urls)
            .map_err(|error| SettingError::at(&nodes.source, describe_urls(&error, &urls)))?;
        let identity = (settings.path("tls_certificate")?, settings.path("tls_key")?);
        let tls_identity = match identity {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => {
                return Err("`tls_certificate` and `tls_key` must be set together".into());
            }
        };
        settings.read_one_shot_files(addresses.iter().any(Address::has_tls), bytes)?;
        let contents = |name| Some((settings.path(name).ok()??, settings.contents(name)?.into()));
        let login = Login::find(settings, &addresses, variable)?;
        let sentinel_password = Password::for_sentinels(settings, &addresses, variable)?;
        let values = Self {
            login,
            sentinel_password,
            urls,
            node_names: settings.list("node_names"),
            prefix: settings.text("prefix")?,
            ttl: settings.one("ttl", duration)?,
            max_ttl: settings.one("max_ttl", duration)?,
            time_limit: settings.one("time_limit", duration)?,
            has_durable_nodes: settings.one("durable_nodes", flag)?.unwrap_or_default(),
            certify_on: settings.one("certify_on", count)?,
            drift_factor: settings.one("drift_factor", number)?,
            tls_roots: settings.path("tls_roots")?,
            tls_identity,
            tls_contents: TLS_FILES.into_iter().filter_map(contents).collect(),
            label: settings.text("label")?.or_else(host_name),
        };
        values.builder().build().map_err(|error| {
            let Error::InvalidInput(error) = error else {
                return SettingError::at(&nodes.source, error.to_string());
            };
            let source = source_of(&error, settings).unwrap_or(&nodes.source);
            SettingError::at(source, describe_setting(&error))
        })?;
        Ok(values)
    }

    /// Returns a builder that is configured with these settings.
    pub fn builder(&self) -> Builder {
        let mut builder = Redlock::builder(self.urls.iter().cloned());
        if self.has_durable_nodes {
            builder = builder.durable_nodes();
        }
        builder = set_some(builder, self.node_names.clone(), Builder::node_names);
        builder = set_some(builder, self.prefix.clone(), Builder::prefix);
        builder = set_some(builder, self.ttl, Builder::ttl);
        builder = set_some(builder, self.max_ttl, Builder::max_ttl);
        builder = set_some(builder, self.time_limit, Builder::time_limit);
        builder = set_some(builder, self.drift_factor, Builder::drift_factor);
        builder = set_some(builder, self.certify_on, Builder::certify_on);
        // Without TLS support, `new` rejects the only URLs that these settings apply to.
        #[cfg(feature = "_tls")]
        {
            builder = set_some(builder, self.tls_roots.clone(), Builder::tls_roots);
            builder =
                set_some(builder, self.tls_identity.clone(), |builder, (certificate, key)| {
                    builder.tls_identity(certificate, key)
                });
            for (file, contents) in self.tls_contents.clone() {
                builder = builder.tls_file_contents(file, contents.into());
            }
        }
        builder = set_some(builder, self.label.clone(), Builder::label);
        builder = set_some(builder, self.sentinel_password.clone(), |builder, password| {
            builder.sentinel_password(move || password.clone().fetch())
        });
        set_some(builder, self.login.clone(), |builder, login| {
            builder.credentials(move |_| {
                let Login { user, password } = login.clone();
                async move { Ok((user, password.fetch().await?)) }
            })
        })
    }
}

/// Calls the builder method `set` if there is a `value`.
pub fn set_some<B, T>(builder: B, value: Option<T>, set: impl FnOnce(B, T) -> B) -> B {
    match value {
        Some(value) => set(builder, value),
        None => builder,
    }
}

/// Replaces the library's advice that locks are renewed automatically, which is not true of `hold`.
const TTL_ADVICE: &str = "Lower `--ttl` or the `ttl` setting. The work can outlast the TTL, \
     because `quorlock run` renews its own lock, and `quorlock extend` renews a lock from \
     `quorlock hold`";

/// Returns the message for an invalid setting, in terms of the configuration.
pub fn describe_setting(error: &InvalidInput) -> String {
    match error {
        InvalidInput::TtlAboveMax { ttl, max_ttl } => {
            format!(
                "a TTL of {ttl:?} exceeds `max_ttl`, which is {max_ttl:?}. {TTL_ADVICE}. \
                 Do not raise `max_ttl` for one job, because that blocks all other clients"
            )
        }
        InvalidInput::TtlTooLong { ttl } => {
            format!("a TTL of {ttl:?} is too long: the maximum is 2^53 ms. {TTL_ADVICE}")
        }
        InvalidInput::NoHashTag { .. } => {
            format!("{error}, in the configuration file or with `QUORLOCK_PREFIX`")
        }
        _ => error.to_string(),
    }
}

/// Returns the message for the `error` that parsing `urls` has produced. If it suggests a method of
/// the builder, the message names the corresponding settings instead.
fn describe_urls(error: &InvalidInput, urls: &[String]) -> String {
    let suggested = match error {
        InvalidInput::BadUrl { .. } => suggested_method(urls),
        _ => None,
    };
    match suggested {
        Some(BuilderMethod::Credentials) => error
            .to_string()
            .replace("`credentials`", "the `username` and `password_file` settings"),
        Some(BuilderMethod::TlsIdentity) => {
            error.to_string().replace(" and `tls_identity`", ", `tls_certificate` and `tls_key`")
        }
        None => error.to_string(),
    }
}

/// Returns the source of the setting that caused `error`.
fn source_of<'a>(error: &InvalidInput, settings: &'a Settings) -> Option<&'a str> {
    let names: &[&str] = match error {
        InvalidInput::NodeName { .. }
        | InvalidInput::NodeNames { .. }
        | InvalidInput::DuplicateNode { .. } => &["node_names"],
        InvalidInput::MaxTtlTooLong { .. } => &["max_ttl"],
        InvalidInput::ZeroLimit { .. } => &["time_limit"],
        InvalidInput::DriftFactor { .. } => &["drift_factor"],
        InvalidInput::CertifyOn { .. } => &["certify_on"],
        InvalidInput::Label { .. } => &["label"],
        InvalidInput::KeyTooLong { .. }
        | InvalidInput::ReservedPrefix { .. }
        | InvalidInput::NoHashTag { .. } => &["prefix"],
        InvalidInput::NotForGroups { .. } => &["durable_nodes"],
        // If only one of these is set, it may conflict with the other's default.
        _ => &["ttl", "max_ttl"],
    };
    names.iter().find_map(|name| settings.get(name)).map(|raw| raw.source.as_str())
}

/// Returns the host name, which is the default client label.
fn host_name() -> Option<String> {
    #[cfg(unix)]
    let name = rustix::system::uname().nodename().to_str().map(str::to_owned);
    #[cfg(windows)]
    let name = std::env::var("COMPUTERNAME");
    name.ok().filter(|name| !name.is_empty())
}

fn flag(text: &str) -> Result<bool, String> {
    text.trim().to_lowercase().parse().map_err(|_| "expected true or false".to_owned())
}

fn count(text: &str) -> Result<usize, String> {
    text.trim().parse().map_err(|_| "expected a number of nodes".to_owned())
}

fn number(text: &str) -> Result<f64, String> {
    text.trim().parse().map_err(|_| "expected a number such as 0.01".to_owned())
}

/// Parses a case-insensitive duration such as `30s`, `30 s`, `500ms`, `2m`, `1h 30m` or `0.5s`. A
/// number without a unit is in seconds.
///
/// # Errors
///
/// Returns a message with examples of valid durations.
pub fn duration(text: &str) -> Result<Duration, String> {
    // Convert to lower case, because `humantime` interprets `M` as months.
    let mut normalized = text.trim().to_lowercase();
    if normalized.parse::<f64>().is_ok() {
        normalized.push('s');
    }
    humantime::parse_duration(&normalized).map_err(|error| {
        let cause = match error {
            DurationError::UnknownUnit { unit, .. } if unit.is_empty() => ": a number has no unit",
            _ => "",
        };
        format!("invalid duration {text:?}{cause}; expected a value such as 500ms, 30s, 2m or 1h")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_spellings_of_durations_are_accepted() {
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
    fn the_error_for_an_invalid_duration_gives_examples() {
        for text in
            ["", "s", "soon", "-5s", "1,5s", "30 bananas", "5s!", "1h30", "99999999999999999999"]
        {
            let error = duration(text).unwrap_err();
            assert!(error.ends_with("expected a value such as 500ms, 30s, 2m or 1h"), "{error}");
        }
        assert!(duration("1h30").unwrap_err().contains("a number has no unit"));
        assert!(!duration("\x1b[2J").unwrap_err().contains('\x1b'));
    }
}
