//! Implements `KEYS` and `SCAN`, which list the keys that match a glob pattern.

use crate::embedded::reply::{Args, Outcome, Reply, SYNTAX, integer, lossy};
use crate::embedded::server::View;

const DEFAULT_COUNT: usize = 10;

pub(crate) fn keys(view: &mut View<'_>, args: &Args) -> Outcome {
    let keys = view.keyspace.entries(view.db, view.now_ms()).map(|(key, _)| key);
    Ok(Reply::Array(keys.filter(|key| matches(&args[1], key)).cloned().map(Reply::Bulk).collect()))
}

/// Implements `SCAN`, which visits the keys in sorted order.
///
/// As on a real server, the filters apply after `COUNT` keys have been visited, so a page can be
/// empty before the scan is complete. An unknown cursor starts from the first key.
pub(crate) fn scan(view: &mut View<'_>, args: &Args) -> Outcome {
    let cursor: usize = lossy(&args[1]).parse().map_err(|_| "ERR invalid cursor")?;
    let (mut pattern, mut count, mut kind) = (b"*".as_slice(), DEFAULT_COUNT, None);
    for option in args[2..].chunks(2) {
        match (option[0].to_ascii_uppercase().as_slice(), option.get(1)) {
            (b"MATCH", Some(value)) => pattern = value,
            (b"TYPE", Some(value)) => kind = Some(value),
            (b"COUNT", Some(value)) => {
                count = usize::try_from(integer(value)?).ok().filter(|n| *n > 0).ok_or(SYNTAX)?;
            }
            _ => return Err(SYNTAX.to_owned()),
        }
    }
    let start = cursor.checked_sub(1).and_then(|index| view.cursors.get(index)).cloned();
    let rest = view.keyspace.0[view.db].range(start.unwrap_or_default()..);
    let mut rest = rest.map(|(key, _)| key.clone());
    let mut page: Vec<_> = rest.by_ref().take(count).collect();
    let next = rest.next().map_or(0, |key| {
        view.cursors.push(key);
        view.cursors.len()
    });
    page.retain(|key| {
        matches(pattern, key)
            && view.entry(key).is_some_and(|entry| {
                kind.is_none_or(|kind| kind.eq_ignore_ascii_case(entry.value.kind().as_bytes()))
            })
    });
    let page = Reply::Array(page.into_iter().map(Reply::Bulk).collect());
    Ok(Reply::Array(vec![Reply::bulk(next.to_string()), page]))
}

/// Returns whether `key` matches a pattern that may contain `*`, `?`, `[...]` and `\`.
fn matches(mut pattern: &[u8], mut key: &[u8]) -> bool {
    // The pattern after the most recent `*`, and the part of the key that it was last tried on.
    let mut retry: Option<(&[u8], &[u8])> = None;
    while let [byte, rest @ ..] = key {
        if let [b'*', after @ ..] = pattern {
            (pattern, retry) = (after, Some((after, key)));
        } else if let Some(after) = match_byte(pattern, *byte) {
            (pattern, key) = (after, rest);
        } else if let Some((after, [_, shorter @ ..])) = retry {
            (pattern, key, retry) = (after, shorter, Some((after, shorter)));
        } else {
            return false;
        }
    }
    pattern.iter().all(|byte| *byte == b'*')
}

/// Returns the rest of the pattern if its first element matches `byte`.
fn match_byte(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (is_negated, mut class) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => return Some(rest),
        [b'[', b'^', class @ ..] => (true, class),
        [b'[', class @ ..] => (false, class),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => {
            return (*literal == byte).then_some(rest);
        }
    };
    let mut is_listed = false;
    loop {
        let (from, to, rest) = match class {
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [b']', rest @ ..] | rest @ [] => return (is_listed != is_negated).then_some(rest),
            [from, b'-', to, rest @ ..] => (from, to, rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        is_listed |= (from.min(to)..=from.max(to)).contains(&&byte);
        class = rest;
    }
}
