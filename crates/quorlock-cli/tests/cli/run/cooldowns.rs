//! Tests a `--hold-at-least` time that exceeds `max_ttl`.

use rustix::process::Signal;

use crate::support::{Nodes, Started, text, until};

#[test]
fn a_killed_run_shows_as_dead_although_its_cooldown_continues() {
    for count in [1, 3] {
        let nodes = Nodes::with(count, "");
        let run = Started::new(&mut nodes.script("-n --hold-at-least 35d a", "echo ran; sleep 60"));
        assert_eq!(run.line(), "ran");
        let shows = |args: &str, word: &str| {
            let output = nodes.quorlock(args.split(' ')).output().unwrap();
            text(&output).contains(word).then_some(())
        };
        until("the attempt is running", || shows("history a", "running"));
        if let Some(urls) = nodes.urls_for_user("+@all ~* &* -client|list") {
            let history = nodes.quorlock(["history", "a"]).env("QUORLOCK_NODES", urls).output();
            assert!(text(&history.unwrap()).contains("unknown"));
        }

        run.process().child().signal(Signal::KILL);
        until("the attempt has died", || shows("history a", "died"));
        assert_eq!([shows("jobs", "running"), shows("status a", "running")], [None, None]);
        assert_eq!(nodes.script("-n a", "true").status().unwrap().code(), Some(75));
    }
}

#[test]
fn a_cooldown_above_35_days_is_refused() {
    let output = Nodes::shared().script("--hold-at-least 35d1s long", "true").output().unwrap();
    assert_eq!(output.status.code(), Some(125));
    assert!(text(&output).contains("the maximum is 35 days"), "{output:?}");
}
