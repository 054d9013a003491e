//! The question that a sentinel is asked, and the parser for its answer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use redis::{Cmd, FromRedisValue, Value};

use crate::redis_node::address::Address;
use crate::redis_node::address::group::{Endpoint, is_plain_group_name};
use crate::redis_node::group::roll_call::{Answer, Nominee, Remarks, Roster, abridged, read_id};
use crate::redis_node::group::tenure::{Primary, Tenure};
use crate::redis_node::protocol::values::words;

/// The fields with which a sentinel describes a server or another sentinel.
type Fields = BTreeMap<String, String>;

/// How long the IDs in a [`Memory`] may be used. This covers the ten seconds for which a sentinel
/// may lack the ID of a new primary, and the time between two renewals of a short lock.
const MEMORY_SPAN: Duration = Duration::from_secs(20);

/// The replicas that one sentinel listed before a failover.
///
/// When a sentinel switches to a new primary, it discards the `run_id` and does not read it again
/// for up to ten seconds. Locks with a short TTL would be lost in that time. The client therefore
/// uses the ID that the same sentinel has just listed for the replica at that address.
///
/// An ID is used only in a later epoch. In particular, it is not reused after `SENTINEL RESET`,
/// because the sentinel may have named another server at the same address since its last answer.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    /// When the answer arrived, and its epoch.
    answered: Option<(Instant, u64)>,
    replicas: BTreeMap<Endpoint, String>,
}

impl Memory {
    /// Replaces the memory with the `replicas` of an answer in `epoch`.
    ///
    /// A replaced primary is listed as a replica too, even while it still acts as a primary, so the
    /// role matters. But a sentinel may see the promotion of a replica before it hears of the
    /// failover. A server that was a replica in this epoch is therefore kept.
    ///
    /// If the list contains the address of the `primary`, the sentinel has switched primaries in the
    /// middle of its answer, and the promoted replica is missing from the list. Such a list removes
    /// no address. It is not ignored, because a misconfigured replica may always announce that address.
    fn update(&mut self, now: Instant, epoch: u64, primary: &Endpoint, replicas: &[Fields]) {
        let is_same_epoch = self.answered.is_some_and(|(_, earlier)| earlier == epoch);
        let entry = |fields: &Fields| {
            let address = endpoint(fields)?;
            let id = read_id(fields.get("runid")?)?;
            let is_replica = fields.get("role-reported").is_some_and(|role| role == "slave");
            let was_replica = is_same_epoch && self.replicas.get(&address) == Some(&id);
            (is_replica || was_replica).then_some((address, id))
        };
        let entries: Vec<(Endpoint, String)> = replicas.iter().filter_map(entry).collect();
        let listed: BTreeSet<Endpoint> = replicas.iter().filter_map(endpoint).collect();
        if is_same_epoch && listed.contains(primary) {
            self.replicas.retain(|address, _| !listed.contains(address));
        } else {
            self.replicas.clear();
        }
        self.replicas.extend(entries);
        self.answered = Some((now, epoch));
    }

    /// Returns the ID of the replica at `address`, which has become the primary in `epoch`.
    fn promoted(&self, address: &Endpoint, epoch: u64, now: Instant) -> Option<String> {
        let (answered, earlier_epoch) = self.answered?;
        let applies =
            earlier_epoch < epoch && now.saturating_duration_since(answered) <= MEMORY_SPAN;
        self.replicas.get(address).filter(|_| applies).cloned()
    }
}

/// Returns the commands that ask a sentinel about the group `name`.
///
/// During a failover, `MASTER` still describes the old primary but already has the new epoch, so
/// the address comes from `GET-MASTER-ADDR-BY-NAME`. The epoch is read first. If a failover falls
/// between the two commands, the new epoch is then never attributed to the old primary.
pub(crate) fn question(name: &str) -> Vec<Cmd> {
    let about_group = ["MASTER", "GET-MASTER-ADDR-BY-NAME", "REPLICAS", "SENTINELS"]
        .map(|subcommand| words(&["SENTINEL", subcommand, name]));
    [words(&["SENTINEL", "MYID"])].into_iter().chain(about_group).collect()
}

/// Parses the replies to [`question`] from the sentinel at `asked`. Returns `None` if they are
/// malformed. `memory` belongs to the connection on which they arrived.
pub(crate) fn answer(
    replies: &[Value],
    asked: &Endpoint,
    memory: &mut Memory,
    now: Instant,
) -> Option<Answer> {
    let [id, group, address, Value::Array(replicas), Value::Array(others)] = replies else {
        return None;
    };
    let id = read_id(&parse::<String>(id)?)?;
    let group: Fields = parse(group)?;
    let epoch = group.get("config-epoch")?.parse().ok()?;
    let quorum = group.get("quorum")?.parse().ok()?;
    let mut roster = Roster::from([(id.clone(), [asked.clone()].into())]);
    for other in others {
        let other: Fields = parse(other)?;
        // A sentinel whose address was taken over has port 0. It still counts as a witness.
        roster.entry(read_id(other.get("runid")?)?).or_default().extend(endpoint(&other));
    }
    let [host, port] = &parse::<Vec<String>>(address)?[..] else { return None };
    let address = Endpoint::announced(host, port)?;
    let replicas: Vec<Fields> = replicas.iter().map(parse).collect::<Option<_>>()?;
    let mut servers = [&group].into_iter().chain(&replicas);
    let server = servers.find(|server| endpoint(server).as_ref() == Some(&address));
    // The `run_id` is empty until the sentinel has reached the server.
    let run_id = server.and_then(|server| read_id(server.get("runid")?));
    if run_id.is_some() && endpoint(&group).as_ref() == Some(&address) {
        memory.update(now, epoch, &address, &replicas);
    }
    let run_id = run_id.or_else(|| memory.promoted(&address, epoch, now));
    let primary = run_id.clone().map(|id| Primary::new(Tenure { id, epoch }, address.clone()));
    let nominee = Some(Nominee { endpoint: address, id: run_id, epoch });
    Some(Answer { id, roster, quorum, primary, nominee, remarks: remarks(&group, &replicas) })
}

fn remarks(group: &Fields, replicas: &[Fields]) -> Remarks {
    let detection = group.get("down-after-milliseconds").and_then(|millis| millis.parse().ok());
    // Other flags mean that the replica is down or disconnected.
    let is_up = |replica: &&Fields| replica.get("flags").is_some_and(|flags| flags == "slave");
    let with_id = |replica: &Fields| Some((endpoint(replica)?, replica.get("runid")?.clone()));
    Remarks {
        detection: detection.map(Duration::from_millis),
        replicas: replicas.iter().filter(is_up).filter_map(with_id).collect(),
        down_replicas: replicas.iter().filter(|it| !is_up(it)).filter_map(endpoint).collect(),
        ..Remarks::default()
    }
}

fn parse<T: FromRedisValue>(value: &Value) -> Option<T> {
    T::from_redis_value_ref(value).ok()
}

fn endpoint(fields: &Fields) -> Option<Endpoint> {
    Endpoint::announced(fields.get("ip")?, fields.get("port")?)
}

/// Returns the names of the groups in the output of `INFO sentinel`.
pub(crate) fn group_names(info: &str) -> Vec<String> {
    let names = info.lines().filter_map(|line| line.split_once(":name=")?.1.split(',').next());
    names.filter(|name| is_plain_group_name(name)).map(str::to_owned).collect()
}

/// Explains that a sentinel does not monitor the group `name`, given its `INFO sentinel`.
pub(crate) fn unknown_group(name: &str, info: &str, address: &Address) -> String {
    let names = group_names(info);
    let quoted: Vec<_> = names.iter().map(|name| format!("`{name}`")).collect();
    if names.is_empty() {
        return format!("it does not monitor a group named `{name}`");
    }
    let problem = format!("it monitors {}, but not `{name}`", abridged(quoted, ", "));
    match intended_url(name, &names, address) {
        Some(url) => format!("{problem}; use the URL `{url}`"),
        None => problem,
    }
}

/// Returns the URL that the user probably meant, if the URL has the syntax of another client. Some
/// clients put the database first in the path, and some put the group's name before an `@`.
fn intended_url(name: &str, names: &[String], address: &Address) -> Option<String> {
    let db: u32 = name.parse().ok()?;
    let as_user = names.iter().find(|name| address.user() == Some(name));
    let group = match (as_user, names) {
        (Some(group), _) | (None, [group]) => group,
        (None, _) => "GROUP",
    };
    let mut url = address.group_url("sentinel");
    if as_user.is_some() {
        let login = if address.has_server_password() { ":PASSWORD@" } else { "" };
        url = url.replace("USER:PASSWORD@", login);
    }
    Some(format!("{url}/{group}/{db}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis_node::address::parse_addresses;
    use crate::runtime::clock::{Clock, SystemClock};

    fn list(text: &str) -> Value {
        let word = |word: &str| Value::BulkString(word.replace("''", "").into());
        Value::Array(text.split(' ').map(word).collect())
    }

    /// Returns the replies of a sentinel that names `address` as the primary.
    fn replies(address: &str) -> Vec<Value> {
        vec![
            Value::BulkString("s1".into()),
            list("name main ip 10.0.0.1 port 6379 runid old config-epoch 7 quorum 2"),
            list(address),
            Value::Array(vec![
                list("ip 2001:DB8::2 port 6379 runid new"),
                list("ip Redis-3.example port 6379 runid ''"),
            ]),
            Value::Array(vec![list("ip ::1 port 26379 runid s2"), list("ip a port 0 runid s3")]),
        ]
    }

    fn read(replies: &[Value]) -> Option<Answer> {
        read_with(replies, &mut Memory::default(), SystemClock.now())
    }

    fn read_with(replies: &[Value], memory: &mut Memory, now: Instant) -> Option<Answer> {
        answer(replies, &Endpoint { host: "seed".to_owned(), port: 1 }, memory, now)
    }

    #[test]
    fn a_missing_id_is_that_of_a_replica_that_was_listed_just_before_the_failover() {
        let id_after = |role: &str, epoch: u64, seconds: u64| {
            let (mut memory, now, mut replies) =
                (Memory::default(), SystemClock.now(), replies("10.0.0.1 6379"));
            replies[3] =
                Value::Array(vec![list(&format!("ip b port 1 runid new role-reported {role}"))]);
            read_with(&replies, &mut memory, now).unwrap();
            replies[1] = list(&format!("ip b port 1 runid '' config-epoch {epoch} quorum 2"));
            (replies[2], replies[3]) = (list("b 1"), Value::Array(Vec::new()));
            let later = now + Duration::from_secs(seconds);
            read_with(&replies, &mut memory, later)
                .unwrap()
                .primary
                .map(|primary| primary.tenure.id)
        };
        assert_eq!(id_after("slave", 8, 20).as_deref(), Some("new"));
        assert_eq!(id_after("slave", 8, 21), None, "too long ago");
        assert_eq!(id_after("slave", 7, 0), None, "no failover");
        assert_eq!(id_after("master", 8, 0), None, "a replaced primary");
    }

    #[test]
    fn a_replica_is_remembered_if_its_promotion_is_seen_before_the_failover() {
        let id_after = |promoted: &str, epoch: u64| {
            let (mut memory, now, mut replies) =
                (Memory::default(), SystemClock.now(), replies("10.0.0.1 6379"));
            replies[3] = Value::Array(vec![list("ip b port 1 runid new role-reported slave")]);
            read_with(&replies, &mut memory, now).unwrap();
            replies[1] =
                list(&format!("ip 10.0.0.1 port 6379 runid a config-epoch {epoch} quorum 2"));
            replies[3] = Value::Array(vec![list(&format!("{promoted} role-reported master"))]);
            read_with(&replies, &mut memory, now).unwrap();
            replies[1] = list("ip b port 1 runid '' config-epoch 9 quorum 2");
            (replies[2], replies[3]) = (list("b 1"), Value::Array(Vec::new()));
            read_with(&replies, &mut memory, now).unwrap().primary.map(|it| it.tenure.id)
        };
        assert_eq!(id_after("ip b port 1 runid new", 7).as_deref(), Some("new"));
        assert_eq!(id_after("ip b port 1 runid other", 7), None, "another server");
        assert_eq!(id_after("ip b port 1 runid new", 8), None, "another epoch");
    }

    #[test]
    fn a_replica_is_remembered_if_the_sentinel_switches_in_the_middle_of_an_answer() {
        let id_after = |lists: &[&[&str]]| {
            let mut memory = Memory::default();
            let now = SystemClock.now();
            let mut replies = replies("10.0.0.1 6379");
            for replicas in lists {
                replies[3] = Value::Array(replicas.iter().copied().map(list).collect());
                read_with(&replies, &mut memory, now).unwrap();
            }
            replies[1] = list("ip b port 1 runid '' config-epoch 8 quorum 2");
            replies[2] = list("b 1");
            replies[3] = Value::Array(Vec::new());
            read_with(&replies, &mut memory, now).unwrap().primary.map(|it| it.tenure.id)
        };
        let replica = "ip b port 1 runid new role-reported slave";
        let primary = "ip 10.0.0.1 port 6379 runid ''";
        assert_eq!(id_after(&[&[replica], &[primary]]).as_deref(), Some("new"));
        assert_eq!(id_after(&[&[replica], &[]]), None, "the replica was removed");
        // A misconfigured replica announces the primary's address in every answer.
        assert_eq!(id_after(&[&[replica, primary], &[primary]]).as_deref(), Some("new"));
        assert_eq!(id_after(&[&[replica, primary], &["ip b port 1 runid ''", primary]]), None);
    }

    #[test]
    fn a_url_in_the_syntax_of_another_client_is_answered_with_the_right_one() {
        let hint = |url: &str, name, info| {
            let address = parse_addresses(&[url.to_owned()]).unwrap().remove(0);
            unknown_group(name, info, &address).split_once("; ").map(|(_, hint)| hint.to_owned())
        };
        let (one, two) = ("m0:name=main,", "m0:name=main,\nm1:name=other,");
        let url = |url: &str| Some(format!("use the URL `redis+sentinel://{url}`"));
        assert_eq!(hint("redis-sentinel://a,b/2", "2", one), url("a:26379,b:26379/main/2"));
        assert_eq!(hint("redis-sentinel://:pw@a/2", "2", two), url(":PASSWORD@a:26379/GROUP/2"));
        assert_eq!(hint("redis+sentinel://other@a/0", "0", two), url("a:26379/other/0"));
        assert_eq!(hint("redis+sentinel://a/mian", "mian", one), None);
    }

    #[test]
    fn the_run_id_is_that_of_the_server_at_the_named_address() {
        let named = |address| {
            let Primary { tenure, endpoint, .. } = read(&replies(address)).unwrap().primary?;
            Some(format!("{endpoint} {} {}", tenure.id, tenure.epoch))
        };
        assert_eq!(named("10.0.0.1 6379").unwrap(), "10.0.0.1:6379 old 7");
        assert_eq!(named("2001:db8::2 6379").unwrap(), "[2001:db8::2]:6379 new 7");
        assert_eq!(named("redis-3.example 6379"), None, "the sentinel has not reached it");
        assert_eq!(named("10.0.0.1 6380"), None);
    }

    #[test]
    fn the_roster_has_the_sentinel_itself_and_those_without_an_address() {
        let Answer { id, roster, quorum, .. } = read(&replies("10.0.0.1 6379")).unwrap();
        let shown = roster.iter().map(|(id, at)| (&**id, at.first().map(Endpoint::to_string)));
        let at = |text: &str| Some(text.to_owned());
        let expected = [("s1", at("seed:1")), ("s2", at("[::1]:26379")), ("s3", None)];
        assert_eq!((&*id, quorum, shown.collect::<Vec<_>>()), ("s1", 2, expected.into()));
    }

    #[test]
    fn a_malformed_reply_is_not_an_answer() {
        let valid = replies("10.0.0.1 6379");
        assert_eq!(read(&valid[..4]), None);
        for (index, reply) in [
            (0, Value::BulkString("two\nlines".into())),
            (0, Value::BulkString(vec![b'a'; 65])),
            (1, list("ip a port 1 config-epoch -1 quorum 2")),
            (1, list("ip a port 1 config-epoch 1")),
            (2, Value::Nil),
            (2, list("a\u{1b}b 6379")),
            (3, Value::Int(1)),
            (4, Value::Nil),
            (4, Value::Array(vec![list("ip a port 1")])),
        ] {
            let mut replies = valid.clone();
            replies[index] = reply;
            assert_eq!(read(&replies), None, "{:?}", replies[index]);
        }
    }
}
