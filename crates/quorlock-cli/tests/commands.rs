//! The small commands, as a user calls them: the real program on embedded nodes. `quorlock run` has
//! tests of its own.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use futures::future::join_all;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorlock_testkit::{Backend, Cluster};
use tempfile::TempDir;

/// The default of `max_ttl`.
const MAX_TTL: Duration = Duration::from_secs(60);

/// A machine with three nodes, and a folder in which the commands run.
struct Machine {
    nodes: Cluster,
    folder: TempDir,
}

/// The exit code, and what was printed.
type Ended = (i32, String, String);

impl Machine {
    /// The nodes have just started.
    async fn new() -> Self {
        let nodes = Cluster::builder(3).backend(Backend::Embedded).start().await;
        let folder = tempfile::tempdir().expect("there is a disk");
        Self { nodes: nodes.expect("embedded nodes need nothing"), folder }
    }

    /// The nodes grant locks.
    async fn ready() -> Self {
        let machine = Self::new().await;
        machine.nodes.bootstrap("", MAX_TTL).await.expect("they are new");
        machine
    }

    async fn run(&self, args: &[&str]) -> Ended {
        self.run_with(args, "").await
    }

    async fn run_with(&self, args: &[&str], stdin: &str) -> Ended {
        ended(self.command(args), stdin).await
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = program(&self.folder);
        command.args(args).env("QUORLOCK_NODES", self.nodes.urls().join(","));
        // A busy machine may take its time between two commands, and for an answer.
        command.env("QUORLOCK_TTL", "60s").env("QUORLOCK_TIME_LIMIT", "5s");
        command
    }
}

/// The program in an environment without settings.
fn program(folder: &TempDir) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorlock"));
    command.env_clear().env("HOME", folder.path()).current_dir(folder.path());
    command
}

async fn ended(mut command: Command, stdin: &str) -> Ended {
    let stdin = stdin.to_owned();
    let output = move || -> std::io::Result<Output> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        // A command that does not read its input closes it.
        let _ = child.stdin.take().map(|mut pipe| pipe.write_all(stdin.as_bytes()));
        child.wait_with_output()
    };
    let output = tokio::task::spawn_blocking(output).await.expect("it does not panic");
    let Output { status, stdout, stderr } = output.expect("the program was built");
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).trim_end().to_owned();
    (status.code().expect("no signal has ended it"), text(stdout), text(stderr))
}

fn success(out: &str) -> Ended {
    (0, out.to_owned(), String::new())
}

#[tokio::test]
async fn a_lock_spans_several_commands() {
    let machine = Machine::ready().await;
    let (code, lease, err) = machine.run(&["hold", "--ttl", "20s", "a"]).await;
    assert_eq!((code, err.as_str()), (0, ""));
    let (_, held, _) = machine.run(&["status", "a"]).await;
    assert!(held.starts_with("`a`: held by `") && held.ends_with("on 3 of 3 nodes"), "{held}");
    let (_, extended, _) = machine.run_with(&["extend"], &lease).await;
    assert!(extended > lease, "the same, with a later end: {extended}");
    assert_eq!(machine.run_with(&["release"], &extended).await, success(""));
    assert_eq!(machine.run(&["status", "a"]).await, success("`a`: held by nobody"));
    let (code, _, err) = machine.run_with(&["release"], &extended).await;
    assert!(code == 124 && err.starts_with("quorlock: the lock on `a` is lost"), "{err}");
}

#[tokio::test]
async fn a_lease_in_a_file_can_be_read_by_its_owner_only_and_is_removed_with_the_lock() {
    let machine = Machine::ready().await;
    let path = machine.folder.path().join("a.lease");
    std::fs::write(&path, "of an earlier run").unwrap();
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o644)).unwrap();
    assert_eq!(machine.run(&["hold", "--lease", "a.lease", "a", "b"]).await, success(""));
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let first = std::fs::read_to_string(&path).unwrap();
    assert_eq!(machine.run(&["extend", "--lease", "a.lease"]).await, success(""));
    assert!(std::fs::read_to_string(&path).unwrap() > first);
    assert_eq!(machine.run(&["release", "--lease", "a.lease"]).await, success(""));
    assert!(!path.exists());
    let (code, _, err) = machine.run(&["hold", "--lease", "missing/a.lease", "a"]).await;
    assert!(code == 125 && err.contains("missing/a.lease cannot be written: "), "{err}");
}

#[tokio::test]
async fn a_lock_that_is_held_ends_a_command_with_75() {
    let machine = Machine::ready().await;
    let (_, lease, _) = machine.run(&["hold", "a"]).await;
    let silent = (75, String::new(), String::new());
    assert_eq!(machine.run(&["hold", "--no-wait", "a"]).await, silent);
    let (code, _, err) = machine.run(&["hold", "--wait", "60ms", "a"]).await;
    assert!(code == 75 && err.ends_with("Try again later, or set a longer `--wait`"), "{err}");
    assert_eq!(machine.run_with(&["release"], &lease).await.0, 0);
}

#[tokio::test]
async fn a_lost_lock_is_reported_once_and_its_lease_removed() {
    let machine = Machine::ready().await;
    assert_eq!(machine.run(&["hold", "--lease", "a.lease", "a"]).await, success(""));
    for node in machine.nodes.nodes() {
        node.command(&["DEL", "a"]).await.unwrap();
    }
    let (code, _, err) = machine.run(&["extend", "--lease", "a.lease"]).await;
    assert!(code == 124 && err.contains("a majority of the nodes no longer holds it"), "{err}");
    assert_eq!(machine.run(&["release", "--lease", "a.lease"]).await.0, 124);
    assert!(!machine.folder.path().join("a.lease").exists());
}

#[tokio::test]
async fn a_lease_is_kept_when_it_is_used_with_other_settings() {
    let (machine, other) = (Machine::ready().await, Machine::ready().await);
    assert_eq!(machine.run(&["hold", "--lease", "a.lease", "a"]).await, success(""));
    let path = machine.folder.path().join("a.lease");
    let lease = std::fs::read_to_string(&path).unwrap();
    let (own, foreign) = (machine.nodes.urls(), other.nodes.urls());
    for (variable, value, cause) in [
        ("QUORLOCK_PREFIX", "other:".to_owned(), "prefix"),
        ("QUORLOCK_NODES", foreign.join(","), "nodes"),
        ("QUORLOCK_NODES", own.join("/1,") + "/1", "nodes"),
        ("QUORLOCK_NODES", own[0].clone(), "nodes"),
        ("QUORLOCK_NODES", [&own[..1], &foreign[1..]].concat().join(","), "nodes"),
        ("QUORLOCK_NODES", [&own[..], &foreign[..]].concat().join(","), "nodes"),
    ] {
        for args in [&["release", "-l", "a.lease"][..], &["extend", "-l", "a.lease"], &["release"]]
        {
            let mut command = machine.command(args);
            command.env(variable, &value);
            let (code, _, err) = ended(command, &lease).await;
            let expected = format!("quorlock: the lease was acquired with the {cause} ");
            assert!(code == 125 && err.starts_with(&expected), "{value} {args:?}: {code} {err}");
            assert_eq!(std::fs::read_to_string(&path).unwrap(), lease);
        }
    }
    let (_, held, _) = machine.run(&["status", "a"]).await;
    assert!(held.ends_with("on 3 of 3 nodes"), "{held}");
    // Other addresses of the same servers are not a mismatch.
    let mut command = machine.command(&["release", "--lease", "a.lease"]);
    command.env("QUORLOCK_NODES", own.join(",").replace("127.0.0.1", "localhost"));
    assert_eq!(ended(command, "").await, success(""));
    assert!(!path.exists());
}

#[tokio::test]
async fn a_lease_that_does_not_record_its_settings_is_kept_while_its_lock_may_be_held() {
    let machine = Machine::ready().await;
    let (_, lease, _) = machine.run(&["hold", "a"]).await;
    // The library can read the command's leases.
    assert_eq!(serde_json::from_str::<quorlock::Lease>(&lease).unwrap().ttl(), MAX_TTL);
    // The first release wrote only these fields.
    let fields =
        ["version", "resources", "token", "ttl_ms", "lasts_ms", "until_ms", "hold_until_ms"];
    let mut lease: serde_json::Map<_, _> = serde_json::from_str(&lease).unwrap();
    lease.retain(|field, _| fields.contains(&field.as_str()));
    let path = machine.folder.path().join("a.lease");
    std::fs::write(&path, serde_json::to_string(&lease).unwrap()).unwrap();
    let mut command = machine.command(&["release", "--lease", "a.lease"]);
    command.env("QUORLOCK_PREFIX", "other:");
    let (code, _, err) = ended(command, "").await;
    assert!(code == 124 && err.contains("different nodes, database or prefix"), "{err}");
    assert_eq!(machine.run(&["extend", "--lease", "a.lease"]).await, success(""));
    assert_eq!(machine.run(&["release", "--lease", "a.lease"]).await, success(""));
    assert!(!path.exists());
}

#[tokio::test]
async fn only_a_confirmed_command_deletes_the_lock_of_another_client() {
    let machine = Machine::ready().await;
    let (_, lease, _) = machine.run(&["hold", "a"]).await;
    let (code, _, err) = machine.run(&["release", "--force", "a"]).await;
    assert_eq!(code, 125);
    assert!(err.contains("`a`: held by `") && err.contains("another client works"), "{err}");
    assert!(err.ends_with("Add --yes if that is right"), "{err}");
    let released = machine.run(&["release", "--force", "a", "--yes"]).await;
    assert_eq!(released, success("`a`: held by nobody"));
    assert_eq!(machine.run_with(&["release"], &lease).await.0, 124);
    // Many readers stand in a table.
    for count in [1, 2, 20] {
        let handle = |_| quorlock::Redlock::builder(machine.nodes.urls()).build().unwrap();
        let handles: Vec<_> = (0..count).map(handle).collect();
        let reading = join_all(handles.iter().map(|it| it.read("r").into_future())).await;
        let released = machine.run(&["release", "--force", "r", "--yes"]).await;
        assert_eq!(released, success("`r`: held by nobody"), "{count} readers");
        for reader in reading {
            reader.unwrap().extend().await.unwrap_err();
        }
    }
    for node in machine.nodes.nodes() {
        node.command(&["SET", "b", "data"]).await.unwrap();
    }
    let (code, _, err) = machine.run(&["release", "--force", "b", "--yes"]).await;
    assert!(code == 125 && err.contains("That is no lock"), "{err}");
    assert_eq!(machine.nodes.node(0).get("b").await.unwrap().as_deref(), Some("data"));
}

#[tokio::test]
async fn a_node_that_is_down_does_not_keep_a_lock_from_being_deleted() {
    let machine = Machine::ready().await;
    assert_eq!(machine.run(&["hold", "--lease", "a.lease", "a"]).await, success(""));
    machine.nodes.node(2).crash().await.unwrap();
    let (code, out, err) = machine.run(&["release", "--force", "a", "--yes"]).await;
    assert_eq!((code, out.as_str()), (0, "`a`: held by nobody"));
    assert!(err.contains("not connected") && err.ends_with("the lock expires by itself"), "{err}");
}

#[tokio::test]
async fn new_nodes_grant_locks_once_they_are_bootstrapped() {
    let machine = Machine::new().await;
    for node in machine.nodes.nodes() {
        node.bounce().await.unwrap();
    }
    let (code, out, err) = machine.run(&["status"]).await;
    assert!(code == 69 && out.contains(": in quarantine for another "), "{out}");
    assert!(err.ends_with("`quorlock bootstrap`, but only for nodes that have never held a lock"));
    let (code, _, err) = machine.run(&["hold", "a"]).await;
    assert!(code == 69 && !err.contains("bootstrap"), "{err}");
    let (code, _, err) = machine.run(&["bootstrap"]).await;
    assert!(code == 125 && err.ends_with("Add --yes if that is right"), "{err}");
    let (code, out, _) = machine.run(&["bootstrap", "--yes"]).await;
    assert_eq!((code, out.matches(": voting").count()), (0, 3), "{out}");
    assert_eq!(machine.run(&["status"]).await, success(&out));
    // Now they have been nodes, and who asks for their status must not hide that.
    for node in machine.nodes.nodes() {
        node.embedded().unwrap().crash_intact();
        node.embedded().unwrap().restart().unwrap();
    }
    for _ in 0..2 {
        let (code, _, err) = machine.run(&["status"]).await;
        assert_eq!((code, err.as_str()), (69, "quorlock: too few nodes grant new locks"));
    }
    let (code, _, err) = machine.run(&["bootstrap", "--yes"]).await;
    assert!(code == 125 && err.contains("it was a node before it restarted"), "{err}");
}

#[tokio::test]
async fn nodes_and_password_come_from_a_file() {
    let machine = Machine::ready().await;
    for node in machine.nodes.nodes() {
        node.embedded().unwrap().set_password(Some("hunter2"));
    }
    let file = format!("nodes = {:?}\npassword_file = 'secret'", machine.nodes.urls());
    std::fs::write(machine.folder.path().join("a.toml"), file).unwrap();
    let call = async |password: &str, args: &[&str]| {
        std::fs::write(machine.folder.path().join("secret"), password).unwrap();
        let mut command = program(&machine.folder);
        command.args(["--config", "a.toml"]).args(args);
        ended(command, "").await
    };
    assert_eq!(call("hunter2\r\n", &["hold", "--lease", "a.lease", "a"]).await, success(""));
    let released = call("hunter2\n", &["release", "--force", "a", "--yes"]).await;
    assert_eq!(released, success("`a`: held by nobody"));
    let (code, _, err) = call("hunter3", &["hold", "--wait", "60ms", "a"]).await;
    assert!(code == 69 && err.contains("WRONGPASS") && err.contains("`password_file`"), "{err}");
    assert!(!err.contains("hunter"), "{err}");
}

#[tokio::test]
async fn a_placeholder_is_reported_but_does_not_change_the_keys() {
    let machine = Machine::ready().await;
    machine.nodes.bootstrap("${STAGE}:", MAX_TTL).await.unwrap();
    for (variable, value, name, code, start) in [
        ("QUORLOCK_PREFIX", "${STAGE}:", "a", 0, "QUORLOCK_PREFIX: `${STAGE}:` contains an"),
        ("QUORLOCK_LABEL", "$HOSTNAME", "b", 0, "QUORLOCK_LABEL: `$HOSTNAME` contains an"),
        ("QUORLOCK_LABEL", "web", "job-$(ID)", 0, "the lock name `job-$(ID)` contains an"),
        ("QUORLOCK_PASSWORD_FILE", "$HOME/secret", "c", 125, "QUORLOCK_PASSWORD_FILE:"),
        ("QUORLOCK_PASSWORD_ENV", "${SECRET}", "c", 125, "QUORLOCK_PASSWORD_ENV:"),
    ] {
        let mut command = machine.command(&["hold", name]);
        command.env(variable, value);
        let (status, _, err) = ended(command, "").await;
        let expected = format!("quorlock: {start} unexpanded placeholder");
        assert!(status == code && err.starts_with(&expected), "{status} {err}");
    }
    assert!(machine.nodes.node(0).get("${STAGE}:a").await.unwrap().is_some());
}

#[tokio::test]
async fn rejected_credentials_are_reported_first_with_their_likely_cause() {
    let machine = Machine::ready().await;
    for node in machine.nodes.nodes() {
        node.embedded().unwrap().set_password(Some("hunter2"));
    }
    std::fs::write(machine.folder.path().join("secret"), "hunter2 \n").unwrap();
    let urls = |login: &str| machine.nodes.urls().join(",").replace("://", &format!("://{login}@"));
    for (variable, value, cause) in [
        ("QUORLOCK_PASSWORD", "hunter3", "no"),
        ("QUORLOCK_PASSWORD", "hunter2\r", "QUORLOCK_PASSWORD starts or ends with whitespace"),
        ("QUORLOCK_PASSWORD", "${hunter}", "QUORLOCK_PASSWORD looks like an unexpanded"),
        ("QUORLOCK_PASSWORD_FILE", "secret", "_FILE starts or ends with whitespace"),
        ("QUORLOCK_PASSWORD_ENV", "PADDED", "_ENV starts or ends with whitespace"),
        ("QUORLOCK_NODES", &urls(":hunter2%20"), "_NODES starts or ends with whitespace"),
        ("QUORLOCK_NODES", &urls(":hunter2 "), "_NODES starts or ends with whitespace"),
        ("QUORLOCK_NODES", &urls(":$hunter"), "_NODES looks like an unexpanded"),
    ] {
        for args in [&["run", "a", "--", "true"][..], &["status", "a"], &["bootstrap", "--yes"]] {
            let mut command = machine.command(args);
            command.env(variable, value).env("PADDED", " hunter2");
            let (_, _, err) = ended(command, "").await;
            let first = err.lines().next().unwrap_or_default();
            assert!(first.starts_with("quorlock: authentication failed: "), "{args:?}: {err}");
            assert!(first.contains(cause) && !err.contains("hunter"), "{args:?}: {err}");
        }
    }
    // A password that really contains whitespace keeps working, without a message.
    for node in machine.nodes.nodes() {
        node.embedded().unwrap().set_password(Some("hunter2 "));
    }
    let mut command = machine.command(&["status", "a"]);
    command.env("QUORLOCK_PASSWORD_FILE", "secret");
    assert_eq!(ended(command, "").await, success("`a`: held by nobody"));
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_watches_a_lock_sees_each_change_until_a_signal_comes() {
    let machine = Machine::ready().await;
    let (_, lease, _) = machine.run(&["hold", "a"]).await;
    let mut watching = machine.command(&["status", "--watch", "a"]);
    let mut watching = watching.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watching.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.next().unwrap().starts_with("`a`: held by `"));
    assert_eq!(machine.run_with(&["release"], &lease).await, success(""));
    // The last node may not have the release yet.
    assert!(lines.next().unwrap().starts_with("`a`: held by nobody"));
    kill(Pid::from_raw(watching.id().try_into().unwrap()), Signal::SIGTERM).unwrap();
    assert_eq!(watching.wait().unwrap().code(), Some(128 + Signal::SIGTERM as i32));
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_watches_a_lock_for_a_reader_who_is_gone() {
    let machine = Machine::ready().await;
    let mut watching = machine.command(&["status", "--watch", "a"]);
    let mut watching = watching.stdout(Stdio::piped()).spawn().unwrap();
    let mut out = BufReader::new(watching.stdout.take().unwrap());
    out.read_line(&mut String::new()).unwrap();
    drop(out);
    assert_eq!(watching.wait().unwrap().code(), Some(128 + Signal::SIGPIPE as i32));
}

#[tokio::test]
async fn too_few_nodes_end_a_command_with_69_and_a_lease_stays_for_another_attempt() {
    let machine = Machine::ready().await;
    assert_eq!(machine.run(&["hold", "--lease", "a.lease", "a"]).await, success(""));
    for node in &machine.nodes.nodes()[1..] {
        node.crash().await.unwrap();
    }
    for args in [
        &["hold", "--wait", "60ms", "b"][..],
        &["status", "a"],
        &["extend", "--lease", "a.lease"],
        &["release", "--lease", "a.lease"],
    ] {
        let (code, _, err) = machine.run(args).await;
        assert!(code == 69 && err.contains("2 of 3 nodes are needed. Check the nodes"), "{err}");
    }
    assert!(machine.folder.path().join("a.lease").exists());
}

#[tokio::test]
async fn a_wrong_call_is_told_what_would_be_right() {
    let folder = tempfile::tempdir().unwrap();
    for (args, code, part) in [
        (&[][..], 125, "Usage: quorlock [OPTIONS] <COMMAND>"),
        (&["statsu"], 125, "a similar subcommand exists: 'status'"),
        (&["status", "--jsn", "a"], 125, "a similar argument exists: '--json'"),
        (&["status", "a"], 125, "no nodes are configured: set QUORLOCK_NODES="),
        (&["--nodes", "a", "status", "a"], 125, "write `redis://` in front"),
        (&["--config", "a.toml", "status"], 125, "quorlock: a.toml cannot be read: "),
        (
            &["--nodes", "redis://a", "hold", "--wait", "soon", "a"],
            125,
            "write 500ms, 30s, 2m or 1h",
        ),
        (&["--nodes", "redis://a", "release"], 125, "standard input has no lease"),
    ] {
        let mut command = program(&folder);
        command.args(args);
        let (ended, out, err) = ended(command, "").await;
        assert!(ended == code && out.is_empty() && err.contains(part), "{args:?}: {err}");
    }
}

#[tokio::test]
async fn what_others_have_written_does_not_control_the_terminal() {
    let machine = Machine::ready().await;
    let name = "\x1b[2Ja";
    let (_, lease, _) = machine.run(&["hold", name]).await;
    let (_, text, _) = machine.run(&["status", name]).await;
    let (_, json, _) = machine.run(&["status", "--json", name]).await;
    let (_, _, log) = machine.run(&["--log-format", "json", "hold", "--wait", "0", name]).await;
    for shown in [&lease, &text, &json, &log] {
        assert!(!shown.contains('\x1b') && shown.contains("[2Ja"), "{shown}");
    }
    let status: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((&status["name"], &status["holder"]["nodes"]), (&name.into(), &3.into()));
    let log: serde_json::Value = serde_json::from_str(&log).unwrap();
    assert!(log["message"].as_str().unwrap().contains("is held by another client"), "{log}");
}

#[tokio::test]
async fn the_manual_and_the_completions_are_complete() {
    let folder = tempfile::tempdir().unwrap();
    let printed = async |args: &[&str]| {
        let mut command = program(&folder);
        command.args(args);
        let (code, out, err) = ended(command, "").await;
        assert_eq!((code, err.as_str()), (0, ""), "{args:?}");
        out
    };
    let (help, page) = (printed(&["--help"]).await, printed(&["man"]).await);
    for heading in ["Files", "Environment", "Exit status", "Examples"] {
        assert!(help.contains(&format!("\n{heading}:\n")), "{help}");
        let heading = heading.to_uppercase();
        let is_there = |line: &str| line.replace('"', "") == format!(".SH {heading}");
        assert!(page.lines().any(is_there), "{heading}: {page}");
    }
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        assert!(printed(&["completions", shell]).await.contains("bootstrap"), "{shell}");
    }
}
