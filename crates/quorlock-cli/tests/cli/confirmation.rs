//! Answers the confirmation prompt of the commands that can give a lock to two clients.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStderr, Command, Stdio};

use nix::pty::openpty;
use quorlock_testkit::command_proxy::{Action, CommandProxy};

use crate::support::{Nodes, text, until};

const FORCE: [&str; 3] = ["release", "--force", "a"];
const CTRL_D: &str = "\x04";

/// A command that has shown its prompt, and reads the answer from a terminal.
struct Prompt {
    child: Child,
    keys: File,
    messages: BufReader<ChildStderr>,
}

impl Prompt {
    fn of(command: &mut Command) -> Self {
        let terminal = openpty(None, None).unwrap();
        command.stdin(terminal.slave).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let messages = BufReader::new(child.stderr.take().unwrap());
        let mut prompt = Self { child, keys: terminal.master.into(), messages };
        let mut shown = Vec::new();
        while !shown.ends_with(b"[y/N]") {
            let count = prompt.messages.read_until(b']', &mut shown).unwrap();
            assert_ne!(count, 0, "no prompt in: {}", String::from_utf8_lossy(&shown));
        }
        prompt
    }

    /// Types `keys`, and returns the command's exit status.
    fn answer(mut self, keys: &str) -> i32 {
        self.keys.write_all(keys.as_bytes()).unwrap();
        until("the command has exited", || self.child.try_wait().unwrap()).code().unwrap()
    }
}

impl Drop for Prompt {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Gives the lock `a` to a new client, and returns its lock value.
fn replace_holder(nodes: &Nodes) -> String {
    nodes.query(&["DEL", "a"]);
    let output = nodes.quorlock(["hold", "--ttl", "60s", "a"]).output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    nodes.first_value("a").unwrap()
}

#[test]
fn only_yes_confirms_a_forced_release() {
    let nodes = Nodes::with(1, "");
    for (answer, status, keys) in [
        ("\n", 125, 1),
        ("n\n", 125, 1),
        ("yesterday\n", 125, 1),
        (CTRL_D, 125, 1),
        ("y\n", 0, 0),
        (" YES \n", 0, 0),
    ] {
        replace_holder(&nodes);
        let prompt = Prompt::of(&mut nodes.quorlock(FORCE));
        assert_eq!(prompt.answer(answer), status, "{answer:?}");
        assert_eq!(nodes.keys("a"), keys, "{answer:?}");
    }
}

#[test]
fn a_forced_release_spares_a_holder_that_the_prompt_has_not_shown() {
    let nodes = Nodes::with(1, "");
    replace_holder(&nodes);
    let prompt = Prompt::of(&mut nodes.quorlock(FORCE));
    let value = replace_holder(&nodes);
    assert_eq!(prompt.answer("y\n"), 0);
    assert_eq!(nodes.first_value("a"), Some(value));
}

#[test]
fn a_forced_release_spares_a_key_that_has_lost_its_expiry_during_the_prompt() {
    let nodes = Nodes::with(1, "");
    nodes.query(&["SET", "a", "another library's lock", "PX", "60000"]);
    let prompt = Prompt::of(&mut nodes.quorlock(FORCE));
    nodes.query(&["SET", "a", "data"]);
    assert_eq!(prompt.answer("y\n"), 75);
    assert_eq!(nodes.first_value("a").as_deref(), Some("data"));
}

#[test]
fn a_forced_release_that_the_node_rejects_exits_with_75() {
    let nodes = Nodes::with(1, "");
    let value = replace_holder(&nodes);
    let script = quorlock::seam::scripts::FORCE;
    let rule =
        Action::reject("ERR rejected").when(move |words| words.iter().any(|it| it == script));
    let proxy = CommandProxy::start(nodes.first_address(), rule);
    let url = format!("redis://{}", proxy.addr());
    let prompt = Prompt::of(nodes.quorlock(FORCE).env("QUORLOCK_NODES", url));
    assert_eq!(prompt.answer("y\n"), 75);
    assert_eq!(nodes.first_value("a"), Some(value));
}

#[test]
fn only_yes_confirms_a_bootstrap() {
    let nodes = Nodes::with(1, "");
    nodes.bounce(0);
    for (answer, status, grants_locks) in [("\n", 125, false), ("y\n", 0, true)] {
        let prompt = Prompt::of(&mut nodes.quorlock(["bootstrap"]));
        assert_eq!(prompt.answer(answer), status, "{answer:?}");
        let output = nodes.quorlock(["status"]).output().unwrap();
        assert_eq!(output.status.success(), grants_locks, "{answer:?}: {}", text(&output));
    }
}
