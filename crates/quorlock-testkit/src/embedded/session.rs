//! What a node knows about one client: its name, protocol, transaction, tracked keys and
//! connection.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::keyspace::KeyEvent;
use super::reply::{Args, Outcome, Protocol, Reply};
use crate::proxy::wire::Wire;

#[derive(Clone, Debug, Default)]
pub(crate) struct Session {
    pub(crate) id: i64,
    pub(crate) db: usize,
    pub(crate) protocol: Protocol,
    pub(crate) name: Vec<u8>,
    pub(crate) authenticated: bool,
    pub(crate) tracking: Tracking,
    /// The open transaction, between MULTI and EXEC.
    pub(crate) transaction: Option<Transaction>,
    /// The client has sent QUIT, so its later commands do not run.
    pub(crate) has_quit: bool,
    /// This is the test itself, not a client: faults do not affect it, and its commands are not
    /// counted.
    pub(crate) observer: bool,
}

impl Session {
    pub(crate) fn observer() -> Self {
        Self { authenticated: true, observer: true, ..Self::default() }
    }

    /// The notifications of this client for these events, as bytes; see [`Tracking::follow`].
    pub(crate) fn follow(&mut self, key_events: &[KeyEvent], keys: &[Vec<u8>]) -> Vec<u8> {
        let pushes = self.tracking.follow(key_events, keys);
        // RESP2 has no notifications. As a real server, the node tracks keys anyway.
        if self.protocol == Protocol::Resp3 { pushes } else { Vec::new() }
    }
}

/// The commands of a client since MULTI.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transaction {
    pub(super) commands: Vec<Vec<Vec<u8>>>,
    /// One of the commands was refused, so EXEC runs none of them.
    pub(super) is_spoiled: bool,
}

impl Transaction {
    /// Keeps a command until EXEC, and returns the reply to it. `None`: this command runs at once.
    pub(crate) fn queue(&mut self, name: Result<&str, &String>, args: &Args) -> Option<Outcome> {
        match name {
            Ok("multi" | "exec" | "discard" | "quit") => None,
            Ok(_) => {
                self.commands.push(args.to_vec());
                Some(Ok(Reply::Status("QUEUED".to_owned())))
            }
            Err(error) => {
                self.is_spoiled = true;
                Some(Err(error.clone()))
            }
        }
    }
}

/// `CLIENT TRACKING` of one connection, always `OPTIN`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tracking {
    pub(crate) on: bool,
    /// Whether to track the keys that the next command reads.
    pub(crate) caching: bool,
    /// The tracked keys. As on a real server, they stay while tracking is off.
    pub(super) keys: BTreeSet<Vec<u8>>,
}

impl Tracking {
    /// Handles the events of one command, and returns the notifications as bytes. `keys` are the
    /// keys that the command has read, if this connection has sent it.
    pub(crate) fn follow(&mut self, key_events: &[KeyEvent], keys: &[Vec<u8>]) -> Vec<u8> {
        let mut pushes = Vec::new();
        for touch in key_events {
            match touch {
                KeyEvent::Changed(key) if self.keys.remove(key) && self.on => {
                    pushes.extend(push(Some(key)));
                }
                KeyEvent::Flushed => {
                    self.keys.clear();
                    pushes.extend(self.on.then(|| push(None)).into_iter().flatten());
                }
                KeyEvent::Read if self.on && self.caching => self.keys.extend(keys.iter().cloned()),
                KeyEvent::Changed(_) | KeyEvent::Read => {}
            }
        }
        pushes
    }
}

/// The notification that one key was changed, or with `None` all keys.
fn push(key: Option<&[u8]>) -> Vec<u8> {
    let keys = key.map_or(Reply::Nil, |key| Reply::Array(vec![Reply::bulk(key)]));
    let parts = [Reply::bulk("invalidate"), keys].map(|part| part.encode(Protocol::Resp3));
    [b">2\r\n", &*parts.concat()].concat()
}

pub(super) type Outgoing = (Instant, Vec<u8>);

/// One connection. Dropping it closes it and ends its tasks.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) session: Session,
    pub(crate) peer: String,
    pub(super) wire: Wire,
    pub(super) outbox: Option<mpsc::UnboundedSender<Outgoing>>,
    /// Whether the client has not closed the connection.
    pub(crate) open: bool,
    pub(super) tasks: [AbortHandle; 2],
}

impl Client {
    /// Sends these bytes after everything that was sent before.
    pub(crate) fn answer(&self, bytes: Vec<u8>, delay: Duration) {
        if let Some(outbox) = &self.outbox
            && !bytes.is_empty()
        {
            // This fails only if the client has closed the connection.
            let _ = outbox.send((Instant::now() + delay, bytes));
        }
    }

    /// Ends the connection after the last reply.
    pub(crate) fn finish(&mut self) {
        self.outbox = None;
    }

    pub(crate) fn reset(self) {
        self.wire.reset();
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
        self.wire.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(keys: &[&str]) -> Vec<Vec<u8>> {
        keys.iter().map(|key| key.as_bytes().to_vec()).collect()
    }

    fn changed(key: &str) -> KeyEvent {
        KeyEvent::Changed(key.as_bytes().to_vec())
    }

    #[test]
    fn what_changes_is_told_once_and_in_the_order_of_changes_and_reads() {
        let mut tracking = Tracking { on: true, ..Tracking::default() };
        tracking.follow(&[KeyEvent::Read], &keys(&["k"]));
        assert!(tracking.follow(&[changed("k")], &[]).is_empty(), "not asked for");
        tracking.caching = true;
        assert!(tracking.follow(&[changed("k"), KeyEvent::Read], &keys(&["j", "k"])).is_empty());
        let pushes = tracking.follow(&[changed("k"), changed("k"), KeyEvent::Flushed], &[]);
        let expected =
            ">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n>2\r\n$10\r\ninvalidate\r\n_\r\n";
        assert_eq!(String::from_utf8_lossy(&pushes), expected);
        assert!(tracking.follow(&[changed("j")], &[]).is_empty(), "all forgotten");
    }

    #[test]
    fn who_has_switched_it_off_is_told_nothing() {
        let mut tracking = Tracking { on: true, caching: true, ..Tracking::default() };
        tracking.follow(&[KeyEvent::Read], &keys(&["j", "k"]));
        (tracking.on, tracking.caching) = (false, false);
        assert!(tracking.follow(&[changed("k")], &[]).is_empty());
        tracking.on = true;
        let pushes = tracking.follow(&[changed("k")], &[]);
        assert!(pushes.is_empty(), "forgotten while it was off");
        assert!(!tracking.follow(&[changed("j")], &[]).is_empty());
    }
}
