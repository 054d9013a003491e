//! Splits what a server sends into answers. The usual ones are read by a fast path, all others by
//! the parser of `redis`.
//!
//! The fast path reads all that healthy nodes answer to a lock: `+OK`, nil, a number, and a short
//! array of numbers. Parsing was a third of the client's instructions without it.

use std::io::{self, Read};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use redis::{Parser, RedisError, RedisResult, Value};
use tokio::io::{AsyncRead, ReadBuf};

/// The bytes that are read at a time, and the longest line that is kept until it is complete.
const BUFFER: usize = 8 << 10;
/// An answer that the parser gets in more pieces is a long one. A piece is mostly a line, and a
/// handshake has a few dozen.
const MAX_PIECES: usize = 256;
/// The most lines of a list. No command of this library is answered with as many, and each takes
/// more memory than it has bytes.
const MAX_LINES: usize = 4096;
/// The longest line. The parser reads an incomplete line from its beginning each time that more of
/// it arrives, so a line of 4 MB would keep the runtime busy for seconds.
const MAX_LINE: usize = 64 << 10;
/// The longest array that the fast path reads.
pub(crate) const MAX_NUMBERS: usize = 64;

/// The fast path: the answer that `bytes` begin with, and its length. `None` if it is another one,
/// or incomplete.
fn usual(bytes: &[u8]) -> Option<(usize, Value)> {
    match bytes {
        [b'+', b'O', b'K', b'\r', b'\n', ..] => Some((5, Value::Okay)),
        [b':', ..] => number(b':', bytes).map(|(length, number)| (length, Value::Int(number))),
        [b'*', ..] => {
            let (mut length, count) = array_header(bytes)?;
            let mut numbers = Vec::with_capacity(count);
            for _ in 0..count {
                let (more, one) = number(b':', &bytes[length..])?;
                numbers.push(Value::Int(one));
                length += more;
            }
            Some((length, Value::Array(numbers)))
        }
        [b'_', b'\r', b'\n', ..] => Some((3, Value::Nil)),
        [b'$', b'-', b'1', b'\r', b'\n', ..] => Some((5, Value::Nil)),
        _ => None,
    }
}

/// The length of the first line of an array, and how many elements follow, if the fast path reads
/// as many.
fn array_header(bytes: &[u8]) -> Option<(usize, usize)> {
    let (length, count) = number(b'*', bytes)?;
    let count = usize::try_from(count).ok()?;
    (1..=MAX_NUMBERS).contains(&count).then_some((length, count))
}

/// The length of a line, and the number in it, if that has no sign and at most 18 digits, so that
/// it cannot overflow.
fn number(kind: u8, bytes: &[u8]) -> Option<(usize, i64)> {
    let rest = bytes.strip_prefix(&[kind])?;
    let digits = &rest[..rest.iter().take_while(|byte| byte.is_ascii_digit()).count()];
    let is_complete = rest[digits.len()..].starts_with(b"\r\n");
    (is_complete && (1..=18).contains(&digits.len())).then(|| {
        let number = digits.iter().fold(0, |number, digit| number * 10 + i64::from(digit - b'0'));
        (digits.len() + 3, number)
    })
}

/// The first bytes of all kinds of answers.
const KINDS: &[u8] = b"+-:$*%|~_,#!=(>";
/// The first bytes of answers that have elements.
const LISTS: &[u8] = b"*%|~>";
/// The first byte of a TLS alert: a server that expects TLS sends one.
const TLS_ALERT: u8 = 0x15;

/// Takes answers out of a stream, one after the other.
///
/// The parser does not say how much of its input it has consumed, and it skips a last byte that
/// begins no answer. So it gets complete lines only, and none that belong to the next answer. Once
/// a connection has brought a long answer, the parser gets everything from then on.
pub(crate) struct Decoder {
    /// What has been read and not been parsed is in `start..end`.
    buffer: Box<[u8]>,
    start: usize,
    end: usize,
    parser: Parser,
    /// How many pieces of an incomplete answer the parser has.
    pieces: usize,
    /// Whether the first long answer was a list: then later ones may be lists, too.
    is_list: bool,
    /// How many lines of a long list have arrived.
    lines: usize,
    /// How many bytes of an incomplete line the parser has.
    line: usize,
}

impl Decoder {
    pub(crate) fn new() -> Self {
        let (buffer, parser) = (vec![0; BUFFER].into(), Parser::new());
        Self { buffer, start: 0, end: 0, parser, pieces: 0, is_list: false, lines: 0, line: 0 }
    }

    /// The next answer that arrives on `wire`.
    pub(crate) fn poll_next(
        &mut self,
        wire: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<RedisResult<Value>> {
        loop {
            if let Some(answer) = self.next() {
                return Poll::Ready(answer);
            }
            if self.start > 0 {
                self.buffer.copy_within(self.start..self.end, 0);
                (self.start, self.end) = (0, self.end - self.start);
            }
            let mut into = ReadBuf::new(&mut self.buffer[self.end..]);
            ready!(Pin::new(&mut *wire).poll_read(cx, &mut into))?;
            let count = into.filled().len();
            if count == 0 {
                return Poll::Ready(Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()));
            }
            self.end += count;
        }
    }

    /// The next answer in the buffer; `None` if it is incomplete.
    fn next(&mut self) -> Option<RedisResult<Value>> {
        loop {
            let is_long = self.pieces >= MAX_PIECES;
            // The parser may have all of a long answer.
            if self.start == self.end && !is_long {
                return None;
            }
            let rest = &self.buffer[self.start..self.end];
            let is_first = self.pieces == 0;
            if is_first && let Some((length, answer)) = usual(rest) {
                self.start += length;
                return Some(Ok(answer));
            }
            if is_first && rest.first().is_some_and(|kind| !KINDS.contains(kind)) {
                return Some(Err(no_answer(rest)));
            }
            let length = if is_long { rest.len() } else { piece_length(rest, is_first)? };
            if is_first {
                self.is_list = rest.first().is_some_and(|kind| LISTS.contains(kind));
            } else if is_long && self.is_list {
                self.lines += rest.iter().filter(|byte| **byte == b'\n').count();
                if self.lines > MAX_LINES {
                    return Some(Err(invalid(
                        "it sent more than it was asked for, in too many parts",
                    )));
                }
            }
            self.line = incomplete_line(self.line, &rest[..length]);
            if self.line > MAX_LINE {
                return Some(Err(invalid("it sent more than it was asked for, in one line")));
            }
            let mut piece = Piece { rest: &rest[..length], is_exhausted: false };
            let parsed = self.parser.parse_value(&mut piece);
            let is_exhausted = piece.is_exhausted;
            self.start += length - piece.rest.len();
            match parsed {
                Err(_) if is_exhausted && is_long => return None,
                Err(_) if is_exhausted => self.pieces += 1,
                parsed => {
                    self.pieces = if is_long { self.pieces } else { 0 };
                    (self.lines, self.line) = (0, 0);
                    return Some(parsed);
                }
            }
        }
    }
}

fn no_answer(bytes: &[u8]) -> RedisError {
    invalid(match bytes {
        [TLS_ALERT, ..] => "it answers in TLS: then its URL begins with `rediss://`",
        _ => "the answer is not that of a Redis or Valkey server",
    })
}

fn invalid(why: &str) -> RedisError {
    io::Error::new(io::ErrorKind::InvalidData, why).into()
}

/// How many of the bytes are complete lines that surely belong to one answer; `None` if there are
/// no such lines.
fn piece_length(bytes: &[u8], is_first: bool) -> Option<usize> {
    let lines = match bytes {
        // Each element of the array has at least one line.
        [b'*', ..] if is_first => 1 + array_header(bytes).map_or(0, |(_, count)| count),
        _ => 1,
    };
    let ends = bytes.iter().enumerate().filter(|(_, byte)| **byte == b'\n');
    let complete = ends.take(lines).last().map(|(at, _)| at + 1);
    // A line that is longer than the buffer goes in parts.
    complete.or_else(|| (bytes.len() == BUFFER).then_some(BUFFER))
}

/// The length of the line that is still incomplete behind `piece`, of which `before` bytes have
/// come in earlier pieces.
fn incomplete_line(before: usize, piece: &[u8]) -> usize {
    let end = piece.iter().rposition(|byte| *byte == b'\n');
    end.map_or(before + piece.len(), |end| piece.len() - end - 1)
}

/// The input of the parser.
struct Piece<'a> {
    rest: &'a [u8],
    /// The parser wanted more than there is.
    is_exhausted: bool,
}

impl Read for &mut Piece<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.rest.is_empty() {
            self.is_exhausted = true;
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.rest.read(into)
    }
}

#[cfg(test)]
mod tests;
