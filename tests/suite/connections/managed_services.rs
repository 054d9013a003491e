//! Servers that are no plain Redis: proxies that know few commands, services that forbid some,
//! Sentinels, pairs that fail over, ports that speak something else. Each is played by
//! `in_between.rs` as its documentation or its source says.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorlock::seam::{MEMBERSHIP_KEY_PREFIX, text};
use quorlock::{Error, Event, NodeErrorKind, NodeStatus, Redlock};
use quorlock_testkit::Cluster;
use quorlock_testkit::embedded::{EmbeddedNode, Role};
use redis::Script;

use crate::support::intermediaries::Forwarding;
use crate::support::intermediaries::{Act, InBetween, in_front_of_last};
use crate::support::{
    BOUND, Events, MAX_TTL, MINUTE, assert_no_residue, by, cluster_in_plain, eventually,
};

fn patient(cluster: &Cluster, urls: Vec<String>) -> Redlock {
    by(cluster, urls).ttl(MINUTE).time_limit(BOUND).build().expect("the settings are good")
}

/// What a majority that acts by this rule is reported to have done, at once, although the lock
/// would be waited for.
async fn reported(rule: impl Fn(&[String]) -> Act + Clone + Send + Sync + 'static) -> String {
    let cluster = cluster_in_plain(3).await;
    let (_services, urls) = in_front_of_last(&cluster, 2, rule).await;
    let redlock = patient(&cluster, urls);
    let asked = redlock.lock("a").wait_for(10 * MINUTE);
    let refused = tokio::time::timeout(BOUND, async { asked.await }).await;
    refused.expect("nobody waits for it").expect_err("two of three refuse").to_string()
}

fn is(words: &[String], names: &[&str]) -> bool {
    words.first().is_some_and(|word| names.contains(&word.as_str()))
}

fn error(said: &str) -> Act {
    Act::Says(format!("-{said}\r\n").into_bytes())
}

#[tokio::test]
async fn a_connection_sends_the_scripts_that_its_server_lacks_and_all_if_that_does_not_say() {
    let cluster = cluster_in_plain(1).await;
    let sent = async |rule: fn(&[String]) -> Act| {
        let (services, urls) = in_front_of_last(&cluster, 1, rule).await;
        let redlock = patient(&cluster, urls);
        redlock.lock("a").await.expect("it votes").release().await.expect("it is held");
        redlock.close(BOUND).await.expect("every release is confirmed");
        let heard = services[0].heard();
        heard.iter().filter(|command| command.starts_with("SCRIPT LOAD")).count()
    };
    let all = sent(|words| match words {
        [_, exists, ..] if exists == "EXISTS" => error("NOPERM no permissions to run it"),
        _ => Act::HandOn,
    });
    let all = all.await;
    assert!(all > 1);
    assert_eq!(sent(|_| Act::HandOn).await, 0);
    for command in [&["SCRIPT", "FLUSH"][..], &["SCRIPT", "LOAD", text::EXTEND]] {
        cluster.node(0).command(command).await.expect("it does it");
    }
    assert_eq!(sent(|_| Act::HandOn).await, all - 1);
}

/// A proxy without its server. That it cannot be joined is no answer to an acquire that was never
/// sent.
#[tokio::test]
async fn a_node_that_was_asked_for_no_lock_gets_no_release() {
    let cluster = cluster_in_plain(5).await;
    let rule = |words: &[String]| match words {
        [] => Act::HandOn,
        _ => error("ERR no backend"),
    };
    let (services, urls) = in_front_of_last(&cluster, 2, rule).await;
    let redlock = patient(&cluster, urls);
    for _ in 0..10 {
        redlock.lock("invoice").await.expect("three vote").release().await.expect("they are well");
    }
    // Shorter than the TTL, for which a release is sent again where it is refused.
    redlock.close(BOUND).await.expect("no release is pending");
    for service in &services {
        let about_the_lock = |command: &&String| command.contains("invoice");
        let heard = service.heard();
        assert_eq!(heard.iter().find(about_the_lock), None);
    }
}

/// What a greeting brings is a few kilobytes, in a few dozen parts.
#[tokio::test]
async fn g7_a_greeting_that_is_far_too_long_ends_the_connection() {
    let text = format!("${}\r\n{}\r\n", 200_000, "x".repeat(200_000));
    let list = format!("*10000\r\n{}", ":1\r\n".repeat(10_000));
    for long in [text, list] {
        let cluster = cluster_in_plain(3).await;
        let rule = move |words: &[String]| match words {
            words if is(words, &["EVAL", "EVALSHA"]) => Act::Says(long.clone().into_bytes()),
            _ => Act::HandOn,
        };
        let (_services, urls) = in_front_of_last(&cluster, 2, rule).await;
        let refused = patient(&cluster, urls).try_lock("a").await.expect_err("two are gone");
        assert!(refused.to_string().contains("more than it was asked for"), "{refused}");
    }
}

#[tokio::test]
async fn what_a_server_will_never_do_is_told_at_once() {
    for said in [
        "ERR Error running script (call to f_abc): @user_script:12: @user_script: 12: Unknown Redis command called from Lua script",
        "ERR Unknown Redis command called from script script: abc, on @user_script:12.",
        "ERR Unknown command called from script script: abc, on @user_script:12.",
        "ERR This Redis command is not allowed from script script: abc, on @user_script:12.",
        "ERR This instance has Lua scripting support disabled",
        "ERR SELECT is not allowed in cluster mode",
    ] {
        let rule = move |words: &[String]| match words {
            words if is(words, &["EVAL", "EVALSHA"]) => error(said),
            _ => Act::HandOn,
        };
        let reported = reported(rule).await;
        assert!(reported.contains(said), "{reported}");
    }
}

/// Also where it was not asked for a password, so that nothing had to be accepted.
#[tokio::test]
async fn a_server_that_says_why_it_hangs_up_is_quoted() {
    let rule = |words: &[String]| match words {
        [] => Act::HangsUp(b"-DENIED Redis is running in protected mode because no password\r\n"),
        _ => Act::HandOn,
    };
    let reported = reported(rule).await;
    assert!(reported.contains("DENIED Redis is running in protected mode"), "{reported}");
}

#[tokio::test]
async fn a_sentinel_is_told_by_name() {
    let rule = |words: &[String]| match words {
        [info, ..] if info == "INFO" => {
            let info = "# Server\r\nredis_version:7.0.15\r\nredis_mode:sentinel\r\nrun_id:0a\r\n";
            Act::Says(format!("${}\r\n{info}\r\n", info.len()).into_bytes())
        }
        [name, ..] if ["EVAL", "EVALSHA", "SCRIPT", "COMMAND", "GET"].contains(&name.as_str()) => {
            error(&format!("ERR unknown command '{name}', with args beginning with: "))
        }
        _ => Act::HandOn,
    };
    let reported = reported(rule).await;
    assert!(reported.contains("a Sentinel: use the fixed address of one server"), "{reported}");
}

/// What a try says of servers that do not speak as the URLs say.
async fn said_of_others(scheme: &str, act: Act) -> String {
    let cluster = cluster_in_plain(1).await;
    let service = InBetween::start(cluster.node(0).addr(), move |_| act.clone()).await;
    let key = rcgen::KeyPair::generate().expect("a key");
    let any = rcgen::CertificateParams::new(["localhost".to_owned()]).expect("a name");
    let any = any.self_signed(&key).expect("it signs itself");
    let roots = tempfile::NamedTempFile::new().expect("a place for it");
    std::fs::write(roots.path(), any.pem()).expect("it can be written");
    let url = format!("{scheme}://localhost:{}", service.address.port());
    let redlock = Redlock::builder([url]).tls_roots(roots.path()).build().expect("it is in order");
    let refused = redlock.try_lock("a").await.expect_err("it speaks something else");
    let Error::NoQuorum { failures, .. } = &refused else { panic!("{refused:?}") };
    assert_eq!(failures[0].kind(), NodeErrorKind::Down, "{refused}");
    refused.to_string()
}

#[tokio::test]
async fn a_server_that_speaks_tls_or_does_not_is_told_with_the_other_scheme() {
    let alert = Act::Says(b"\x15\x03\x03\x00\x02\x02\x46".to_vec());
    for act in [Act::HangsUp(b""), alert] {
        let said = said_of_others("redis", act.clone()).await;
        assert!(said.contains("`rediss://`"), "{act:?}: {said}");
    }
    let unknown = Act::Says(b"-ERR unknown command\r\n".to_vec());
    for act in [Act::HangsUp(b""), unknown, Act::Silence] {
        let said = said_of_others("rediss", act.clone()).await;
        assert!(said.contains("`redis://`"), "{act:?}: {said}");
    }
}

/// A proxy, or a container's published port, accepts and closes connections while its server is down.
#[tokio::test]
async fn a_port_that_accepts_and_hangs_up_is_reported_as_a_server_that_may_be_down() {
    for scheme in ["redis", "rediss"] {
        let said = said_of_others(scheme, Act::HangsUp(b"")).await;
        assert!(said.contains("the server may be down behind a proxy"), "{scheme}: {said}");
    }
}

#[tokio::test]
async fn a_port_that_accepts_and_hangs_up_does_not_count_as_a_connection() {
    let (cluster, events) =
        (Cluster::builder(1).proxied().start().await.unwrap(), Events::default());
    // Without the quarantine or a password, the shortest handshake needs no command.
    let builder = crate::support::patient(&cluster).without_quarantine().observer(events.clone());
    let redlock = builder.build().unwrap();
    redlock.lock("a").await.unwrap().release().await.unwrap();
    cluster.node(0).crash().await.unwrap();
    let accepted = cluster.proxy(0).accepted();
    eventually("it has tried every handshake twice", async || {
        cluster.proxy(0).accepted() > accepted + 6
    })
    .await;
    assert_eq!(events.count(|event| matches!(event, Event::NodeConnected { .. })), 1);

    // The client still recognizes the restart, so it does not wait for the old connection's TTL.
    cluster.node(0).restart().await.unwrap();
    redlock.lock("a").await.unwrap().release().await.unwrap();
    assert_no_residue(&redlock, &cluster).await;
}

#[tokio::test]
async fn tls_is_not_suggested_for_a_node_that_has_worked_without_it() {
    let cluster = crate::support::proxied(1).await;
    let redlock = crate::support::patient(&cluster).build().unwrap();
    redlock.lock("a").await.unwrap().release().await.unwrap();
    cluster.node(0).crash().await.unwrap();
    let message = async || redlock.try_lock("a").await.unwrap_err().to_string();
    let has_reconnected = async || message().await.contains("at the first command");
    eventually("the proxy closes a new connection", has_reconnected).await;
    let said = message().await;
    assert!(said.contains("the server may be down") && !said.contains("TLS"), "{said}");
}

/// The old primary lives on as a replica, and the name leads to the new one.
#[tokio::test]
async fn a_pair_that_fails_over_is_found_by_its_name() {
    for notices in [true, false] {
        let nodes = [EmbeddedNode::tcp().await.unwrap(), EmbeddedNode::tcp().await.unwrap()];
        let address = |node: &EmbeddedNode| {
            node.url().trim_start_matches("redis://").parse().expect("an address")
        };
        let name = Forwarding::from("127.0.0.1:0", address(&nodes[0])).await;
        let builder = Redlock::builder([format!("redis://{}", name.address)]).max_ttl(MAX_TTL);
        let redlock = builder.ttl(MINUTE).time_limit(BOUND).build().unwrap();
        drop(redlock.lock("a").await.expect("it has been there for long"));
        nodes[0].set_role(Role::Replica);
        if notices {
            // The new primary's data replaces its own.
            nodes[0].run(&["FLUSHALL"]);
            let is_refused = || matches!(redlock.nodes()[0].1, NodeStatus::Refused(_));
            eventually("it is a replica", async || is_refused()).await;
        }
        name.leads_to(address(&nodes[1]));
        eventually("the other one is asked", async || {
            drop(redlock.try_lock("b").await);
            nodes[1].accepted() > 0
        })
        .await;
    }
}

/// It ends the connection at each command that it cannot parse, or that names no key.
#[tokio::test]
async fn a_proxy_that_hangs_up_at_what_it_does_not_know_is_asked_for_what_is_needed_only() {
    let cluster = cluster_in_plain(3).await;
    let known = ["AUTH", "PING", "GET", "SET", "DEL", "EVAL", "EVALSHA"];
    let rule = move |words: &[String]| match words {
        [] => Act::HandOn,
        words if is(words, &known) => Act::HandOn,
        _ => Act::HangsUp(b""),
    };
    let (_services, urls) = in_front_of_last(&cluster, 3, rule).await;
    let redlock = patient(&cluster, urls);
    for _ in 0..3 {
        let guard = redlock.lock("a").await.expect("all are well");
        guard.extend().await.expect("they hold it");
        assert!(guard.release().await.expect("they are well").is_confirmed());
    }
    redlock.close(BOUND).await.expect("every release is confirmed");
    assert!(cluster.node(0).keys().await.unwrap().is_empty());
}

/// Whether it is a script that asks `INFO`.
fn asks_info(words: &[String]) -> bool {
    let [eval, script, keys, first, ..] = words else { return false };
    let is_join = *script == text::JOIN || script == Script::new(text::JOIN).get_hash();
    let keys: usize = keys.parse().unwrap_or_default();
    match eval.as_str() {
        // It is passed what `INFO` says as a fifth argument.
        "EVAL" | "EVALSHA" if is_join => words.len() < 3 + 1 + 5,
        "EVAL" | "EVALSHA" => {
            !first.starts_with(MEMBERSHIP_KEY_PREFIX)
                && words[3..3 + keys].iter().any(|key| key.starts_with(MEMBERSHIP_KEY_PREFIX))
                && words.last().is_some_and(|last| last != "behind")
        }
        _ => false,
    }
}

fn info(facts: &str) -> Act {
    let info = format!("# Server\r\nuptime_in_seconds:9\r\n{facts}");
    Act::Says(format!("${}\r\n{info}\r\n", info.len()).into_bytes())
}

const FOR_NO_SCRIPT: &str =
    "ERR This Redis command is not allowed from script script: abc, on @user_script:12.";

/// It is asked outside of them, and behind each acquire: the service may keep its clients'
/// connections while its server restarts.
#[tokio::test]
async fn g1_where_no_script_may_ask_info_locks_are_had_and_a_restart_is_noticed() {
    let cluster = cluster_in_plain(3).await;
    let has_restarted = Arc::new(AtomicBool::new(false));
    let restarts = Arc::clone(&has_restarted);
    let rule = move |words: &[String]| match words {
        words if asks_info(words) => error(FOR_NO_SCRIPT),
        words if is(words, &["INFO"]) && restarts.load(Ordering::SeqCst) => {
            info("run_id:0a1b\r\nrole:master\r\nmaster_replid:2c3d\r\n")
        }
        _ => Act::HandOn,
    };
    let (services, urls) = in_front_of_last(&cluster, 3, rule).await;
    let redlock = patient(&cluster, urls);
    drop(redlock.lock("a").await.expect("all vote"));
    drop(redlock.lock(["a", "b"]).await.expect("also by a script"));
    drop(redlock.lock("a").fenced().await.expect("also with a counter"));
    let about = |command: &&String| command.contains("behind");
    assert!(services.iter().all(|service| service.heard().iter().filter(about).count() >= 3));
    has_restarted.store(true, Ordering::SeqCst);
    let refused = redlock.try_lock("c").await.expect_err("what they held may be gone");
    assert!(refused.to_string().contains("its server started 9 s before"), "{refused}");
    redlock.close(BOUND).await.expect("every release is confirmed");
}

#[tokio::test]
async fn a_service_that_tells_too_little_is_told_what_is_missing() {
    for (facts, missing) in
        [("role:master\r\n", "INFO names no run_id"), ("run_id:0a1b\r\n", "INFO names no role")]
    {
        let rule = move |words: &[String]| match words {
            words if asks_info(words) => error(FOR_NO_SCRIPT),
            words if is(words, &["INFO"]) => info(facts),
            _ => Act::HandOn,
        };
        let reported = reported(rule).await;
        assert!(reported.contains(missing), "{reported}");
    }
}
