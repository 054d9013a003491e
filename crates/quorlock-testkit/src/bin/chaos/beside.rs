//! Clients of another version of the library, which compete for the same locks: the program
//! `quorlock-test-client` of that version, in its mode `hold`. It says when it has a lock and when
//! it has extended it, and that is enough to judge it like our own clients.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use quorlock_testkit::history::{Event, Recorder};
use quorlock_testkit::platform;
use quorlock_testkit::simulation::Dice;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::{sleep, timeout};

use crate::site::Site;
use crate::store::{Store, Visit};
use crate::{MAX_TTL, RESOURCES, Result};

/// The name of this client in the history.
const NAME: &str = "old";
/// How long it may wait for a lock or an answer. Then another process tries again.
const PATIENCE: Duration = Duration::from_secs(10);
/// How often it extends a lock at most, and so how often it visits the store.
const EXTENDS: usize = 6;
/// How long it waits before each of them, in milliseconds.
const BETWEEN: (u64, u64) = (1, 100);

/// A client of the other version, with one lock.
struct Other {
    /// Killed when it is dropped.
    _process: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

/// Lets one process after the other hold a lock, forever.
///
/// # Errors
///
/// The program cannot be started, or the store is gone.
pub(crate) async fn compete(site: &Site, store: &Store, program: &Path) -> Result<()> {
    let (mut dice, mut recorder) = (Dice::new(site.seed, NAME), Recorder::new(NAME));
    site.record().workers.push(NAME.to_owned());
    loop {
        let resource = dice.pick(&RESOURCES).unwrap_or(RESOURCES[0]);
        let (asked, seen) = (recorder.acquire(resource, site.clock.now()), store.seen());
        let mut other = Other::start(site, program, resource)?;
        if !other.says("acquired").await {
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
        let from = site.clock.now();
        let mut valid_until = from;
        store.visit(visit.clone()).await?;
        for _ in 0..dice.below(EXTENDS) {
            sleep(dice.millis(BETWEEN.0, BETWEEN.1)).await;
            let before = site.clock.now();
            if !other.does("extend", "extended").await {
                break;
            }
            // The lock was valid after this moment, so no clock of the other process is needed.
            valid_until = before;
            store.visit(visit.clone()).await?;
        }
        let released = recorder.release(recorder.attempt(), valid_until);
        let held: [Event; 2] = [asked.granted(from, valid_until, None), released.done(valid_until)];
        site.record().events.extend(held);
        other.does("release", "released").await;
    }
}

impl Other {
    fn start(site: &Site, program: &Path, resource: &str) -> Result<Self> {
        let ttl = MAX_TTL.as_millis().to_string();
        let mut command = Command::new(program);
        platform::apart(command.as_std_mut());
        let mut process = command
            .arg("hold")
            .args(site.cluster.nodes().iter().map(|node| node.client_url()))
            .args(["--resource", resource, "--ttl", &ttl, "--max-ttl", &ttl])
            .args(["--names", &site.node_names().join(",")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| format!("{}: {error}", program.display()))?;
        let input = process.stdin.take().ok_or("no standard input")?;
        let output = process.stdout.take().ok_or("no standard output")?;
        Ok(Self { _process: process, input, output: BufReader::new(output).lines() })
    }

    /// Sends an order. Returns whether this is the answer.
    async fn does(&mut self, order: &str, answer: &str) -> bool {
        let sent = self.input.write_all(format!("{order}\n").as_bytes()).await;
        sent.is_ok() && self.says(answer).await
    }

    /// Whether the next line begins with this.
    async fn says(&mut self, begin: &str) -> bool {
        let line = timeout(PATIENCE, self.output.next_line()).await;
        matches!(line, Ok(Ok(Some(line))) if line.starts_with(begin))
    }
}
