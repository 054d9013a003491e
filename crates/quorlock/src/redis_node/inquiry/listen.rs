//! Watches the keys that a caller is waiting for, without leaking tracking entries on the server.
//!
//! The server removes a tracking entry only when its key changes, even if the client has
//! disconnected. The keys are therefore read without tracking first, and only the keys that have an
//! expiry are then tracked. Their entries disappear at the latest when the keys expire, no matter
//! how the client exits.
//!
//! A missing key blocks nobody, so it does not need to be watched. A key without an expiry belongs
//! to another program, and the waiter notices its deletion at the next periodic check.

use std::collections::BTreeSet;
use std::future::pending;
use std::time::Duration;

use redis::{Cmd, RedisResult, Value};
use uuid::Uuid;

use crate::quorum::node::{Found, HolderId, KeyWatch};
use crate::quorum::notice::QueueId;
use crate::redis_node::core::connection::Connection;
use crate::redis_node::protocol::command::{self, Form};
use crate::redis_node::protocol::values::{has_code, read, words};
use crate::redis_node::wire::tracking::{Listener, enable_tracking, track_next};
use crate::resources::Name;

/// The index of the colon that follows the holder's ID in quorlock's lock values. The bytes after it are
/// secret.
const SEPARATOR: &str = "36";

/// Reads `keys`, and returns their state with a future that resolves when a held key may have
/// changed. Returns `None` if the keys cannot be read or the server cannot report changes.
///
/// `is_tracking` is `true` if the node check has already enabled tracking on this connection.
pub(crate) async fn listen(
    connection: Connection,
    keys: Vec<Name>,
    queue: Option<QueueId>,
    is_tracking: bool,
) -> Option<KeyWatch> {
    let mut commands: Vec<Cmd> = Vec::new();
    if !is_tracking {
        commands.push(enable_tracking());
    }
    let ahead = commands.len();
    for key in &keys {
        commands.push(words(&["GETRANGE"]).arg(key).arg("0").arg(SEPARATOR).take());
        commands.push(words(&["PTTL"]).arg(key).take());
    }
    let replies = connection.pipeline.ask_all(&commands).await;
    if replies.iter().any(is_refused) {
        connection.invalidations.refuse_listeners();
        return None;
    }
    if replies[..ahead].iter().any(Result::is_err) {
        // Tracking is still off, so the next step would seem to be refused permanently.
        return None;
    }
    let found = replies[ahead..].chunks(2).map(found).collect::<Option<Vec<_>>>()?;
    let expiring = keys.into_iter().zip(&found).filter_map(|(key, found)| match found {
        Found::Held { by, left: Some(_) } => Some((key, by.clone())),
        _ => None,
    });
    let (keys, holders) = expiring.unzip();
    let writers = replies[ahead..].iter().step_by(2).filter_map(writer).collect();
    // Box this separately, so that its memory is freed while the caller waits for a change.
    let tracking = Box::pin(start_tracking(connection, keys, holders, queue, writers));
    let changed = async {
        if let Some(listener) = tracking.await {
            listener.changed().await;
        }
    };
    Some(KeyWatch { found, changed: Box::pin(changed) })
}

/// Tracks `keys`, and notifies their readers and `writers` of the `queue`. Returns `None` if the keys
/// must be read again, for example because one is not held by its entry in `holders`.
async fn start_tracking(
    connection: Connection,
    keys: Vec<Name>,
    holders: Vec<HolderId>,
    queue: Option<QueueId>,
    writers: BTreeSet<Uuid>,
) -> Option<Listener> {
    if keys.is_empty() {
        return pending().await;
    }
    let track = async |form| {
        let commands =
            [track_next(), command::watch(form, &keys, HolderId::LAST_BYTE, queue, &writers)];
        connection.pipeline.ask_all(&commands).await
    };
    let listener = connection.invalidations.listen(keys.clone());
    let mut replies = track(Form::SetOrEvalsha).await;
    if replies.iter().any(|reply| has_code(reply, &["NOSCRIPT"])) {
        replies = track(Form::Eval).await;
    }
    if replies.iter().any(is_refused) {
        connection.invalidations.refuse_listeners();
        return None;
    }
    match replies.last() {
        Some(Ok(Value::Array(values))) if !are_held_by(values, &holders) => None,
        Some(Err(error)) if error.is_io_error() => None,
        // Wait after other errors too. Otherwise, the caller would retry in a tight loop.
        _ => Some(listener),
    }
}

/// Returns the client whose lock value starts as in the reply to `GETRANGE`. Another library's value
/// may be a UUID too, but it is secret, so it must not become the name of a channel.
fn writer(reply: &RedisResult<Value>) -> Option<Uuid> {
    let Ok(Value::BulkString(start)) = reply else { return None };
    Uuid::try_parse_ascii(start.strip_suffix(b":")?).ok()
}

fn are_held_by(values: &[Value], holders: &[HolderId]) -> bool {
    values.iter().zip(holders).all(|(value, holder)| {
        matches!(value, Value::BulkString(value) if HolderId::from_value(value) == *holder)
    })
}

/// Returns whether the server will reject the command for as long as the connection lasts, because
/// the command is unknown or the user lacks the ACL permission.
fn is_refused(reply: &RedisResult<Value>) -> bool {
    has_code(reply, &["NOPERM", "ERR"])
}

/// Parses the replies to `GETRANGE` and `PTTL` for one key.
fn found(replies: &[RedisResult<Value>]) -> Option<Found> {
    // A key that is not a string is not a lock. The next acquire reports it.
    let [Ok(Value::BulkString(value)), ttl] = replies else { return None };
    let left = match read::<i64>(ttl)? {
        // The key does not exist.
        -2 => return Some(Found::Free),
        // A key without an expiry has a negative TTL.
        millis => u64::try_from(millis).ok().map(|millis| Duration::from_millis(millis + 1)),
    };
    Some(Found::Held { by: HolderId::from_value(value), left })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> Value {
        Value::BulkString(text.into())
    }

    #[test]
    fn a_key_is_free_or_held_for_a_time_or_forever() {
        let read = |by: &str, left: i64| found(&[Ok(value(by)), Ok(Value::Int(left))]);
        assert_eq!(read("", -2), Some(Found::Free));
        let by = HolderId::from_value(b"a");
        let held = |left| Some(Found::Held { by: by.clone(), left });
        assert_eq!(read("a", 5), held(Some(Duration::from_millis(6))));
        assert_eq!(read("a", -1), held(None));
    }

    #[test]
    fn nothing_is_found_if_the_server_refuses_a_command() {
        let refused = || Err(std::io::Error::other("refused").into());
        assert!(found(&[refused(), Ok(Value::Int(5))]).is_none());
        assert!(found(&[Ok(value("a")), refused()]).is_none());
    }

    #[test]
    fn a_release_or_a_new_holder_before_tracking_starts_counts_as_a_change() {
        let holders = [HolderId::from_value(b"a"), HolderId::from_value(b"b")];
        assert!(are_held_by(&[value("a"), value("b")], &holders));
        assert!(!are_held_by(&[value("a"), value("")], &holders));
        assert!(!are_held_by(&[value("c"), value("b")], &holders));
    }
}
