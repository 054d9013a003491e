//! Parses the command line, which consists of a mode, node URLs and options.

use std::path::PathBuf;
use std::time::Duration;

use quorlock::{Builder, Redlock};

/// The parsed command line.
#[derive(Debug, Default)]
pub(crate) struct Options {
    pub(crate) mode: String,
    pub(crate) resource: String,
    /// The number of acquisitions in `contend` mode, the total across all programs in `compete`
    /// mode, or the number of readers in `read` mode.
    pub(crate) rounds: u32,
    /// The marker file that exists while a client is in its critical section.
    pub(crate) inside: PathBuf,
    /// The log to which each holder appends its name in `compete` mode.
    pub(crate) log: PathBuf,
    prefix: String,
    label: String,
    urls: Vec<String>,
    ttl: Duration,
    time_limit: Option<Duration>,
    max_ttl: Option<Duration>,
    drift_factor: Option<f64>,
    /// Whether quarantine is disabled, so that nodes grant locks even after losing their data.
    skips_quarantine: bool,
    /// The node names, separated by commas.
    names: Option<String>,
    /// Whether `hold` mode requests a fencing token.
    pub(crate) fenced: bool,
    /// Whether `hold` mode renews the lock only when it receives the `extend` command.
    pub(crate) manual_renewal: bool,
    /// The minimum time for which the lock of `hold` mode excludes other clients.
    pub(crate) hold_at_least: Duration,
    /// The schedule, the shell command and the catch-up limit of `schedule` mode.
    pub(crate) schedule: String,
    pub(crate) command: String,
    pub(crate) catch_up: Duration,
    roots: Option<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
}

impl Options {
    /// Parses arguments of the following form:
    ///
    /// ```text
    /// MODE URL.. --resource NAME --ttl MS
    ///     [--prefix TEXT] [--label TEXT] [--names A,B..] [--max-ttl MS] [--quarantine off]
    ///     [--time-limit MS] [--drift-factor F] [--rounds N] [--inside PATH] [--log PATH]
    ///     [--fenced true] [--keeper off] [--hold-at-least MS]
    ///     [--schedule TEXT] [--command TEXT] [--catch-up MS]
    ///     [--roots PATH] [--identity CERTIFICATE,KEY]
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the mode is missing, an option is unknown, or its value is missing or invalid.
    pub(crate) fn parse(mut args: impl Iterator<Item = String>) -> Result<Self, String> {
        let mut options = Self { mode: args.next().ok_or("missing mode")?, ..Self::default() };
        while let Some(arg) = args.next() {
            if !arg.starts_with("--") {
                options.urls.push(arg);
                continue;
            }
            let value = args.next().ok_or_else(|| format!("{arg} requires a value"))?;
            options
                .set(&arg, value)
                .ok_or_else(|| format!("unknown option or invalid value: {arg}"))?;
        }
        Ok(options)
    }

    fn set(&mut self, option: &str, value: String) -> Option<()> {
        let millis = || value.parse().ok().map(Duration::from_millis);
        match option {
            "--resource" => self.resource = value,
            "--ttl" => self.ttl = millis()?,
            "--max-ttl" => self.max_ttl = Some(millis()?),
            "--time-limit" => self.time_limit = Some(millis()?),
            "--drift-factor" => self.drift_factor = Some(value.parse().ok()?),
            "--rounds" => self.rounds = value.parse().ok()?,
            "--inside" => self.inside = value.into(),
            "--log" => self.log = value.into(),
            "--fenced" => self.fenced = value.parse().ok()?,
            "--keeper" => self.manual_renewal = value == "off",
            "--hold-at-least" => self.hold_at_least = millis()?,
            "--schedule" => self.schedule = value,
            "--command" => self.command = value,
            "--catch-up" => self.catch_up = millis()?,
            "--prefix" => self.prefix = value,
            "--label" => self.label = value,
            "--names" => self.names = Some(value),
            "--quarantine" => self.skips_quarantine = value == "off",
            "--roots" => self.roots = Some(value.into()),
            "--identity" => {
                let (certificate, key) = value.split_once(',')?;
                self.identity = Some((certificate.into(), key.into()));
            }
            _ => return None,
        }
        Some(())
    }

    /// Builds a new handle with these options.
    ///
    /// # Errors
    ///
    /// Returns the builder's error if the settings are invalid.
    pub(crate) fn redlock(&self) -> Result<Redlock, quorlock::Error> {
        self.builder().build()
    }

    /// Returns a builder with these options.
    pub(crate) fn builder(&self) -> Builder {
        let mut builder = Redlock::builder(self.urls.clone());
        builder = builder.ttl(self.ttl).prefix(&*self.prefix).label(&*self.label);
        if let Some(max_ttl) = self.max_ttl {
            builder = builder.max_ttl(max_ttl);
        }
        if self.skips_quarantine {
            builder = builder.without_quarantine();
        }
        if let Some(names) = &self.names {
            builder = builder.node_names(names.split(','));
        }
        if let (Some(roots), Some((certificate, key))) = (&self.roots, &self.identity) {
            builder = builder.tls_roots(roots).tls_identity(certificate, key);
        }
        if let Some(limit) = self.time_limit {
            builder = builder.time_limit(limit);
        }
        if let Some(factor) = self.drift_factor {
            builder = builder.drift_factor(factor);
        }
        builder
    }
}
