//! Runs the CLI behind a mock proxy that blocks some commands, either by rejecting them or by
//! closing the connection.

use std::net::SocketAddr;
use std::time::Duration;

use quorlock_testkit::command_proxy::{Action, CommandProxy};
use quorlock_testkit::{Backend, Cluster};

use super::server::{finding, quorlock, report, text, wait_until};

/// The default value of `max_ttl`.
const MAX_TTL: Duration = Duration::from_mins(1);

/// A predicate that selects the commands that the proxy does not forward.
type Blocked = fn(&[String]) -> bool;

/// Returns the two ways in which a proxy responds to a blocked command.
fn reactions() -> [Action; 2] {
    [Action::reject("ERR unknown command"), Action::Abort]
}

/// Starts a proxy that speaks only RESP2.
fn proxy(server: SocketAddr, blocked: Blocked, reaction: Action) -> CommandProxy {
    let only_resp2 = Action::reject("ERR unknown command").when(|words| words[0] == "HELLO");
    let rule =
        move |words: &[String]| if blocked(words) { reaction.clone() } else { only_resp2(words) };
    CommandProxy::start(server, rule)
}

fn is_keyless_script(words: &[String]) -> bool {
    words[0].starts_with("EVAL") && words[2] == "0"
}

/// Returns `true` for the commands that twemproxy cannot route because they have no key.
fn has_no_key(words: &[String]) -> bool {
    let keyless = ["HELLO", "INFO", "TIME", "CONFIG", "CLIENT", "COMMAND", "SCRIPT"];
    keyless.contains(&&*words[0]) || is_keyless_script(words)
}

/// Runs `status`, `bootstrap` and `doctor` behind a proxy that blocks the selected commands.
/// Repeats this with a new node for each of the [`reactions`]. The last two commands try what the proxy
/// forwards, on connections without locks, so the proxy may hang up on them after the handshake.
fn check(blocked: Blocked) {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.unwrap();
    let is_blocked = |words: [&str; 2]| blocked(&words.map(str::to_owned));
    let [rejection, _] = reactions();
    for reaction in [rejection, Action::Disconnect] {
        let cluster = Cluster::builder(1).backend(Backend::Embedded).unpooled().start();
        let cluster = runtime.block_on(cluster).unwrap();
        let proxy = proxy(cluster.node(0).addr(), blocked, reaction.clone());
        let url = format!("redis://{}", proxy.addr());
        // After a flush the node is in quarantine, so `bootstrap` has work to do.
        runtime.block_on(cluster.node(0).command(&["FLUSHALL"])).unwrap();

        let status = text(&quorlock(&url, &["status"]).output().unwrap());
        assert!(status.contains("in quarantine"), "{reaction:?}: {status}");

        let output = quorlock(&url, &["bootstrap", "--yes"]).output().unwrap();
        let is_blind = is_blocked(["CLIENT", "LIST"]) || is_blocked(["INFO", "server"]);
        let explains = is_blind && text(&output).contains("cannot see through the proxy");
        assert!(output.status.success() || explains, "{reaction:?}: {}", text(&output));

        runtime.block_on(cluster.bootstrap_named(&["a".to_owned()], "a:", MAX_TTL)).unwrap();
        let settings = [("QUORLOCK_PREFIX", "a:"), ("QUORLOCK_NODE_NAMES", "a")];
        wait_until("status reports that the node votes", || {
            let output = quorlock(&url, &["status"]).envs(settings).output().unwrap();
            // On an overloaded machine, the reply may arrive after the request timeout.
            let is_slow = text(&output).contains("no reply");
            assert!(output.status.success() || is_slow, "{reaction:?}: {}", text(&output));
            output.status.success()
        });

        let report = report(quorlock(&url, &[]).envs(settings));
        assert_eq!(report["granting"], 1, "{reaction:?}: {report}");
        assert!(report["nodes"][0]["version"].is_string(), "{reaction:?}: {report}");
        assert!(report["nodes"][0]["clock_ahead_ms"].is_number(), "{reaction:?}: {report}");
        let findings = report["findings"].as_array().unwrap();
        assert!(findings.iter().all(|it| it["weight"] == "note"), "{reaction:?}: {report}");
        if is_blocked(["CONFIG", "GET"]) {
            let note = finding(&report, "hidden").unwrap_or_else(|| panic!("{report}"));
            assert_eq!(note["nodes"][0]["detail"], "CONFIG unavailable");
        }
    }
}

#[test]
fn a_proxy_that_routes_only_by_key() {
    check(has_no_key);
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn scheduled_jobs_run_and_check_the_clock_behind_a_proxy_that_routes_only_by_key() {
    use std::sync::atomic::{AtomicBool, Ordering};

    static HAS_READ_CLOCK: AtomicBool = AtomicBool::new(false);
    let blocked: Blocked = |words| {
        if words[0] == "EVAL" && words[1].ends_with("return redis.call('TIME')\n") {
            HAS_READ_CLOCK.store(true, Ordering::SeqCst);
        }
        has_no_key(words)
    };
    // The latest run was due within the last hour, so no other run becomes due during the test.
    let schedule = jiff::Timestamp::now().strftime("CRON_TZ=UTC 0 %H * * *").to_string();
    for reaction in reactions() {
        let cluster = Cluster::builder(1).backend(Backend::Embedded).unpooled().start();
        let cluster = cluster.await.unwrap();
        cluster.node(0).command(&["FLUSHALL"]).await.unwrap();
        let proxy = proxy(cluster.node(0).addr(), blocked, reaction.clone());
        let url = format!("redis://{}?quarantine=off", proxy.addr());
        let status = ["status", "--schedule", &schedule, "job"];
        let run = ["run", "--schedule", &schedule, "job", "--", "/bin/sh", "-c", ":"];
        for (args, code) in [(&status[..], 1), (&run, 0), (&status, 0), (&["jobs"], 0)] {
            let output = quorlock(&url, args).env("QUORLOCK_TIME_LIMIT", "3s").output().unwrap();
            assert_eq!(
                output.status.code(),
                Some(code),
                "{reaction:?} {args:?}: {}",
                text(&output)
            );
            assert!(HAS_READ_CLOCK.swap(false, Ordering::SeqCst), "{reaction:?} {args:?}");
        }
    }
}

#[test]
fn a_proxy_without_info() {
    check(|words| words[0] == "INFO");
}

#[test]
fn a_proxy_without_config() {
    check(|words| words[0] == "CONFIG");
}

#[test]
fn a_proxy_without_client() {
    check(|words| words[0] == "CLIENT");
}

#[test]
fn a_proxy_without_client_list() {
    check(|words| words[0] == "CLIENT" && words[1] == "LIST");
}

#[test]
fn a_proxy_without_keyless_scripts() {
    check(is_keyless_script);
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_gives_up_on_a_node_that_stops_replying_during_the_scan() {
    let cluster = Cluster::builder(1).backend(Backend::Embedded).unpooled().start().await.unwrap();
    let is_scan = |words: &[String]| words[0] == "EVAL" && words[1].contains("'SCAN'");
    let stall = Action::Delay(Duration::from_secs(25)).when(is_scan);
    let proxy = CommandProxy::start(cluster.node(0).addr(), stall);
    // The checks during a quarantine would notice the silence by themselves.
    cluster.bootstrap("", MAX_TTL).await.unwrap();
    let url = format!("redis://{}", proxy.addr());
    let output = quorlock(&url, &["locks"]).output().unwrap();
    assert_eq!(output.status.code(), Some(69), "{}", text(&output));
    assert!(text(&output).contains("cannot scan"), "{}", text(&output));
}
