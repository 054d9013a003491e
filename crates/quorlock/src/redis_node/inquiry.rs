//! Inquiries to a node: who holds a lock, which clients are connected, and what
//! a tool wants to know.
//!
//! Of the key of a lock they read only as much as names the holder: the rest is secret, and a
//! non-lock key may hold megabytes.

use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use redis::{Cmd, Value};
use uuid::Uuid;

use crate::error::{Failure, NodeErrorKind};
use crate::holders::Holder;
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

/// Sends a command, unless `refusal` has something against the node.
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
    let Ok(permit) = Arc::clone(&node.reports).try_acquire_owned() else {
        return Err(NodeErrorKind::Overloaded.into());
    };
    // In a task of its own, since a caller may stop waiting, and the command of a frozen node
    // counts until it is answered.
    let (answered, answer) = oneshot::channel();
    node.spawner.spawn(Box::pin(async move {
        drop(answered.send(pipeline.ask(command).await));
        drop(permit);
    }));
    let answer = answer.await.map_err(|_| Failure::from(NodeErrorKind::Down))?;
    answer.map_err(failure)
}

/// Sends a command to any node that is connected. Returns the texts of the answer in their order:
/// one for a text, two for each pair of a map, none for "nothing".
pub(crate) async fn raw_command(
    node: &NodeCore,
    command: Vec<String>,
) -> Result<Vec<String>, Failure> {
    let command: Vec<_> = command.iter().map(String::as_str).collect();
    let answer = ask(node, words(&command), |_| None).await?;
    let mut texts = Vec::new();
    flatten(answer, &mut texts);
    Ok(texts)
}

fn flatten(answer: Value, texts: &mut Vec<String>) {
    match answer {
        Value::Nil => {}
        Value::Okay => texts.push("OK".to_owned()),
        Value::Int(number) => texts.push(number.to_string()),
        Value::BulkString(bytes) => texts.push(String::from_utf8_lossy(&bytes).into_owned()),
        Value::SimpleString(text) | Value::VerbatimString { text, .. } => texts.push(text),
        Value::Array(parts) | Value::Set(parts) => {
            parts.into_iter().for_each(|part| flatten(part, texts));
        }
        Value::Map(pairs) => pairs.into_iter().for_each(|(name, value)| {
            flatten(name, texts);
            flatten(value, texts);
        }),
        // No command that reads answers with anything else.
        other => texts.push(format!("{other:?}")),
    }
}

/// The holder of each of `keys` that the node has.
pub(crate) async fn holders(node: &NodeCore, keys: Vec<Name>) -> Result<Vec<Holder>, Failure> {
    let clock = &node.clock;
    let mut eval = Cmd::new();
    eval.arg("EVAL").arg(scripts::HOLDERS).arg(keys.len()).arg(&keys);
    // As for a lock that is held: only a server that would count twice is not asked.
    let refusal = |node: &Eligibility| node.refusal(Verb::Extend, || clock.now());
    let answer = ask(node, eval, refusal).await?;
    holders_in(keys, &answer).ok_or_else(|| unexpected(&answer))
}

/// Reads the answer of `holders.lua`; `None` if it is of another shape.
fn holders_in(keys: Vec<Name>, answer: &Value) -> Option<Vec<Holder>> {
    let Value::Array(found) = answer else { return None };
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

/// The id of the client and its label. `None` for what no client of this library can have written.
fn client(holder: &str) -> Option<(String, Option<String>)> {
    let (id, label) = holder.split_once(':').unwrap_or((holder, ""));
    let id = Uuid::try_parse(id).ok()?.to_string();
    let label = Label::parse(label).ok()?;
    Some((id, label.map(|label| label.as_str().to_owned())))
}

/// What the names of connections tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Others {
    None,
    Connected,
    /// The server does not say who is connected.
    Unknown,
}

impl Others {
    /// What to do so that the node takes another `max_ttl`.
    pub(crate) fn remedy(self) -> Option<&'static str> {
        match self {
            Self::None => None,
            Self::Connected => Some("end the other clients, whose locks then have to be over"),
            Self::Unknown => Some(
                "let this client use `CLIENT LIST` without a proxy, so that it can see whether other clients are connected",
            ),
        }
    }
}

/// Whether another client is connected that may hold a lock.
pub(crate) async fn clients_that_may_hold(pipeline: &NodePipeline, own: &str) -> Others {
    others(pipeline, own, |peer| peer.may_hold).await
}

/// Whether a client other than `own` is connected for which `counts` returns true.
pub(crate) async fn others(
    pipeline: &NodePipeline,
    own: &str,
    counts: impl Fn(Peer<'_>) -> bool,
) -> Others {
    let clients = pipeline.ask(words(&["CLIENT", "LIST"])).await;
    let Some(clients) = read::<String>(&clients) else {
        let info: Option<String> = read(&pipeline.ask(words(&["INFO", "clients"])).await);
        return match info.and_then(|info| number(&info, "connected_clients:")) {
            Some(1) => Others::None,
            _ => Others::Unknown,
        };
    };
    let names = clients.split_whitespace().filter_map(|fact| fact.strip_prefix("name="));
    let mut peers = names.filter(|name| !name.starts_with(own)).filter_map(Peer::parse);
    if peers.any(counts) { Others::Connected } else { Others::None }
}

/// A number in an answer to `INFO`.
pub(crate) fn number(info: &str, name: &str) -> Option<u64> {
    info.lines().find_map(|line| line.strip_prefix(name))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn the_older_and_the_newer_protocol_give_the_same_texts() {
        let text = |text: &str| Value::BulkString(text.into());
        let pairs = [(text("save"), text("")), (text("timeout"), Value::Int(0))];
        let older = pairs.iter().flat_map(|(name, value)| [name.clone(), value.clone()]).collect();
        for answer in [Value::Array(older), Value::Map(pairs.to_vec())] {
            let mut texts = Vec::new();
            flatten(answer, &mut texts);
            assert_eq!(texts, ["save", "", "timeout", "0"]);
        }
    }

    fn reported(left: i64, holder: &str) -> Value {
        Value::Array(vec![Value::Int(left), Value::BulkString(holder.into())])
    }

    fn read_one(answer: Value) -> Option<Vec<Holder>> {
        holders_in(vec!["a".to_owned().into()], &Value::Array(vec![answer]))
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
    fn a_key_may_be_missing_or_last_forever_and_anything_else_is_no_answer() {
        assert_eq!(read_one(reported(-2, "")), Some(Vec::new()));
        assert_eq!(read_one(reported(-1, "")).unwrap()[0].left, None);
        assert_eq!(holders_in(vec![], &Value::Array(vec![reported(1, "")])), None, "too many");
        for answer in [Value::Nil, Value::Int(1), Value::Array(vec![Value::Int(1)])] {
            assert_eq!(read_one(answer.clone()), None);
            assert_eq!(holders_in(vec!["a".to_owned().into()], &answer), None);
        }
    }
}
