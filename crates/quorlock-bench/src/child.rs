//! Starts the measured child process, and exchanges lines with it.

use std::path::Path;
use std::process::Stdio;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::Outcome;
use crate::load::{Job, Load};
use crate::options::CHILD_ARG;
use crate::stage::{FAILED, NOTED, RESULT};
use crate::stats::Figures;

/// The figures of a completed run, along with any non-fatal error.
pub(crate) type Measured = Outcome<(Figures, Option<String>)>;

/// The measured child process, which is killed when this value is dropped.
pub(crate) struct ChildProcess {
    _child: Child,
    stdin: ChildStdin,
    lines: Lines<BufReader<ChildStdout>>,
}

impl ChildProcess {
    pub(crate) fn start(program: &Path, job: &Job) -> Outcome<Self> {
        let mut command = Command::new(program);
        if matches!(job.load, Load::Arrivals(_)) {
            // Whether the rate overloads the client must not depend on the host's number of cores.
            command.env("TOKIO_WORKER_THREADS", "1");
        }
        let mut child = command
            .args([CHILD_ARG, &serde_json::to_string(job)?])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let stdin = child.stdin.take().ok_or("stdin should be piped")?;
        let stdout = child.stdout.take().ok_or("stdout should be piped")?;
        Ok(Self { _child: child, stdin, lines: BufReader::new(stdout).lines() })
    }

    /// Reads the next line from the process, and fails unless it equals `expected`.
    pub(crate) async fn line(&mut self, expected: &str) -> Outcome {
        match self.next().await? {
            line if line == expected => Ok(()),
            line => Err(line.strip_prefix(FAILED).unwrap_or(&line).to_owned().into()),
        }
    }

    pub(crate) async fn result(&mut self) -> Measured {
        let (mut line, mut noted) = (self.next().await?, None);
        if let Some(why) = line.strip_prefix(NOTED) {
            noted = Some(why.to_owned());
            line = self.next().await?;
        }
        match line.strip_prefix(RESULT) {
            Some(figures) => Ok((serde_json::from_str(figures)?, noted)),
            None => Err(line.strip_prefix(FAILED).unwrap_or(&line).to_owned().into()),
        }
    }

    pub(crate) async fn resume(&mut self) -> Outcome {
        self.stdin.write_all(b"\n").await?;
        Ok(self.stdin.flush().await?)
    }

    async fn next(&mut self) -> Outcome<String> {
        self.lines
            .next_line()
            .await?
            .ok_or_else(|| "the measured process exited unexpectedly".into())
    }
}
