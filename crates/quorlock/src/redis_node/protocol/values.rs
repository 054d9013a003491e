//! Builds ordinary commands, and converts their replies to Rust values.

use redis::{Cmd, FromRedisValue, RedisResult, Value};

/// Builds a command from its name and arguments.
pub(crate) fn words(words: &[&str]) -> Cmd {
    let mut command = Cmd::new();
    command.arg(words);
    command
}

/// Converts a reply to `T`. Returns `None` if the reply is an error or has another type.
pub(crate) fn read<T: FromRedisValue>(reply: &RedisResult<Value>) -> Option<T> {
    let value = reply.as_ref().ok()?;
    T::from_redis_value_ref(value).ok()
}

/// Returns whether `reply` is an error with one of these `codes`.
pub(crate) fn has_code(reply: &RedisResult<Value>, codes: &[&str]) -> bool {
    reply.as_ref().is_err_and(|error| error.code().is_some_and(|code| codes.contains(&code)))
}

/// Returns the contents of a string reply, or `None` if it has another type or is not UTF-8.
pub(crate) fn text(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(bytes) => String::from_utf8(bytes.clone()).ok(),
        Value::SimpleString(text) => Some(text.clone()),
        _ => None,
    }
}

/// Returns the value of a field in the output of `INFO`.
pub(crate) fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    Some(value.trim())
}

/// Returns the value of a numeric field in the output of `INFO`.
pub(crate) fn info_number(info: &str, name: &str) -> Option<u64> {
    info_field(info, name)?.parse().ok()
}

/// Finds the server's `run_id` in the output of `INFO`.
pub(crate) fn run_id(info: &str) -> Option<String> {
    info_field(info, "run_id").map(str::to_owned)
}

/// Flattens a reply into strings. A scalar yields one string, each map entry yields its key and
/// value, and nil yields nothing.
pub(crate) fn flatten(reply: Value) -> Vec<String> {
    let mut strings = Vec::new();
    flatten_into(reply, &mut strings);
    strings
}

fn flatten_into(reply: Value, strings: &mut Vec<String>) {
    match reply {
        Value::Nil => {}
        Value::Okay => strings.push("OK".to_owned()),
        Value::Int(number) => strings.push(number.to_string()),
        Value::BulkString(bytes) => strings.push(String::from_utf8_lossy_owned(bytes)),
        Value::SimpleString(text) | Value::VerbatimString { text, .. } => strings.push(text),
        Value::Array(parts) | Value::Set(parts) => {
            for part in parts {
                flatten_into(part, strings);
            }
        }
        Value::Map(pairs) => {
            for (name, value) in pairs {
                flatten_into(name, strings);
                flatten_into(value, strings);
            }
        }
        // Read-only commands do not return any other type.
        other => strings.push(format!("{other:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_run_id_is_found_in_info() {
        assert_eq!(run_id("# Server\r\nrun_id:0a1b\r\ntcp_port:1\r\n").as_deref(), Some("0a1b"));
        assert_eq!(run_id("# Server\r\n"), None);
    }

    #[test]
    fn resp2_and_resp3_replies_flatten_to_the_same_strings() {
        let text = |text: &str| Value::BulkString(text.into());
        let pairs = [(text("save"), text("")), (text("timeout"), Value::Int(0))];
        let older = pairs.iter().flat_map(|(name, value)| [name.clone(), value.clone()]).collect();
        for reply in [Value::Array(older), Value::Map(pairs.to_vec())] {
            assert_eq!(flatten(reply), ["save", "", "timeout", "0"]);
        }
    }
}
