//! The question that a cluster member is asked, and the parser for its answer.

use redis::{Cmd, FromRedisValue, Value};

use crate::redis_node::address::group::Endpoint;
use crate::redis_node::group::roll_call::{Answer, Remarks, Roster, read_id};
use crate::redis_node::group::tenure::{Primary, Tenure};

/// The number of hash slots in a cluster.
const SLOTS: u16 = 16384;

/// Returns the hash tag of `key`, which alone determines its slot. The first tag counts, so a tag
/// in the prefix applies to all keys, whatever braces a lock name contains.
pub(crate) fn hash_tag(key: &str) -> Option<&str> {
    let (tag, _) = key.split_once('{')?.1.split_once('}')?;
    (!tag.is_empty()).then_some(tag)
}

/// Returns the slot of `key`, from the CRC-16/XMODEM checksum that the cluster specification uses.
pub(crate) fn slot(key: &str) -> u16 {
    let shift = |crc: u16, _| if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
    let add = |crc: u16, byte: u8| (0..8).fold(crc ^ (u16::from(byte) << 8), shift);
    hash_tag(key).unwrap_or(key).bytes().fold(0, add) % SLOTS
}

pub(crate) fn question() -> Vec<Cmd> {
    vec![redis::cmd("CLUSTER").arg("NODES").take()]
}

/// Parses the reply to [`question`] from the member at `asked`. The primary is the owner of `slot`.
/// Returns `None` if the reply is malformed.
pub(crate) fn answer(replies: &[Value], asked: &Endpoint, slot: u16) -> Option<Answer> {
    let text = String::from_redis_value_ref(replies.first()?).ok()?;
    let mut roster = Roster::new();
    let mut remarks = Remarks::default();
    let mut own_ids = Vec::new();
    let mut owners = Vec::new();
    let migration = format!("[{slot}-");
    for line in text.lines() {
        let fields: Vec<_> = line.split(' ').collect();
        let [id, address, flags, _, _, _, epoch, _, ref slots @ ..] = fields[..] else {
            return None;
        };
        let has_flag = |flag| flags.split(',').any(|it| it == flag);
        if has_flag("handshake") {
            // The ID of a member that is still joining is only a placeholder.
            continue;
        }
        let id = read_id(id)?;
        let mut endpoint = endpoint(address);
        if has_flag("myself") {
            own_ids.push(id.clone());
            roster.entry(id.clone()).or_default().insert(asked.clone());
            // A member does not know its own address until another member has contacted it.
            endpoint = endpoint.or_else(|| Some(asked.clone()));
        } else {
            roster.entry(id.clone()).or_default().extend(endpoint.clone());
        }
        remarks.is_migrating |= slots.iter().any(|range| range.starts_with(&migration));
        if includes(slots, slot)? {
            let tenure = Tenure { id, epoch: epoch.parse().ok()? };
            owners.push(endpoint.map(|endpoint| Primary { tenure, endpoint }));
        }
    }
    let id = own_ids.pop().filter(|_| own_ids.is_empty() && owners.len() <= 1)?;
    Some(Answer { id, roster, quorum: 0, primary: owners.pop().flatten(), remarks })
}

/// Parses `ip:port@bus-port[,hostname[,...]]`, and prefers the host name. Returns `None` if the
/// member's address is unknown.
fn endpoint(address: &str) -> Option<Endpoint> {
    let mut parts = address.split(',');
    let (ip, port) = parts.next()?.split('@').next()?.rsplit_once(':')?;
    Endpoint::announced(parts.next().filter(|name| !name.is_empty()).unwrap_or(ip), port)
}

/// Returns whether ranges such as `0-5460` and `7000` include `slot`, or `None` if one is
/// malformed. An entry in brackets describes a migration, which does not change the owner yet.
fn includes(ranges: &[&str], slot: u16) -> Option<bool> {
    ranges.iter().filter(|range| !range.starts_with('[')).try_fold(false, |found, range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some((first.parse::<u16>().ok()?..=last.parse().ok()?).contains(&slot) || found)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: &str = "\
        a :6379@16379 myself,master - 0 0 1 connected 0-99 200 [200->-b] [300-<-b]\n\
        b 2001:db8::2:6380@16380 master,fail - 0 5 7 disconnected 100-199 300\n\
        c 10.0.0.3:6379@16379,Redis-3.example,shard-id=x master - 0 5 3 connected 400-16383\n\
        d 10.0.0.4:6379@16379, slave b 0 5 7 connected\n\
        e :0@0 master,noaddr - 0 5 4 disconnected 350\n\
        f 10.0.0.6:6379@16379 handshake - 0 0 0 disconnected\n";

    fn read(text: &str, slot: u16) -> Option<Answer> {
        answer(&[Value::BulkString(text.into())], &Endpoint { host: "seed".into(), port: 1 }, slot)
    }

    /// The expected values are from `CLUSTER KEYSLOT`.
    #[test]
    fn the_first_hash_tag_determines_the_slot() {
        assert_eq!(
            ["123456789", "foo", "{foo}", "a{foo}{b}"].map(slot),
            [12739, 12182, 12182, 12182]
        );
        assert_eq!(["a", "{a", "a}{", "{}{a}"].map(hash_tag), [None; 4]);
        assert_eq!(hash_tag("x{{a}}"), Some("{a"));
    }

    #[test]
    fn the_primary_is_the_owner_of_the_slot_even_during_a_migration() {
        let owner = |slot| {
            let Primary { tenure, endpoint } = read(NODES, slot).unwrap().primary?;
            Some(format!("{endpoint} {} {}", tenure.id, tenure.epoch))
        };
        for (slots, expected) in [
            ([0, 99, 200], Some("seed:1 a 1")),
            ([100, 199, 300], Some("[2001:db8::2]:6380 b 7")),
            ([400, 401, 16383], Some("redis-3.example:6379 c 3")),
            ([201, 350, 399], None),
        ] {
            assert_eq!(slots.map(owner), [expected; 3].map(|it| it.map(str::to_owned)));
        }
        let is_migrating = |slot| read(NODES, slot).unwrap().remarks.is_migrating;
        assert_eq!([20, 200, 300].map(is_migrating), [false, true, true]);
    }

    #[test]
    fn every_member_is_a_witness_unless_it_is_still_joining() {
        let Answer { id, roster, .. } = read(NODES, 0).unwrap();
        let addresses: Vec<_> = roster.iter().map(|(id, at)| (&**id, at.len())).collect();
        assert_eq!(
            (&*id, addresses),
            ("a", vec![("a", 1), ("b", 1), ("c", 1), ("d", 1), ("e", 0)])
        );
    }

    #[test]
    fn a_malformed_reply_is_not_an_answer() {
        for (valid, invalid) in [
            ("myself,", ""),
            ("slave", "myself,slave"),
            ("100-199", "0-199"),
            ("100-199", "100-x"),
            ("0 0 1 connected", "0 0 -1 connected"),
            (" 0 5 7 connected", ""),
            ("d 10", "d! 10"),
        ] {
            assert_eq!(read(&NODES.replace(valid, invalid), 0), None, "{invalid}");
        }
    }
}
