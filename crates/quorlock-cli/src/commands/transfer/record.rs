//! Defines which keys are records, and what each kind of record may contain.
//!
//! Both commands apply these rules, so `import` accepts every line that `export` writes.

use std::borrow::Cow;

use quorlock::seam::cli::MAX_KEY_BYTES;
use quorlock::seam::cli::history::{Attempt, HISTORY_PREFIX, JOB_INDEX_PREFIX};
use quorlock::seam::cli::transfer::{
    COMPLETION_RECORD_PREFIX, FENCING_COUNTER_PREFIX, LATEST_RUN_SUFFIX, is_run_id,
};
use serde::{Deserialize, Serialize};

/// What the keys of records start with. The configured prefix follows.
pub(super) const NAMESPACES: [&str; 4] =
    [COMPLETION_RECORD_PREFIX, FENCING_COUNTER_PREFIX, HISTORY_PREFIX, JOB_INDEX_PREFIX];
/// The length limit of a value or an entry. The longest that quorlock writes is a job's name.
pub(super) const MAX_VALUE_BYTES: usize = MAX_KEY_BYTES;
/// The most values or entries in one request, and therefore the most entries in one line.
pub(super) const BATCH_SIZE: usize = 250;
/// The largest counter or time. Lua and many JSON parsers would round a larger number.
pub(super) const MAX_NUMBER: u64 = (1 << 53) - 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Completion,
    LatestRun,
    Counter,
    History,
    JobList,
}

impl Kind {
    /// Returns the kind of record that `key` holds, or `None` if it is no record under `prefix`.
    pub(super) fn of(key: &[u8], prefix: &str) -> Option<Self> {
        let (namespace, rest) = split_key(key, prefix)?;
        let (kind, name) = match namespace {
            FENCING_COUNTER_PREFIX => (Self::Counter, rest),
            HISTORY_PREFIX => (Self::History, rest),
            JOB_INDEX_PREFIX => (Self::JobList, rest),
            _ => split_run(rest)?,
        };
        let has_name = !name.is_empty() || kind == Self::JobList;
        (has_name && prefix.len() + name.len() <= MAX_KEY_BYTES).then_some(kind)
    }

    pub(super) fn is_sorted_set(self) -> bool {
        matches!(self, Self::History | Self::JobList)
    }
}

/// Returns the parts of `key` before and after `prefix`.
pub(super) fn split_key<'a>(key: &'a [u8], prefix: &str) -> Option<(&'static str, &'a [u8])> {
    let namespace = NAMESPACES.into_iter().find(|it| key.starts_with(it.as_bytes()))?;
    Some((namespace, key[namespace.len()..].strip_prefix(prefix.as_bytes())?))
}

/// Returns the kind and the name for `NAME RUN_ID`. The flag for `bootstrap` has no run ID.
fn split_run(text: &[u8]) -> Option<(Kind, &[u8])> {
    if let Some(name) = text.strip_suffix(LATEST_RUN_SUFFIX.as_bytes()) {
        return Some((Kind::LatestRun, name.strip_suffix(b" ")?));
    }
    let space = text.iter().rposition(|byte| *byte == b' ')?;
    let run_id = str::from_utf8(&text[space + 1..]).ok()?;
    is_run_id(run_id).then_some((Kind::Completion, &text[..space]))
}

/// A Redis string. In JSON, it is a string if it is UTF-8, and otherwise an array of bytes.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(untagged)]
pub(super) enum Bytes {
    Text(String),
    Binary(Vec<u8>),
}

impl Bytes {
    pub(super) fn as_slice(&self) -> &[u8] {
        match self {
            Self::Text(text) => text.as_bytes(),
            Self::Binary(bytes) => bytes,
        }
    }

    pub(super) fn to_text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(self.as_slice())
    }
}

impl From<Vec<u8>> for Bytes {
    fn from(bytes: Vec<u8>) -> Self {
        String::from_utf8(bytes).map_or_else(|error| Self::Binary(error.into_bytes()), Self::Text)
    }
}

/// A member of a sorted set, and its score.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Entry(pub(super) String, pub(super) i64);

impl Entry {
    pub(super) fn is_valid(&self, kind: Kind) -> bool {
        let Self(member, score) = self;
        if !(1..=MAX_VALUE_BYTES).contains(&member.len()) || score.unsigned_abs() > MAX_NUMBER {
            return false;
        }
        match kind {
            Kind::History => self.attempt().is_some(),
            _ => !member.contains(char::is_control),
        }
    }

    /// Parses an entry of a history. The copy of the latest success has a mark and a negated score.
    pub(super) fn attempt(&self) -> Option<Attempt> {
        let Self(member, score) = self;
        if *score > 0 {
            return Attempt::parse(member);
        }
        Attempt::parse(member.strip_prefix('=')?).filter(Attempt::has_succeeded)
    }
}

/// One node's copy of a string, or of part of a sorted set. This is a stored format.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Record {
    pub(super) key: Bytes,
    /// The Unix time in milliseconds, or `None` if the key never expires. The field is required, so
    /// that damage cannot make a key permanent.
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) value: Option<Bytes>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) entries: Vec<Entry>,
    /// Whether the entries are jobs with a schedule, which may use a list's reserved places.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) scheduled: bool,
}

impl Record {
    /// Returns a record that still lacks its value or its entries.
    pub(super) fn new(key: &[u8], expires_at_ms: Option<u64>) -> Self {
        let key = key.to_vec().into();
        Self { key, expires_at_ms, value: None, entries: Vec::new(), scheduled: false }
    }

    /// Returns the record's kind, or explains why it is not a valid record under `prefix`.
    pub(super) fn check(&self, prefix: &str) -> Result<Kind, String> {
        let kind = Kind::of(self.key.as_slice(), prefix)
            .ok_or("the key is not one of quorlock's records under the file's prefix")?;
        if self.expires_at_ms > Some(MAX_NUMBER) {
            return Err(format!("the expiry is greater than {MAX_NUMBER}"));
        }
        match &self.value {
            None if kind.is_sorted_set() => check_entries(&self.entries, kind)?,
            Some(value) if !kind.is_sorted_set() && self.entries.is_empty() => {
                check_value(value, kind)?;
            }
            _ => return Err("the data has the wrong type for its key".to_owned()),
        }
        Ok(kind)
    }
}

fn check_entries(entries: &[Entry], kind: Kind) -> Result<(), String> {
    if !(1..=BATCH_SIZE).contains(&entries.len()) {
        return Err(format!("expected 1 to {BATCH_SIZE} entries"));
    }
    match entries.iter().position(|entry| !entry.is_valid(kind)) {
        Some(index) => {
            Err(format!("entry {} is damaged, or longer than {MAX_VALUE_BYTES} bytes", index + 1))
        }
        None => Ok(()),
    }
}

fn check_value(value: &Bytes, kind: Kind) -> Result<(), String> {
    let bytes = value.as_slice();
    if bytes.len() > MAX_VALUE_BYTES {
        return Err(format!("the value is longer than {MAX_VALUE_BYTES} bytes"));
    }
    let is_number = bytes.iter().all(u8::is_ascii_digit)
        && value.to_text().parse().is_ok_and(|number: u64| number <= MAX_NUMBER);
    match kind {
        Kind::Counter if !is_number => {
            Err(format!("the fencing counter is not a number from 0 to {MAX_NUMBER}"))
        }
        // This is the flag for `bootstrap`, if a prefix ends with ` latest`.
        Kind::LatestRun if bytes.is_empty() => Err("the value is empty".to_owned()),
        _ => Ok(()),
    }
}
