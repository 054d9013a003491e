//! Keeps track of the steps of a connection's setup that the server has yet to accept.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use futures::FutureExt;
use futures::future::BoxFuture;
use redis::{RedisResult, Value};
use tokio::sync::Notify;

use crate::redis_node::protocol::reply::is_temporary;
use crate::redis_node::protocol::values::words;
use crate::redis_node::wire::in_flight::NodePipeline;
use crate::runtime::lock;

/// The steps that `connect/retries.rs` may have to repeat on one connection.
#[derive(Default)]
pub(crate) struct PendingSteps {
    awaits_subscription: AtomicBool,
    rename: Mutex<Rename>,
    renamed: Notify,
}

/// The latest change of the connection's name.
#[derive(Default)]
struct Rename {
    name: String,
    reply: Option<BoxFuture<'static, RedisResult<Value>>>,
}

impl PendingSteps {
    pub(crate) fn awaits_subscription(&self) -> bool {
        self.awaits_subscription.load(Ordering::Relaxed)
    }

    pub(crate) fn set_awaits_subscription(&self, awaits: bool) {
        self.awaits_subscription.store(awaits, Ordering::Relaxed);
    }

    /// Queues the command that sets the connection's name, ahead of any later request.
    pub(crate) fn rename(&self, pipeline: &Arc<NodePipeline>, name: &str) {
        let mut rename = lock(&self.rename);
        name.clone_into(&mut rename.name);
        self.send(pipeline, &mut rename);
    }

    pub(crate) fn repeat_rename(&self, pipeline: &Arc<NodePipeline>) {
        self.send(pipeline, &mut lock(&self.rename));
    }

    /// Resolves when the server has temporarily refused a new name.
    pub(crate) async fn rename_refused(&self) {
        loop {
            self.renamed.notified().await;
            let Some(reply) = lock(&self.rename).reply.take() else { continue };
            if reply.await.is_err_and(|error| is_temporary(&error)) {
                return;
            }
        }
    }

    fn send(&self, pipeline: &Arc<NodePipeline>, rename: &mut Rename) {
        let pipeline = Arc::clone(pipeline);
        let command = words(&["CLIENT", "SETNAME", &rename.name]);
        let mut reply = async move { pipeline.ask(command).await }.boxed();
        // The first poll queues the command.
        if let Some(result) = (&mut reply).now_or_never() {
            reply = std::future::ready(result).boxed();
        }
        rename.reply = Some(reply);
        self.renamed.notify_one();
    }
}
