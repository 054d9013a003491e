//! Builds the command that finds the holders of locks, and parses its reply.
//!
//! Only the part of a lock key's value that identifies the holder is read. The rest is secret, and
//! a key that is not a lock may hold megabytes.

use std::time::Duration;

use redis::{Cmd, Value};
use uuid::Uuid;

use crate::holders::{Holder, Listing};
use crate::quorum::lock_value::{Label, date_of};
use crate::redis_node::protocol::command::{Form, begin_script_call};
use crate::redis_node::protocol::scripts;
use crate::resources::Name;

/// Builds a call to `holders.lua`.
pub(crate) fn command(keys: &[Name], listing: Listing, form: Form) -> Cmd {
    let mut eval = Cmd::new();
    begin_script_call(&mut eval, &scripts::HOLDERS_WITH_HASH, form);
    eval.arg(keys.len()).arg(keys);
    match listing {
        Listing::Complete => eval.arg(-1),
        Listing::UpTo(count) => eval.arg(count),
    };
    eval
}

/// Parses the reply of `holders.lua`. Returns `None` if the reply is malformed.
pub(crate) fn holders_in(keys: Vec<Name>, reply: &Value) -> Option<Vec<Holder>> {
    let Value::Array(found) = reply else { return None };
    if found.len() != keys.len() {
        return None;
    }
    let mut holders = Vec::new();
    for (key, found) in keys.iter().zip(found) {
        let Value::Array(found) = found else { return None };
        let (found, is_reader) = match &found[..] {
            [readers @ .., Value::BulkString(last)] if last == b"readers" => (readers, true),
            holder => (holder, false),
        };
        if found.len() % 3 != 0 || (found.is_empty() && !is_reader) {
            return None;
        }
        for holder in found.as_chunks().0 {
            let [Value::Int(left), Value::BulkString(holder), Value::BulkString(since)] = holder
            else {
                return None;
            };
            if *left == -2 {
                continue;
            }
            let (client, label) = std::str::from_utf8(holder).ok().and_then(client).unzip();
            let left = u64::try_from(*left).ok().map(Duration::from_millis);
            let resource = key.as_str().to_owned();
            let label = label.flatten();
            holders.push(Holder {
                resource,
                client,
                label,
                is_this_handle: false,
                is_reader,
                left,
                since: std::str::from_utf8(since).ok().and_then(date_of),
                nodes: 1,
            });
        }
    }
    Some(holders)
}

/// Parses a holder into its client ID and client label. Returns `None` if a quorlock client cannot
/// have written the value.
fn client(holder: &str) -> Option<(String, Option<String>)> {
    let (id, label) = holder.split_once(':').unwrap_or((holder, ""));
    let id = Uuid::try_parse(id).ok()?.to_string();
    let label = Label::parse(label).ok()?;
    Some((id, label.map(|label| label.as_str().to_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(left: i64, holder: &str) -> Value {
        let text = |text: &str| Value::BulkString(text.into());
        Value::Array(vec![Value::Int(left), text(holder), text("")])
    }

    fn read_one(reply: Value) -> Option<Vec<Holder>> {
        holders_in(vec!["a".to_owned().into()], &Value::Array(vec![reply]))
    }

    #[test]
    fn a_holder_is_a_client_with_or_without_a_label_or_another_program() {
        let id = Uuid::from_u128(7).to_string();
        let named = |holder: &str| {
            let holder = read_one(reported(1_500, holder)).unwrap().remove(0);
            assert_eq!(holder.left, Some(Duration::from_millis(1_500)));
            (holder.client, holder.label)
        };
        assert_eq!(named(&id), (Some(id.clone()), None));
        assert_eq!(named(&format!("{id}:a:b")), (Some(id.clone()), Some("a:b".to_owned())));
        for other in ["", "somebody", &format!("{id}:a\nb"), &format!("{id}:{}", "x".repeat(65))] {
            assert_eq!(named(other), (None, None), "{other}");
        }
    }

    #[test]
    fn missing_and_persistent_keys_are_parsed_and_malformed_replies_are_rejected() {
        assert_eq!(read_one(reported(-2, "")), Some(Vec::new()));
        assert_eq!(read_one(reported(-1, "")).unwrap()[0].left, None);
        assert_eq!(holders_in(vec![], &Value::Array(vec![reported(1, "")])), None, "too many");
        for reply in [Value::Nil, Value::Int(1), Value::Array(vec![Value::Int(1)])] {
            assert_eq!(read_one(reply.clone()), None);
            assert_eq!(holders_in(vec!["a".to_owned().into()], &reply), None);
        }
    }
}
