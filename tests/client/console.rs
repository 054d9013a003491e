//! Line-based communication with the test, over standard input and output.

use std::fmt::Display;
use std::io::{Write, stdin, stdout};

use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

/// The commands that the test sends, one per line.
pub(crate) struct Console(UnboundedReceiver<String>);

impl Console {
    pub(crate) fn open() -> Self {
        let (sender, receiver) = unbounded_channel();
        // Read on a plain thread. The runtime would wait for its own blocking read at shutdown, and
        // this read may never return.
        std::thread::spawn(move || {
            for line in stdin().lines() {
                if line.is_ok_and(|line| sender.send(line).is_ok()) {
                    continue;
                }
                return;
            }
        });
        Self(receiver)
    }

    /// Returns the next line, or `None` once standard input is closed.
    pub(crate) async fn next(&mut self) -> Option<String> {
        self.0.recv().await
    }

    /// Like [`next`](Self::next), but blocks the thread.
    pub(crate) fn blocking_next(&mut self) -> Option<String> {
        self.0.blocking_recv()
    }
}

/// Sends one line to the test.
pub(crate) fn say(what: impl Display) {
    // Writing fails if the test has exited. That is detected when standard input closes.
    writeln!(stdout(), "{what}").ok();
}
