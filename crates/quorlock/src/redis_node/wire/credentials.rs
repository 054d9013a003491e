//! Provides the username and password for each new connection to a node.

use std::error::Error as StdError;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{BoxFuture, Shared, select_all};
use redis::RedisConnectionInfo;

use crate::error::{Failure, NodeErrorKind};
use crate::quorum::node::LONGEST_CONNECT;
use crate::runtime::clock::{Clock, sleep};
use crate::runtime::spawner::Spawner;
use crate::runtime::{lock, stand_in};

/// How long a call of the callback may take before another is made, in case the first one is stuck.
const SHARED_FOR: Duration = Duration::from_secs(5);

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
    pub(crate) node: Arc<str>,
    pub(crate) from_url: RedisConnectionInfo,
    pub(crate) callback: Option<Arc<SharedCallback>>,
}

impl Credentials {
    /// Returns the login settings from the node's URL. If the application has set a callback, its
    /// username and password take precedence.
    pub(crate) async fn get(&self) -> Result<RedisConnectionInfo, Failure> {
        let login = self.from_url.clone();
        let Some(callback) = &self.callback else { return Ok(login) };
        let (user, password) = callback.call(&self.node).await?;
        let login = match user.as_str() {
            "" if login.username().is_none() => login,
            "" => login.set_username("default"),
            user => login.set_username(user),
        };
        Ok(login.set_password(password))
    }

    /// Makes a second call of the callback without waiting for [`SHARED_FOR`], if there is only one.
    pub(crate) fn hurry(&self) {
        let Some(callback) = &self.callback else { return };
        let mut calls = lock(&callback.calls);
        if calls.len() == 1 {
            calls.push((callback.clock.now(), callback.start(Arc::clone(&self.node))));
        }
    }
}

/// A call of the callback, which yields the username and password.
type Call = Shared<oneshot::Receiver<Result<(String, String), Failure>>>;

/// Lets the concurrent connection attempts of one node share a call of the callback.
///
/// The call outlives the attempt that started it. A provider that is slow only until it has cached
/// a token would otherwise never get that far.
pub(crate) struct SharedCallback {
    callback: AskCredentials,
    clock: Arc<dyn Clock>,
    spawner: Arc<dyn Spawner>,
    /// The calls in progress and when they started, oldest first.
    calls: Mutex<Vec<(Instant, Call)>>,
    /// The result of the latest successful call.
    last: Mutex<Option<(String, String)>>,
}

impl SharedCallback {
    pub(crate) fn new(
        callback: AskCredentials,
        clock: &Arc<dyn Clock>,
        spawner: &Arc<dyn Spawner>,
    ) -> Self {
        let clock = Arc::clone(clock);
        let spawner = Arc::clone(spawner);
        Self { callback, clock, spawner, calls: Mutex::default(), last: Mutex::default() }
    }

    /// Returns the first result of any call in progress. A stand-in gets the previous result,
    /// because the callback cannot run until the runtime is free.
    pub(crate) async fn call(&self, node: &Arc<str>) -> Result<(String, String), Failure> {
        if let Some(last) = lock(&self.last).clone().filter(|_| stand_in::is_polling()) {
            return Ok(last);
        }
        let (result, ..) = select_all(self.join_or_start(node)).await;
        let panicked =
            |_| Failure::with_source(NodeErrorKind::Down, "the credentials callback panicked");
        result.map_err(panicked)?.inspect(|login| *lock(&self.last) = Some(login.clone()))
    }

    /// Returns the calls in progress, after starting one unless there is a recent one.
    fn join_or_start(&self, node: &Arc<str>) -> Vec<Call> {
        let now = self.clock.now();
        let mut calls = lock(&self.calls);
        // The credentials from a finished call may have expired since.
        calls.retain(|(_, call)| call.clone().now_or_never().is_none());
        let age = calls.last().map(|(started, _)| now.saturating_duration_since(*started));
        if age.is_none_or(|age| age >= SHARED_FOR) {
            calls.push((now, self.start(Arc::clone(node))));
        }
        calls.iter().map(|(_, call)| call.clone()).collect()
    }

    /// Runs the callback in a separate task, because it may be slow or panic, and the current task
    /// serves all nodes.
    fn start(&self, node: Arc<str>) -> Call {
        let (mut sender, reply) = oneshot::channel();
        let callback = Arc::clone(&self.callback);
        let clock = Arc::clone(&self.clock);
        self.spawner.spawn(Box::pin(async move {
            let reply = tokio::select! {
                biased;
                reply = callback(&node) => {
                    reply.map_err(|error| Failure::with_source(NodeErrorKind::Down, error))
                }
                () = sleep(&*clock, LONGEST_CONNECT) => Err(timed_out()),
                // The handle has been dropped.
                () = sender.cancellation() => return,
            };
            drop(sender.send(reply));
        }));
        reply.shared()
    }
}

fn timed_out() -> Failure {
    let why = format!("the `credentials` callback did not return within {LONGEST_CONNECT:?}");
    Failure::with_source(NodeErrorKind::Down, why)
}
