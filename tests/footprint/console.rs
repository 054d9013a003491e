//! The line protocol with which the measured process reports figures to its parent and requests
//! faults.

use std::fmt::Display;

use tokio::io::{AsyncBufReadExt, BufReader, Lines, Stdin};

use crate::Outcome;

/// The prefix of a line that requests a fault. The name of the fault follows it.
pub(crate) const FAULT_PREFIX: &str = "please ";

/// The replies from the parent process.
pub(crate) struct Console(Lines<BufReader<Stdin>>);

impl Console {
    pub(crate) fn open() -> Self {
        Self(BufReader::new(tokio::io::stdin()).lines())
    }

    /// Waits until the parent closes this process's standard input.
    pub(crate) async fn end(&mut self) -> Outcome {
        while self.0.next_line().await?.is_some() {}
        Ok(())
    }

    /// Requests a fault, and waits until the parent has injected it.
    ///
    /// # Errors
    ///
    /// Fails if the parent has exited or could not inject the fault.
    pub(crate) async fn request_fault(&mut self, fault: &str) -> Outcome {
        println!("{FAULT_PREFIX}{fault}");
        match self.0.next_line().await? {
            Some(answer) if answer == "done" => Ok(()),
            other => Err(format!("unexpected reply to the `{fault}` request: {other:?}").into()),
        }
    }
}

/// Prints one figure as `name value`.
pub(crate) fn report(name: &str, value: impl Display) {
    println!("{name} {value}");
}
