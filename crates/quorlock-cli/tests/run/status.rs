//! What `quorlock status` says about jobs that have to succeed once, and about nodes that grant no
//! lock.

use std::process::Command;

use jiff::{ToSpan, Zoned};
use serde_json::Value;

use crate::support::{Nodes, Started, text};

/// The exit code and all that was printed.
fn end(command: &mut Command) -> (Option<i32>, String) {
    let output = command.output().unwrap();
    (output.status.code(), text(&output))
}

#[test]
fn the_last_planned_run_that_has_succeeded_is_shown_and_all_of_them_in_json() {
    let nodes = Nodes::shared();
    let status = |args: &[&str]| end(&mut nodes.quorlock([&["status"], args].concat()));
    assert_eq!(status(&["report"]), (Some(0), "`report`: held by nobody\n".to_owned()));
    let [first, last] = [5, 2].map(|days| (&Zoned::now() - days.days()).date().to_string());
    for date in [&last, &first] {
        let options = format!("--once {date} report");
        assert_eq!(end(&mut nodes.script(&options, "true")).0, Some(0));
    }
    let (code, printed) = status(&["report"]);
    let shown = format!("`report`: held by nobody\n`report`: succeeded for {last}, at ");
    assert!(code == Some(0) && printed.starts_with(&shown), "{printed}");
    let json: Value = serde_json::from_str(&status(&["--json", "report"]).1).unwrap();
    let labels: Vec<_> =
        json["succeeded"].as_array().unwrap().iter().map(|it| &it["label"]).collect();
    assert_eq!(labels, [&*last, &*first]);
    assert_eq!((&json["name"], &json["holder"]), (&"report".into(), &Value::Null));
}

#[test]
fn a_run_that_has_not_succeeded_ends_status_with_one_and_a_message() {
    let nodes = Nodes::shared();
    for (option, value) in [("--once", "v7"), ("--once-since", "00:00")] {
        let name = &format!("job{option}");
        let status = || end(&mut nodes.quorlock(["status", option, value, name]));
        let (code, printed) = status();
        let missing = format!("\nquorlock: `{name}` has not succeeded for `");
        assert!(code == Some(1) && printed.contains(&missing), "{printed}");
        assert_eq!(end(&mut nodes.run([option, value, name, "--", "true"])).0, Some(0));
        let (code, printed) = status();
        assert!(code == Some(0) && printed.contains("`: succeeded for "), "{printed}");
    }
    let mut working = nodes.script("--once v8 busy", "echo works; exec sleep 60");
    let working = Started::new(working.env("QUORLOCK_LABEL", "web-1"));
    assert_eq!(working.line(), "works");
    let printed = end(&mut nodes.quorlock(["status", "--once", "v8", "busy"])).1;
    assert!(printed.contains("has not succeeded for `v8` yet: `web-1` works on it"), "{printed}");
    for args in [&["--once", "1"][..], &["--once", "$X", "a"], &["--watch", "--once", "1", "a"]] {
        assert_eq!(end(&mut nodes.quorlock([&["status"], args].concat())).0, Some(125), "{args:?}");
    }
}

#[test]
fn nodes_that_would_refuse_a_lock_are_shown_with_the_reason_and_fail_as_the_lock_does() {
    let nodes = Nodes::start();
    if nodes.are_embedded() {
        eprintln!("skipped: no server is installed");
        return;
    }
    let status = || end(&mut nodes.quorlock(["status"]));
    assert_eq!(status().1.matches(": voting\n").count(), 5);
    for (plant, undo, reason) in [
        ("CONFIG SET min-replicas-to-write 1", "CONFIG SET min-replicas-to-write 0", "NOREPLICAS"),
        ("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0", "OOM "),
        ("ACL SETUSER default -set", "ACL SETUSER default +set", "NOPERM"),
        ("ACL SETUSER default -pexpire", "ACL SETUSER default +pexpire", "NOPERM"),
    ] {
        let [plant, undo] = [plant, undo].map(|line| line.split(' ').collect::<Vec<_>>());
        for (count, code) in [(2, 0), (3, 69)] {
            nodes.type_into(count, &plant);
            let (ended, printed) = status();
            assert_eq!((ended, printed.matches(reason).count()), (Some(code), count), "{printed}");
            if reason != "NOPERM" {
                let lock = end(&mut nodes.run(["-w", "100ms", "a", "--", "true"]));
                assert_eq!(lock.0, Some(code), "{}", lock.1);
            }
        }
        nodes.type_into(3, &undo);
    }
    // A user who may lock a few names can do so.
    nodes.type_into(5, &["ACL", "SETUSER", "default", "resetkeys", "~a", "~quorlock:*"]);
    assert_eq!(status().1.matches(": voting\n").count(), 5);
    assert_eq!(end(&mut nodes.run(["a", "--", "true"])).0, Some(0));
}
