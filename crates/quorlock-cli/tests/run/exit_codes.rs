//! The exit code, and what is printed with it.

use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::{BARE, Nodes, Started, text, until};

/// The exit code and all that was printed.
fn end(command: &mut Command) -> (Option<i32>, String) {
    let output = command.output().unwrap();
    (output.status.code(), text(&output))
}

#[test]
fn a_command_ends_run_with_its_own_code_and_leaves_no_key() {
    let nodes = Nodes::shared();
    for code in [0, 7, 255] {
        let (got, printed) = end(&mut nodes.script("own-code", &format!("echo ran; exit {code}")));
        assert_eq!((got, printed.as_str()), (Some(code), "ran\n"));
    }
    until("the keys are deleted", || (nodes.keys("own-code") == 0).then_some(()));
}

#[test]
fn a_signal_that_ends_the_command_ends_run() {
    let nodes = Nodes::shared();
    // None that `nohup` or a shell script may have told this test to ignore. The last one is a
    // real-time signal, which no program of the library knows by name.
    for (signal, code) in [(15, None), (9, None), (14, None), (40, Some(168))] {
        let status = nodes.script("killed", &format!("kill -{signal} $$")).status().unwrap();
        let expected = (code, code.is_none().then_some(signal));
        assert_eq!((status.code(), status.signal()), expected);
    }
}

#[test]
fn a_command_that_cannot_be_started_has_the_codes_of_a_shell() {
    let nodes = Nodes::shared();
    for (program, code) in
        [("/no/such/program", 127), ("no-such-program", 127), ("/etc/passwd", 126)]
    {
        let (got, printed) = end(&mut nodes.run(["start", "--", program]));
        assert_eq!(got, Some(code), "{printed}");
        assert!(printed.starts_with(&format!("quorlock: {program}: ")), "{printed}");
    }
}

#[test]
fn only_a_command_that_never_ran_frees_the_lock_before_its_time() {
    let nodes = Nodes::shared();
    for (name, command, next) in [
        ("not-found", "exec /no/such/program", 75),
        ("last-line", "no-such-program", 75),
        ("own-126", "exit 126", 75),
    ] {
        let options = format!("-n --hold-at-least 20s {name}");
        nodes.script(&options, command).stderr(Stdio::null()).status().unwrap();
        assert_eq!(end(&mut nodes.script(&options, "true")).0, Some(next), "{name}");
    }
    let options = ["-n", "--hold-at-least", "20s", "never-ran", "--"];
    assert_eq!(end(&mut nodes.run(options.into_iter().chain(["/no/such/program"]))).0, Some(127));
    assert_eq!(end(&mut nodes.run(options.into_iter().chain(["true"]))).0, Some(0));
}

#[test]
fn a_command_that_asks_for_the_lock_it_runs_under_is_told_so_at_once() {
    let nodes = Nodes::shared();
    for inner in [
        "\"$QUORLOCK\" run nested",
        "\"$QUORLOCK\" run -n -E 0 other nested",
        "\"$QUORLOCK\" run between -- \"$QUORLOCK\" run nested",
        "\"$QUORLOCK\" hold nested; exit; true",
        &format!("{BARE} QUORLOCK_NODES=\"$QUORLOCK_NODES\" \"$QUORLOCK\" run nested"),
    ] {
        let script = format!("exec \"$QUORLOCK\" run nested and -- sh -c '{inner} -- echo ran'");
        let expected = "quorlock: this command already runs under `nested`\n".to_owned();
        assert_eq!(end(&mut nodes.shell(&script)), (Some(123), expected), "{inner}");
    }
}

#[test]
fn a_lock_of_another_client_is_no_reason_for_a_mail_from_cron() {
    let nodes = Nodes::shared();
    let holder = &mut nodes.run(["taken", "--", "sleep", "30"]);
    let _holder = Started::new(holder.stderr(Stdio::null()));
    until("the lock is held", || (nodes.keys("taken") > 2).then_some(()));
    for (options, code) in [("-n", 75), ("--wait 100ms", 75), ("-n -E 0", 0), ("-w 0 -E 9", 9)] {
        let got = end(&mut nodes.script(&format!("{options} taken"), "echo ran"));
        assert_eq!(got, (Some(code), String::new()), "{options}");
    }
    // All or nothing.
    assert_eq!(end(&mut nodes.script("-n free taken", "true")).0, Some(75));
    assert_eq!(end(&mut nodes.script("-n free", "true")).0, Some(0));
}

#[test]
fn wrong_arguments_and_settings_end_with_125_and_say_what_is_wrong() {
    let nodes = Nodes::shared();
    for (options, hint) in [
        ("a", "<COMMAND>"),
        ("-- true", "<NAME>"),
        ("--wait soon a -- true", "soon"),
        ("-n -w 5s a -- true", "cannot be used with"),
        ("--ttl 2h a -- true", "max_ttl"),
        ("--ttl 100ms a -- true", "too short"),
        ("quorlock:x -- true", "quorlock:"),
    ] {
        let (code, printed) = end(&mut nodes.run(options.split(' ')));
        assert_eq!(code, Some(125), "{options}: {printed}");
        assert!(printed.contains(hint), "{options}: {printed}");
    }
}

#[test]
fn without_a_quorum_there_is_one_line_and_code_69() {
    let nodes = Nodes::start();
    nodes.freeze_only(&[0, 2, 4]);
    let (code, printed) = end(&mut nodes.script("-w 100ms a", "echo ran"));
    assert_eq!((code, printed.lines().count()), (Some(69), 1), "{printed}");
    assert!(printed.contains("no quorum"), "{printed}");
}

#[test]
fn every_process_prints_messages_in_the_form_that_was_chosen() {
    let nodes = Nodes::shared();
    for options in ["json -- /no/such/program", "--ttl 100ms json -- true"] {
        let options = format!("--log-format json {options}");
        let (_, printed) = end(&mut nodes.run(options.split(' ')));
        assert!(printed.starts_with(r#"{"message":""#), "{printed}");
    }
}

#[test]
fn a_job_waits_for_nodes_only_if_it_is_told_to() {
    let nodes = Nodes::start();
    nodes.freeze_only(&[0, 1, 2]);
    assert_eq!(end(&mut nodes.script("--wait 100ms late", "echo ran")).0, Some(69));
    let options = "--wait 100ms --wait-for-nodes 30s late";
    let mut patient = Started::new(nodes.script(options, "echo ran").stderr(Stdio::null()));
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(patient.ended(), None);
    nodes.freeze_only(&[]);
    assert_eq!((patient.line().as_str(), patient.wait().code()), ("ran", Some(0)));
}
