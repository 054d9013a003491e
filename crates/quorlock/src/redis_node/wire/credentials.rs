//! Provides the username and password for each new connection to a node.

use std::error::Error as StdError;
use std::sync::Arc;

use futures::channel::oneshot;
use futures::future::BoxFuture;
use redis::RedisConnectionInfo;

use crate::error::{Failure, NodeErrorKind};
use crate::runtime::clock::Spawner;

/// A callback that returns the username and password for a node; see
/// [`Builder::credentials`](crate::Builder::credentials).
pub(crate) type AskCredentials = Arc<
    dyn Fn(&str) -> BoxFuture<'static, Result<(String, String), Box<dyn StdError + Send + Sync>>>
        + Send
        + Sync,
>;

/// The sources of one node's login settings.
#[derive(Clone)]
pub(crate) struct Credentials {
    /// The node's name, which is passed to the callback.
    pub(crate) node: Arc<str>,
    pub(crate) from_url: RedisConnectionInfo,
    pub(crate) callback: Option<AskCredentials>,
    pub(crate) spawner: Arc<dyn Spawner>,
}

impl Credentials {
    /// Returns the login settings from the node's URL. If the application has set a callback, its
    /// username and password take precedence.
    pub(crate) async fn get(&self) -> Result<RedisConnectionInfo, Failure> {
        let login = self.from_url.clone();
        let Some(callback) = &self.callback else { return Ok(login) };
        let (user, password) = self.call(Arc::clone(callback)).await?;
        let login = match user.as_str() {
            "" if login.username().is_none() => login,
            "" => login.set_username("default"),
            user => login.set_username(user),
        };
        Ok(login.set_password(password))
    }

    /// Runs the callback in a separate task, because it may be slow or panic, and the current task
    /// serves all nodes.
    pub(crate) async fn call(&self, callback: AskCredentials) -> Result<(String, String), Failure> {
        let (mut sender, reply) = oneshot::channel();
        let node = Arc::clone(&self.node);
        self.spawner.spawn(Box::pin(async move {
            let reply = tokio::select! {
                biased;
                reply = callback(&node) => reply,
                // The connection attempt has timed out or been abandoned.
                () = sender.cancellation() => return,
            };
            drop(sender.send(reply));
        }));
        let reply = reply.await.unwrap_or_else(|_| Err("the credentials callback panicked".into()));
        reply.map_err(|error| Failure::with_source(NodeErrorKind::Down, error))
    }
}
