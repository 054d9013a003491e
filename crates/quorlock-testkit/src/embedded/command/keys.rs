//! Implements the commands that operate on keys, values and expiry times.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use crate::embedded::keyspace::{DATABASES, Entry, KeyEvent, Value};
use crate::embedded::reply::{
    Args, NOT_AN_INTEGER, Outcome, Reply, SYNTAX, WRONG_TYPE, integer, lossy,
};
use crate::embedded::server::View;

pub(crate) fn del(view: &mut View<'_>, args: &Args) -> Outcome {
    Ok(Reply::count(args[1..].iter().filter(|key| view.remove(key)).count()))
}

pub(crate) fn exists(view: &mut View<'_>, args: &Args) -> Outcome {
    Ok(Reply::count(args[1..].iter().filter(|key| view.entry(key).is_some()).count()))
}

pub(crate) fn type_(view: &mut View<'_>, args: &Args) -> Outcome {
    let name = view.entry(&args[1]).map_or("none", |entry| entry.value.kind());
    Ok(Reply::Status(name.to_owned()))
}

pub(crate) fn dbsize(view: &mut View<'_>, _: &Args) -> Outcome {
    Ok(Reply::count(view.keyspace.entries(view.db, view.now_ms()).count()))
}

pub(crate) fn flushall(view: &mut View<'_>, args: &Args) -> Outcome {
    flush(view, args, 0..DATABASES)
}

pub(crate) fn flushdb(view: &mut View<'_>, args: &Args) -> Outcome {
    let db = view.db;
    flush(view, args, db..db + 1)
}

fn flush(view: &mut View<'_>, args: &Args, databases: Range<usize>) -> Outcome {
    match &args[1..] {
        [] => {}
        [how] if how.eq_ignore_ascii_case(b"SYNC") || how.eq_ignore_ascii_case(b"ASYNC") => {}
        _ => return Err(SYNTAX.to_owned()),
    }
    view.keyspace.0[databases].fill(BTreeMap::new());
    view.key_events.push(KeyEvent::Flushed);
    Ok(Reply::ok())
}

pub(crate) fn get(view: &mut View<'_>, args: &Args) -> Outcome {
    Ok(view.text(&args[1])?.map_or(Reply::Nil, Reply::Bulk))
}

/// Returns the bytes in an inclusive range. Negative indexes count from the end.
pub(crate) fn getrange(view: &mut View<'_>, args: &Args) -> Outcome {
    let [from, to] = [integer(&args[2])?, integer(&args[3])?];
    let text = view.text(&args[1])?.unwrap_or_default();
    let length = i64::try_from(text.len()).expect("the length of a string fits in an i64");
    if from < 0 && to < 0 && from > to {
        return Ok(Reply::bulk(""));
    }
    let index =
        |at: i64| usize::try_from(if at < 0 { length.saturating_add(at) } else { at }).unwrap_or(0);
    let part = text.get(index(from)..text.len().min(index(to).saturating_add(1)));
    Ok(Reply::Bulk(part.unwrap_or_default().to_vec()))
}

pub(crate) fn set(view: &mut View<'_>, args: &Args) -> Outcome {
    let (key, value) = (&args[1], &args[2]);
    let options = SetOptions::parse(&args[3..])?;
    let mut expires_at = match options.expiry {
        Some((unit, number)) => Some(deadline(view, number, unit, "set")?),
        None => None,
    };
    let old = if options.get { Some(view.text(key)?) } else { None };
    let found = view.entry(key).map(|entry| entry.expires_at);
    let refused = options.has_to_exist.is_some_and(|wanted| wanted != found.is_some());
    if !refused {
        if options.keep_ttl {
            expires_at = found.flatten();
        }
        view.set(key, Value::Text(value.clone()), expires_at);
    }
    Ok(match old {
        Some(old) => old.map_or(Reply::Nil, Reply::Bulk),
        None if refused => Reply::Nil,
        None => Reply::ok(),
    })
}

pub(crate) fn setnx(view: &mut View<'_>, args: &Args) -> Outcome {
    let is_free = view.entry(&args[1]).is_none();
    if is_free {
        view.set(&args[1], Value::Text(args[2].clone()), None);
    }
    Ok(Reply::Int(is_free.into()))
}

/// Overwrites part of the value, extending it if necessary. If there is nothing to write, this only
/// returns the current length.
pub(crate) fn setrange(view: &mut View<'_>, args: &Args) -> Outcome {
    let at = usize::try_from(integer(&args[2])?).map_err(|_| "ERR offset is out of range")?;
    let (old, new) = (view.text(&args[1])?, &args[3]);
    let expires_at = view.entry(&args[1]).and_then(|entry| entry.expires_at);
    let mut text = old.unwrap_or_default();
    if !new.is_empty() {
        text.resize(text.len().max(at + new.len()), 0);
        text[at..at + new.len()].copy_from_slice(new);
        view.set(&args[1], Value::Text(text.clone()), expires_at);
    }
    Ok(Reply::count(text.len()))
}

pub(crate) fn getset(view: &mut View<'_>, args: &Args) -> Outcome {
    let old = view.text(&args[1])?;
    view.set(&args[1], Value::Text(args[2].clone()), None);
    Ok(old.map_or(Reply::Nil, Reply::Bulk))
}

/// Implements `DELEX key IFEQ value`, the compare-and-delete command in newer Redis versions.
pub(crate) fn delex(view: &mut View<'_>, args: &Args) -> Outcome {
    if !args[2].eq_ignore_ascii_case(b"ifeq") {
        return Err(SYNTAX.to_owned());
    }
    delete_if(view, &args[1], &args[3])
        .map_err(|_| "ERR Key should be of string type if conditions are specified".to_owned())
}

/// Implements `DELIFEQ key value`, the compare-and-delete command in newer Valkey versions.
pub(crate) fn delifeq(view: &mut View<'_>, args: &Args) -> Outcome {
    delete_if(view, &args[1], &args[2])
}

fn delete_if(view: &mut View<'_>, key: &[u8], value: &[u8]) -> Outcome {
    let equal = view.text(key)?.is_some_and(|text| text == value);
    Ok(Reply::Int(i64::from(equal && view.remove(key))))
}

#[derive(Default)]
struct SetOptions<'a> {
    /// `Some(true)` for `XX`, which requires the key to exist, and `Some(false)` for `NX`.
    has_to_exist: Option<bool>,
    expiry: Option<(Unit, &'a [u8])>,
    keep_ttl: bool,
    get: bool,
}

impl<'a> SetOptions<'a> {
    fn parse(words: &'a [Vec<u8>]) -> Result<Self, String> {
        let mut options = Self::default();
        let mut words = words.iter();
        while let Some(word) = words.next() {
            options.take(word, &mut words).ok_or_else(|| SYNTAX.to_owned())?;
        }
        Ok(options)
    }

    fn take(&mut self, word: &[u8], rest: &mut std::slice::Iter<'a, Vec<u8>>) -> Option<()> {
        match word.to_ascii_uppercase().as_slice() {
            b"NX" if self.has_to_exist != Some(true) => self.has_to_exist = Some(false),
            b"XX" if self.has_to_exist != Some(false) => self.has_to_exist = Some(true),
            b"GET" => self.get = true,
            b"NX" | b"XX" => return None,
            b"KEEPTTL" if self.expiry.is_none() => self.keep_ttl = true,
            unit => {
                let unit = Unit::of_set(unit)?;
                // A real server accepts the same unit twice, and uses the last one.
                let fits = self.expiry.is_none_or(|(earlier, _)| earlier == unit);
                self.expiry = Some((unit, rest.next().filter(|_| fits && !self.keep_ttl)?));
            }
        }
        Some(())
    }
}

pub(crate) fn incr(view: &mut View<'_>, args: &Args) -> Outcome {
    let old = match view.text(&args[1])? {
        Some(text) => integer(&text).map_err(|_| NOT_AN_INTEGER.to_owned())?,
        None => 0,
    };
    let new = old.checked_add(1).ok_or("ERR increment or decrement would overflow")?;
    let expires_at = view.entry(&args[1]).and_then(|entry| entry.expires_at);
    view.set(&args[1], Value::Text(new.to_string().into_bytes()), expires_at);
    Ok(Reply::Int(new))
}

pub(crate) fn lpush(view: &mut View<'_>, args: &Args) -> Outcome {
    if view.entry(&args[1]).is_none() {
        view.set(&args[1], Value::List(VecDeque::new()), None);
    }
    let Some(Entry { value: Value::List(list), .. }) = view.entry(&args[1]) else {
        return Err(WRONG_TYPE.to_owned());
    };
    for item in &args[2..] {
        list.push_front(item.clone());
    }
    let length = list.len();
    view.changed(&args[1]);
    Ok(Reply::count(length))
}

/// The unit of an expiry argument.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Unit {
    Seconds,
    Millis,
    /// Milliseconds since the Unix epoch.
    UnixMillis,
}

impl Unit {
    fn of_set(word: &[u8]) -> Option<Self> {
        match word {
            b"EX" => Some(Self::Seconds),
            b"PX" => Some(Self::Millis),
            b"PXAT" => Some(Self::UnixMillis),
            _ => None,
        }
    }
}

/// Converts an expiry argument to milliseconds since the Unix epoch. Zero and negative values are
/// rejected.
fn deadline(view: &View<'_>, number: &[u8], unit: Unit, command: &str) -> Result<i64, String> {
    let number = integer(number)?;
    if number <= 0 {
        return Err(invalid(command));
    }
    expiry_time(view, number, unit).ok_or_else(|| invalid(command))
}

fn invalid(command: &str) -> String {
    format!("ERR invalid expire time in '{command}' command")
}

fn expiry_time(view: &View<'_>, number: i64, unit: Unit) -> Option<i64> {
    match unit {
        Unit::Seconds => number.checked_mul(1000)?.checked_add(view.now_ms()),
        Unit::Millis => number.checked_add(view.now_ms()),
        Unit::UnixMillis => Some(number),
    }
}

pub(crate) fn expire(view: &mut View<'_>, args: &Args) -> Outcome {
    set_expiry(view, args, Unit::Seconds, "expire")
}

pub(crate) fn pexpire(view: &mut View<'_>, args: &Args) -> Outcome {
    set_expiry(view, args, Unit::Millis, "pexpire")
}

pub(crate) fn pexpireat(view: &mut View<'_>, args: &Args) -> Outcome {
    set_expiry(view, args, Unit::UnixMillis, "pexpireat")
}

fn set_expiry(view: &mut View<'_>, args: &Args, unit: Unit, command: &str) -> Outcome {
    let conditions: Vec<_> = args[3..].iter().map(|word| word.to_ascii_uppercase()).collect();
    let known: [&[u8]; 4] = [b"NX", b"XX", b"GT", b"LT"];
    if let Some(at) = conditions.iter().position(|word| !known.contains(&&**word)) {
        return Err(format!("ERR Unsupported option {}", lossy(&args[3 + at])));
    }
    let has = |condition: &[u8]| conditions.iter().any(|word| word == condition);
    if has(b"NX") && conditions.len() > 1 {
        return Err(
            "ERR NX and XX, GT or LT options at the same time are not compatible".to_owned()
        );
    }
    if has(b"GT") && has(b"LT") {
        return Err("ERR GT and LT options at the same time are not compatible".to_owned());
    }
    let number = integer(&args[2])?;
    let at = expiry_time(view, number, unit).ok_or_else(|| invalid(command))?;
    let now_ms = view.now_ms();
    let Some(entry) = view.entry(&args[1]) else { return Ok(Reply::Int(0)) };
    if !conditions.iter().all(|condition| condition_holds(condition, entry.expires_at, at)) {
        return Ok(Reply::Int(0));
    }
    entry.expires_at = Some(at);
    if at <= now_ms {
        view.remove(&args[1]);
    } else {
        view.changed(&args[1]);
    }
    Ok(Reply::Int(1))
}

/// Returns whether `condition` allows the expiry to change from `old` to `new`. A key without an
/// expiry is treated as having an infinite TTL.
fn condition_holds(condition: &[u8], old: Option<i64>, new: i64) -> bool {
    match condition {
        b"NX" => old.is_none(),
        b"XX" => old.is_some(),
        b"GT" => old.is_some_and(|old| new > old),
        _ => old.is_none_or(|old| new < old),
    }
}

pub(crate) fn persist(view: &mut View<'_>, args: &Args) -> Outcome {
    let removed = view.entry(&args[1]).and_then(|entry| entry.expires_at.take());
    if removed.is_some() {
        view.changed(&args[1]);
    }
    Ok(Reply::Int(i64::from(removed.is_some())))
}

pub(crate) fn pttl(view: &mut View<'_>, args: &Args) -> Outcome {
    Ok(Reply::Int(time_left(view, &args[1], |ms| ms)))
}

pub(crate) fn ttl(view: &mut View<'_>, args: &Args) -> Outcome {
    Ok(Reply::Int(time_left(view, &args[1], |ms| (ms + 500) / 1000)))
}

fn time_left(view: &mut View<'_>, key: &[u8], shown: impl Fn(i64) -> i64) -> i64 {
    let now_ms = view.now_ms();
    match view.entry(key).map(|entry| entry.expires_at) {
        None => -2,
        Some(None) => -1,
        Some(Some(at)) => shown((at - now_ms).max(0)),
    }
}
