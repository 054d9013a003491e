//! Tests a `--hold-at-least` time that exceeds `max_ttl`.

use std::time::{Duration, UNIX_EPOCH};

use rustix::process::Signal;

use quorlock_testkit::sampled;

use crate::support::{Nodes, Started, text, until, without_wait_reason};

/// Returns for how many seconds each node keeps the lock `a`.
fn seconds_left(nodes: &Nodes) -> Vec<i64> {
    let replies = nodes.query(&["TTL", "a"]).into_iter();
    replies.map(|reply| redis::from_redis_value(reply).unwrap()).collect()
}

#[test]
fn a_killed_run_does_not_start_its_cooldown() {
    for count in sampled(2, [1, 3]) {
        let nodes = Nodes::with(count, "");
        let options = "-n --ttl 10s --hold-at-least 35d a";
        let run = Started::new(&mut nodes.script(options, "echo ran; sleep 60"));
        assert_eq!(run.line(), "ran");
        let shows = |args: &str, word: &str| {
            let output = nodes.quorlock(args.split(' ')).output().unwrap();
            text(&output).contains(word).then_some(())
        };
        until("the attempt is running", || shows("history a", "running"));

        run.process().child().signal(Signal::KILL);
        assert!(seconds_left(&nodes).iter().all(|left| *left <= 10));
        until("the lock has expired", || (nodes.keys("a") == 0).then_some(()));
        until("the attempt has died", || shows("history a", "died"));
        assert!(nodes.script("-w 20s a", "true").status().unwrap().success());
    }
}

#[test]
fn a_success_starts_the_cooldown_and_a_failure_does_not() {
    for (count, fenced) in [(1, ""), (3, "--fenced ")] {
        let nodes = Nodes::with(count, "");
        let run = |script| {
            let options = format!("{fenced}-w 20s --hold-at-least 20h a");
            nodes.script(&options, script).output().unwrap()
        };
        assert_eq!(run("exit 7").status.code(), Some(7));
        let output = run("sleep 2");
        assert!(
            output.status.success() && without_wait_reason(&text(&output)).is_empty(),
            "{output:?}"
        );
        // The time counts from the start of the command.
        let left = seconds_left(&nodes);
        assert!(left.iter().all(|left| (71_900..72_000).contains(left)), "{left:?}");
    }
}

#[test]
fn a_cooldown_starts_after_a_short_outage_and_is_reported_after_a_long_one() {
    for is_outage_short in [true, false] {
        let nodes = Nodes::with(1, "").with_default_timeout();
        let directory = tempfile::tempdir().unwrap();
        let line = "exec quorlock run --hold-at-least 20h a -- \
                    sh -c 'echo ran; until [ -e end ]; do sleep 0.05; done' 2>&1";
        let mut run = Started::new(nodes.shell(line).current_dir(directory.path()));
        assert_eq!(run.line(), "ran");
        nodes.freeze_only(&[0]);
        std::fs::write(directory.path().join("end"), "").unwrap();
        if is_outage_short {
            // This outlasts the first request.
            std::thread::sleep(Duration::from_secs(1));
            nodes.freeze_only(&[]);
        }
        assert!(run.wait().success());
        nodes.freeze_only(&[]);
        let message = run.line();
        assert_eq!(message.contains("may run again"), !is_outage_short, "{message}");
        assert!(!is_outage_short || seconds_left(&nodes)[0] > 71_000);
    }
}

/// The library starts a long hold when it acquires the lock, so the key outlasts a crash.
#[test]
fn a_job_of_a_service_shows_as_dead_although_its_cooldown_continues() {
    let nodes = Nodes::with(1, "");
    let client = "11111111-1111-4111-8111-111111111111";
    let started = UNIX_EPOCH.elapsed().unwrap().as_micros();
    nodes.add_history("a", &[format!("1\tat={started}\tclient={client}\tpid=1\thold=long")]);
    nodes.query(&["SET", "a", &format!("{client}:{}", "0".repeat(32)), "EX", "9000"]);
    assert!(text(&nodes.quorlock(["history", "a"]).output().unwrap()).contains("died"));
    if let Some(urls) = nodes.urls_for_user("+@all ~* &* -client|list") {
        let history = nodes.quorlock(["history", "a"]).env("QUORLOCK_NODES", urls).output();
        assert!(text(&history.unwrap()).contains("unknown"));
    }
}

#[test]
fn a_cooldown_above_35_days_is_refused() {
    let output = Nodes::shared().script("--hold-at-least 35d1s long", "true").output().unwrap();
    assert_eq!(output.status.code(), Some(125));
    assert!(text(&output).contains("the maximum is 35 days"), "{output:?}");
}
