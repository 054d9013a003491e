//! The exit codes of `run` and the messages that accompany them.

use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::{BARE, Nodes, Started, text, until};

/// Runs `command` and returns its exit code and output.
fn exit_code_and_output(command: &mut Command) -> (Option<i32>, String) {
    let output = command.output().unwrap();
    (output.status.code(), text(&output))
}

#[test]
fn run_exits_with_the_commands_status_and_leaves_no_key() {
    let nodes = Nodes::shared();
    for code in [0, 7, 255] {
        let (got, printed) =
            exit_code_and_output(&mut nodes.script("own-code", &format!("echo ran; exit {code}")));
        assert_eq!((got, printed.as_str()), (Some(code), "ran\n"));
    }
    until("the keys are deleted", || (nodes.keys("own-code") == 0).then_some(()));
}

#[test]
fn only_a_failed_exec_releases_a_hold_at_least_lock_immediately() {
    let nodes = Nodes::shared();
    for (name, command, next) in [
        ("not-found", "exec /no/such/program", 75),
        ("last-line", "no-such-program", 75),
        ("own-126", "exit 126", 75),
    ] {
        let options = format!("-n --hold-at-least 20s {name}");
        nodes.script(&options, command).stderr(Stdio::null()).status().unwrap();
        assert_eq!(
            exit_code_and_output(&mut nodes.script(&options, "true")).0,
            Some(next),
            "{name}"
        );
    }
    let options = ["-n", "--hold-at-least", "20s", "never-ran", "--"];
    assert_eq!(
        exit_code_and_output(&mut nodes.run(options.into_iter().chain(["/no/such/program"]))).0,
        Some(127)
    );
    assert_eq!(
        exit_code_and_output(&mut nodes.run(options.into_iter().chain(["true"]))).0,
        Some(0)
    );
}

#[test]
fn a_nested_request_for_the_same_lock_fails_immediately() {
    let nodes = Nodes::shared();
    for inner in [
        "\"$QUORLOCK\" run nested",
        "\"$QUORLOCK\" run -n -E 0 other nested",
        "\"$QUORLOCK\" run between -- \"$QUORLOCK\" run nested",
        "\"$QUORLOCK\" hold nested; exit; true",
        &format!("{BARE} QUORLOCK_NODES=\"$QUORLOCK_NODES\" \"$QUORLOCK\" run nested"),
    ] {
        let script = format!("exec \"$QUORLOCK\" run nested and -- sh -c '{inner} -- echo ran'");
        let expected =
            "quorlock: cannot lock `nested`: an enclosing `quorlock run` already holds it\n"
                .to_owned();
        assert_eq!(
            exit_code_and_output(&mut nodes.shell(&script)),
            (Some(123), expected),
            "{inner}"
        );
    }
}

#[test]
fn run_exits_silently_if_another_client_holds_the_lock() {
    let nodes = Nodes::shared();
    let holder = &mut nodes.run(["taken", "--", "sleep", "30"]);
    let _holder = Started::new(holder.stderr(Stdio::null()));
    until("the lock is held", || (nodes.keys("taken") > 2).then_some(()));
    for (options, code) in [("-n", 75), ("--wait 100ms", 75), ("-n -E 0", 0), ("-w 0 -E 9", 9)] {
        let got = exit_code_and_output(&mut nodes.script(&format!("{options} taken"), "echo ran"));
        assert_eq!(got, (Some(code), String::new()), "{options}");
    }
    // Multiple names are acquired either all together or not at all.
    assert_eq!(exit_code_and_output(&mut nodes.script("-n free taken", "true")).0, Some(75));
    assert_eq!(exit_code_and_output(&mut nodes.script("-n free", "true")).0, Some(0));
}

#[test]
fn invalid_arguments_and_settings_exit_with_125_and_an_explanation() {
    let nodes = Nodes::shared();
    for (options, hint) in [
        ("a", "<COMMAND>"),
        ("-- true", "<NAME>"),
        ("--wait soon a -- true", "soon"),
        ("-n -w 5s a -- true", "cannot be used with"),
        ("--ttl 2h a -- true", "max_ttl"),
        ("--ttl 200ms a -- true", "too short"),
        ("quorlock:x -- true", "quorlock:"),
    ] {
        let (code, printed) = exit_code_and_output(&mut nodes.run(options.split(' ')));
        assert_eq!(code, Some(125), "{options}: {printed}");
        assert!(printed.contains(hint), "{options}: {printed}");
    }
}

#[test]
fn run_prints_one_line_and_exits_with_69_without_a_quorum() {
    let nodes = Nodes::start();
    nodes.freeze_only(&[0, 2, 4]);
    let (code, printed) = exit_code_and_output(&mut nodes.script("-w 100ms a", "echo ran"));
    assert_eq!((code, printed.lines().count()), (Some(69), 1), "{printed}");
    assert!(printed.contains("no quorum"), "{printed}");
}

#[test]
fn every_process_uses_the_selected_log_format() {
    let nodes = Nodes::shared();
    for options in ["json -- /no/such/program", "--ttl 200ms json -- true"] {
        let options = format!("--log-format json {options}");
        let (_, printed) = exit_code_and_output(&mut nodes.run(options.split(' ')));
        assert!(printed.starts_with(r#"{"message":""#), "{printed}");
    }
}

#[test]
fn a_job_outlasts_an_outage_only_with_wait_for_nodes() {
    let nodes = Nodes::start();
    nodes.freeze_only(&[0, 1, 2]);
    assert_eq!(
        exit_code_and_output(&mut nodes.script("--wait 100ms late", "echo ran")).0,
        Some(69)
    );
    let options = "--wait 100ms --wait-for-nodes 30s late";
    let mut patient = Started::new(nodes.script(options, "echo ran").stderr(Stdio::null()));
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(patient.ended(), None);
    nodes.freeze_only(&[]);
    assert_eq!((patient.line().as_str(), patient.wait().code()), ("ran", Some(0)));
}

#[test]
fn a_forced_release_takes_one_name_in_any_position() {
    let nodes = Nodes::with(1, "");
    for (arguments, expected) in [
        ("--force --yes a", (0, 0)),
        ("--force=a -y", (0, 0)),
        ("a --force -y", (0, 0)),
        ("--force -y", (125, 1)),
        ("--force a -y b", (125, 1)),
        ("a -y", (125, 1)),
    ] {
        nodes.quorlock(["hold", "--no-wait", "--ttl", "1m", "a"]).output().unwrap();
        let output = nodes.quorlock(["release"]).args(arguments.split(' ')).output().unwrap();
        assert_eq!((output.status.code().unwrap(), nodes.keys("a")), expected, "{arguments}");
    }
}
