//! Subscribes a connection to its handle's notices about wait queues, and delivers them.

use futures::future::join;
use redis::{ProtocolVersion, PushInfo, PushKind, RedisResult, Value};

use crate::error::{Failure, NodeErrorKind};
use crate::quorum::notice::{Notice, Subscription};
use crate::redis_node::protocol::reply::{failure, is_temporary};
use crate::redis_node::protocol::values::words;
use crate::redis_node::wire::in_flight::NodePipeline;

/// The outcome of [`subscribe`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subscribed {
    Yes,
    /// The server has refused temporarily, as Redis 8.8 does while its memory is full.
    NotYet,
    /// The user may not subscribe or publish to the channel, or the connection uses RESP2, where a
    /// subscriber cannot send other commands.
    Never,
}

/// Subscribes to the handle's channel.
///
/// # Errors
///
/// Fails if the server hangs up or does not confirm with a push message. Its notices could then be
/// mistaken for replies, so the caller must reconnect with a simpler handshake.
pub(crate) async fn subscribe(
    pipeline: &NodePipeline,
    subscription: Option<&Subscription>,
    protocol: ProtocolVersion,
) -> Result<Subscribed, Failure> {
    let Some(subscription) = subscription.filter(|_| protocol != ProtocolVersion::RESP2) else {
        return Ok(Subscribed::Never);
    };
    let channel = subscription.channel();
    // An empty message is not a notice, so this only tests the permission.
    let publish = words(&["PUBLISH", &channel, ""]);
    let subscribe = words(&["SUBSCRIBE", &channel]);
    let (published, subscribed) = join(pipeline.ask(publish), pipeline.ask(subscribe)).await;
    let is_forbidden =
        |reply: &RedisResult<Value>| reply.as_ref().is_err_and(|it| !is_temporary(it));
    let is_final = is_forbidden(&published) || is_forbidden(&subscribed);
    let if_refused = if is_final { Subscribed::Never } else { Subscribed::NotYet };
    match subscribed.map_err(failure) {
        Ok(Value::Push { .. }) if published.is_ok() => Ok(Subscribed::Yes),
        Ok(Value::Push { .. }) => Ok(if_refused),
        Ok(_) => {
            let reason = "the server did not confirm `SUBSCRIBE` with a push message";
            Err(Failure::with_source(NodeErrorKind::Disconnected, reason))
        }
        Err(failure) if failure.kind() == NodeErrorKind::Disconnected => Err(failure),
        Err(_) => Ok(if_refused),
    }
}

/// Passes the notices that arrive on one connection to its handle.
///
/// It is dropped when the connection closes, and then tells the handle that notices may be lost.
pub(crate) struct NoticeReceiver(pub(crate) Option<Subscription>);

impl NoticeReceiver {
    /// Delivers `push` if it is a notice.
    pub(crate) fn receive(&self, push: &PushInfo) {
        if push.kind == PushKind::Message
            && let [_, Value::BulkString(message)] = &push.data[..]
            && let Some(notice) = Notice::parse(message)
        {
            self.deliver(notice);
        }
    }

    fn deliver(&self, notice: Notice) {
        if let Some(subscription) = &self.0 {
            (subscription.on_notice)(notice);
        }
    }
}

impl Drop for NoticeReceiver {
    fn drop(&mut self) {
        self.deliver(Notice::Disconnected);
    }
}
