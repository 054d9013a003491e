//! Runs a program on a pseudoterminal, so that tests can type keys and read the output.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::process::{Child, Command};
use std::sync::{Arc, Mutex, PoisonError};

use nix::pty::{Winsize, openpty};
use rustix::termios::tcgetpgrp;

use crate::environment::isolated;
use crate::support::{reset_signals, try_until, until};

pub(crate) struct Screen {
    program: Child,
    keys: File,
    shown: Arc<Mutex<Vec<u8>>>,
    /// The offset in the text just after the last match of `wait_for`.
    seen: usize,
}

impl Screen {
    /// Starts a program as the leader of a new session, as a terminal emulator does.
    pub(crate) fn start(program: &[&str], set: impl FnOnce(&mut Command) -> &mut Command) -> Self {
        let size = Winsize { ws_row: 24, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 };
        let terminal = openpty(&size, None).unwrap();
        let side = || terminal.slave.try_clone().unwrap();
        let mut command = isolated("setsid");
        // Reset signal actions, because SIGINT is ignored when these tests run in the background.
        command.args(["--ctty", "env"]).args(reset_signals()).args(program);
        command.stdin(side()).stdout(side()).stderr(side());
        let program = set(command.env("TERM", "xterm")).spawn().unwrap();
        let shown = Arc::default();
        let (keys, output) = (terminal.master.try_clone().unwrap(), Arc::clone(&shown));
        std::thread::spawn(move || read_all(terminal.master, &output));
        Self { program, keys: keys.into(), shown, seen: 0 }
    }

    /// Types `keys` once the foreground program is waiting for input, as a person would. `less`
    /// loses a Ctrl-Z that arrives between its output and its next read.
    #[track_caller]
    pub(crate) fn press(&mut self, keys: &str) {
        until("the program is waiting for input", || self.is_quiet().then_some(()));
        self.keys.write_all(keys.as_bytes()).unwrap();
    }

    /// Returns whether all foreground processes are sleeping.
    fn is_quiet(&self) -> bool {
        let Ok(group) = tcgetpgrp(&self.keys) else { return false };
        let group = group.as_raw_pid().to_string();
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        let states: String = processes
            .filter_map(|process| {
                let stat = std::fs::read_to_string(process.path().join("stat")).ok()?;
                // The name is followed by the state, the parent PID and the process group.
                let mut fields = stat.rsplit_once(") ")?.1.split(' ');
                let state = fields.next()?.chars().next()?;
                (fields.nth(1)? == group).then_some(state)
            })
            .collect();
        !states.is_empty() && !states.contains(['R', 'D'])
    }

    /// Waits until `text` appears after the previous match.
    #[track_caller]
    pub(crate) fn wait_for(&mut self, text: &str) {
        let found = try_until(|| {
            let shown = self.text();
            shown[self.seen..].find(text).map(|at| self.seen + at + text.len())
        });
        self.seen = found.unwrap_or_else(|| panic!("{text:?} did not appear in {:?}", self.text()));
    }

    /// Returns all output so far, without the escape sequences for cursor movement and color.
    pub(crate) fn text(&self) -> String {
        let shown = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
        strip_escapes(&String::from_utf8_lossy(&shown))
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _ = self.program.kill();
        let _ = self.program.wait();
    }
}

/// Appends the terminal's output to `output` until a read fails, which happens when the last
/// program closes the terminal.
fn read_all(terminal: OwnedFd, output: &Mutex<Vec<u8>>) {
    let (mut terminal, mut bytes) = (File::from(terminal), [0; 4096]);
    while let Ok(read @ 1..) = terminal.read(&mut bytes) {
        output.lock().unwrap_or_else(PoisonError::into_inner).extend(&bytes[..read]);
    }
}

fn strip_escapes(text: &str) -> String {
    let mut plain = String::new();
    let mut rest = text.chars();
    while let Some(next) = rest.next() {
        match next {
            '\r' | '\x07' => {}
            '\x1b' => match rest.next() {
                Some('[') => drop(rest.find(char::is_ascii_alphabetic)),
                Some(']') => drop(rest.find(|last| *last == '\x07')),
                _ => {}
            },
            other => plain.push(other),
        }
    }
    plain
}
