//! Implements the connection commands: `HELLO`, `AUTH`, `CLIENT`, `QUIT`, and transactions (without
//! `WATCH`).

use crate::embedded::info::{Role, ServerInfo};
use crate::embedded::reply::{
    Args, Outcome, Protocol, Reply, SYNTAX, integer, lossy, unknown_subcommand,
};
use crate::embedded::server::Server;
use crate::embedded::session::{Session, Transaction};

const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";

const KILL_DENIED: &str = "NOPERM this user has no permissions to run the 'client|kill' command";

const TRACKING_DENIED: &str =
    "NOPERM this user has no permissions to run the 'client|tracking' command";

const NOT_TRACKING: &str = "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or \
     OPTOUT mode enabled";

const NOT_OPTOUT: &str =
    "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.";

pub(crate) fn auth(server: &mut Server, session: &mut Session, args: &Args) -> Outcome {
    match &args[1..] {
        [_] if server.password.is_none() => Err("ERR AUTH <password> called without any password \
             configured for the default user. Are you sure your configuration is correct?"
            .to_owned()),
        [password] => log_in(server, session, b"default", password).map(|()| Reply::ok()),
        [user, password] => log_in(server, session, user, password).map(|()| Reply::ok()),
        _ => Err(SYNTAX.to_owned()),
    }
}

/// Authenticates the session. If the node has no password, the default user accepts any password.
fn log_in(
    server: &Server,
    session: &mut Session,
    user: &[u8],
    password: &[u8],
) -> Result<(), String> {
    let fits = server.password.as_ref().is_none_or(|expected| expected.as_bytes() == password);
    if user != b"default" || !fits {
        return Err(WRONG_PASSWORD.to_owned());
    }
    session.authenticated = true;
    Ok(())
}

pub(crate) fn hello(server: &mut Server, session: &mut Session, args: &Args) -> Outcome {
    let protocol = match args.get(1) {
        None => session.protocol,
        Some(version) => match integer(version) {
            Ok(2) => Protocol::Resp2,
            Ok(3) => Protocol::Resp3,
            Ok(_) => return Err("NOPROTO unsupported protocol version".to_owned()),
            Err(_) => {
                return Err("ERR Protocol version is not an integer or out of range".to_owned());
            }
        },
    };
    let name = hello_options(server, session, args.get(2..).unwrap_or_default())?;
    if !session.authenticated {
        return Err(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise \
             the HELLO AUTH <user> <pass> option can be used to authenticate the client and select \
             the RESP protocol version at the same time"
                .to_owned(),
        );
    }
    session.protocol = protocol;
    if let Some(name) = name {
        session.name = name;
    }
    Ok(hello_reply(&server.info, session))
}

/// Processes the options of `HELLO`. `AUTH` takes effect immediately. The name from `SETNAME` is
/// returned instead, because it only applies if the whole command succeeds.
fn hello_options(
    server: &Server,
    session: &mut Session,
    mut options: &Args,
) -> Result<Option<Vec<u8>>, String> {
    let mut name = None;
    loop {
        options = match options {
            [] => return Ok(name),
            [word, user, password, rest @ ..] if word.eq_ignore_ascii_case(b"AUTH") => {
                log_in(server, session, user, password)?;
                rest
            }
            [word, new, rest @ ..] if word.eq_ignore_ascii_case(b"SETNAME") => {
                check_name(new)?;
                name = Some(new.clone());
                rest
            }
            [word, ..] => {
                return Err(format!("ERR Syntax error in HELLO option '{}'", lossy(word)));
            }
        };
    }
}

fn hello_reply(info: &ServerInfo, session: &Session) -> Reply {
    let role = match info.role {
        Role::Master => "master",
        Role::Replica => "replica",
    };
    let field = |name: &str, value| (name.to_owned(), value);
    Reply::Map(vec![
        field("server", Reply::bulk("redis")),
        field("version", Reply::bulk(info.version)),
        field("proto", Reply::Int(session.protocol.number())),
        field("id", Reply::Int(session.id)),
        field("mode", Reply::bulk(info.mode.name())),
        field("role", Reply::bulk(role)),
        field("modules", Reply::Array(Vec::new())),
    ])
}

pub(crate) fn client(server: &mut Server, session: &mut Session, args: &Args) -> Outcome {
    match (args[1].to_ascii_uppercase().as_slice(), &args[2..]) {
        (b"ID", []) => Ok(Reply::Int(session.id)),
        (b"GETNAME", []) if session.name.is_empty() => Ok(Reply::Nil),
        (b"GETNAME", []) => Ok(Reply::Bulk(session.name.clone())),
        (b"SETNAME", [name]) => {
            check_name(name)?;
            session.name.clone_from(name);
            Ok(Reply::ok())
        }
        // The Redis version that this node imitates lacks this command, but clients commonly send
        // it.
        (b"SETINFO", [_, _]) => Ok(Reply::ok()),
        (b"TRACKING" | b"CACHING", _) if server.resp2_only => unknown_subcommand(args),
        (b"TRACKING", _) if server.refuses_tracking => Err(TRACKING_DENIED.to_owned()),
        (b"TRACKING", [how, options @ ..]) => tracking(session, how, options),
        (b"CACHING", [how]) => caching(session, how),
        (b"LIST", []) => Ok(Reply::Verbatim(server.list_clients(session))),
        (b"KILL", _) if server.refuses_kill => Err(KILL_DENIED.to_owned()),
        (b"KILL", [_]) => Err("ERR No such client".to_owned()),
        (b"KILL", [filter, id]) if filter.eq_ignore_ascii_case(b"ID") => kill(server, session, id),
        (b"KILL", _) => Err(SYNTAX.to_owned()),
        _ => {
            session.tracking.caching = false;
            unknown_subcommand(args)
        }
    }
}

/// Implements `CLIENT TRACKING` with only the `OPTIN` option, which quorlock uses. Like a real
/// server, the node also accepts the command in RESP2.
fn tracking(session: &mut Session, how: &[u8], options: &Args) -> Outcome {
    let is_known = |option: &Vec<u8>| option.eq_ignore_ascii_case(b"OPTIN");
    match how.to_ascii_uppercase().as_slice() {
        _ if !options.iter().all(is_known) => return Err(SYNTAX.to_owned()),
        b"ON" if options.is_empty() => {
            return Err("ERR this node tracks only what is asked for: OPTIN".to_owned());
        }
        b"ON" => session.tracking.on = true,
        b"OFF" => (session.tracking.on, session.tracking.caching) = (false, false),
        _ => return Err(SYNTAX.to_owned()),
    }
    Ok(Reply::ok())
}

fn caching(session: &mut Session, how: &[u8]) -> Outcome {
    if !session.tracking.on {
        return Err(NOT_TRACKING.to_owned());
    }
    match how.to_ascii_uppercase().as_slice() {
        b"YES" => session.tracking.caching = true,
        b"NO" => return Err(NOT_OPTOUT.to_owned()),
        _ => return Err(SYNTAX.to_owned()),
    }
    Ok(Reply::ok())
}

/// Implements `CLIENT KILL ID`. Like a real server by default, it never closes the caller's own
/// connection.
fn kill(server: &mut Server, session: &Session, id: &[u8]) -> Outcome {
    let id = integer(id).ok().filter(|id| *id > 0);
    let id = id.ok_or("ERR client-id should be greater than 0")?;
    Ok(Reply::Int(i64::from(id != session.id && server.kill(id))))
}

fn check_name(name: &[u8]) -> Result<(), String> {
    if name.iter().all(|byte| (b'!'..=b'~').contains(byte)) {
        return Ok(());
    }
    Err("ERR Client names cannot contain spaces, newlines or special characters.".to_owned())
}

pub(crate) fn quit(_: &mut Server, session: &mut Session, _: &Args) -> Outcome {
    session.has_quit = true;
    Ok(Reply::ok())
}

pub(crate) fn multi(_: &mut Server, session: &mut Session, _: &Args) -> Outcome {
    if session.transaction.is_some() {
        return Err("ERR MULTI calls can not be nested".to_owned());
    }
    session.transaction = Some(Transaction::default());
    Ok(Reply::ok())
}

pub(crate) fn exec(server: &mut Server, session: &mut Session, _: &Args) -> Outcome {
    let Some(transaction) = session.transaction.take() else {
        return Err("ERR EXEC without MULTI".to_owned());
    };
    if transaction.has_error {
        return Err("EXECABORT Transaction discarded because of previous errors.".to_owned());
    }
    let replies = transaction.commands.iter().map(|args| server.execute(session, args));
    Ok(Reply::Array(replies.collect()))
}

pub(crate) fn discard(_: &mut Server, session: &mut Session, _: &Args) -> Outcome {
    match session.transaction.take() {
        Some(_) => Ok(Reply::ok()),
        None => Err("ERR DISCARD without MULTI".to_owned()),
    }
}
