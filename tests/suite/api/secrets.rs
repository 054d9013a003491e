//! Passwords and tokens: no message, debug output or event contains one, and a password may change
//! at any login.

use crate::support::{
    BOUND, Events, MAX_TTL, TTL, connected, eventually, node_name, on, open_cluster, pipes,
};
use quorlock::{Error, NodeErrorKind, Redlock};
use quorlock_testkit::Cluster;
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use std::error::Error as _;
use std::fmt::{Debug, Display, Write};
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;

/// What has to be written otherwise in a URL.
const PASSWORD: &str = "op/en:ses@me";
const PASSWORD_IN_URL: &str = "op%2Fen%3Ases%40me";
const WRONG_PASSWORD: &str = "open-barley";

#[tokio::test]
async fn g8_no_message_debug_output_or_event_tells_a_password_or_a_token() {
    let cluster = guarded().await;
    let mut seen = Seen::default();
    let events = Events::default();
    let builder = on(urls(&cluster, PASSWORD_IN_URL)).ttl(TTL).observer(events.clone());
    seen.shown(&builder);
    let redlock = builder.build().unwrap();
    seen.shown(&redlock);
    seen.shown(&redlock.lock("report"));
    seen.shown(&redlock.try_lock("report"));

    let guard = redlock.lock("report").await.unwrap();
    seen.shown(&guard);
    seen.shown(&guard.lost());
    let tokens = tokens(&cluster, "report").await;
    seen.error(redlock.lock("report").wait_for(TTL / 20).await);
    guard.extend().await.unwrap();
    for index in 0..2 {
        cluster.node(index).pause().await.unwrap();
    }
    let report = guard.release().await.unwrap();
    seen.shown(&report);
    seen.said(&report);
    cluster.node(2).pause().await.unwrap();
    seen.error(redlock.try_lock("report").await);
    seen.error(redlock.close(TTL / 20).await);
    for index in 0..3 {
        cluster.node(index).crash().await.unwrap();
    }
    eventually("the losses are noticed", async || {
        (0..3).all(|index| !events.is_connected(&node_name(&cluster, index)))
    })
    .await;
    events.all().iter().for_each(|event| seen.shown(event));

    seen.assert_hides(&[PASSWORD, PASSWORD_IN_URL, "ses@me"]);
    seen.assert_hides(&tokens.iter().map(String::as_str).collect::<Vec<_>>());
}

#[tokio::test]
async fn g8_a_wrong_password_is_named_as_what_is_wrong_and_not_repeated() {
    let cluster = guarded().await;
    let mut seen = Seen::default();
    for (urls, kind, hint) in [
        (
            urls(&cluster, WRONG_PASSWORD),
            NodeErrorKind::Misconfigured,
            "WRONGPASS invalid username-password pair",
        ),
        (cluster.urls(), NodeErrorKind::Misconfigured, "NOAUTH"),
    ] {
        let events = Events::default();
        let redlock = Redlock::builder(urls).observer(events.clone()).build().unwrap();
        let refused = redlock.try_lock("report").await.unwrap_err();
        let Error::NoQuorum { failures, .. } = &refused else { panic!("{refused:?}") };
        assert!(failures.len() >= 3, "{failures:?}");
        for failure in failures {
            assert_eq!(failure.kind(), kind);
            let said = format!("{}: {kind} (", failure.node());
            assert!(failure.to_string().starts_with(&said), "{failure}");
            assert!(failure.to_string().contains(hint), "{failure}");
            assert!(failure.to_string().ends_with("`credentials`"), "what to do: {failure}");
            assert!(refused.to_string().contains(&failure.to_string()), "{refused}");
        }
        seen.error::<()>(Err(refused));
        events.all().iter().for_each(|event| seen.shown(event));
    }
    seen.assert_hides(&[WRONG_PASSWORD, PASSWORD, PASSWORD_IN_URL]);
}

#[test]
fn g8_a_bad_url_is_refused_without_a_word_of_its_password() {
    let mut seen = Seen::default();
    for url in [
        format!("redis://:{PASSWORD_IN_URL}@host:notaport"),
        format!("redis://:{PASSWORD_IN_URL}@"),
        format!("redis://:{PASSWORD}@host"),
        format!("redis://:{PASSWORD_IN_URL}@host/notanumber"),
        format!("redi://:{PASSWORD_IN_URL}@host"),
        format!(":{PASSWORD_IN_URL}@host"),
        // Written as it is, a password can end the host, the path or the URL.
        format!("redis://user:6379#{PASSWORD}@host"),
        format!("redis://ses@me:6379?{PASSWORD}@host"),
        format!("redis://:{PASSWORD_IN_URL}@one,:{PASSWORD_IN_URL}@two"),
        format!("redis://one;redis://:{PASSWORD}@two"),
        format!("unix:///run/redis.sock&pass={PASSWORD}"),
        format!("redis://host?password={PASSWORD_IN_URL}&ses%40me=x"),
    ] {
        let builder = Redlock::builder([url.clone()]);
        seen.shown(&builder);
        let refused = builder.build();
        assert!(refused.is_err(), "{url}");
        seen.error(refused);
    }
    seen.assert_hides(&[PASSWORD, PASSWORD_IN_URL, "ses@me", "ses%40me"]);
}

/// Everything that was shown to anybody.
#[derive(Default)]
struct Seen(String);

impl Seen {
    fn shown(&mut self, what: &impl Debug) {
        writeln!(self.0, "{what:?}\n{what:#?}").expect("memory does not fail");
    }

    fn said(&mut self, what: &impl Display) {
        writeln!(self.0, "{what}").expect("memory does not fail");
    }

    /// Message and debug output of an error, of its nodes' failures, and of all that lies behind
    /// them.
    #[track_caller]
    fn error<T>(&mut self, outcome: Result<T, Error>) {
        let Err(error) = outcome else { panic!("it went well") };
        self.shown(&error);
        self.said(&error);
        let failures = match &error {
            Error::NoQuorum { failures, .. } => failures.as_slice(),
            _ => &[],
        };
        let roots = failures.iter().map(|failure| failure as &dyn std::error::Error);
        for root in roots.chain(error.source()) {
            for cause in std::iter::successors(Some(root), |&cause| cause.source()) {
                writeln!(self.0, "{cause} {cause:?}").expect("memory does not fail");
            }
        }
    }

    #[track_caller]
    fn assert_hides(&self, secrets: &[&str]) {
        assert!(!self.0.is_empty());
        for secret in secrets {
            let leak = self.0.lines().find(|line| line.contains(secret));
            assert!(leak.is_none(), "a secret leaks: {}", leak.unwrap_or_default());
        }
    }
}

/// Five nodes that ask for [`PASSWORD`].
async fn guarded() -> Cluster {
    let cluster = open_cluster(5).await;
    for node in cluster.nodes() {
        match node.embedded() {
            Some(node) => node.set_password(Some(PASSWORD)),
            None => {
                let set = node.command(&["CONFIG", "SET", "requirepass", PASSWORD]).await;
                set.expect("the node takes a password");
            }
        }
    }
    cluster
}

fn urls(cluster: &Cluster, password: &str) -> Vec<String> {
    let with = format!("redis://:{password}@");
    cluster.urls().iter().map(|url| url.replace("redis://", &with)).collect()
}

/// The secret parts of what the key holds on the nodes.
async fn tokens(cluster: &Cluster, key: &str) -> Vec<String> {
    let mut tokens = Vec::new();
    for url in urls(cluster, PASSWORD_IN_URL) {
        let client = redis::Client::open(url).expect("a good URL");
        let node = client.get_multiplexed_async_connection().await;
        let mut get = redis::cmd("GET");
        let value = get.arg(key).query_async(&mut node.expect("the right password")).await;
        let value: Option<String> = value.expect("the node answers");
        let secret =
            value.and_then(|value| value.split_once(':').map(|(_, secret)| secret.to_owned()));
        tokens.extend(secret);
    }
    assert!(tokens.len() >= 3 && tokens.iter().all(|token| token.len() == 32), "{tokens:?}");
    tokens
}

#[tokio::test(start_paused = true)]
async fn a_password_that_changes_is_asked_for_at_the_next_login_and_connections_go_on() {
    let (nodes, _net, builder) = pipes(3);
    let set = |password: &str| nodes.iter().for_each(|node| node.set_password(Some(password)));
    set("first");
    let (password, asked) = (Arc::new(Mutex::new("first")), Arc::new(AtomicUsize::new(0)));
    let builder = builder.credentials({
        let (password, asked) = (Arc::clone(&password), Arc::clone(&asked));
        move |_| {
            asked.fetch_add(1, Ordering::SeqCst);
            let password = password.lock().unwrap().to_owned();
            async move { Ok((String::new(), password)) }
        }
    });
    let (redlock, _) = connected(builder.durable_nodes(), 3).await;
    assert_eq!(asked.load(Ordering::SeqCst), 3);

    set("second");
    drop(redlock.try_lock("a").await.unwrap().expect("who is logged in stays so"));
    *password.lock().unwrap() = "second";
    for node in &nodes {
        node.crash_intact();
        node.restart().unwrap();
    }
    eventually("all are back", async || {
        redlock.try_lock("a").await.is_ok_and(|guard| guard.is_some())
    })
    .await;
    assert!(asked.load(Ordering::SeqCst) >= 5, "a quorum of the second logins");
}

#[tokio::test(start_paused = true)]
async fn credentials_that_cannot_be_had_are_told_as_why_a_node_is_down() {
    let (_nodes, _net, builder) = pipes(3);
    let vault = |node: &str| {
        let why = io::Error::other(format!("the vault has nothing for {node}"));
        async move { Err(why.into()) }
    };
    let error = builder.credentials(vault).build().unwrap().try_lock("a").await.unwrap_err();
    let Error::NoQuorum { failures, .. } = &error else { panic!("{error:?}") };
    for failure in failures {
        assert_eq!(failure.kind(), NodeErrorKind::Down);
        let why = format!("the vault has nothing for {}", failure.node());
        assert!(failure.to_string().contains(&why), "{failure}");
    }
}

#[tokio::test(start_paused = true)]
async fn g7_credentials_that_panic_are_a_node_that_is_down_and_hang_nobody() {
    let (_nodes, _net, builder) = pipes(3);
    let vault = |node: &str| {
        assert!(node.is_empty(), "the vault is on fire");
        async { Ok((String::new(), String::new())) }
    };
    let redlock = builder.credentials(vault).build().unwrap();
    let asked = tokio::time::timeout(Duration::from_secs(60), redlock.try_lock("a")).await;
    let error = asked.expect("nobody hangs").unwrap_err();
    assert!(error.to_string().contains("asking for credentials panicked"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn credentials_that_never_come_do_not_hold_up_the_other_nodes() {
    let (nodes, _net, builder) = pipes(3);
    nodes.iter().for_each(|node: &EmbeddedNode| node.set_password(Some("open")));
    let first = nodes[0].name();
    let ask = move |node: &str| {
        let never = node.starts_with(&first);
        async move {
            if never {
                std::future::pending::<()>().await;
            }
            Ok((String::new(), "open".to_owned()))
        }
    };
    let redlock = builder.credentials(ask).build().unwrap();
    let begun = tokio::time::Instant::now();
    drop(redlock.try_lock("a").await.unwrap().expect("two of three are a quorum"));
    assert!(begun.elapsed() < Duration::from_millis(10), "{:?}", begun.elapsed());
}

/// A vault whose client knows no futures.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g3_credentials_that_block_do_not_hold_up_the_other_nodes() {
    let nodes: Vec<_> = (0..3).map(|i| EmbeddedNode::pipe(format!("node-{i}"))).collect();
    EmbeddedNode::bootstrap(&nodes, MAX_TTL);
    let (open, door) = mpsc::channel::<()>();
    let door = Mutex::new(door);
    let ask = move |node: &str| {
        if node.starts_with("node-0") {
            // Until the other end is dropped.
            let _ = door.lock().unwrap_or_else(PoisonError::into_inner).recv();
        }
        async { Ok((String::new(), String::new())) }
    };
    let builder = Redlock::builder(nodes.iter().map(EmbeddedNode::url)).max_ttl(MAX_TTL).ttl(TTL);
    let builder = builder.connector(Arc::new(PipeNet::new(nodes.iter().cloned())));
    let redlock = builder.time_limit(BOUND).credentials(ask).build().unwrap();
    let asked = tokio::time::timeout(BOUND, redlock.try_lock("a")).await;
    drop(asked.expect("two of three are a quorum").unwrap().expect("nobody has it"));
    drop(open);
}
