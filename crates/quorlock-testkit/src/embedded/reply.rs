//! Defines command arguments and replies, and encodes replies as RESP2 or RESP3.

pub(crate) const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
pub(crate) const SYNTAX: &str = "ERR syntax error";
pub(crate) const WRONG_TYPE: &str =
    "WRONGTYPE Operation against a key holding the wrong kind of value";

/// A command's name followed by its arguments.
pub(crate) type Args = [Vec<u8>];

/// A successful reply, or the message of an error reply.
pub(crate) type Outcome = Result<Reply, String>;

/// The reply to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A null reply.
    Nil,
    /// A status, such as `OK`.
    Status(String),
    /// An error message, which starts with a code such as `ERR`.
    Error(String),
    /// An integer.
    Int(i64),
    /// A bulk string.
    Bulk(Vec<u8>),
    /// A verbatim string, intended for display. RESP2 encodes it as a bulk string.
    Verbatim(String),
    /// An array.
    Array(Vec<Self>),
    /// Name-value pairs, encoded as a map in RESP3 and as a flat array in RESP2.
    Map(Vec<(String, Self)>),
}

/// The protocol version of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Protocol {
    #[default]
    Resp2,
    Resp3,
}

impl Protocol {
    pub(crate) fn number(self) -> i64 {
        match self {
            Self::Resp2 => 2,
            Self::Resp3 => 3,
        }
    }
}

impl Reply {
    /// Returns the contents of a status, bulk string or verbatim string. Returns `None` for other
    /// replies, or if the bytes are not valid UTF-8.
    pub fn text(&self) -> Option<&str> {
        match self {
            Self::Status(text) | Self::Verbatim(text) => Some(text),
            Self::Bulk(bytes) => std::str::from_utf8(bytes).ok(),
            _ => None,
        }
    }

    /// Returns the value of an integer reply, or `None` for other replies.
    pub fn int(&self) -> Option<i64> {
        match self {
            Self::Int(number) => Some(*number),
            _ => None,
        }
    }

    pub(crate) fn ok() -> Self {
        Self::Status("OK".to_owned())
    }

    pub(crate) fn error(line: impl Into<String>) -> Self {
        Self::Error(line.into())
    }

    pub(crate) fn bulk(text: impl Into<Vec<u8>>) -> Self {
        Self::Bulk(text.into())
    }

    /// Returns an integer reply for a length or a number of items.
    pub(crate) fn count(count: usize) -> Self {
        Self::Int(i64::try_from(count).expect("an in-memory count fits in an i64"))
    }

    /// Encodes a RESP3 push message.
    pub(crate) fn encode_push(items: &[Self]) -> Vec<u8> {
        let mut bytes = format!(">{}\r\n", items.len()).into_bytes();
        bytes.extend(items.iter().flat_map(|item| item.encode(Protocol::Resp3)));
        bytes
    }

    /// Encodes the reply to the command `args`.
    ///
    /// Commands return scores and hashes as scripts see them, in strings and flat arrays. For RESP3,
    /// this converts them to doubles, pairs and maps, except inside the reply to `EXEC`.
    /// The reply to `SUBSCRIBE` becomes a push message.
    pub(crate) fn encode_for(&self, args: &Args, protocol: Protocol) -> Vec<u8> {
        let is = |word: &Vec<u8>, name: &str| word.eq_ignore_ascii_case(name.as_bytes());
        let double = |score: &Self| format!(",{}\r\n", score.text().unwrap_or_default());
        match self {
            _ if protocol == Protocol::Resp2 => self.encode(protocol),
            Self::Array(items) if is(&args[0], "subscribe") => Self::encode_push(items),
            Self::Bulk(_) if is(&args[0], "zscore") => double(self).into_bytes(),
            Self::Array(items) if is(&args[0], "hgetall") => {
                let mut bytes = format!("%{}\r\n", items.len() / 2).into_bytes();
                bytes.extend(items.iter().flat_map(|item| item.encode(protocol)));
                bytes
            }
            Self::Array(items)
                if is(&args[0], "zrange") && args.iter().skip(4).any(|w| is(w, "withscores")) =>
            {
                let mut bytes = format!("*{}\r\n", items.len() / 2).into_bytes();
                for [member, score] in items.as_chunks().0 {
                    bytes.extend(b"*2\r\n");
                    bytes.extend(member.encode(protocol));
                    bytes.extend(double(score).into_bytes());
                }
                bytes
            }
            _ => self.encode(protocol),
        }
    }

    /// Encodes the reply in the given protocol version.
    pub(crate) fn encode(&self, protocol: Protocol) -> Vec<u8> {
        let is_resp3 = protocol == Protocol::Resp3;
        let bulk =
            |text: &[u8]| [format!("${}\r\n", text.len()).as_bytes(), text, b"\r\n"].concat();
        match self {
            Self::Nil if is_resp3 => b"_\r\n".to_vec(),
            Self::Nil => b"$-1\r\n".to_vec(),
            Self::Status(text) => format!("+{text}\r\n").into_bytes(),
            // The protocol does not allow line breaks in an error.
            Self::Error(line) => format!("-{}\r\n", line.replace(['\r', '\n'], " ")).into_bytes(),
            Self::Int(number) => format!(":{number}\r\n").into_bytes(),
            Self::Bulk(text) => bulk(text),
            Self::Verbatim(text) if is_resp3 => {
                format!("={}\r\ntxt:{text}\r\n", "txt:".len() + text.len()).into_bytes()
            }
            Self::Verbatim(text) => bulk(text.as_bytes()),
            Self::Array(items) => {
                let mut bytes = format!("*{}\r\n", items.len()).into_bytes();
                bytes.extend(items.iter().flat_map(|item| item.encode(protocol)));
                bytes
            }
            Self::Map(pairs) => {
                let (kind, count) = if is_resp3 { ('%', 1) } else { ('*', 2) };
                let mut bytes = format!("{kind}{}\r\n", count * pairs.len()).into_bytes();
                for (name, value) in pairs {
                    bytes.extend(bulk(name.as_bytes()));
                    bytes.extend(value.encode(protocol));
                }
                bytes
            }
        }
    }
}

/// Parses an integer as strictly as a real server, which rejects leading zeros, a plus sign and
/// whitespace.
pub(crate) fn integer(bytes: &[u8]) -> Result<i64, String> {
    let number: Option<i64> = std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok());
    number
        .filter(|number| number.to_string().as_bytes() == bytes)
        .ok_or_else(|| NOT_AN_INTEGER.to_owned())
}

/// Returns the error for an unknown subcommand of a command such as `CLIENT`.
pub(crate) fn unknown_subcommand(args: &Args) -> Outcome {
    let container = lossy(&args[0]).to_uppercase();
    Err(format!("ERR unknown subcommand '{}'. Try {container} HELP.", lossy(&args[1])))
}

pub(crate) fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nulls_maps_and_verbatim_strings_depend_on_the_protocol() {
        let text = || Reply::Verbatim("a:1\r\n".to_owned());
        assert_eq!(text().encode(Protocol::Resp2), b"$5\r\na:1\r\n\r\n");
        assert_eq!(text().encode(Protocol::Resp3), b"=9\r\ntxt:a:1\r\n\r\n");
        let map = || Reply::Map(vec![("a".to_owned(), Reply::Nil)]);
        assert_eq!(map().encode(Protocol::Resp2), b"*2\r\n$1\r\na\r\n$-1\r\n");
        assert_eq!(map().encode(Protocol::Resp3), b"%1\r\n$1\r\na\r\n_\r\n");
    }

    #[test]
    fn other_replies_are_encoded_identically_in_both_protocols() {
        let reply = Reply::Array(vec![
            Reply::ok(),
            Reply::error("ERR two\r\nlines"),
            Reply::Int(-7),
            Reply::bulk(""),
            Reply::Array(vec![]),
        ]);
        let bytes = b"*5\r\n+OK\r\n-ERR two  lines\r\n:-7\r\n$0\r\n\r\n*0\r\n";
        assert_eq!(reply.encode(Protocol::Resp2), bytes);
        assert_eq!(reply.encode(Protocol::Resp3), bytes);
    }
}
