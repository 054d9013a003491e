//! Implements `PUBLISH`, and `SUBSCRIBE` for one channel at a time in RESP3.

use crate::embedded::keyspace::KeyEvent;
use crate::embedded::reply::{Args, Outcome, Protocol, Reply};
use crate::embedded::server::{Server, View};
use crate::embedded::session::Session;

pub(crate) fn subscribe(_: &mut Server, session: &mut Session, args: &Args) -> Outcome {
    let ([_, channel], Protocol::Resp3) = (args, session.protocol) else {
        return Err("ERR this node supports SUBSCRIBE only in RESP3, with one channel".to_owned());
    };
    session.channels.insert(channel.clone());
    let count = Reply::count(session.channels.len());
    Ok(Reply::Array(vec![Reply::bulk("subscribe"), Reply::Bulk(channel.clone()), count]))
}

pub(crate) fn publish(view: &mut View<'_>, args: &Args) -> Outcome {
    let (channel, message) = (args[1].clone(), args[2].clone());
    let subscribers = view.clients.values().filter(|client| client.is_subscribed(&channel)).count();
    view.key_events.push(KeyEvent::Published { channel, message });
    Ok(Reply::count(subscribers))
}
