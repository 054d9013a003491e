//! Logs in on a new connection: authenticates, selects the database and negotiates the protocol.

use std::error::Error as StdError;
use std::sync::Arc;

use futures::channel::oneshot;
use futures::future::BoxFuture;
use redis::{
    Cmd, FromRedisValue, ProtocolVersion, RedisConnectionInfo, RedisError, RedisResult, Value,
};

use crate::error::{Failure, NodeErrorKind};
use crate::redis_node::NodeCore;
use crate::redis_node::group::gate::Gate;
use crate::redis_node::pipeline::NodePipeline;
use crate::redis_node::protocol::reply::{is_unknown_command, login_failure, unexpected};
use crate::redis_node::tracking::Invalidations;
use crate::redis_node::transport::DOWN_BEHIND_PROXY;

/// A callback that returns the username and password for a node; see
/// [`Builder::credentials`](crate::Builder::credentials).
pub(crate) type AskCredentials = Arc<
    dyn Fn(&str) -> BoxFuture<'static, Result<(String, String), Box<dyn StdError + Send + Sync>>>
        + Send
        + Sync,
>;

/// A connection that has logged in.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) pipeline: Arc<NodePipeline>,
    pub(crate) invalidations: Arc<Invalidations>,
    pub(crate) protocol: ProtocolVersion,
    pub(crate) handshake: Handshake,
    /// Whether the connection receives the handle's notices about wait queues.
    pub(crate) is_subscribed: bool,
    /// The term that this connection belongs to, if the node is a group.
    pub(crate) gate: Option<Arc<Gate>>,
}

impl Connection {
    /// Returns whether this connection can receive invalidation messages. With RESP2, a server
    /// accepts `CLIENT TRACKING` and stores the entries, but never sends anything.
    pub(crate) fn can_track(&self) -> bool {
        self.protocol != ProtocolVersion::RESP2
    }

    /// Returns what the server's error means on this connection. For a group, a redirection is a
    /// temporary failure instead of a sign of a wrong URL.
    pub(crate) fn reinterpret(&self, failure: Failure) -> Failure {
        match &self.gate {
            Some(gate) => gate.reinterpret(failure),
            None => failure,
        }
    }

    /// Sets the connection name, unless the server might hang up on that command.
    pub(crate) fn rename(&self, name: &str) {
        if self.handshake != Handshake::Minimal {
            self.pipeline.send(&words(&["CLIENT", "SETNAME", name]));
        }
    }
}

/// The optional commands that are sent when logging in, ordered from most to fewest.
///
/// Some servers, and more often the proxies in front of them, hang up on commands that they do not
/// know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Handshake {
    /// Sends `HELLO 3`, and the name and version of this library.
    Resp3,
    /// Sends the name and version of this library.
    Resp2,
    /// Sends only the commands that locks require, both at login and afterward.
    Minimal,
}

impl Handshake {
    /// Returns the handshakes to try, in order, until the server does not hang up.
    pub(crate) fn all(login: &RedisConnectionInfo) -> &'static [Self] {
        match login.protocol() {
            ProtocolVersion::RESP3 => &[Self::Resp3, Self::Resp2, Self::Minimal],
            _ => &[Self::Resp2, Self::Minimal],
        }
    }
}

/// Returns the login settings from the node's URL. If the application has set a credentials
/// callback, its username and password take precedence.
pub(crate) async fn credentials(node: &NodeCore) -> Result<RedisConnectionInfo, Failure> {
    let login = node.address.login.clone();
    let Some(ask) = &node.credentials else { return Ok(login) };
    // Run the callback in a separate task, because it may be slow or panic, and the current task
    // serves all nodes.
    let (mut sender, reply) = oneshot::channel();
    let (ask, name) = (Arc::clone(ask), Arc::clone(&node.name));
    node.spawner.spawn(Box::pin(async move {
        let reply = tokio::select! {
            biased;
            reply = ask(&name) => reply,
            // The connection attempt has timed out or been abandoned.
            () = sender.cancellation() => return,
        };
        drop(sender.send(reply));
    }));
    let reply = reply.await.unwrap_or_else(|_| Err("the credentials callback panicked".into()));
    let (user, password) =
        reply.map_err(|error| Failure::with_source(NodeErrorKind::Down, error))?;
    let login = match user.as_str() {
        "" if login.username().is_none() => login,
        "" => login.set_username("default"),
        user => login.set_username(user),
    };
    Ok(login.set_password(password))
}

/// Sends the required and optional login commands together, waits for all replies, and returns the
/// negotiated protocol.
///
/// `may_need_tls` adds a hint about TLS to the error. It is `false` if the node is known to work
/// without TLS, or if the connection is not plain TCP.
///
/// # Errors
///
/// Returns the server's error for the first required command that it rejected. If the server hung
/// up, returns the reason that it gave, or otherwise the I/O error. The error never contains the
/// password.
pub(crate) async fn log_in(
    pipeline: &NodePipeline,
    may_need_tls: bool,
    login: &RedisConnectionInfo,
    handshake: Handshake,
) -> Result<ProtocolVersion, Failure> {
    let (required, password) = (required(login), login.password().unwrap_or_default());
    let mut commands: Vec<_> = required.iter().cloned().chain(optional(handshake)).collect();
    if commands.is_empty() {
        // A proxy accepts connections even while its server is down, so wait for an actual reply.
        commands.push(words(&["PING"]));
    }
    let replies = pipeline.ask_all(&commands).await;
    let (mut protocol, mut first_refusal) = (ProtocolVersion::RESP2, None);
    for (index, reply) in replies.into_iter().enumerate() {
        if index == 0 && reply.as_ref().is_err_and(RedisError::is_connection_dropped) {
            return reply
                .map(|_| protocol)
                .map_err(|error| closed_without_reply(may_need_tls, error));
        }
        let failure = match reply.map_err(|error| login_failure(error, password)) {
            Ok(Value::Okay) => continue,
            Ok(Value::SimpleString(reply)) if required.is_empty() && reply == "PONG" => continue,
            // This is the reply to `HELLO 3`.
            Ok(Value::Map(_)) => {
                protocol = ProtocolVersion::RESP3;
                continue;
            }
            Ok(other) => unexpected(&other),
            // The server has no password, so it does not matter that it rejected `AUTH`.
            Err(failure) if needs_no_password(&failure) => continue,
            Err(failure) => failure,
        };
        if index < required.len() {
            return Err(failure);
        }
        if failure.kind() == NodeErrorKind::Disconnected {
            return Err(first_refusal.map_or(failure, why_it_hung_up));
        }
        // The server may reject an optional command. Keep the error anyway: a server that has too
        // many clients, or accepts none, reports that in its first reply and then hangs up.
        first_refusal = first_refusal.or(Some(failure));
    }
    Ok(protocol)
}

/// Returns the failure for a connection that was accepted and then closed without a reply.
///
/// A proxy or a container's published port does this while the server behind it is down. So does a
/// server that requires TLS, and the client cannot tell the two apart.
pub(crate) fn closed_without_reply(may_need_tls: bool, error: RedisError) -> Failure {
    let failure = Failure::with_source(NodeErrorKind::Disconnected, error);
    let tls = if may_need_tls { ", or it may require TLS (`rediss://`)" } else { "" };
    let reason = failure.reason();
    failure.with_details(format!("{reason} at the first command: {DOWN_BEHIND_PROXY}{tls}"))
}

/// Returns the failure for a server that sent the error `refusal` and then hung up.
///
/// If the error concerns only one command, the result is `Disconnected`, which makes the caller try
/// a simpler handshake.
fn why_it_hung_up(refusal: Failure) -> Failure {
    match refusal.kind() {
        NodeErrorKind::Refused => refusal,
        NodeErrorKind::Misconfigured if !is_unknown_command(&refusal) => refusal,
        _ => Failure::with_source(NodeErrorKind::Disconnected, refusal.reason()),
    }
}

/// Returns whether the server rejected `AUTH` because it has no password. The first message is from
/// Redis 6.0 and later, and the second from older versions.
fn needs_no_password(failure: &Failure) -> bool {
    let reason = failure.reason();
    ["without any password configured", "but no password is set"]
        .iter()
        .any(|end| reason.contains(end))
}

/// Returns the login commands that must succeed.
fn required(login: &RedisConnectionInfo) -> Vec<Cmd> {
    let mut commands = Vec::new();
    match (login.username(), login.password()) {
        (Some(user), Some(password)) => commands.push(words(&["AUTH", user, password])),
        (None, Some(password)) => commands.push(words(&["AUTH", password])),
        (_, None) => {}
    }
    if login.db() != 0 {
        commands.push(words(&["SELECT", &login.db().to_string()]));
    }
    commands
}

/// Returns the login commands that the server may reject. They switch to RESP3 and set the library
/// name and version shown by `CLIENT LIST`.
fn optional(handshake: Handshake) -> Vec<Cmd> {
    let shown = [("LIB-NAME", env!("CARGO_PKG_NAME")), ("LIB-VER", env!("CARGO_PKG_VERSION"))]
        .map(|(what, value)| words(&["CLIENT", "SETINFO", what, value]));
    match handshake {
        Handshake::Resp3 => [words(&["HELLO", "3"])].into_iter().chain(shown).collect(),
        Handshake::Resp2 => shown.into(),
        Handshake::Minimal => Vec::new(),
    }
}

/// Builds a command from its name and arguments.
pub(crate) fn words(words: &[&str]) -> Cmd {
    let mut command = Cmd::new();
    command.arg(words);
    command
}

/// Converts a reply to `T`. Returns `None` if the reply is an error or has another type.
pub(crate) fn read<T: FromRedisValue>(reply: &RedisResult<Value>) -> Option<T> {
    reply.as_ref().ok().and_then(|value| T::from_redis_value_ref(value).ok())
}

/// Finds the server's `run_id` in the output of `INFO`.
pub(crate) fn run_id(info: &str) -> Option<String> {
    info.lines().find_map(|line| line.strip_prefix("run_id:")).map(|id| id.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_run_id_is_found_in_info() {
        assert_eq!(run_id("# Server\r\nrun_id:0a1b\r\ntcp_port:1\r\n").as_deref(), Some("0a1b"));
        assert_eq!(run_id("# Server\r\n"), None);
    }

    fn sent(login: RedisConnectionInfo) -> Vec<String> {
        let packed = |command: &Cmd| String::from_utf8(command.get_packed_command()).unwrap();
        let words =
            |packed: &String| packed.split("\r\n").skip(2).step_by(2).collect::<Vec<_>>().join(" ");
        required(&login).iter().map(packed).map(|packed| words(&packed)).collect()
    }

    #[test]
    fn only_auth_and_select_are_required() {
        let login = RedisConnectionInfo::default;
        assert_eq!(sent(login()), [""; 0]);
        assert_eq!(sent(login().set_password("p")), ["AUTH p"]);
        assert_eq!(sent(login().set_username("u").set_password("p")), ["AUTH u p"]);
        assert_eq!(sent(login().set_password("p").set_db(3)), ["AUTH p", "SELECT 3"]);
    }
}
