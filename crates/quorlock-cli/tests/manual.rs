//! Runs the session of `docs/command.md` as it stands there: each command of a `console` block, in
//! one shell, on real servers.

use std::net::TcpListener;
use std::process::{Command, Stdio};

const MANUAL: &str = include_str!("../../../docs/command.md");

/// The ports of the servers in the manual. The first is that of a server that is there already.
const PORTS: [&str; 3] = ["6379", "7002", "7003"];

/// Stands for output that differs from run to run: the rest of a line, or any number of lines.
const ANYTHING: &str = "...";

/// Printed before the output of each command.
const MARK: &str = "=== next command";

struct Step<'a> {
    command: &'a str,
    expected: Vec<&'a str>,
}

fn steps(manual: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step<'_>> = Vec::new();
    let blocks = manual.split("```console\n").skip(1);
    for line in blocks.flat_map(|block| block.split("```").next()).flat_map(str::lines) {
        match line.strip_prefix("$ ") {
            Some(command) => steps.push(Step { command, expected: Vec::new() }),
            None => steps.last_mut().expect("a command comes first").expected.push(line),
        }
    }
    steps
}

/// Whether the lines are as expected.
fn matches(lines: &[&str], expected: &[&str]) -> bool {
    match (lines, expected) {
        (lines, []) => lines.is_empty(),
        (lines, [first, rest @ ..]) if *first == ANYTHING => {
            (0..=lines.len()).any(|skipped| matches(&lines[skipped..], rest))
        }
        ([line, lines @ ..], [first, rest @ ..]) => {
            let is_same = match first.split_once(ANYTHING) {
                Some((start, end)) => line.starts_with(start) && line.ends_with(end),
                None => line == first,
            };
            is_same && matches(lines, rest)
        }
        ([], _) => false,
    }
}

#[test]
fn lines_match_with_dots_for_any_text() {
    assert!(matches(&["a", "b"], &["a", "b"]));
    assert!(matches(&["a", "b", "c"], &["...", "c"]));
    assert!(matches(&["held by a for 3 s"], &["held by a for ... s"]));
    for (lines, expected) in
        [(&["a"][..], &["b"][..]), (&["a"], &[]), (&[], &["a"]), (&["a"], &["...", "b"])]
    {
        assert!(!matches(lines, expected), "{lines:?} {expected:?}");
    }
}

#[test]
fn the_session_of_the_manual_runs_as_it_says() {
    if Command::new("redis-server").arg("--version").stdout(Stdio::null()).status().is_err() {
        eprintln!("skipped: the manual needs an installed redis-server");
        return;
    }
    // All are bound at once, so that they differ.
    let free = PORTS.map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
    let free = free.map(|listener| listener.local_addr().unwrap().port().to_string());
    let manual = PORTS
        .iter()
        .zip(&free)
        .fold(MANUAL.to_owned(), |text, (port, free)| text.replace(port, free));
    let steps = steps(&manual);
    assert!(steps.len() > 10, "the manual has a session");

    let folder = tempfile::tempdir().unwrap();
    // The servers end with the shell, whatever happens.
    let ports = free.join(" ");
    let mut script = format!(
        "trap 'for port in {ports}; do redis-cli -p $port shutdown nosave; done >/dev/null 2>&1' EXIT\nexec 2>&1\n\
         mkdir node-1\nredis-server --port {} --dir node-1 --daemonize yes >log\n",
        free[0]
    );
    for step in &steps {
        script += &format!("echo '{MARK}'\n{}\n", step.command);
    }
    let binary = std::path::Path::new(env!("CARGO_BIN_EXE_quorlock")).parent().unwrap();
    let path = format!("{}:{}", binary.display(), std::env::var("PATH").unwrap());
    let output = Command::new("bash")
        .args(["-c", &script])
        .current_dir(&folder)
        .env("PATH", path)
        .env("HOME", folder.path())
        // New servers refuse locks for so long, by default for a minute.
        .env("QUORLOCK_MAX_TTL", "5s")
        .env("QUORLOCK_TTL", "5s")
        .env_remove("XDG_CONFIG_HOME")
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let output = String::from_utf8(output.stdout).unwrap();
    let outputs: Vec<_> = output.split(&format!("{MARK}\n")).skip(1).collect();
    for (step, output) in steps.iter().zip(&outputs) {
        let lines: Vec<_> = output.lines().collect();
        assert!(matches(&lines, &step.expected), "$ {}\n{output}", step.command);
    }
    assert_eq!(steps.len(), outputs.len(), "{output}");
}

#[test]
fn the_version_names_the_commit() {
    let is_checkout = Command::new("git").args(["rev-parse", "HEAD"]).output();
    if !is_checkout.is_ok_and(|output| output.status.success()) {
        eprintln!("skipped: there is no checkout");
        return;
    }
    let output = Command::new(env!("CARGO_BIN_EXE_quorlock")).arg("--version").output().unwrap();
    let version = String::from_utf8(output.stdout).unwrap();
    let commit = version.trim().split_once(" (").and_then(|(_, rest)| rest.strip_suffix(')'));
    let is_commit =
        |text: &str| text.len() == 7 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    assert!(commit.is_some_and(is_commit), "{version}");
}
