//! Logs in on a new connection: authenticates, selects the database and negotiates the protocol.

use redis::{Cmd, ProtocolVersion, RedisConnectionInfo, RedisError, Value};

use crate::error::{Cause, Failure, NodeErrorKind};
use crate::redis_node::protocol::reply::{login_failure, unexpected};
use crate::redis_node::protocol::values::words;
use crate::redis_node::wire::in_flight::NodePipeline;
use crate::redis_node::wire::transport::DOWN_BEHIND_PROXY;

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

/// Sends the required and optional login commands together, waits for all replies, and returns the
/// negotiated protocol.
///
/// `may_need_tls` adds a hint about TLS to the error. It is `false` if the node is known to work
/// without TLS, or if the connection is not plain TCP.
///
/// # Errors
///
/// Returns the server's error for the first required command that it rejected, or for an optional
/// one that it refused temporarily. If the server hung up, returns the reason that it gave, or
/// otherwise the I/O error. The error never contains the password.
pub(crate) async fn log_in(
    pipeline: &NodePipeline,
    may_need_tls: bool,
    login: &RedisConnectionInfo,
    handshake: Handshake,
) -> Result<ProtocolVersion, Failure> {
    let required = required(login);
    let password = login.password().unwrap_or_default();
    let mut commands: Vec<_> = required.iter().cloned().chain(optional(handshake)).collect();
    if commands.is_empty() {
        // A proxy accepts connections even while its server is down, so wait for an actual reply.
        commands.push(words(&["PING"]));
    }
    let replies = pipeline.ask_all(&commands).await;
    let mut protocol = ProtocolVersion::RESP2;
    let mut first_refusal = None;
    for (index, reply) in replies.into_iter().enumerate() {
        let reply = match reply {
            Err(error) if index == 0 && error.is_connection_dropped() => {
                return Err(closed_without_reply(may_need_tls, error));
            }
            reply => reply,
        };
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
            Err(failure) if failure.is_caused_by(&Cause::NoPasswordSet) => continue,
            Err(failure) => failure,
        };
        if index < required.len() {
            return Err(explain_missing_password(login, failure));
        }
        if failure.kind() == NodeErrorKind::Disconnected {
            return Err(first_refusal.map_or(failure, why_it_hung_up));
        }
        // A temporary refusal does not show that the server lacks the command. The minimal
        // handshake has only a `PING`, for which any reply will do.
        if failure.kind() == NodeErrorKind::Refused && handshake != Handshake::Minimal {
            return Err(failure);
        }
        // The server may reject an optional command. Keep the error anyway: a server that has too
        // many clients, or accepts none, reports that in its first reply and then hangs up.
        first_refusal = first_refusal.or(Some(failure));
    }
    Ok(protocol)
}

/// Adds a hint if the server has rejected a user without a password.
///
/// `redis-cli` reads `redis://WORD@host` as a password, but redis-rs and quorlock read it as a user.
/// Trying both would write the password to the server's `ACL LOG` on every connection.
fn explain_missing_password(login: &RedisConnectionInfo, failure: Failure) -> Failure {
    let has_only_user = login.username().is_some() && login.password() == Some("");
    if !has_only_user || !failure.is_caused_by(&Cause::WrongPassword) {
        return failure;
    }
    let details = format!(
        "{}; a username was given without a password, so if the text before `@` in the URL is the \
         password, put a colon before it, as in `:PASSWORD@HOST`",
        failure.reason().trim_end_matches('.')
    );
    failure.with_details(details)
}

/// Returns the failure for a connection that was accepted and then closed without a reply.
///
/// A proxy or a container's published port does this while the server behind it is down. So does a
/// server that requires TLS, and the client cannot tell the two apart.
pub(crate) fn closed_without_reply(may_need_tls: bool, error: RedisError) -> Failure {
    let why = format!("{error} at the first command: {DOWN_BEHIND_PROXY}");
    if !may_need_tls {
        return Failure::with_source(NodeErrorKind::Disconnected, why);
    }
    let why = format!("{why}, or it may require TLS (`rediss://`)");
    Failure::with_source(NodeErrorKind::Disconnected, Cause::WrongScheme.described_as(why))
}

/// Returns the failure for a server that sent the error `refusal` and then hung up.
///
/// If the error concerns only one command, the result is `Disconnected`, which makes the caller try
/// a simpler handshake.
fn why_it_hung_up(refusal: Failure) -> Failure {
    match refusal.kind() {
        NodeErrorKind::Refused => refusal,
        NodeErrorKind::Misconfigured if !refusal.is_caused_by(&Cause::UnknownCommand) => refusal,
        _ => refusal.restated_as(NodeErrorKind::Disconnected),
    }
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
    fn only_auth_and_select_are_required() {
        let login = RedisConnectionInfo::default;
        assert_eq!(sent(login()), [""; 0]);
        assert_eq!(sent(login().set_password("p")), ["AUTH p"]);
        assert_eq!(sent(login().set_username("u").set_password("p")), ["AUTH u p"]);
        assert_eq!(sent(login().set_password("p").set_db(3)), ["AUTH p", "SELECT 3"]);
    }
}
