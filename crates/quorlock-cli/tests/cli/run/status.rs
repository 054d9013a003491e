//! The output of `quorlock status` for run-once jobs and for nodes that cannot grant locks.

use std::process::Command;

use jiff::{ToSpan, ZonedDateTime};
use quorlock_testkit::skip;
use serde_json::Value;

use super::screen::Screen;
use crate::support::{Nodes, Started, text};

/// Runs `command` and returns its exit code and output.
fn exit_code_and_output(command: &mut Command) -> (Option<i32>, String) {
    let output = command.output().unwrap();
    (output.status.code(), text(&output))
}

#[test]
fn status_shows_the_latest_success_as_text_and_all_successes_as_json() {
    let nodes = Nodes::shared();
    let status =
        |args: &[&str]| exit_code_and_output(&mut nodes.quorlock([&["status"], args].concat()));
    assert_eq!(status(&["report"]), (Some(0), "`report`: held by nobody\n".to_owned()));
    let [first, last] = [5, 2].map(|days| (&ZonedDateTime::now() - days.days()).date().to_string());
    for date in [&last, &first] {
        let options = format!("--once {date} report");
        assert_eq!(exit_code_and_output(&mut nodes.script(&options, "true")).0, Some(0));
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
fn status_exits_with_1_and_a_message_if_the_run_has_not_succeeded() {
    let (nodes, now) = (Nodes::shared(), jiff::Timestamp::now().strftime("%H:%M UTC").to_string());
    for (option, value) in [("--once", "v7"), ("--once-since", &*now)] {
        let name = &format!("job{option}");
        let status = || exit_code_and_output(&mut nodes.quorlock(["status", option, value, name]));
        let (code, printed) = status();
        let missing = format!("\nquorlock: `{name}` has not succeeded for `");
        assert!(code == Some(1) && printed.contains(&missing), "{printed}");
        assert_eq!(
            exit_code_and_output(&mut nodes.run([option, value, name, "--", "true"])).0,
            Some(0)
        );
        let (code, printed) = status();
        assert!(code == Some(0) && printed.contains("`: succeeded for "), "{printed}");
    }
    let mut working = nodes.script("--once v8 busy", "echo works; exec sleep 60");
    let working = Started::new(working.env("QUORLOCK_LABEL", "web-1"));
    assert_eq!(working.line(), "works");
    let printed = exit_code_and_output(&mut nodes.quorlock(["status", "--once", "v8", "busy"])).1;
    let expected = "has not succeeded for `v8` yet: `web-1` is working on it";
    assert!(printed.contains(expected), "{printed}");
    for args in [&["--once", "1"][..], &["--once", "$X", "a"], &["--watch", "--once", "1", "a"]] {
        assert_eq!(
            exit_code_and_output(&mut nodes.quorlock([&["status"], args].concat())).0,
            Some(125),
            "{args:?}"
        );
    }
}

#[test]
fn status_shows_why_nodes_would_refuse_a_lock_and_exits_like_run() {
    let nodes = Nodes::start();
    if nodes.are_embedded() {
        skip("this test needs real servers");
        return;
    }
    let status = || exit_code_and_output(&mut nodes.quorlock(["status"]));
    assert_eq!(status().1.matches(": voting\n").count(), 5);
    for (inject, undo, reason) in [
        ("CONFIG SET min-replicas-to-write 1", "CONFIG SET min-replicas-to-write 0", "NOREPLICAS"),
        ("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0", "OOM "),
        ("ACL SETUSER default -set", "ACL SETUSER default +set", "NOPERM"),
        ("ACL SETUSER default -pexpire", "ACL SETUSER default +pexpire", "NOPERM"),
    ] {
        let [inject, undo] = [inject, undo].map(|line| line.split(' ').collect::<Vec<_>>());
        for (count, code) in [(2, 0), (3, 69)] {
            nodes.send_to_first(count, &inject);
            let (ended, printed) = status();
            assert_eq!((ended, printed.matches(reason).count()), (Some(code), count), "{printed}");
            if reason != "NOPERM" {
                let lock = exit_code_and_output(&mut nodes.run(["-w", "100ms", "a", "--", "true"]));
                assert_eq!(lock.0, Some(code), "{}", lock.1);
            }
        }
        nodes.send_to_first(3, &undo);
    }
    // A user whose ACL allows only some lock names can still lock those names.
    nodes.send_to_first(5, &["ACL", "SETUSER", "default", "resetkeys", "~a", "~quorlock:*"]);
    assert_eq!(status().1.matches(": voting\n").count(), 5);
    assert_eq!(exit_code_and_output(&mut nodes.run(["a", "--", "true"])).0, Some(0));
}

#[test]
fn status_without_a_quorum_names_only_the_requested_lock() {
    let nodes = Nodes::start();
    nodes.freeze_only(&[0, 1, 2]);
    let (code, printed) = exit_code_and_output(&mut nodes.quorlock(["status", "f"]));
    nodes.freeze_only(&[]);
    assert!(code == Some(69) && printed.contains("`f`") && !printed.contains("f#"), "{printed}");
}

#[test]
fn status_spells_a_name_and_a_success_in_one_way() {
    let (nodes, name) = (Nodes::shared(), r#"q"uo\te"#);
    nodes.run(["--once", "v1", name, "--", "true"]).output().unwrap();
    let status = |run| exit_code_and_output(&mut nodes.quorlock(["status", "--once", run, name])).1;
    let (done, open) = (status("v1"), status("v2"));
    assert!(open.lines().all(|line| line.contains(r#"`q\"uo\\te`"#)), "{open}");
    // The two times are read separately, so only their formats are compared.
    let format = |text: &str| {
        let end = text.split_once("v1, at ").unwrap().1.lines().next().unwrap();
        end.replace(|char: char| char.is_ascii_digit(), "0")
    };
    assert_eq!(format(&open), format(&done));
}

#[test]
fn a_url_with_a_password_is_refused_as_a_name_and_not_quoted() {
    let nodes = Nodes::shared();
    let address = nodes.first_address();
    for url in [
        format!("redis://:hunter2@{address}"),
        format!(" REDISS://app:hunter2@{address}/1\n"),
        format!("redis://{address},redis://:hunter2@127.0.0.1:1"),
        format!("redis+sentinel://{address}/main?sentinel_password=hunter2"),
        // These URLs are invalid.
        format!("redis://:hunter2/x@{address}"),
        format!("tcp://:hunter2/x@{address}"),
        format!("sentinel://:hunter2@{address}/0"),
        format!("QUORLOCK_NODES=redis://:hunter2@{address}"),
        format!("\"Valkey://:hunter2@{address}\""),
        format!("redis://{address}?password=hunter2&unknown=1"),
        "unix:/no/such.sock?pass=hunter2&unknown=1".to_owned(),
    ] {
        for options in [&[][..], &["--json"], &["--watch"], &["--once", "1"], &["other"]] {
            let output = nodes.quorlock(["status"]).args(options).arg(&url).output().unwrap();
            let message = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(125), "{url} {options:?}: {output:?}");
            assert!(
                message.contains("QUORLOCK_NODES") && !message.contains("--nodes"),
                "{message}"
            );
            assert!(!message.contains("hunter2"), "{message}");
            assert!(output.stdout.is_empty(), "{output:?}");
        }
    }
}

#[test]
fn other_urls_with_a_username_are_valid_names() {
    let nodes = Nodes::shared();
    for name in [
        "ssh://git@example.com/redis.git",
        "redis://app@example.com",
        "redis://app@example.com:6379/queue",
        "redis-backup:sftp://backup@example.com/dumps",
        "backup-redis:/data/db:0@example.com",
        "redistribute://a@example.com",
    ] {
        let output = nodes.quorlock(["status", name]).output().unwrap();
        assert!(output.status.success(), "{name}: {output:?}");
    }
}

#[test]
fn a_url_in_place_of_a_name_is_pointed_out_only_on_a_terminal() {
    let nodes = Nodes::shared();
    let url = format!("redis://{}", nodes.first_address());
    Screen::start(&[env!("CARGO_BIN_EXE_quorlock"), "status", &url], |command| {
        command.envs(nodes.settings())
    })
    .wait_for("pass the URL with `--nodes`");
    let output = nodes.quorlock(["status", &url]).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
}
