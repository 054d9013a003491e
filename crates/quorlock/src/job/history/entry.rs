//! The stored form of an attempt to run a job.
//!
//! An entry is the format version `1`, followed by `NAME=VALUE` fields that are separated by tabs.
//! Readers ignore fields that they do not know, so a later version can add some.

use std::fmt::{self, Display, Write};
use std::time::Duration;

use crate::error::invalid_input::MAX_LABEL_BYTES;

/// The longest schedule and time zone that an entry stores, in bytes and in total.
pub const MAX_PLAN_BYTES: usize = 320;

/// One attempt to run a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// When the attempt started, as the time since the Unix epoch on its host's clock.
    pub started: Duration,
    /// The ID of the client that held the lock.
    pub client: String,
    /// The client's label.
    pub label: Option<String>,
    /// The process ID.
    pub pid: u32,
    /// The run ID, if this is a run-once job.
    pub run: Option<String>,
    /// Which of the job's alternative locks the attempt held, counting from 1.
    pub slot: u8,
    /// Whether `hold_at_least` exceeds `max_ttl`, so that the lock's key outlasts a crash by far.
    pub has_long_hold: bool,
    /// The job's schedule, if it has one.
    pub plan: Option<Plan>,
    /// How the attempt ended and how long it took, unless only its start was recorded.
    pub end: Option<(Ending, Duration)>,
}

/// A job's schedule, and the place of one run in it. The library does not interpret the schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The schedule as the user wrote it.
    pub schedule: String,
    /// The name or POSIX rule of the time zone.
    pub zone: String,
    /// When the run was due, in seconds since the Unix epoch.
    pub due: i64,
    /// When the following run is due, in seconds since the Unix epoch.
    pub next: i64,
}

/// How an attempt ended. This enum is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The attempt succeeded, with this exit status if it ran a command.
    Succeeded(Option<u8>),
    /// The attempt failed, with this exit status if its command had one.
    Failed(Option<u8>),
    /// The command was killed or interrupted by this signal.
    Killed(i32),
    /// The command could not be started, which was reported with this exit status.
    NotStarted(u8),
    /// The work was stopped because it had held the lock for too long.
    TimedOut,
    /// The lock was lost before the attempt finished.
    LockLost,
    /// A later version has recorded an ending that this version does not know.
    Unknown,
}

impl Attempt {
    /// Returns a value that the entries for the start and the end of an attempt have in common.
    pub fn id(&self) -> (Duration, &str) {
        (self.started, &self.client)
    }

    /// Returns `true` if the attempt is recorded as a success.
    pub fn has_succeeded(&self) -> bool {
        matches!(self.end, Some((Ending::Succeeded(_), _)))
    }

    /// Parses an entry. Returns `None` if it is malformed or has another format version.
    pub fn parse(entry: &str) -> Option<Self> {
        let fields = entry.strip_prefix("1\t")?.split('\t').map(|field| field.split_once('='));
        let fields: Vec<_> = fields.collect::<Option<_>>()?;
        let field = |name| fields.iter().find(|field| field.0 == name).map(|field| field.1);
        let plan = match field("schedule") {
            Some(schedule) => Some(Plan {
                schedule: schedule.to_owned(),
                zone: field("zone")?.to_owned(),
                due: field("due")?.parse().ok()?,
                next: field("next")?.parse().ok()?,
            }),
            None => None,
        };
        let end = match field("end") {
            Some(end) => {
                Some((Ending::parse(end)?, Duration::from_millis(field("ms")?.parse().ok()?)))
            }
            None => None,
        };
        let is_separator = |char: char| char.is_whitespace() || char.is_control();
        let is_valid =
            |run: &str| (1..=MAX_LABEL_BYTES).contains(&run.len()) && !run.contains(is_separator);
        if !field("run").is_none_or(is_valid) {
            return None;
        }
        Some(Self {
            started: Duration::from_micros(field("at")?.parse().ok()?),
            client: field("client")?.to_owned(),
            label: field("label").map(str::to_owned),
            pid: field("pid")?.parse().ok()?,
            run: field("run").map(str::to_owned),
            slot: field("slot").map_or(Ok(1), str::parse).ok()?,
            has_long_hold: field("hold") == Some("long"),
            plan,
            end,
        })
    }

    /// Formats the attempt as an entry.
    pub(super) fn to_entry(&self) -> String {
        let mut entry = "1".to_owned();
        let mut add = |name: &str, value: &dyn Display| {
            // Writing to a string cannot fail.
            let _ = write!(entry, "\t{name}={}", value.to_string().replace('\t', " "));
        };
        add("at", &self.started.as_micros());
        add("client", &self.client);
        add("pid", &self.pid);
        if let Some(label) = &self.label {
            add("label", label);
        }
        if let Some(run) = &self.run {
            add("run", run);
        }
        if self.slot != 1 {
            add("slot", &self.slot);
        }
        if self.has_long_hold {
            add("hold", &"long");
        }
        if let Some(plan) = &self.plan {
            add("schedule", &plan.schedule);
            add("zone", &plan.zone);
            add("due", &plan.due);
            add("next", &plan.next);
        }
        if let Some((ending, took)) = self.end {
            add("end", &Stored(ending));
            add("ms", &took.as_millis());
        }
        entry
    }
}

impl Ending {
    fn parse(text: &str) -> Option<Self> {
        let (word, number) = text.split_once(':').map_or((text, None), |(a, b)| (a, Some(b)));
        let code = || number.map(str::parse).transpose().ok();
        Some(match word {
            "ok" => Self::Succeeded(code()?),
            "failed" => Self::Failed(code()?),
            "signal" => Self::Killed(number?.parse().ok()?),
            "unstarted" => Self::NotStarted(code()??),
            "timeout" => Self::TimedOut,
            "lost" => Self::LockLost,
            _ => Self::Unknown,
        })
    }
}

/// Formats an ending as [`Ending::parse`] reads it.
struct Stored(Ending);

impl Display for Stored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Ending::Succeeded(None) => f.write_str("ok"),
            Ending::Succeeded(Some(code)) => write!(f, "ok:{code}"),
            Ending::Failed(None) => f.write_str("failed"),
            Ending::Failed(Some(code)) => write!(f, "failed:{code}"),
            Ending::Killed(signal) => write!(f, "signal:{signal}"),
            Ending::NotStarted(code) => write!(f, "unstarted:{code}"),
            Ending::TimedOut => f.write_str("timeout"),
            Ending::LockLost => f.write_str("lost"),
            Ending::Unknown => f.write_str("unknown"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRY: &str = "1\tat=7000001\tclient=c\tpid=9\tlabel=web=1\trun=v1\tslot=2\t\
        schedule=0 2 * * *\tzone=UTC\tdue=5\tnext=6\tend=failed:3\tms=1500";

    #[test]
    fn an_entry_has_the_stored_format() {
        let attempt = Attempt::parse(ENTRY).unwrap();
        assert_eq!(attempt.label.as_deref(), Some("web=1"));
        assert_eq!(attempt.end, Some((Ending::Failed(Some(3)), Duration::from_millis(1500))));
        assert_eq!(attempt.to_entry(), ENTRY);
        for end in ["ok", "ok:24", "failed", "signal:9", "unstarted:127", "timeout", "lost"] {
            let entry = ENTRY.replace("failed:3", end);
            assert_eq!(Attempt::parse(&entry).unwrap().to_entry(), entry);
        }
    }

    #[test]
    fn additions_of_a_later_version_are_tolerated() {
        let later = Attempt::parse(&(ENTRY.replace("failed:3", "paused:x") + "\tnew=1")).unwrap();
        assert_eq!(later.end.map(|end| end.0), Some(Ending::Unknown));
    }

    #[test]
    fn a_malformed_entry_is_rejected() {
        for (from, to) in
            [("1\t", "2\t"), ("at=7", "at=x"), ("\tms=1500", ""), (":3", ":256"), ("due=", "due")]
        {
            assert_eq!(Attempt::parse(&ENTRY.replacen(from, to, 1)), None, "{to}");
        }
    }
}
