//! Implements the commands that operate on hashes.

use super::collection::{read, remove, update};
use crate::embedded::keyspace::Hash;
use crate::embedded::reply::{Args, Outcome, Reply};
use crate::embedded::server::View;

/// Implements `HSET`. As on a real server, it notifies tracking clients even if every field already
/// has the given value.
pub(crate) fn hset(view: &mut View<'_>, args: &Args) -> Outcome {
    let (pairs, []) = args[2..].as_chunks::<2>() else {
        return Err("ERR wrong number of arguments for 'hset' command".to_owned());
    };
    update(view, &args[1], |hash: &mut Hash| {
        let before = hash.len();
        hash.extend(pairs.iter().map(|[field, value]| (field.clone(), value.clone())));
        (hash.len() - before, true)
    })
}

pub(crate) fn hsetnx(view: &mut View<'_>, args: &Args) -> Outcome {
    update(view, &args[1], |hash: &mut Hash| {
        let is_new = !hash.contains_key(&args[2]);
        if is_new {
            hash.insert(args[2].clone(), args[3].clone());
        }
        (is_new.into(), is_new)
    })
}

pub(crate) fn hdel(view: &mut View<'_>, args: &Args) -> Outcome {
    remove(view, &args[1], |hash: &mut Hash| {
        args[2..].iter().filter_map(|field| hash.remove(field)).count()
    })
}

pub(crate) fn hget(view: &mut View<'_>, args: &Args) -> Outcome {
    read(view, &args[1], |hash| value(hash, &args[2]))
}

pub(crate) fn hmget(view: &mut View<'_>, args: &Args) -> Outcome {
    read(view, &args[1], |hash| {
        Reply::Array(args[2..].iter().map(|field| value(hash, field)).collect())
    })
}

/// Implements `HGETALL`. The fields are sorted by name, whereas Redis does not specify an order.
pub(crate) fn hgetall(view: &mut View<'_>, args: &Args) -> Outcome {
    read(view, &args[1], |hash: &Hash| {
        let words = hash.iter().flat_map(|(field, value)| [field, value]);
        Reply::Array(words.cloned().map(Reply::Bulk).collect())
    })
}

pub(crate) fn hlen(view: &mut View<'_>, args: &Args) -> Outcome {
    read(view, &args[1], |hash: &Hash| Reply::count(hash.len()))
}

fn value(hash: &Hash, field: &[u8]) -> Reply {
    hash.get(field).cloned().map_or(Reply::Nil, Reply::Bulk)
}
