//! Builds the commands for the history of jobs, and parses their replies. `lua/history_write.lua`
//! describes how the history is stored.

use redis::{Cmd, Value};

use crate::quorum::history_store::{JobKeys, ReadEntries, StoredEntry, WriteEntry};
use crate::redis_node::protocol::scripts;
use crate::redis_node::protocol::values::{flatten, words};

/// Precedes the copy of a job's latest success.
const SUCCESS_MARK: char = '=';
/// The number of job names in one reply. The decoder rejects a reply with about twice as many.
const NAMES_PER_PAGE: usize = 1_000;

pub(crate) fn write(write: &WriteEntry<'_>) -> Cmd {
    let job = &write.job;
    eval(scripts::HISTORY_WRITE, &[&job.history_key, &job.index_key])
        .arg(job.name)
        .arg(&write.entry)
        .arg(write.replaces.unwrap_or_default())
        .arg(write.age.as_millis().to_string())
        .arg(if write.is_success { "success" } else { "" })
        .arg(write.ttl.as_millis().to_string())
        .arg(write.max_entries)
        .arg(write.max_jobs)
        .arg(write.reserved_entries)
        .take()
}

pub(crate) fn read(read: &ReadEntries<'_>) -> Cmd {
    eval(scripts::HISTORY_READ, &[read.history_key]).arg(read.newest).arg(read.scheduled).take()
}

/// Returns the command for the page of names that follows the name `after`.
pub(crate) fn names(index_key: &str, limit: usize, after: Option<&[u8]>) -> Cmd {
    eval(scripts::HISTORY_NAMES, &[index_key]).arg(limit).arg(NAMES_PER_PAGE).arg(after).take()
}

pub(crate) fn forget(job: &JobKeys<'_>) -> Cmd {
    eval(scripts::HISTORY_FORGET, &[&job.history_key, &job.index_key]).arg(job.name).take()
}

/// Returns a call to `script` that still lacks its arguments.
fn eval(script: &str, keys: &[&str]) -> Cmd {
    words(&["EVAL", script]).arg(keys.len()).arg(keys).take()
}

/// Parses the reply to [`read()`].
pub(crate) fn entries_in(reply: Value) -> Vec<StoredEntry> {
    let strings = flatten(reply);
    let Some((now, members)) = strings.split_first() else { return Vec::new() };
    let number = |text: &str| text.parse::<f64>().unwrap_or_default();
    let mut entries = Vec::new();
    for [member, score] in members.as_chunks().0 {
        let success = member.strip_prefix(SUCCESS_MARK);
        entries.push(StoredEntry {
            text: success.unwrap_or(member).to_owned(),
            is_latest_success: success.is_some(),
            // The copy of the latest success has the negated score.
            age_ms: number(now) - number(score).abs(),
        });
    }
    entries
}

/// Returns the last name in a reply to [`names`], if another page may follow.
pub(crate) fn last_name_of_full_page(reply: &Value) -> Option<Vec<u8>> {
    let names = reply.as_sequence().filter(|names| names.len() >= NAMES_PER_PAGE)?;
    match names.last()? {
        Value::BulkString(name) => Some(name.clone()),
        _ => None,
    }
}

/// Parses the reply to [`forget`].
pub(crate) fn was_known(reply: Value) -> bool {
    reply != Value::Int(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_has_its_age_on_the_node_whether_or_not_it_is_the_latest_success() {
        let pair = |member: &str, score: &str| {
            Value::Array([member, score].map(|text| Value::BulkString(text.into())).into())
        };
        let reply = Value::Array(vec![Value::Int(1_000), pair("=a", "-100"), pair("b", "1200")]);
        let entry = |text: &str, is_latest_success, age_ms| StoredEntry {
            text: text.to_owned(),
            is_latest_success,
            age_ms,
        };
        assert_eq!(entries_in(reply), [entry("a", true, 900.0), entry("b", false, -200.0)]);
    }
}
