//! Tests the script that runs several plain acquires and releases on a server that has copies, or that
//! does not track the membership record.

use std::collections::BTreeMap;

use futures::future::join_all;
use quorlock::seam::scripts;
use quorlock::{Error, Guard, Redlock};
use quorlock_testkit::command_proxy::{Action, intercept};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet, Reply};
use quorlock_testkit::simulation::Dice;
use quorlock_testkit::{scaled, seed};
use tokio::time::sleep;

use super::caches::{COPIES, Caches, KEY, Path, SECOND, cache_with_copies, evict_other_key};
use crate::support::MS;

const NAMES: [&str; 5] = ["a", "a b", "1:a", "é", "0123456789"];
/// The start of the keys, `max_ttl`, and the start of the copies.
const SETTINGS: [&str; 3] = ["quorlock:queue:", "3000", "1699999000000"];

/// A key, a lock value, and a TTL that is empty for a release.
type Request = (&'static str, String, &'static str);

fn server_with_copies() -> EmbeddedNode {
    let node = EmbeddedNode::pipe("n");
    node.run(&["SET", KEY, "01 1699999000000"]);
    node.run(&["ZADD", COPIES, "-1699999000000", ""]);
    node
}

fn run_together(node: &EmbeddedNode, requests: &[Request], has_copies: bool) -> Vec<i64> {
    let count = requests.len().to_string();
    let mut call = vec!["EVAL", scripts::BATCH, &count];
    call.extend(requests.iter().map(|(key, ..)| key));
    call.extend(if has_copies { SETTINGS } else { [""; 3] });
    call.push("");
    call.extend(requests.iter().flat_map(|(_, value, ttl)| [value.as_str(), ttl]));
    match node.run(&call) {
        Reply::Int(1) => vec![1; requests.len()],
        Reply::Array(codes) => codes.iter().filter_map(Reply::int).collect(),
        other => panic!("unexpected reply: {other:?}"),
    }
}

/// Returns the code that a batch should have for the request.
fn run_alone(node: &EmbeddedNode, (key, value, ttl): &Request, has_copies: bool) -> i64 {
    let [base, max_ttl, started] = SETTINGS;
    let (body, arguments, role) = match *ttl {
        "" => (scripts::RELEASE, vec![value.as_str()], "release"),
        ttl => (scripts::ACQUIRE, vec![value.as_str(), ttl], started),
    };
    let script = if has_copies { scripts::with_copies(body) } else { body.to_owned() };
    let mut call = [vec!["EVAL", &script, "1", key], arguments].concat();
    if has_copies {
        call.extend([base, max_ttl, "10000", role, value]);
    }
    match node.run(&call) {
        Reply::Int(code) => code,
        Reply::Array(counts) if counts[1] == Reply::Int(1) => 2,
        Reply::Array(counts) if counts[0] == Reply::Int(0) => 0,
        other => panic!("unexpected reply: {other:?}"),
    }
}

/// Returns the locks with their TTLs, and the copies that have not expired.
fn stored(node: &EmbeddedNode) -> Vec<Reply> {
    let live = "local time = redis.call('TIME') \
        local later = (time[1] * 1000 + math.floor(time[2] / 1000) + 0.5) / 1000 \
        return redis.call('ZRANGE', KEYS[1], later, '+inf', 'BYSCORE', 'WITHSCORES')";
    let copies = node.run(&["EVAL", live, "1", COPIES]);
    assert!(matches!(copies, Reply::Array(_)), "{copies:?}");
    let locks = NAMES.iter().flat_map(|key| ["GET", "PTTL"].map(|it| node.run(&[it, key])));
    locks.chain([copies]).collect()
}

#[tokio::test(start_paused = true)]
async fn g1_a_batch_has_the_same_replies_and_stores_the_same_as_single_requests() {
    for has_copies in [true, false] {
        let nodes = [server_with_copies(), server_with_copies()];
        let mut dice = Dice::new(seed(), "batches");
        let mut holders = BTreeMap::<&str, String>::new();
        let mut seen = BTreeMap::new();
        for step in 0..scaled(300, 3_000) {
            let key = NAMES[dice.below(NAMES.len())];
            // `<0.0>` is the lock value of a client that keeps no copies.
            let disturbance = match dice.below(8) {
                0..=2 => vec!["DEL", key],
                3 => vec!["SET", key, "foreign", "PX", "1500"],
                4 => vec!["SET", key, "<0.0>", "PX", "1500"],
                _ => vec!["EXISTS", key],
            };
            nodes.iter().for_each(|node| drop(node.run(&disturbance)));
            sleep(dice.below(900) as u32 * MS).await;

            let mut requests = Vec::new();
            for index in 0..=dice.below(6) {
                let key = NAMES[dice.below(NAMES.len())];
                let new_value = format!("<{}.{index}>", step + 1);
                requests.push(match (dice.below(5), holders.get(key)) {
                    (0 | 1, Some(holder)) => (key, holder.clone(), ""),
                    (2, _) => (key, "<0.0>".to_owned(), ""),
                    _ => (key, new_value, ["700", "2500", "9000"][dice.below(3)]),
                });
            }
            let expected =
                Vec::from_iter(requests.iter().map(|it| run_alone(&nodes[0], it, has_copies)));
            let case = format!("step {step} with copies {has_copies}: {requests:?}");
            assert_eq!(run_together(&nodes[1], &requests, has_copies), expected, "{case}");
            assert_eq!(stored(&nodes[1]), stored(&nodes[0]), "{case}");
            for ((key, value, ttl), code) in requests.into_iter().zip(expected) {
                seen.insert((ttl.is_empty(), code), step);
                if !ttl.is_empty() && code == 1 {
                    holders.insert(key, value);
                }
            }
        }
        assert_eq!(seen.len(), 5, "some reply has never occurred: {seen:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn g1_a_batch_releases_but_grants_nothing_if_some_lock_may_have_no_copy() {
    for command in [&["SET", KEY, "1 1699999000000"][..], &["ZADD", COPIES, "-1699999000001", ""]] {
        let node = server_with_copies();
        assert_eq!(run_together(&node, &[("a", "u".into(), "1000")], true), [1]);
        node.run(command);
        let requests = [("b", "v".into(), "1000"), ("a", "u".into(), ""), ("a", "w".into(), "9")];
        assert_eq!(run_together(&node, &requests, true), [-2, 1, -2], "{command:?}");
        assert_eq!(node.run(&["EXISTS", "a", "b"]), Reply::Int(0));
    }
}

#[tokio::test(start_paused = true)]
async fn g7_a_batch_removes_as_many_expired_copies_as_it_adds() {
    let node = server_with_copies();
    for names in [["a", "b", "c"], ["d", "e", "f"]] {
        run_together(&node, &names.map(|name| (name, name.to_owned(), "100")), true);
        assert_eq!(node.run(&["ZCARD", COPIES]), Reply::Int(7));
        sleep(SECOND).await;
    }
}

/// Requests the locks `a`, `b` and `c` at the same time. Also returns how many scripts that has taken.
async fn lock_together(
    node: &EmbeddedNode,
    redlock: &Redlock,
) -> (Vec<Result<Guard, Error>>, usize) {
    node.take_trace();
    let results = join_all(["a", "b", "c"].map(|name| redlock.try_lock(name).into_future())).await;
    (results, scripts_since(node))
}

fn scripts_since(node: &EmbeddedNode) -> usize {
    node.take_trace().iter().filter(|command| command.starts_with("EVAL")).count()
}

#[tokio::test(start_paused = true)]
async fn concurrent_locks_share_a_script_if_they_need_one_and_no_info_follows_it() {
    for (has_copies, path, expected) in [
        (false, Path::Tracking, [0, 1]),
        (false, Path::InScript, [1, 1]),
        (false, Path::AfterScript, [3, 1]),
        (true, Path::Tracking, [1, 1]),
        (true, Path::InScript, [1, 1]),
        (true, Path::AfterScript, [3, 1]),
    ] {
        let caches = if has_copies { cache_with_copies().await } else { Caches::new(1) };
        let (node, redlock) = (&caches.0[0], caches.connected(path).await);
        let (results, to_acquire) = lock_together(node, &redlock).await;
        let releases = join_all(results.into_iter().map(|guard| guard.unwrap().release())).await;
        assert!(releases.into_iter().all(|report| report.unwrap().is_confirmed()));
        assert_eq!([to_acquire, scripts_since(node)], expected, "{path:?}, {has_copies}");
        assert_eq!(node.run(&["EXISTS", "a", "b", "c"]), Reply::Int(0));
    }
}

#[tokio::test(start_paused = true)]
async fn g1_a_batch_without_tracking_grants_nothing_after_a_loss_of_data() {
    let losses: [fn(&EmbeddedNode); 3] =
        [EmbeddedNode::wipe, EmbeddedNode::restart_unseen, |node| drop(node.evict(|_| true))];
    for (index, lose_data) in losses.into_iter().enumerate() {
        let caches = Caches::new(1);
        let (node, redlock) = (&caches.0[0], caches.connected(Path::InScript).await);
        let _guard = caches.client().lock("b").await.unwrap();
        lose_data(node);
        let (results, _) = lock_together(node, &redlock).await;
        assert!(results.iter().all(Result::is_err), "loss {index}: {results:?}");
        assert!(matches!(redlock.try_lock("b").await, Err(Error::Quarantined { .. })));
    }
}

/// twemproxy runs a script on the server of its first key, where the other locks of a batch may not belong.
#[tokio::test(start_paused = true)]
async fn acquires_are_not_batched_behind_a_proxy_that_hangs_up_on_the_handshake() {
    let caches = Caches::new(1);
    // A direct client loads the script, which this proxy could not do.
    caches.connected(Path::InScript).await;
    let rule = |words: &[String]| match &*words[0] {
        "HELLO" | "CLIENT" => Action::HangUp(b""),
        _ => Action::Forward,
    };
    let proxy = intercept(&PipeNet::new(caches.0.clone()), rule);
    let redlock = caches.builder("").connector(proxy).build().unwrap();
    redlock.connect().await.unwrap();
    let (results, scripts) = lock_together(&caches.0[0], &redlock).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(scripts, 3);
    drop(results);
    sleep(SECOND).await;
    assert_eq!(scripts_since(&caches.0[0]), 3, "the releases are not batched either");
}

#[tokio::test(start_paused = true)]
async fn g1_a_batch_of_polls_compares_the_count_without_a_record() {
    let caches = Caches::new(1);
    let node = &caches.0[0];
    let poll = |[first, second]: [&str; 2]| {
        let start = ["EVAL", scripts::BATCH, "2", first, second, "", "", "", ""];
        node.run(&[&start[..], &["one", "1000", "two", "1000", "", "0"]].concat())
    };
    let both = |code| Reply::Array(vec![Reply::Int(code); 2]);
    assert_eq!(poll(["a", "b"]), Reply::Int(1));
    evict_other_key(node);
    assert_eq!(poll(["a", "b"]), both(0), "a denial does not depend on the count");
    assert_eq!(poll(["c", "d"]), both(-2));
}

#[tokio::test(start_paused = true)]
async fn a_batch_loads_its_script_again() {
    let caches = cache_with_copies().await;
    let (node, redlock) = (&caches.0[0], caches.connected(Path::Tracking).await);
    node.flush_scripts();
    // Only the first batch has to be repeated.
    for expected in [2, 1] {
        let (results, scripts) = lock_together(node, &redlock).await;
        assert_eq!(scripts, expected);
        node.evict(|_| true);
        assert!(matches!(caches.client().try_lock("c").await, Err(Error::Held { .. })));
        for guard in results {
            assert!(guard.unwrap().release().await.unwrap().is_confirmed());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn requests_are_sent_alone_once_the_server_has_refused_a_batch_unless_a_name_was_forbidden() {
    let refusals = [
        ("CROSSSLOT Keys in request don't hash to the same slot", 3),
        ("NOPERM No permissions to access a key", 1),
    ];
    for (refusal, later_scripts) in refusals {
        let caches = Caches::new(1);
        let rule = Action::reject(refusal).on("forbidden");
        let connector = intercept(&PipeNet::new(caches.0.clone()), rule);
        let redlock = caches.builder("?protocol=resp2").connector(connector).build().unwrap();
        redlock.connect().await.unwrap();
        let calls = ["allowed", "forbidden"].map(|name| redlock.try_lock(name).into_future());
        let results = join_all(calls).await;
        assert!(results[0].is_ok() && results[1].is_err(), "{refusal}: {results:?}");
        let (_guards, scripts) = lock_together(&caches.0[0], &redlock).await;
        assert_eq!(scripts, later_scripts, "{refusal}");
    }
}

#[tokio::test(start_paused = true)]
async fn g1_a_batch_that_compares_the_count_grants_nothing_after_an_eviction() {
    let caches = Caches::new(1);
    let (node, redlock) = (&caches.0[0], caches.connected(Path::InScript).await);
    evict_other_key(node);
    let (results, _) = lock_together(node, &redlock).await;
    assert!(results.iter().all(Result::is_err), "{results:?}");
    sleep(SECOND).await;
    assert_eq!(node.keys(), [""; 0], "the discarded grant is undone");
}

#[tokio::test(start_paused = true)]
async fn an_acquire_that_the_server_rejects_in_a_batch_reports_the_reason() {
    let caches = cache_with_copies().await;
    let (node, redlock) = (&caches.0[0], caches.connected(Path::Tracking).await);
    node.override_reply("set", Reply::Error("OOM command not allowed".into()));
    for result in lock_together(node, &redlock).await.0 {
        let error = result.unwrap_err();
        assert!(error.to_string().contains("OOM"), "{error}");
    }
    assert_eq!(node.run(&["ZCARD", COPIES]), Reply::Int(1));
}

#[tokio::test(start_paused = true)]
async fn a_later_request_does_not_overtake_the_release_of_an_evicted_lock() {
    let caches = cache_with_copies().await;
    let redlock = caches.client();
    let guard = redlock.lock("a").await.unwrap();
    assert_eq!(caches.0[0].evict(|_| true), ["a"]);
    drop(guard);
    drop(redlock.try_lock("a").fenced().await.unwrap());
}
