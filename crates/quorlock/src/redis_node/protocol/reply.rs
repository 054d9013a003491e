//! Reads what a server has answered to a request, as a [`Reply`], and what its errors mean.

use std::sync::Arc;
use std::time::Duration;

use redis::{ErrorKind, FromRedisValue, RedisError, RedisResult, Value};

use crate::error::{Failure, NodeErrorKind};
use crate::quorum::message::{Access, Fence, NodeRequest, Reply, Verb};
use crate::redis_node::protocol::command::{ANSWERS_WITH_INFO, ExpectedRecord, Form, is_by_script};

/// What follows from a server's answer.
pub(crate) enum Outcome {
    Reply(Reply),
    /// The node did nothing, or did not report what it did: the request has to be sent in the next
    /// form.
    TryNextForm,
    /// The same, and all later requests on this connection do without this form: the server lacks
    /// the command or the script, or forbids it, or cannot run these releases together.
    FormRefused,
}

/// Reads the answer to a request; only an acquire has an `expected` record. Anything unexpected is
/// a failure, never a grant.
pub(crate) fn read(
    request: &NodeRequest,
    form: Form,
    expected: Option<&ExpectedRecord>,
    answer: RedisResult<Value>,
) -> Outcome {
    if form == Form::Together {
        return read_together(answer, request);
    }
    let answer = match (answer, expected) {
        (answer, Some(record)) if record.info_follows => checked_by_info(record, answer),
        (answer, _) => answer,
    };
    let answer = match answer {
        // The usual answers need no search for an error inside.
        Ok(Value::Okay | Value::Int(_) | Value::Nil) => answer,
        answer => answer.and_then(Value::extract_error),
    };
    match answer {
        // The native command does not say what the key holds instead; the script does.
        Ok(Value::Int(0)) if form.is_native() => Outcome::TryNextForm,
        Ok(value) => {
            let reply = meaning(request, form, expected, &value);
            Outcome::Reply(reply.unwrap_or_else(|| Reply::Failed(unexpected(&value))))
        }
        Err(error) if form.is_native() && is_without_native(&error) => Outcome::FormRefused,
        Err(error) if form.is_native() && is_about_the_value(&error) => Outcome::TryNextForm,
        Err(error)
            if error.code() == Some("NOSCRIPT")
                && form == Form::SetOrEvalsha
                && is_by_script(request, expected) =>
        {
            Outcome::TryNextForm
        }
        // Who may not use the queue has no place there.
        Err(error)
            if matches!(request.verb, Verb::Dequeue { .. }) && error.code() == Some("NOPERM") =>
        {
            Outcome::Reply(Reply::Released { deleted: 0, others: 0 })
        }
        Err(error) => {
            Outcome::Reply(Reply::Failed(request_failure(error, &request.lock_value.secret_text())))
        }
    }
}

/// What a value means as the answer to a request; `None` if it is no answer to it.
fn meaning(
    request: &NodeRequest,
    form: Form,
    expected: Option<&ExpectedRecord>,
    value: &Value,
) -> Option<Reply> {
    if request.access == Access::Shared && !request.is_release() {
        return shared(request.verb, value);
    }
    let by_script = is_by_script(request, expected);
    let reply = match (request.verb, value) {
        (Verb::Acquire | Verb::Record, Value::Okay) if !by_script => Reply::Granted,
        (Verb::Acquire, Value::Nil) if !by_script => Reply::Denied,
        (Verb::Acquire, Value::Int(-2)) if expected.is_some() => {
            Reply::Failed(NodeErrorKind::Forgot.into())
        }
        (Verb::Acquire, _) if request.fence.is_some() => return fenced(request.fence?, value),
        (Verb::Acquire | Verb::Certify | Verb::Repair | Verb::HoldBack, Value::Int(1))
            if by_script =>
        {
            Reply::Granted
        }
        (Verb::Acquire | Verb::Certify | Verb::Repair, Value::Int(0)) if by_script => Reply::Denied,
        (Verb::Extend, Value::Array(parts)) => match parts.as_slice() {
            // The TTL found is negative if another program has removed the expiry: that is no
            // answer to rely on.
            [Value::Int(1), Value::Int(found @ 0..)] => {
                Reply::Kept { found: Duration::from_millis(found.unsigned_abs()) }
            }
            [Value::Int(0), Value::Int(_)] => Reply::Missing,
            [Value::Int(-1), Value::Int(_)] => Reply::HeldByAnother,
            _ => return None,
        },
        (Verb::Enqueue { .. }, Value::Array(parts)) => return queued(parts),
        (verb, Value::Array(parts)) if verb.is_release() && !form.is_native() => {
            let [numbers @ .., Value::BulkString(holder)] = parts.as_slice() else {
                let [deleted, others, _] = counts(parts)?;
                return Some(Reply::Released { deleted, others });
            };
            match counts(numbers)? {
                [0, _, persistent] if verb == Verb::Undo => {
                    Reply::Occupied { by: holder.clone(), is_foreign: persistent > 0 }
                }
                [deleted, others, _] => Reply::Released { deleted, others },
            }
        }
        (Verb::Release | Verb::Undo, Value::Int(1)) if request.keys().len() == 1 => {
            Reply::Released { deleted: 1, others: 0 }
        }
        (Verb::LetIn, Value::Int(1)) => Reply::Released { deleted: 0, others: 0 },
        (Verb::Look, Value::Nil) => Reply::Found(None),
        (Verb::Look, Value::BulkString(record)) => {
            Reply::Found(Some(Arc::new(String::from_utf8_lossy(record).into_owned())))
        }
        _ => return None,
    };
    Some(reply)
}

/// What the answer of `enqueue.lua` means.
fn queued(parts: &[Value]) -> Option<Reply> {
    let [
        Value::Int(place @ 1..),
        Value::Int(ahead @ 0..),
        Value::Int(one @ 0..),
        Value::Int(other @ 0..),
    ] = parts[..]
    else {
        return None;
    };
    let [place, ahead, one, other] = [place, ahead, one, other].map(i64::unsigned_abs);
    Some(Reply::Queued { place, ahead, nearest: [one, other] })
}

fn counts(parts: &[Value]) -> Option<[usize; 3]> {
    let [Value::Int(one), Value::Int(two), Value::Int(three)] = parts else { return None };
    let count = |number: &i64| usize::try_from(*number).ok();
    Some([count(one)?, count(two)?, count(three)?])
}

/// What a value means as the answer of `read.lua`.
fn shared(verb: Verb, value: &Value) -> Option<Reply> {
    let parts = match value {
        // Said by the fallback of that check, below.
        Value::Int(-2) if verb == Verb::Acquire => {
            return Some(Reply::Failed(NodeErrorKind::Forgot.into()));
        }
        Value::Array(parts) => parts,
        _ => return None,
    };
    let [Value::Int(state), Value::Int(span)] = parts[..] else { return None };
    let millis = || u64::try_from(span).ok().map(Duration::from_millis);
    Some(match (state, verb) {
        (1, Verb::Extend) => Reply::Kept { found: millis()? },
        (1, _) => Reply::Granted,
        (0, Verb::Extend) => Reply::Missing,
        (0, Verb::Acquire) => Reply::HeldBack { left: millis()? },
        (-1, Verb::Extend) => Reply::HeldByAnother,
        (-1, _) => Reply::Denied,
        (-2, Verb::Acquire) => Reply::Failed(NodeErrorKind::Forgot.into()),
        _ => return None,
    })
}

/// What a value means as the answer to an acquire with a fencing token. A single 1 says that the
/// counter is what the client has proposed.
fn fenced(fence: Fence, value: &Value) -> Option<Reply> {
    match (fence, value) {
        (Fence::Count(proposal @ 1..), Value::Int(1)) => Some(Reply::Counted(proposal)),
        (_, Value::Int(0)) => Some(Reply::Denied),
        (_, Value::Array(parts)) => match parts[..] {
            [Value::Int(1), Value::Int(counter @ 1..)] => {
                Some(Reply::Counted(counter.unsigned_abs()))
            }
            [Value::Int(0), Value::Int(_)] => Some(Reply::Denied),
            [Value::Int(-2), Value::Int(_)] => Some(Reply::Failed(NodeErrorKind::Forgot.into())),
            _ => None,
        },
        _ => None,
    }
}

/// Reads the answer to one of the releases that were sent together: its own number, or an error
/// that all of them share.
fn read_together(answer: RedisResult<Value>, release: &NodeRequest) -> Outcome {
    let released = |deleted, others| Outcome::Reply(Reply::Released { deleted, others });
    let error = match answer.and_then(Value::extract_error) {
        Ok(Value::Int(1)) => return released(1, 0),
        Ok(Value::Int(0)) => return released(0, 0),
        Ok(Value::Int(2)) => return released(0, 1),
        Ok(Value::Int(3)) => return Outcome::TryNextForm,
        Ok(_) => return Outcome::FormRefused,
        Err(error) => error,
    };
    // A missing script is loaded only by the next connection.
    let is_temporary = is_temporary(&error) && error.code() != Some("NOSCRIPT");
    let failure = request_failure(error, &release.lock_value.secret_text());
    match failure.kind() {
        NodeErrorKind::Disconnected => Outcome::Reply(Reply::Failed(failure)),
        _ if is_temporary => Outcome::TryNextForm,
        _ => Outcome::FormRefused,
    }
}

/// Whether the server does not know its native command after all, or forbids it.
fn is_without_native(error: &RedisError) -> bool {
    let is_unknown = error.detail().is_some_and(|said| said.starts_with("unknown command"));
    is_unknown || error.code() == Some("NOPERM")
}

/// Whether a native command may have failed since the key holds a value of another type. Valkey has
/// a code for that, Redis none.
fn is_about_the_value(error: &RedisError) -> bool {
    matches!(error.code(), Some("ERR" | "WRONGTYPE"))
}

/// The failure for a value that is no answer to the request. Names only the kind of the value,
/// which could contain a token.
pub(crate) fn unexpected(value: &Value) -> Failure {
    let kind = match value {
        Value::Nil => "nil",
        Value::Int(_) => "a number",
        Value::Array(_) => "a list of another shape",
        Value::Okay | Value::SimpleString(_) => "a status",
        Value::BulkString(_) => "a string",
        _ => "a value of another type",
    };
    let reason = format!("it answered {kind}, which is no answer to this question");
    Failure::with_source(NodeErrorKind::Unclear, reason)
}

/// The answer to an acquire out of `answers`, which also has those to the `INFO` commands behind
/// it. If these do not name the process of the record, it is -2, as where the script finds that
/// out.
pub(crate) fn checked_by_info(
    expected: &ExpectedRecord,
    answers: RedisResult<Value>,
) -> RedisResult<Value> {
    let mut answers = match answers {
        Ok(Value::Array(answers)) if answers.len() == ANSWERS_WITH_INFO => answers.into_iter(),
        other => return other,
    };
    let answer = answers.next().unwrap_or(Value::Nil);
    let is_error = matches!(answer, Value::ServerError(_));
    let is_valid = is_error || names_process(&expected.value, answers.as_slice());
    Ok(if is_valid { answer } else { Value::Int(-2) })
}

/// Whether these sections of `INFO` name the process and the data that a membership record names.
pub(crate) fn names_process(record: &str, infos: &[Value]) -> bool {
    let texts = infos.iter().map(|info| String::from_redis_value_ref(info).unwrap_or_default());
    let info = texts.collect::<Vec<_>>().join("\n");
    let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let data = field("master_replid:").unwrap_or_default();
    field("run_id:")
        .is_some_and(|run| !run.is_empty() && record.contains(&format!(" {run}:{data} ")))
}

/// Codes that say: nothing was done, and the same command may succeed later.
const TEMPORARY: [&str; 10] = [
    "OOM",
    "READONLY",
    "LOADING",
    "MISCONF",
    "BUSY",
    "NOREPLICAS",
    "MASTERDOWN",
    "TRYAGAIN",
    "NOSCRIPT",
    "WRONGTYPE",
];
/// Codes that say: nothing was done, and nothing will be until a configuration changes. The last
/// two are those of this library's scripts.
const PERMANENT: [&str; 10] = [
    "NOAUTH",
    "NOPERM",
    "WRONGPASS",
    "DENIED",
    "MOVED",
    "ASK",
    "CROSSSLOT",
    "CLUSTERDOWN",
    "FENCE",
    "UNFIT",
];
/// The same two for errors with the general code `ERR`, by how their text begins.
const TEMPORARY_ERR: [&str; 1] = ["max number of clients"];
const PERMANENT_ERR: [&str; 6] = [
    UNKNOWN_COMMAND,
    "DB index",
    "AUTH",
    "Client sent AUTH",
    "SELECT is not allowed in cluster mode",
    "This instance has Lua scripting support disabled",
];
const UNKNOWN_COMMAND: &str = "unknown command";
/// What servers say when a script calls a command that this user may not run, before and since
/// Redis 7.0.
const FORBIDDEN_TO_USER: [&str; 2] =
    ["can't run this command or subcommand", "ACL failure in script"];
/// What servers say when a script calls a command that no script may run, or that does not exist.
const FORBIDDEN_IN_SCRIPTS: [&str; 2] =
    ["command called from", "command is not allowed from script"];
/// How many characters of an error are kept.
const MAX_TEXT: usize = 200;

fn contains_any(text: &str, parts: &[&str]) -> bool {
    parts.iter().any(|part| text.contains(part))
}

/// Whether the same command may succeed later. Does not say whether a script was stopped half way.
pub(crate) fn is_temporary(error: &RedisError) -> bool {
    error.code().is_some_and(|code| TEMPORARY.contains(&code))
}

/// Whether a script has called a command that no script may run. The client may run it outside of
/// scripts.
pub(crate) fn is_forbidden_in_scripts(error: &RedisError) -> bool {
    contains_any(error.detail().unwrap_or_default(), &FORBIDDEN_IN_SCRIPTS)
}

/// Whether the server does not know the command.
pub(crate) fn is_unknown_command(failure: &Failure) -> bool {
    failure.reason().strip_prefix("ERR ").is_some_and(|text| text.starts_with(UNKNOWN_COMMAND))
}

/// Whether another program has written the fence counter of the lock.
pub(crate) fn is_for_counter(failure: &Failure) -> bool {
    failure.kind() == NodeErrorKind::Misconfigured && failure.reason().starts_with("FENCE ")
}

/// Whether the server takes no writes, not even from a script: it is a replica, or has become one.
pub(crate) fn is_read_only(failure: &Failure) -> bool {
    failure.is_server_reply() && failure.reason().contains("READONLY ")
}

/// The failure of a command without secrets.
pub(crate) fn failure(error: RedisError) -> Failure {
    shortened(classified(error))
}

/// The failure of the script that looks at a node before it may grant locks; no lock was requested.
/// A replica that has lost its master answers `MASTERDOWN` to everything.
pub(crate) fn check_failure(error: RedisError) -> Failure {
    let failure = failure(error).not_sent();
    match failure.reason() {
        text if text.starts_with("MASTERDOWN") => {
            Failure::with_source(NodeErrorKind::Replica, text)
        }
        _ => failure,
    }
}

/// The failure of a request. Does not contain its token, which the server may have repeated.
pub(crate) fn request_failure(error: RedisError, lock_value: &str) -> Failure {
    let failure = classified(error);
    let reason = failure.reason();
    // The token is replaced before the text is shortened: half a token would not be found.
    shortened(if reason.contains(lock_value) {
        failure.in_words(reason.replace(lock_value, "..."))
    } else {
        failure
    })
}

/// The failure of a login. Does not contain the password, which the server may have repeated.
pub(crate) fn login_failure(error: RedisError, password: &str) -> Failure {
    let failure = classified(error);
    if !password.is_empty() && failure.reason().contains(password) {
        return failure.in_words("it repeated the password in an error");
    }
    shortened(failure)
}

fn shortened(failure: Failure) -> Failure {
    let reason = failure.reason();
    match reason.char_indices().nth(MAX_TEXT) {
        Some((end, _)) => failure.in_words(&reason[..end]),
        None => failure,
    }
}

/// The kind of an error, and whether the node may have done something before it (H26, partly run
/// script).
fn classified(error: RedisError) -> Failure {
    if error.kind() == ErrorKind::Parse {
        // The parser explains itself in several lines, to authors of parsers.
        let reason = "what it sent is no reply of a Redis server";
        return Failure::with_source(NodeErrorKind::Disconnected, reason);
    }
    let broken = error.is_io_error() || error.is_connection_dropped();
    if broken || error.is_unrecoverable_error() || error.is_timeout() {
        return Failure::with_source(NodeErrorKind::Disconnected, error);
    }
    let Some(code) = error.code() else {
        return Failure::with_source(NodeErrorKind::Unclear, error);
    };
    // A server repeats the arguments of a command that it does not know, and a token among them.
    let detail = error.detail().unwrap_or_default().split(", with args").next().unwrap_or_default();
    // All errors of scripts contain the word, and few others do. `FENCE` names a key, which may be
    // called anything.
    let is_about_script = code != "FENCE" && detail.contains("script");
    let is_forbidden = is_about_script
        && (contains_any(detail, &FORBIDDEN_TO_USER)
            || contains_any(detail, &FORBIDDEN_IN_SCRIPTS));
    // The server names the place in a script where an error arose: the script may have written
    // before.
    let is_in_script =
        is_forbidden || is_about_script && contains_any(detail, &["script:", "@user_script"]);
    let begins =
        |texts: &[&str]| code == "ERR" && texts.iter().any(|text| detail.starts_with(text));
    let kind = if is_in_script {
        if is_forbidden { NodeErrorKind::Misconfigured } else { NodeErrorKind::Unclear }
    } else if TEMPORARY.contains(&code) || begins(&TEMPORARY_ERR) {
        NodeErrorKind::Refused
    } else if PERMANENT.contains(&code) || begins(&PERMANENT_ERR) {
        NodeErrorKind::Misconfigured
    } else {
        NodeErrorKind::Unclear
    };
    let failure = Failure::with_source(kind, format!("{code} {detail}").trim_end());
    if is_in_script { failure.partially_applied() } else { failure }
}

#[cfg(test)]
mod tests;
