//! Checks the CLI's manual against the binary.
//!
//! The commands in the `console` blocks of the first pages run in a single shell, on real servers.
//! `scripts/tutorial` runs those of `docs/tutorial.md`, which need containers and PostgreSQL.
//! The example file in `docs/command.md` must be valid and list every setting.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

use quorlock_testkit::{manual_page, skip};
use tokio::net::TcpSocket;

use crate::environment::isolated;

/// The pages with `console` blocks, in the order in which they build on each other.
fn tutorial() -> String {
    ["getting-started.md", "cron-jobs.md"].map(manual_page).concat()
}

/// The ports of the tutorial's servers.
const PORTS: [&str; 1] = ["7001"];

/// Matches any text within a line. On a line by itself, it matches any number of lines.
const WILDCARD: &str = "...";

/// A line that is printed before each command, to separate the commands' output.
const SEPARATOR: &str = "=== next command";

/// A command in a `console` block, and the output that the page shows for it.
struct Step<'a> {
    command: &'a str,
    expected: Vec<&'a str>,
}

fn steps(page: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step<'_>> = Vec::new();
    let blocks = page.split("```console\n").skip(1);
    for line in blocks.flat_map(|block| block.split("```").next()).flat_map(str::lines) {
        match line.strip_prefix("$ ") {
            Some(command) => steps.push(Step { command, expected: Vec::new() }),
            None => steps.last_mut().expect("expected a command first").expected.push(line),
        }
    }
    steps
}

/// Returns whether `lines` match `expected`, which may contain wildcards.
fn matches(lines: &[&str], expected: &[&str]) -> bool {
    match (lines, expected) {
        (lines, []) => lines.is_empty(),
        (lines, [first, rest @ ..]) if *first == WILDCARD => {
            (0..=lines.len()).any(|skipped| matches(&lines[skipped..], rest))
        }
        ([line, lines @ ..], [first, rest @ ..]) => {
            let is_same = match first.split_once(WILDCARD) {
                Some((start, end)) => line.starts_with(start) && line.ends_with(end),
                None => line == first,
            };
            is_same && matches(lines, rest)
        }
        ([], _) => false,
    }
}

#[test]
fn an_ellipsis_matches_any_text() {
    assert!(matches(&["a", "b"], &["a", "b"]));
    assert!(matches(&["a", "b", "c"], &["...", "c"]));
    assert!(matches(&["held by a for 3 s"], &["held by a for ... s"]));
    for (lines, expected) in
        [(&["a"][..], &["b"][..]), (&["a"], &[]), (&[], &["a"]), (&["a"], &["...", "b"])]
    {
        assert!(!matches(lines, expected), "{lines:?} {expected:?}");
    }
}

/// Binds a free port without listening on it, so that the system assigns it to no other test.
fn reserve_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().expect("a socket should be available");
    socket.set_reuseaddr(true).expect("the option should be supported");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a port should be free");
    socket
}

#[test]
fn the_tutorial_commands_print_the_documented_output() {
    let is_missing = |program| isolated(program).arg("--version").output().is_err();
    if is_missing("redis-server") || is_missing("redis-cli") {
        skip("the tutorial needs redis-server and redis-cli to be installed");
        return;
    }
    let sockets = PORTS.map(|_| reserve_port());
    let free = sockets.each_ref().map(|socket| socket.local_addr().unwrap().port().to_string());
    // Only Linux lets a server listen on a port that is reserved in this way.
    let _reserved = cfg!(target_os = "linux").then_some(sockets);
    // Mark the ports first, because a free port such as 37002 contains one of the tutorial's.
    let mut page = tutorial();
    for port in PORTS {
        page = page.replace(port, &format!("<{port}>"));
    }
    for (port, free) in PORTS.iter().zip(&free) {
        page = page.replace(&format!("<{port}>"), free);
    }
    // Move the example's time to this hour, because a start just before it would sleep.
    let page = page.replace("\"0 2 ", &jiff::Timestamp::now().strftime("\"0 %H ").to_string());
    let steps = steps(&page);
    assert!(steps.len() >= 5, "expected the tutorial's `console` blocks");

    let directory = tempfile::tempdir().unwrap();
    // The trap shuts down the servers when the shell exits, even after a failure.
    let ports = free.join(" ");
    let mut script = format!(
        "trap 'for port in {ports}; do redis-cli -p $port shutdown nosave; done >/dev/null 2>&1' EXIT\nexec 2>&1\n"
    );
    for step in &steps {
        script += &format!("echo '{SEPARATOR}'\n{}\n", step.command);
    }
    let output = isolated("bash")
        .args(["-c", &script])
        .current_dir(&directory)
        .env("TZ", "UTC")
        .env("HOME", directory.path())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let output = String::from_utf8(output.stdout).unwrap();
    let outputs: Vec<_> = output.split(&format!("{SEPARATOR}\n")).skip(1).collect();
    for (step, output) in steps.iter().zip(&outputs) {
        // Unlike the tutorial, this test sets TZ, which causes a warning unless the host uses UTC.
        let lines = output.lines().filter(|line| !line.contains("the schedule uses TZ=UTC"));
        let lines: Vec<_> = lines.collect();
        assert!(matches(&lines, &step.expected), "$ {}\n{output}", step.command);
    }
    assert_eq!(steps.len(), outputs.len(), "{output}");
}

#[test]
fn each_line_of_the_tutorials_crontab_passes_on_its_own_schedule() {
    let (_, crontab) = manual_page("cron-jobs.md").split_once("# /etc/cron.d/jobs\n").unwrap();
    let lines = crontab.lines().map_while(|line| line.split_once(" root "));
    let jobs: Vec<_> = lines.filter(|(_, command)| command.contains("quorlock run")).collect();
    assert_eq!(jobs.len(), 3);
    for (fields, command) in jobs {
        assert!(command.contains(&format!("run --schedule \"{}\" ", fields.trim())), "{command}");
    }
}

/// Returns the name and the TOML line of each setting in the example configuration file, including
/// the settings that are commented out.
fn example_settings() -> Vec<(&'static str, &'static str)> {
    let (_, rest) =
        manual_page("command.md").split_once("```toml\n").expect("expected a TOML example");
    let lines = rest.lines().take_while(|line| *line != "```");
    // An explanation has a space after its `#`, and a setting that is commented out does not.
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with("# "));
    let lines = lines.map(|line| line.trim_start_matches('#'));
    lines.map(|line| (line.split_once(" = ").expect("expected a setting").0, line)).collect()
}

#[test]
fn the_example_configuration_has_every_setting_in_the_help() {
    let output =
        Command::new(env!("CARGO_BIN_EXE_quorlock")).arg("--help").env_clear().output().unwrap();
    let help = String::from_utf8(output.stdout).unwrap();
    let (_, section) = help.split_once("\nSettings:\n").expect("expected a list of settings");
    // The list follows the section's introduction and a blank line.
    let rows = section.split("\n\n").nth(1).unwrap().lines();
    // A wrapped description is indented further than a name, so it yields an empty string.
    let names = rows.filter_map(|row| row.strip_prefix("  ")?.split(' ').next());
    let in_help: BTreeSet<_> = names.filter(|name| !name.is_empty()).collect();
    let in_example: BTreeSet<_> = example_settings().into_iter().map(|(name, _)| name).collect();
    assert_eq!(in_example, in_help);
}

#[test]
fn the_example_configuration_is_valid_with_each_password_setting() {
    let directory = tempfile::tempdir().unwrap();
    for file in ["quorlock.password", "sentinel.password"] {
        std::fs::write(directory.path().join(file), "secret").unwrap();
    }
    let (passwords, others): (Vec<_>, Vec<_>) =
        example_settings().into_iter().partition(|(name, _)| name.contains("password"));
    let (for_sentinels, for_servers): (Vec<_>, Vec<_>) =
        passwords.into_iter().partition(|(name, _)| name.starts_with("sentinel"));
    assert_eq!([for_servers.len(), for_sentinels.len()], [3, 3]);
    for passwords in for_servers.iter().zip(&for_sentinels) {
        let settings = others.iter().chain([passwords.0, passwords.1]);
        let lines: Vec<_> = settings.map(|(_, line)| *line).collect();
        std::fs::write(directory.path().join("example.toml"), lines.join("\n")).unwrap();
        // `release` validates the settings and then fails to open the lease, so it never connects
        // to the example's nodes.
        let output = Command::new(env!("CARGO_BIN_EXE_quorlock"))
            .args(["--config", "example.toml", "release", "--lease", "missing.lease"])
            .current_dir(&directory)
            .env_clear()
            .envs([("REDIS_PASSWORD", "secret"), ("SENTINEL_PASSWORD", "secret")])
            .output()
            .unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.starts_with("quorlock: cannot open missing.lease: "), "{error}");
    }
}

#[test]
fn the_version_includes_the_commit() {
    let is_checkout = Command::new("git").args(["rev-parse", "HEAD"]).output();
    if !is_checkout.is_ok_and(|output| output.status.success()) {
        skip("this is not a Git checkout");
        return;
    }
    let output = Command::new(env!("CARGO_BIN_EXE_quorlock")).arg("--version").output().unwrap();
    let version = String::from_utf8(output.stdout).unwrap();
    let commit = version.trim().split_once(" (").and_then(|(_, rest)| rest.strip_suffix(')'));
    let is_commit =
        |text: &str| text.len() == 7 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    assert!(commit.is_some_and(is_commit), "{version}");
}
