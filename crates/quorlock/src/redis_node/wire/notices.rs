//! Subscribes a connection to its handle's notices about wait queues, and delivers them.

use redis::{ProtocolVersion, PushInfo, PushKind, Value};

use crate::error::{Failure, NodeErrorKind};
use crate::quorum::notice::{Notice, Subscription};
use crate::redis_node::protocol::reply::failure;
use crate::redis_node::protocol::values::words;
use crate::redis_node::wire::in_flight::NodePipeline;

/// Subscribes to the handle's channel. Returns `false` if the server rejects that, or if the
/// connection uses RESP2, where a subscriber cannot send other commands.
///
/// # Errors
///
/// Fails if the server hangs up or does not confirm with a push message. Its notices could then be
/// mistaken for replies, so the caller must reconnect with a simpler handshake.
pub(crate) async fn subscribe(
    pipeline: &NodePipeline,
    subscription: Option<&Subscription>,
    protocol: ProtocolVersion,
) -> Result<bool, Failure> {
    let Some(subscription) = subscription.filter(|_| protocol != ProtocolVersion::RESP2) else {
        return Ok(false);
    };
    match pipeline.ask(words(&["SUBSCRIBE", &subscription.channel()])).await.map_err(failure) {
        Ok(Value::Push { .. }) => Ok(true),
        Ok(_) => {
            let reason = "the server did not confirm `SUBSCRIBE` with a push message";
            Err(Failure::with_source(NodeErrorKind::Disconnected, reason))
        }
        Err(failure) if failure.kind() == NodeErrorKind::Disconnected => Err(failure),
        Err(_) => Ok(false),
    }
}

/// Passes `push` to the handle if it is a notice.
pub(crate) fn deliver_notice(subscription: Option<&Subscription>, push: &PushInfo) {
    if push.kind == PushKind::Message
        && let (Some(subscription), [_, Value::BulkString(message)]) =
            (subscription, &push.data[..])
        && let Some(notice) = Notice::parse(message)
    {
        (subscription.on_notice)(notice);
    }
}
