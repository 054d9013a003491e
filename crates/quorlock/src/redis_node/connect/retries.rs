//! Repeats the steps of an open connection's setup that the server has refused temporarily.
//!
//! Such a refusal of any other step fails the connection attempt. That would not do for these two:
//! a server that refuses the subscription may still renew and release locks, and the connection's
//! name changes after the handshake.

use std::future::pending;

use crate::error::NodeErrorKind;
use crate::redis_node::connect::handshake::Dialer;
use crate::redis_node::core::connection::Connection;
use crate::redis_node::core::eligibility::RECHECK;
use crate::redis_node::wire::notices::{Subscribed, subscribe};

/// Runs for as long as `connection` is in use. Resolves if it has to be replaced.
pub(super) async fn repeat_refused_steps(
    dialer: &Dialer,
    connection: &Connection,
) -> NodeErrorKind {
    tokio::select! {
        biased;
        why = repeat_subscription(dialer, connection) => why,
        never = repeat_renames(dialer, connection) => never,
    }
}

async fn repeat_subscription(dialer: &Dialer, connection: &Connection) -> NodeErrorKind {
    while connection.pending_steps.awaits_subscription() {
        dialer.node.sleep(RECHECK).await;
        match subscribe(&connection.pipeline, dialer.subscription.get(), connection.protocol).await
        {
            Ok(Subscribed::Yes) => connection.pending_steps.set_awaits_subscription(false),
            Ok(Subscribed::NotYet) => {}
            // A new handshake finds out what the server supports.
            Ok(Subscribed::Never) | Err(_) => return NodeErrorKind::Disconnected,
        }
    }
    pending().await
}

/// Other clients rely on the name to tell whether this one may hold locks (`core/peers.rs`).
async fn repeat_renames(dialer: &Dialer, connection: &Connection) -> ! {
    loop {
        connection.pending_steps.rename_refused().await;
        dialer.node.sleep(RECHECK).await;
        connection.pending_steps.repeat_rename(&connection.pipeline);
    }
}
