//! Tests servers that deny a command, omit an `INFO` field or show signs of data loss. The client
//! must not trust them, and must report the reason.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use quorlock::seam::{MEMBERSHIP_KEY_PREFIX, text};
use quorlock::{Error, Event, NodeError, NodeErrorKind, NodeStatus, Redlock};
use quorlock_testkit::command_proxy::{Action, intercept};
use quorlock_testkit::embedded::{EmbeddedNode, Mode, PipeNet, Reply, Role};
use tokio::time::{Instant, sleep};

use crate::support::embedded::{bootstrap_failure, handle, unused_node};
use crate::support::{Events, MAX_TTL, MINUTE, MS, SOMEBODY, TTL, connected, pipes};

fn deny(node: &EmbeddedNode, command: &'static str) {
    node.override_reply(command, Reply::Error("NOPERM this user has no permissions".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn uptime_does_not_shorten_the_quarantine_of_a_server_that_may_have_lost_keys() {
    let cases = [
        // A server at 10 Hz runs 600 cycles within `max_ttl`. The check requires at least half as
        // many.
        ("eventloop_cycles", "300", true),
        ("eventloop_cycles", "299", false),
        ("evicted_keys", "1", false),
        ("master_replid2", "00a0", false),
    ];
    for (field, value, is_trusted) in cases {
        let (node, builder) = unused_node();
        node.override_info("configured_hz", Some("10"));
        node.override_info(field, Some(value));
        let redlock = builder.build().unwrap();
        match redlock.try_lock("a").await {
            Ok(Some(_)) if is_trusted => {}
            Err(Error::Quarantined { .. }) if !is_trusted => {}
            other => panic!("{field}:{value}: {other:?}"),
        }
        sleep(MINUTE + TTL).await;
        assert!(redlock.try_lock("a").await.unwrap().is_some(), "{field}:{value}");
    }
}

#[tokio::test(start_paused = true)]
async fn bootstrap_refuses_a_server_without_a_run_id() {
    let (node, builder) = unused_node();
    node.override_info("run_id", None);
    let failure = bootstrap_failure(&builder.build().unwrap()).await;
    assert!(failure.to_string().contains("INFO reports no run_id"), "{failure}");
    assert_eq!(node.run(&["DBSIZE"]), Reply::Int(0));
}

#[tokio::test(start_paused = true)]
async fn bootstrap_leaves_a_membership_record_with_other_nodes_unchanged() {
    let (node, builder) = unused_node();
    EmbeddedNode::bootstrap(&[node.clone(), EmbeddedNode::pipe("other")], MINUTE);
    let record = || node.run(&["GET", MEMBERSHIP_KEY_PREFIX]);
    let before = record();
    assert!(matches!(before, Reply::Bulk(_)), "{before:?}");
    let failure = bootstrap_failure(&builder.build().unwrap()).await;
    assert_eq!(failure.kind(), NodeErrorKind::ConfigMismatch, "{failure}");
    assert!(failure.to_string().contains("other:6379"), "{failure}");
    assert_eq!(record(), before);
}

#[tokio::test(start_paused = true)]
async fn bootstrap_reports_a_node_that_is_down() {
    let (node, builder) = unused_node();
    node.crash();
    let failure = bootstrap_failure(&builder.build().unwrap()).await;
    assert!(failure.to_string().contains("refused"), "{failure}");
}

#[tokio::test(start_paused = true)]
async fn a_fenced_lock_names_the_missing_permission_for_time() {
    let (nodes, _net, builder) = pipes(1);
    let redlock = builder.build().unwrap();
    redlock.connect().await.unwrap();
    deny(&nodes[0], "time");
    let error = redlock.try_lock(["a", "b"]).fenced().await.unwrap_err();
    assert!(error.to_string().contains("TIME"), "{error}");
    assert!(nodes[0].keys().is_empty(), "{:?}", nodes[0].keys());
}

#[tokio::test(start_paused = true)]
async fn a_key_that_cannot_be_read_is_not_reported_as_lost() {
    let (nodes, _net, builder) = pipes(1);
    let redlock = builder.build().unwrap();
    let guard = redlock.lock("a").await.unwrap();
    deny(&nodes[0], "get");
    let error = guard.extend().await.unwrap_err();
    assert!(matches!(error, Error::NoQuorum { .. }), "{error:?}");
    assert!(guard.is_valid());
}

#[tokio::test(start_paused = true)]
async fn releases_in_one_batch_stay_unconfirmed_if_the_keys_cannot_be_read() {
    let (nodes, _net, builder) = pipes(1);
    let redlock = builder.build().unwrap();
    let mut guards = Vec::new();
    for index in 0..16 {
        guards.push(redlock.lock(format!("key-{index}")).await.unwrap());
    }
    deny(&nodes[0], "get");
    let reports = futures::future::join_all(guards.into_iter().map(quorlock::Guard::release)).await;
    let is_batch = |command: &String| command.matches("key-").count() > 1;
    assert!(nodes[0].log().iter().any(is_batch), "the releases were sent one by one");
    for report in reports {
        let report = report.unwrap();
        assert!(!report.is_confirmed(), "{report}");
    }
    assert_eq!(nodes[0].keys().len(), 16);
}

#[tokio::test(start_paused = true)]
async fn a_key_without_an_expiry_is_reported_to_readers_and_to_callers_that_do_not_wait() {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.build().unwrap();
    for node in &nodes {
        node.run(&["SET", "a", SOMEBODY]);
        node.slow(5 * MS);
    }
    let errors = [
        redlock.try_read("a").await.unwrap_err(),
        redlock.read("a").wait_for(MINUTE).await.unwrap_err(),
        redlock.read("a").wait_for(Duration::ZERO).await.unwrap_err(),
        redlock.lock("a").wait_for(Duration::ZERO).await.unwrap_err(),
    ];
    for error in errors {
        assert!(matches!(error, Error::ForeignKey { .. }), "{error:?}");
    }
    assert!(nodes.iter().all(|node| node.run(&["GET", "a"]) == Reply::Bulk(SOMEBODY.into())));
}

/// To the client, this looks like competitors that always withdraw before it can see them.
#[tokio::test(start_paused = true)]
async fn try_lock_gives_up_on_a_split_vote_that_never_resolves() {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.build().unwrap();
    redlock.connect().await.unwrap();
    for node in &nodes {
        node.override_reply("set", Reply::Nil);
        node.slow(50 * MS);
    }
    let start = Instant::now();
    let error = redlock.try_lock("a").await.unwrap_err();
    let Error::NoQuorum { failures, .. } = &error else { panic!("{error:?}") };
    let kinds: Vec<_> = failures.iter().map(NodeError::kind).collect();
    assert_eq!(kinds, [NodeErrorKind::HeldByAnother; 3]);
    assert!(error.to_string().contains("held by another client"), "{error}");
    assert_eq!(start.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_without_permission_to_watch_a_key_falls_back_to_polling() {
    let (nodes, net, builder) = pipes(1);
    deny(&nodes[0], "getrange");
    let guard = handle(&nodes, &net).lock("a").await.unwrap();
    let redlock = builder.build().unwrap();
    let release = async {
        sleep(5 * TTL).await;
        guard.release().await.unwrap();
    };
    let (acquired, ()) = tokio::join!(redlock.lock("a").wait_for(MINUTE).into_future(), release);
    assert!(acquired.unwrap().is_valid());
    let log = nodes[0].log();
    // The client tries once to watch the key, and once to read it when the wait has become long.
    assert_eq!(log.iter().filter(|command| command.starts_with("GETRANGE")).count(), 2);
}

/// A client never sends this script to such a server, unless the server changes after the check.
#[tokio::test(start_paused = true)]
async fn the_bootstrap_script_checks_the_run_id_itself() {
    let (node, _builder) = unused_node();
    node.override_info("run_id", None);
    let reply = node.run(&["EVAL", text::BOOTSTRAP, "1", "record", "node", "1000", "0", ""]);
    assert!(matches!(&reply, Reply::Error(line) if line.starts_with("UNFIT")), "{reply:?}");
    assert_eq!(node.run(&["DBSIZE"]), Reply::Int(0));
}

#[tokio::test(start_paused = true)]
async fn bootstrap_refuses_a_server_that_hides_its_clients_or_its_keys() {
    let cases = [
        ("client", Reply::Error("NOPERM denied".into()), "other clients may hold locks"),
        (
            "info",
            Reply::Error("ERR command is not allowed from script".into()),
            "server may hold locks",
        ),
        ("eval", Reply::Array(vec![Reply::Int(1)]), &NodeErrorKind::Unclear.to_string()),
    ];
    for (command, reply, reason) in cases {
        let (node, builder) = unused_node();
        // The node stays in quarantine, so there is something to bootstrap.
        node.reset_counts();
        let redlock = builder.build().unwrap();
        redlock.connect().await.unwrap();
        node.override_reply(command, reply);
        let failure = bootstrap_failure(&redlock).await;
        assert!(failure.to_string().contains(reason), "{command}: {failure}");
        assert!(!redlock.has_quorum(), "{command}");
    }
}

/// After a failover, the address of the node may lead to the new primary.
#[tokio::test(start_paused = true)]
async fn a_client_without_quarantine_reconnects_to_a_node_that_has_become_a_replica() {
    let (node, builder) = unused_node();
    let redlock = builder.without_quarantine().build().unwrap();
    redlock.connect().await.unwrap();
    node.set_role(Role::Replica);
    redlock.try_lock("a").await.unwrap_err();
    let accepted = node.accepted();
    node.set_role(Role::Master);
    sleep(MINUTE).await;
    assert_eq!(node.accepted(), accepted + 1);
    assert!(redlock.try_lock("a").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn an_eviction_policy_without_a_memory_limit_is_accepted() {
    let (nodes, _net, builder) = pipes(1);
    nodes[0].set_eviction_policy("allkeys-lru");
    assert!(
        builder.refuse_evicting_nodes().build().unwrap().try_lock("a").await.unwrap().is_some()
    );
}

#[tokio::test(start_paused = true)]
async fn a_client_that_waives_the_quarantine_does_not_keep_reading_an_evictable_record() {
    let (nodes, net, _) = pipes(1);
    nodes[0].set_max_memory(1 << 30);
    nodes[0].set_eviction_policy("allkeys-lru");
    let builder = Redlock::builder([nodes[0].url() + "?quarantine=off"]).max_ttl(MAX_TTL);
    let redlock = builder.connector(Arc::new(net)).build().unwrap();
    redlock.connect().await.unwrap();
    let before = nodes[0].commands();
    sleep(5_000 * MS).await;
    assert_eq!(nodes[0].commands(), before);
}

#[tokio::test(start_paused = true)]
async fn g1_only_a_waiving_client_of_one_server_may_use_a_cluster_with_one_small_shard() {
    let primary = "id host:1@2 master - 0 0 1 connected 0-100\n";
    let replica = "id host:1@2 slave id 0 0 1 connected\n";
    for (members, option, is_accepted) in [
        (&[primary, replica][..], "?quarantine=off", true),
        (&[primary, replica], "", false),
        (&[primary, primary], "?quarantine=off", false),
        (&[primary, replica, replica], "?quarantine=off", false),
    ] {
        let (nodes, net, _) = pipes(1);
        nodes[0].set_mode(Mode::Cluster);
        let members = members.concat();
        let reply = Action::Reply(format!("${}\r\n{members}\r\n", members.len()).into_bytes());
        let builder = Redlock::builder([nodes[0].url() + option]).max_ttl(MAX_TTL);
        let redlock =
            builder.connector(intercept(&net, reply.on("CLUSTER NODES"))).build().unwrap();
        assert_eq!(redlock.try_lock("a").await.is_ok(), is_accepted, "{members}{option}");
    }
}

#[tokio::test(start_paused = true)]
async fn g1_a_flush_between_the_node_check_and_the_tracking_of_its_record_is_noticed() {
    let (nodes, net, builder) = pipes(1);
    let is_flushed = AtomicBool::new(false);
    let flush_once = move |words: &[String]| {
        if words == ["GET", MEMBERSHIP_KEY_PREFIX] && !is_flushed.swap(true, Ordering::Relaxed) {
            // Unlike `FLUSHALL`, this notifies only the clients that already track the record.
            nodes[0].run(&["DEL", MEMBERSHIP_KEY_PREFIX]);
            nodes[0].reset_counts();
        }
        Action::Forward
    };
    let redlock = builder.connector(intercept(&net, flush_once)).build().unwrap();
    redlock.connect().await.unwrap();
    assert!(!redlock.has_quorum());
    assert!(matches!(redlock.try_lock("a").await, Err(Error::Quarantined { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_proxy_that_hangs_up_on_client_commands_is_not_asked_for_its_clients() {
    let (nodes, net, builder) = pipes(1);
    let hang_up = Action::Abort.when(|words| ["HELLO", "CLIENT"].contains(&&*words[0]));
    let redlock = builder.max_ttl(MINUTE).connector(intercept(&net, hang_up)).build().unwrap();
    let error = redlock.lock("a").await.unwrap_err();
    assert!(error.to_string().contains("max_ttl"), "{error}");
    nodes[0].wipe();
    sleep(MINUTE / 10).await;
    let accepted = nodes[0].accepted();
    let failure = bootstrap_failure(&redlock).await;
    assert!(failure.to_string().contains("other clients may hold locks"), "{failure}");
    sleep(TTL).await;
    assert_eq!(nodes[0].accepted(), accepted, "the connection stays open");
}

#[tokio::test(start_paused = true)]
async fn a_temporary_refusal_during_a_change_of_max_ttl_is_worth_retrying() {
    for command in ["CLIENT LIST", "INFO clients"] {
        let (_nodes, net, builder) = pipes(1);
        let rule = move |words: &[String]| match &*words.join(" ") {
            line if line == command => Action::reject("BUSY Redis is busy running a script"),
            "CLIENT LIST" | "INFO clients" => Action::reject("NOPERM denied"),
            _ => Action::Forward,
        };
        let redlock = builder.max_ttl(MINUTE).connector(intercept(&net, rule)).build().unwrap();
        let error = redlock.try_lock("a").await.unwrap_err();
        assert!(error.is_worth_retrying(), "{command}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn connect_ends_the_quarantine_of_a_server_that_has_long_been_unused() {
    let redlock = unused_node().1.build().unwrap();
    redlock.connect().await.unwrap();
    assert!(redlock.has_quorum());
}

#[tokio::test(start_paused = true)]
async fn a_server_that_was_unreachable_at_first_still_has_its_quarantine_shortened() {
    let (node, builder) = unused_node();
    let net = PipeNet::new([node.clone()]);
    net.relay(&node.name()).refuse();
    let redlock = builder.connector(Arc::new(net.clone())).build().unwrap();
    redlock.try_lock("a").await.unwrap_err();
    net.repair(&node.name());
    sleep(TTL).await;
    assert!(redlock.try_lock("a").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_slower_node_has_its_quarantine_shortened_with_the_others() {
    for option in ["", "?quarantine=off"] {
        let nodes = ["a", "b", "c"].map(EmbeddedNode::pipe);
        nodes.iter().for_each(|node| node.has_run_for(60 * MINUTE));
        nodes[2].slow(5 * MS);
        let builder = Redlock::builder(nodes.iter().map(|node| node.url() + option));
        let redlock = builder.connector(Arc::new(PipeNet::new(nodes))).build().unwrap();
        assert!(redlock.try_lock("a").await.unwrap().is_some());
        sleep(TTL).await;
        let nodes = redlock.nodes();
        assert!(nodes.iter().all(|(_, status)| matches!(status, NodeStatus::Voting)), "{nodes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_only_node_is_not_reconnected_for_every_attempt() {
    let (node, builder) = unused_node();
    node.set_role(Role::Replica);
    let redlock = builder.without_quarantine().build().unwrap();
    for _ in 0..9 {
        redlock.try_lock("a").await.unwrap_err();
        sleep(100 * MS).await;
    }
    assert_eq!(node.accepted(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_adopts_max_ttl_does_not_mistake_a_busy_server_for_a_mismatch() {
    let (_nodes, net, builder) = pipes(1);
    let busy = Action::reject("BUSY running a script")
        .when(|words| words == ["GET", MEMBERSHIP_KEY_PREFIX]);
    let builder = builder.max_ttl(MINUTE).adopt_max_ttl().connector(intercept(&net, busy));
    let error = builder.build().unwrap().try_lock("a").await.unwrap_err();
    assert!(error.is_worth_retrying(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn an_attempt_is_not_repeated_while_a_majority_stays_down_or_in_quarantine() {
    for fault in [EmbeddedNode::crash, EmbeddedNode::wipe] {
        let (nodes, _net, builder) = pipes(3);
        let redlock = builder.build().unwrap();
        redlock.connect().await.unwrap();
        nodes[1..].iter().for_each(fault);
        sleep(TTL).await;
        redlock.try_lock("a").await.unwrap_err();
        sleep(TTL).await;
        let attempts =
            nodes[0].log().iter().filter(|command| command.starts_with("SET a ")).count();
        assert!(attempts <= 1, "{attempts}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_eviction_policy_that_is_not_reported_is_named_as_such() {
    let (nodes, _net, builder) = pipes(1);
    nodes[0].set_max_memory(1 << 30);
    nodes[0].override_info("maxmemory_policy", None);
    let error = builder.refuse_evicting_nodes().build().unwrap().try_lock("a").await.unwrap_err();
    assert!(error.to_string().contains("not reported by `INFO`"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_small_cluster_is_refused_with_advice_that_fits_the_client() {
    let moved = Action::reject("MOVED 1 other:6379");
    for (count, command, action, advice) in [
        (3, "HELLO", Action::Forward, "use the URL"),
        (1, "HELLO", Action::Abort, "use the URL"),
        (1, "EVALSHA", moved, "use the primary's address"),
    ] {
        let (nodes, net, _) = pipes(count);
        nodes.iter().for_each(|node| node.set_mode(Mode::Cluster));
        let member = "id host:1@2 master - 0 0 1 connected 0-100";
        let rule = move |words: &[String]| match &*words[0] {
            "CLUSTER" => Action::Reply(format!("${}\r\n{member}\r\n", member.len()).into_bytes()),
            "CLIENT" if command == "HELLO" => action.clone(),
            name if name == command => action.clone(),
            _ => Action::Forward,
        };
        let builder = Redlock::builder(nodes.iter().map(|node| node.url() + "?quarantine=off"));
        let redlock = builder.max_ttl(MAX_TTL).connector(intercept(&net, rule)).build().unwrap();
        let error = redlock.lock("a").await.unwrap_err();
        assert!(error.to_string().contains(advice), "{count}, {command}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_redirects_the_read_of_its_record_does_not_vote() {
    let (_nodes, net, builder) = pipes(1);
    let rule =
        Action::reject("MOVED 1 other:6379").when(|words| words == ["GET", MEMBERSHIP_KEY_PREFIX]);
    let redlock = builder.connector(intercept(&net, rule)).build().unwrap();
    redlock.connect().await.unwrap();
    assert!(!redlock.has_quorum());
}

#[tokio::test(start_paused = true)]
async fn without_info_in_scripts_a_replica_is_recognized_and_a_plain_lock_needs_no_info() {
    for is_replica in [false, true] {
        let (nodes, net, _) = pipes(1);
        nodes[0].set_role(if is_replica { Role::Replica } else { Role::Master });
        let rule = move |words: &[String]| match &*words[0] {
            "EVALSHA" => Action::reject("ERR command is not allowed from script"),
            "EVAL" if words.iter().any(|it| it == "track") => Action::reject("ERR needless sweep"),
            "INFO" if !is_replica => Action::reject("NOPERM denied"),
            _ => Action::Forward,
        };
        let builder = Redlock::builder([nodes[0].url() + "?quarantine=off"]).max_ttl(MAX_TTL);
        let redlock = builder.connector(intercept(&net, rule)).build().unwrap();
        let status = redlock.connect().await.unwrap().remove(0).1.to_string();
        assert!(status.contains(if is_replica { "replica" } else { "voting" }), "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_check_of_a_new_node_sweeps_only_once_and_reads_only_the_other_records_first() {
    let (nodes, net, builder) = pipes(3);
    nodes[0].wipe();
    nodes[1..].iter().for_each(EmbeddedNode::crash);
    let reads = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&reads);
    let rule = Action::reject("ERR second sweep").when(move |words| {
        counter.fetch_add(usize::from(words == ["GET", MEMBERSHIP_KEY_PREFIX]), Ordering::Relaxed);
        words.iter().any(|it| it == "track") && !words.iter().any(|it| it.contains("cautious"))
    });
    let redlock = builder.connector(intercept(&net, rule)).build().unwrap();
    let status = redlock.connect().await.unwrap().remove(0).1;
    assert!(matches!(status, NodeStatus::Quarantined { .. }), "{status}");
    assert_eq!(reads.load(Ordering::Relaxed), 1, "the record is read only to track it");
}

#[tokio::test(start_paused = true)]
async fn g1_a_flush_just_after_the_record_was_read_is_noticed_before_the_node_votes() {
    let (nodes, net, builder) = pipes(1);
    let is_flushed = AtomicBool::new(false);
    let rule = move |words: &[String]| {
        if words != ["GET", MEMBERSHIP_KEY_PREFIX] || is_flushed.swap(true, Ordering::Relaxed) {
            return Action::Forward;
        }
        let record = nodes[0].run(&["GET", MEMBERSHIP_KEY_PREFIX]);
        let record = record.text().unwrap();
        nodes[0].wipe();
        nodes[0].slow(MS);
        let notice = ">2\r\n$10\r\ninvalidate\r\n_\r\n";
        Action::Reply(format!("${}\r\n{record}\r\n{notice}", record.len()).into_bytes())
    };
    let events = Events::default();
    let redlock =
        builder.observer(events.clone()).connector(intercept(&net, rule)).build().unwrap();
    redlock.connect().await.unwrap();
    assert!(!redlock.has_quorum());
    assert_eq!(events.count(|event| matches!(event, Event::NodeVotes { .. })), 0);
}

#[tokio::test(start_paused = true)]
async fn the_connection_to_a_demoted_server_closes_as_soon_as_its_replies_have_arrived() {
    let (nodes, net, builder) = pipes(1);
    let rule = Action::Delay(20 * MS).when(|words| words[0].starts_with("EVAL"));
    let (redlock, _) = connected(builder.connector(intercept(&net, rule)), 1).await;
    let guard = redlock.lock("a").await.unwrap();
    sleep(100 * MS).await;
    let connection_id = || {
        let list = nodes[0].run(&["CLIENT", "LIST"]);
        let line = list.text()?.lines().find(|line| line.contains("name=quorlock"))?;
        line.split(' ').next().map(str::to_owned)
    };
    let first = connection_id().unwrap();
    nodes[0].run(&["DEL", MEMBERSHIP_KEY_PREFIX]);
    nodes[0].set_role(Role::Replica);
    sleep(10 * MS).await;
    let error = guard.extend().await.unwrap_err();
    assert!(error.to_string().contains("READONLY"), "{error}");
    sleep(10 * MS).await;
    assert_ne!(connection_id(), Some(first));
}

#[tokio::test(start_paused = true)]
async fn a_slow_check_that_keeps_getting_replies_does_not_cast_doubt_on_the_connection() {
    let (nodes, _net, builder) = pipes(1);
    let redlock = builder.build().unwrap();
    redlock.connect().await.unwrap();
    let doubts =
        || (nodes[0].accepted(), nodes[0].log().iter().filter(|it| it.starts_with("PING")).count());
    let before = doubts();
    nodes[0].slow(1_500 * MS);
    nodes[0].wipe();
    sleep(MINUTE / 6).await;
    assert_eq!(doubts(), before);
}

#[tokio::test(start_paused = true)]
async fn a_check_is_not_repeated_at_once_if_a_record_changes_during_its_replacement() {
    let (_nodes, net, builder) = pipes(1);
    let reads = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&reads);
    let rule = Action::Reply(b"$5\r\nother\r\n".to_vec()).when(move |words| {
        words == ["GET", MEMBERSHIP_KEY_PREFIX] && counter.fetch_add(1, Ordering::Relaxed) == 0
    });
    let redlock = builder.max_ttl(MINUTE).connector(intercept(&net, rule)).build().unwrap();
    redlock.connect().await.unwrap();
    assert!(!redlock.has_quorum());
    assert_eq!(reads.load(Ordering::Relaxed), 1);
}
