//! Sends inquiries, which are commands outside the lock protocol: finding a lock's holder, listing
//! the connected clients, and running raw commands for tools.
//!
//! Only the part of a lock key's value that identifies the holder is read. The rest is secret, and
//! a key that is not a lock may hold megabytes.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use redis::{Cmd, Value};
use uuid::Uuid;

use crate::error::{Failure, NodeErrorKind};
use crate::holders::{Holder, Listing};
use crate::quorum::lock_value::Label;
use crate::quorum::message::Verb;
use crate::redis_node::eligibility::Eligibility;
use crate::redis_node::login::{read, words};
use crate::redis_node::peers::Peer;
use crate::redis_node::pipeline::NodePipeline;
use crate::redis_node::protocol::reply::{failure, unexpected};
use crate::redis_node::protocol::scripts;
use crate::redis_node::{Link, NodeCore};
use crate::resources::Name;
use crate::runtime::lock;

/// Queues `command` when first polled, and waits for the reply. Fails without sending anything if
/// the node is down, too many inquiries are in flight, or `refusal` returns a failure for the node's
/// eligibility.
pub(crate) async fn ask(
    node: &NodeCore,
    command: Cmd,
    refusal: impl FnOnce(&Eligibility) -> Option<Failure>,
) -> Result<Value, Failure> {
    let pipeline = match &lock(&node.state).link {
        Link::Up(session) => match refusal(&session.check.eligibility) {
            Some(failure) => return Err(failure),
            None => Arc::clone(&session.connection.pipeline),
        },
        Link::Down(failure) => return Err(failure.clone()),
        Link::Idle | Link::Connecting => return Err(NodeErrorKind::Down.into()),
    };
    let Ok(permit) = Arc::clone(&node.inquiry_permits).try_acquire_owned() else {
        return Err(NodeErrorKind::Overloaded.into());
    };
    // Queue the command now, so that it precedes every request that the caller makes afterward.
    let mut sent = Box::pin(async move { pipeline.ask(command).await });
    if let Some(reply) = (&mut sent).now_or_never() {
        return reply.map_err(failure);
    }
    // Use a separate task, so that the permit is held until the reply arrives even if the caller
    // stops waiting. Otherwise, commands could pile up on a frozen node.
    let (sender, reply) = oneshot::channel();
    node.spawner.spawn(Box::pin(async move {
        drop(sender.send(sent.await));
        drop(permit);
    }));
    let reply = reply.await.map_err(|_| Failure::from(NodeErrorKind::Down))?;
    reply.map_err(failure)
}

/// Sends `command` to a connected node, whatever its eligibility, and returns the reply flattened
/// into strings. A scalar yields one string, each map entry yields its key and value, and nil
/// yields nothing.
pub(crate) async fn raw_command(
    node: &NodeCore,
    command: Vec<String>,
) -> Result<Vec<String>, Failure> {
    let command: Vec<_> = command.iter().map(String::as_str).collect();
    let reply = ask(node, words(&command), |_| None).await?;
    let mut strings = Vec::new();
    flatten(reply, &mut strings);
    Ok(strings)
}

fn flatten(reply: Value, strings: &mut Vec<String>) {
    match reply {
        Value::Nil => {}
        Value::Okay => strings.push("OK".to_owned()),
        Value::Int(number) => strings.push(number.to_string()),
        Value::BulkString(bytes) => strings.push(String::from_utf8_lossy(&bytes).into_owned()),
        Value::SimpleString(text) | Value::VerbatimString { text, .. } => strings.push(text),
        Value::Array(parts) | Value::Set(parts) => {
            parts.into_iter().for_each(|part| flatten(part, strings));
        }
        Value::Map(pairs) => pairs.into_iter().for_each(|(name, value)| {
            flatten(name, strings);
            flatten(value, strings);
        }),
        // Read-only commands do not return any other type.
        other => strings.push(format!("{other:?}")),
    }
}

/// Returns the holders of the keys in `keys` that exist on the node.
pub(crate) async fn holders(
    node: &NodeCore,
    keys: Vec<Name>,
    listing: Listing,
) -> Result<Vec<Holder>, Failure> {
    let clock = &node.clock;
    let mut eval = Cmd::new();
    eval.arg("EVAL").arg(scripts::HOLDERS).arg(keys.len()).arg(&keys);
    match listing {
        Listing::Complete => eval.arg(-1),
        Listing::UpTo(count) => eval.arg(count),
    };
    // Use the same rule as for renewals, which skips only a server that would be counted twice.
    let refusal = |node: &Eligibility| node.refusal(Verb::Extend, || clock.now());
    let reply = ask(node, eval, refusal).await?;
    holders_in(keys, &reply).ok_or_else(|| unexpected(&reply))
}

/// Parses the reply of `holders.lua`. Returns `None` if the reply is malformed.
fn holders_in(keys: Vec<Name>, reply: &Value) -> Option<Vec<Holder>> {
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
        if found.len() % 2 == 1 || (found.is_empty() && !is_reader) {
            return None;
        }
        for holder in found.chunks_exact(2) {
            let [Value::Int(left), Value::BulkString(holder)] = holder else { return None };
            if *left == -2 {
                continue;
            }
            let (client, label) = std::str::from_utf8(holder).ok().and_then(client).unzip();
            let left = u64::try_from(*left).ok().map(Duration::from_millis);
            let (resource, label) = (key.as_str().to_owned(), label.flatten());
            holders.push(Holder {
                resource,
                client,
                label,
                is_this_handle: false,
                is_reader,
                left,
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

/// Whether other relevant clients are connected to a node, judging by their connection names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OtherClients {
    None,
    Connected,
    /// The server does not reveal which clients are connected.
    Unknown,
}

impl OtherClients {
    /// Returns advice on how to make the node accept a different `max_ttl`, for error messages.
    pub(crate) fn remedy(self) -> Option<&'static str> {
        match self {
            Self::None => None,
            Self::Connected => Some("stop the other clients and wait for their locks to expire"),
            Self::Unknown => Some(
                "let this client use `CLIENT LIST` without a proxy, so that it can see whether other clients are connected",
            ),
        }
    }
}

/// Returns whether another connected client may hold a lock.
pub(crate) async fn clients_that_may_hold(pipeline: &NodePipeline, own: &str) -> OtherClients {
    other_clients(pipeline, own, |peer| peer.may_hold).await
}

/// Returns whether any connected quorlock client other than `own` satisfies `counts`.
///
/// If `CLIENT LIST` is unavailable, the result is `Unknown` unless `INFO` shows that this is the
/// only connection.
pub(crate) async fn other_clients(
    pipeline: &NodePipeline,
    own: &str,
    counts: impl Fn(Peer<'_>) -> bool,
) -> OtherClients {
    let clients = pipeline.ask(words(&["CLIENT", "LIST"])).await;
    let Some(clients) = read::<String>(&clients) else {
        let info: Option<String> = read(&pipeline.ask(words(&["INFO", "clients"])).await);
        return match info.and_then(|info| number(&info, "connected_clients:")) {
            Some(1) => OtherClients::None,
            _ => OtherClients::Unknown,
        };
    };
    let names = clients.split_whitespace().filter_map(|fact| fact.strip_prefix("name="));
    let mut peers = names.filter(|name| !name.starts_with(own)).filter_map(Peer::parse);
    if peers.any(counts) { OtherClients::Connected } else { OtherClients::None }
}

/// Returns the value of a numeric field in the output of `INFO`. `name` includes the colon.
pub(crate) fn number(info: &str, name: &str) -> Option<u64> {
    info.lines().find_map(|line| line.strip_prefix(name))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn resp2_and_resp3_replies_flatten_to_the_same_strings() {
        let text = |text: &str| Value::BulkString(text.into());
        let pairs = [(text("save"), text("")), (text("timeout"), Value::Int(0))];
        let older = pairs.iter().flat_map(|(name, value)| [name.clone(), value.clone()]).collect();
        for reply in [Value::Array(older), Value::Map(pairs.to_vec())] {
            let mut strings = Vec::new();
            flatten(reply, &mut strings);
            assert_eq!(strings, ["save", "", "timeout", "0"]);
        }
    }

    fn reported(left: i64, holder: &str) -> Value {
        Value::Array(vec![Value::Int(left), Value::BulkString(holder.into())])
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
