//! The login of a connection: user, database and protocol, and what the server's answers to that
//! mean.

use std::error::Error as StdError;
use std::sync::Arc;

use futures::channel::oneshot;
use futures::future::BoxFuture;
use redis::{
    Cmd, FromRedisValue, ProtocolVersion, RedisConnectionInfo, RedisError, RedisResult, Value,
};

use crate::error::{Failure, NodeErrorKind};
use crate::redis_node::NodeCore;
use crate::redis_node::pipeline::NodePipeline;
use crate::redis_node::protocol::reply::{is_unknown_command, login_failure, unexpected};
use crate::redis_node::tracking::Invalidations;
use crate::redis_node::transport::DOWN_BEHIND_PROXY;

/// Returns the user and the password for a node; see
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
}

impl Connection {
    /// Whether this connection can receive invalidation messages. With RESP2, a server accepts
    /// `CLIENT TRACKING` and stores the entries, but never sends anything.
    pub(crate) fn can_track(&self) -> bool {
        self.protocol != ProtocolVersion::RESP2
    }

    /// Sets the name of the connection, unless the server might hang up at that command.
    pub(crate) fn rename(&self, name: &str) {
        if self.handshake != Handshake::Minimal {
            self.pipeline.send(&words(&["CLIENT", "SETNAME", name]));
        }
    }
}

/// How much is sent at the login. Some servers, and more of the proxies in front of them, hang up
/// at a command that they do not know. The longest comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Handshake {
    /// `HELLO 3`, and the name and version of this library.
    Resp3,
    /// The name and version of this library.
    Resp2,
    /// Nothing that a lock can do without, neither at the login nor later.
    Minimal,
}

impl Handshake {
    /// The greetings to try one after the other, until the server does not hang up.
    pub(crate) fn all(login: &RedisConnectionInfo) -> &'static [Self] {
        match login.protocol() {
            ProtocolVersion::RESP3 => &[Self::Resp3, Self::Resp2, Self::Minimal],
            _ => &[Self::Resp2, Self::Minimal],
        }
    }
}

/// The login as the URL has it, with the user and password of the program's callback where there is
/// one.
pub(crate) async fn credentials(node: &NodeCore) -> Result<RedisConnectionInfo, Failure> {
    let login = node.address.login.clone();
    let Some(ask) = &node.credentials else { return Ok(login) };
    // In a task of its own, since one task serves all nodes: a secret store may be slow, and the
    // callback may panic.
    let (mut answered, answer) = oneshot::channel();
    let (ask, name) = (Arc::clone(ask), Arc::clone(&node.name));
    node.spawner.spawn(Box::pin(async move {
        let answer = tokio::select! {
            biased;
            answer = ask(&name) => answer,
            // Connecting took too long.
            () = answered.cancellation() => return,
        };
        drop(answered.send(answer));
    }));
    let answer = answer.await.unwrap_or_else(|_| Err("asking for credentials panicked".into()));
    let (user, password) =
        answer.map_err(|error| Failure::with_source(NodeErrorKind::Down, error))?;
    let login = match user.as_str() {
        "" if login.username().is_none() => login,
        "" => login.set_username("default"),
        user => login.set_username(user),
    };
    Ok(login.set_password(password))
}

/// Sends the login and the greeting at once, and waits for all answers. Returns the protocol of the
/// connection. `may_need_tls` is false if the node is known to work without TLS, or if the
/// connection is not plain TCP.
///
/// # Errors
///
/// The server's answer to the first command of the login that it refused. If it hung up: why, if it
/// said so, else how the connection broke. Never contains the password.
pub(crate) async fn log_in(
    pipeline: &NodePipeline,
    may_need_tls: bool,
    login: &RedisConnectionInfo,
    handshake: Handshake,
) -> Result<ProtocolVersion, Failure> {
    let (required, password) = (required(login), login.password().unwrap_or_default());
    let mut commands: Vec<_> = required.iter().cloned().chain(optional(handshake)).collect();
    if commands.is_empty() {
        // A proxy accepts connections even if its server is down, so only a reply proves anything.
        commands.push(words(&["PING"]));
    }
    let answers = pipeline.ask_all(&commands).await;
    let (mut protocol, mut first_refusal) = (ProtocolVersion::RESP2, None);
    for (index, answer) in answers.into_iter().enumerate() {
        if index == 0 && answer.as_ref().is_err_and(RedisError::is_connection_dropped) {
            return answer.map(|_| protocol).map_err(|error| hung_up_at_once(may_need_tls, error));
        }
        let failure = match answer.map_err(|error| login_failure(error, password)) {
            Ok(Value::Okay) => continue,
            Ok(Value::SimpleString(reply)) if required.is_empty() && reply == "PONG" => continue,
            // The answer to `HELLO 3`.
            Ok(Value::Map(_)) => {
                protocol = ProtocolVersion::RESP3;
                continue;
            }
            Ok(other) => unexpected(&other),
            // Any password will do.
            Err(failure) if needs_no_password(&failure) => continue,
            Err(failure) => failure,
        };
        if index < required.len() {
            return Err(failure);
        }
        if failure.kind() == NodeErrorKind::Disconnected {
            return Err(first_refusal.map_or(failure, why_it_hung_up));
        }
        // The server may refuse an optional command. But one that has too many clients, or none to
        // let in, says so in answer to the first command, whichever that is, and hangs up.
        first_refusal = first_refusal.or(Some(failure));
    }
    Ok(protocol)
}

/// Explains a connection that was accepted and then closed without a reply.
///
/// A proxy or a container's published port does this while the server behind it is down. So does a
/// server that requires TLS, and the client cannot tell the two apart.
fn hung_up_at_once(may_need_tls: bool, error: RedisError) -> Failure {
    let failure = Failure::with_source(NodeErrorKind::Disconnected, error);
    let tls = if may_need_tls { ", or it may require TLS (`rediss://`)" } else { "" };
    let reason = failure.reason();
    failure.in_words(format!("{reason} at the first command: {DOWN_BEHIND_PROXY}{tls}"))
}

/// `refusal` is the server's last answer before it hung up. If it is about one command, a shorter
/// greeting may do.
fn why_it_hung_up(refusal: Failure) -> Failure {
    match refusal.kind() {
        NodeErrorKind::Refused => refusal,
        NodeErrorKind::Misconfigured if !is_unknown_command(&refusal) => refusal,
        _ => Failure::with_source(NodeErrorKind::Disconnected, refusal.reason()),
    }
}

/// Whether a server that has no password refuses the one that it got: the words of Redis 6.0 and
/// later, and of older ones.
fn needs_no_password(failure: &Failure) -> bool {
    let reason = failure.reason();
    ["without any password configured", "but no password is set"]
        .iter()
        .any(|end| reason.contains(end))
}

/// The commands that the server has to accept.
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

/// The commands that the server may refuse: the newer protocol, and what `CLIENT LIST` shows of
/// this client.
fn optional(handshake: Handshake) -> Vec<Cmd> {
    let shown = [("LIB-NAME", env!("CARGO_PKG_NAME")), ("LIB-VER", env!("CARGO_PKG_VERSION"))]
        .map(|(what, value)| words(&["CLIENT", "SETINFO", what, value]));
    match handshake {
        Handshake::Resp3 => [words(&["HELLO", "3"])].into_iter().chain(shown).collect(),
        Handshake::Resp2 => shown.into(),
        Handshake::Minimal => Vec::new(),
    }
}

/// The command that consists of these words.
pub(crate) fn words(words: &[&str]) -> Cmd {
    let mut command = Cmd::new();
    command.arg(words);
    command
}

/// The answer as a `T`; `None` if the server refused the command, or answered something else.
pub(crate) fn read<T: FromRedisValue>(answer: &RedisResult<Value>) -> Option<T> {
    answer.as_ref().ok().and_then(|value| T::from_redis_value_ref(value).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(login: RedisConnectionInfo) -> Vec<String> {
        let packed = |command: &Cmd| String::from_utf8(command.get_packed_command()).unwrap();
        let words =
            |packed: &String| packed.split("\r\n").skip(2).step_by(2).collect::<Vec<_>>().join(" ");
        required(&login).iter().map(packed).map(|packed| words(&packed)).collect()
    }

    #[test]
    fn only_the_password_and_the_database_have_to_be_accepted() {
        let login = RedisConnectionInfo::default;
        assert_eq!(sent(login()), [""; 0]);
        assert_eq!(sent(login().set_password("p")), ["AUTH p"]);
        assert_eq!(sent(login().set_username("u").set_password("p")), ["AUTH u p"]);
        assert_eq!(sent(login().set_password("p").set_db(3)), ["AUTH p", "SELECT 3"]);
    }
}
