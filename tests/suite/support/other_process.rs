//! Runs the test client in a separate process.

use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorlock_testkit::{Tls, scaled};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

use crate::support::{BOUND, MAX_TTL};

/// A test client that runs in a separate process. Dropping this value kills the process, even if it
/// is stopped.
pub(crate) struct OtherProcess {
    child: Child,
    stdin: Option<ChildStdin>,
    lines: Lines<BufReader<ChildStdout>>,
}

impl OtherProcess {
    /// Starts the client in the given `mode`. The modes are described in `tests/client/main.rs`.
    pub(crate) fn start(mode: &str, urls: &[String], options: &[(&str, &str)]) -> Self {
        let Some(tls) = Tls::from_env() else { return Self::start_under(&[], mode, urls, options) };
        let (certificate, key) = tls.identity();
        let roots = tls.roots().display().to_string();
        let identity = format!("{},{}", certificate.display(), key.display());
        let more = [("--roots", &*roots), ("--identity", &*identity)];
        Self::start_under(&[], mode, urls, &[options, &more].concat())
    }

    /// Like [`start`](Self::start), but adds no TLS options and runs the client through `program`,
    /// a wrapper such as `env` that replaces itself with the client.
    pub(crate) fn start_under(
        program: &[&str],
        mode: &str,
        urls: &[String],
        options: &[(&str, &str)],
    ) -> Self {
        let client = env!("CARGO_BIN_EXE_quorlock-test-client");
        let words = [program, &[client, mode]].concat();
        // A short TTL implies a request timeout that a busy machine misses. The library caps this one
        // at a third of the TTL, and `options` can override it.
        let generous_timeout = ["--time-limit", &BOUND.as_millis().to_string()];
        let mut command = std::process::Command::new(words[0]);
        command
            .args(&words[1..])
            .args(urls)
            .args(scaled(&generous_timeout[..], &[]))
            .args(options.iter().flat_map(|(option, value)| [option, value]))
            .args(["--max-ttl", &MAX_TTL.as_millis().to_string()]);
        Self::spawn(command)
    }

    /// Starts any program that reads and prints lines.
    pub(crate) fn spawn(command: std::process::Command) -> Self {
        let mut child = Command::from(command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("failed to start the test client");
        let stdout = child.stdout.take().expect("stdout should be piped");
        let lines = BufReader::new(stdout).lines();
        Self { stdin: child.stdin.take(), child, lines }
    }

    /// Writes `line` to the client's standard input.
    pub(crate) async fn send_line(&mut self, line: &str) {
        let stdin = self.stdin.as_mut().expect("stdin should be open");
        stdin.write_all(format!("{line}\n").as_bytes()).await.expect("failed to write to stdin");
    }

    /// Returns the next line of the client's output.
    pub(crate) async fn read_line(&mut self) -> String {
        let line =
            timeout(BOUND, self.lines.next_line()).await.expect("timed out waiting for output");
        line.expect("failed to read stdout").expect("the client exited unexpectedly")
    }

    /// Returns the next line of the client's output, and asserts that it starts with `prefix`.
    #[track_caller]
    pub(crate) fn expect<'a>(&'a mut self, prefix: &'a str) -> impl Future<Output = String> + 'a {
        let caller = std::panic::Location::caller();
        async move {
            let line = self.read_line().await;
            assert!(line.starts_with(prefix), "{caller}: expected `{prefix}`, got `{line}`");
            line
        }
    }

    /// Pauses the process with `SIGSTOP`, which it cannot detect.
    pub(crate) fn stall(&self) {
        self.signal(Signal::SIGSTOP);
    }

    /// Resumes the process with `SIGCONT`.
    pub(crate) fn resume(&self) {
        self.signal(Signal::SIGCONT);
    }

    /// Kills the process with `SIGKILL` and waits until it has exited.
    pub(crate) async fn kill(mut self) {
        self.child.kill().await.expect("failed to kill the client");
    }

    /// Closes the client's standard input, waits for it to exit successfully, and returns its
    /// remaining output.
    pub(crate) async fn end(mut self) -> Vec<String> {
        drop(self.stdin.take());
        let mut rest = Vec::new();
        let reading = async {
            while let Ok(Some(line)) = self.lines.next_line().await {
                rest.push(line);
            }
            self.child.wait().await.expect("failed to wait for the client")
        };
        let status = timeout(BOUND, reading).await.expect("the client should exit at end of input");
        assert!(status.success(), "{status}, {rest:?}");
        rest
    }

    fn signal(&self, signal: Signal) {
        let id = self.child.id().expect("the client should be running");
        kill(Pid::from_raw(id.try_into().expect("invalid PID")), signal)
            .expect("failed to send the signal");
    }
}
