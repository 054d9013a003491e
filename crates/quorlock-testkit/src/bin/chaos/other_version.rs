//! Runs clients from another version of the library that compete for the same locks.
//!
//! Each client is that version's `quorlock-test-client` in `hold` mode. The program prints a line
//! when it acquires or extends a lock, which is enough to apply the same checks as for the other
//! clients.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use quorlock_testkit::history::{Event, Recorder};
use quorlock_testkit::platform;
use quorlock_testkit::simulation::Dice;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::{sleep, timeout};

use crate::store::{Store, Visit};
use crate::testbed::Testbed;
use crate::{MAX_TTL, RESOURCES, Result};

/// The name of this client in the history.
const NAME: &str = "old";
/// The timeout for the client to acquire a lock or reply to a command. After a timeout, the process
/// is replaced.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The exclusive upper bound on the number of extensions per lock. Each extension is followed by a
/// visit to the store.
const EXTENSION_LIMIT: usize = 6;
/// The range of delays before each extension, in milliseconds.
const EXTENSION_DELAY_MS: (u64, u64) = (1, 100);

/// A client process from the other version, which acquires a single lock.
struct OtherClient {
    /// The process is killed on drop.
    _process: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

/// Repeatedly starts `program` to acquire, extend and release a lock. Only returns on error.
///
/// # Errors
///
/// Returns an error if the program cannot be started or the store is unreachable.
pub(crate) async fn compete(testbed: &Testbed, store: &Store, program: &Path) -> Result<()> {
    let (mut dice, mut recorder) = (Dice::new(testbed.seed, NAME), Recorder::new(NAME));
    testbed.record().workers.push(NAME.to_owned());
    loop {
        let resource = dice.pick(&RESOURCES).unwrap_or(RESOURCES[0]);
        let (asked, seen) = (recorder.acquire(resource, testbed.clock.now()), store.seen());
        let mut other = OtherClient::start(testbed, program, resource)?;
        if !other.next_line_starts_with("acquired").await {
            store.count("other version: not granted");
            continue;
        }
        store.count("other version: granted");
        let visit = Visit {
            holder: format!("{NAME}#{}", recorder.attempt()),
            resource: resource.to_owned(),
            shared: false,
            token: None,
            asked: seen,
            valid: true,
        };
        let from = testbed.clock.now();
        let mut valid_until = from;
        store.visit(visit.clone()).await?;
        for _ in 0..dice.below(EXTENSION_LIMIT) {
            sleep(dice.millis(EXTENSION_DELAY_MS.0, EXTENSION_DELAY_MS.1)).await;
            let before = testbed.clock.now();
            if !other.request("extend", "extended").await {
                break;
            }
            // The extension succeeded, so the lock was still valid at `before`. This avoids relying
            // on the other process's clock.
            valid_until = before;
            store.visit(visit.clone()).await?;
        }
        let released = recorder.release(recorder.attempt(), valid_until);
        let held: [Event; 2] = [asked.granted(from, valid_until, None), released.done(valid_until)];
        testbed.record().events.extend(held);
        other.request("release", "released").await;
    }
}

impl OtherClient {
    fn start(testbed: &Testbed, program: &Path, resource: &str) -> Result<Self> {
        let ttl = MAX_TTL.as_millis().to_string();
        let mut command = Command::new(program);
        platform::apart(command.as_std_mut());
        let mut process = command
            .arg("hold")
            .args(testbed.cluster.nodes().iter().map(|node| node.client_url()))
            .args(["--resource", resource, "--ttl", &ttl, "--max-ttl", &ttl])
            .args(["--names", &testbed.node_names().join(",")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| format!("failed to start {}: {error}", program.display()))?;
        let input = process.stdin.take().ok_or("the client's stdin is not piped")?;
        let output = process.stdout.take().ok_or("the client's stdout is not piped")?;
        Ok(Self { _process: process, input, output: BufReader::new(output).lines() })
    }

    /// Sends `command` and returns `true` if the reply starts with `expected`.
    async fn request(&mut self, command: &str, expected: &str) -> bool {
        let sent = self.input.write_all(format!("{command}\n").as_bytes()).await;
        sent.is_ok() && self.next_line_starts_with(expected).await
    }

    /// Returns `true` if the next line of output arrives in time and starts with `prefix`.
    async fn next_line_starts_with(&mut self, prefix: &str) -> bool {
        let line = timeout(REPLY_TIMEOUT, self.output.next_line()).await;
        matches!(line, Ok(Ok(Some(line))) if line.starts_with(prefix))
    }
}
