//! Holds a node's state for one client: its name, protocol, transaction, tracked keys,
//! subscriptions and connection.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::keyspace::KeyEvent;
use super::reply::{Args, Outcome, Protocol, Reply};
use crate::proxy::wire::Wire;

/// The server's boot count and the client ID. The client ID alone is not unique, because IDs start
/// again from 1 after a restart.
pub(crate) type ConnectionId = (u64, i64);

#[derive(Clone, Debug, Default)]
pub(crate) struct Session {
    pub(crate) id: i64,
    pub(crate) db: usize,
    pub(crate) protocol: Protocol,
    pub(crate) name: Vec<u8>,
    pub(crate) authenticated: bool,
    pub(crate) tracking: Tracking,
    /// The channels that the client has subscribed to.
    pub(crate) channels: BTreeSet<Vec<u8>>,
    /// The open transaction, between `MULTI` and `EXEC`.
    pub(crate) transaction: Option<Transaction>,
    /// Whether the client has sent `QUIT`, after which its commands are ignored.
    pub(crate) has_quit: bool,
    /// Whether this session belongs to the test rather than a client. Faults do not affect such a
    /// session, and its commands are not counted.
    pub(crate) observer: bool,
}

impl Session {
    pub(crate) fn observer() -> Self {
        Self { authenticated: true, observer: true, ..Self::default() }
    }

    /// Returns the encoded notifications that these events produce for this client. See
    /// [`Tracking::apply_events`].
    pub(crate) fn apply_events(&mut self, key_events: &[KeyEvent], keys: &[Vec<u8>]) -> Vec<u8> {
        let mut pushes = Vec::new();
        for event in key_events {
            pushes.extend(match event {
                KeyEvent::Published { channel, message } if self.channels.contains(channel) => {
                    let parts = [b"message".as_slice(), channel, message];
                    Reply::encode_push(&parts.map(Reply::bulk))
                }
                _ => self.tracking.apply_events(std::slice::from_ref(event), keys),
            });
        }
        // RESP2 has no push messages. Like a real server, the node tracks the keys anyway.
        if self.protocol == Protocol::Resp3 { pushes } else { Vec::new() }
    }
}

/// The commands that a client has queued since `MULTI`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transaction {
    pub(super) commands: Vec<Vec<Vec<u8>>>,
    /// Whether a command was rejected, in which case `EXEC` aborts the transaction.
    pub(super) has_error: bool,
}

impl Transaction {
    /// Queues a command until `EXEC` and returns its immediate reply. Returns `None` if the command
    /// must be executed right away.
    pub(crate) fn queue(&mut self, name: Result<&str, &String>, args: &Args) -> Option<Outcome> {
        match name {
            Ok("multi" | "exec" | "discard" | "quit") => None,
            Ok(_) => {
                self.commands.push(args.to_vec());
                Some(Ok(Reply::Status("QUEUED".to_owned())))
            }
            Err(error) => {
                self.has_error = true;
                Some(Err(error.clone()))
            }
        }
    }
}

/// The `CLIENT TRACKING` state of one connection. Only `OPTIN` mode is supported.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tracking {
    pub(crate) on: bool,
    /// Whether to track the keys that the next command reads.
    pub(crate) caching: bool,
    /// The tracked keys. As on a real server, turning tracking off does not clear them.
    pub(super) keys: BTreeSet<Vec<u8>>,
}

impl Tracking {
    /// Applies the events from one command and returns the encoded notifications. If this
    /// connection sent the command, `keys` contains the keys that the command read.
    pub(crate) fn apply_events(&mut self, key_events: &[KeyEvent], keys: &[Vec<u8>]) -> Vec<u8> {
        let mut pushes = Vec::new();
        for event in key_events {
            match event {
                KeyEvent::Changed(key) if self.keys.remove(key) && self.on => {
                    pushes.extend(push(Some(key)));
                }
                KeyEvent::Flushed => {
                    self.keys.clear();
                    pushes.extend(self.on.then(|| push(None)).into_iter().flatten());
                }
                KeyEvent::Read if self.on && self.caching => self.keys.extend(keys.iter().cloned()),
                KeyEvent::Changed(_) | KeyEvent::Read | KeyEvent::Published { .. } => {}
            }
        }
        pushes
    }
}

/// Encodes an invalidation message for `key`, or for all keys if it is `None`.
fn push(key: Option<&[u8]>) -> Vec<u8> {
    let keys = key.map_or(Reply::Nil, |key| Reply::Array(vec![Reply::bulk(key)]));
    Reply::encode_push(&[Reply::bulk("invalidate"), keys])
}

pub(super) type Outgoing = (Instant, Vec<u8>);

/// A client connection. Dropping it closes the connection and aborts its tasks.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) session: Session,
    pub(crate) peer: String,
    pub(super) wire: Wire,
    pub(super) outbox: Option<mpsc::UnboundedSender<Outgoing>>,
    /// `true` until the client closes the connection.
    pub(crate) open: bool,
    pub(super) tasks: [AbortHandle; 2],
}

impl Client {
    /// Queues `bytes` to be sent after `delay`, and after all data queued earlier.
    pub(crate) fn send(&self, bytes: Vec<u8>, delay: Duration) {
        if let Some(outbox) = &self.outbox
            && !bytes.is_empty()
        {
            // This fails only if the client has closed the connection.
            let _ = outbox.send((Instant::now() + delay, bytes));
        }
    }

    /// Returns whether the connection is open and has subscribed to `channel`.
    pub(crate) fn is_subscribed(&self, channel: &[u8]) -> bool {
        self.outbox.is_some() && self.session.channels.contains(channel)
    }

    /// Closes the connection once the queued replies have been sent.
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
    fn a_key_is_invalidated_once_and_only_if_it_changes_after_the_read() {
        let mut tracking = Tracking { on: true, ..Tracking::default() };
        tracking.apply_events(&[KeyEvent::Read], &keys(&["k"]));
        assert!(
            tracking.apply_events(&[changed("k")], &[]).is_empty(),
            "the client did not opt in to tracking the key"
        );
        tracking.caching = true;
        assert!(
            tracking.apply_events(&[changed("k"), KeyEvent::Read], &keys(&["j", "k"])).is_empty()
        );
        let pushes = tracking.apply_events(&[changed("k"), changed("k"), KeyEvent::Flushed], &[]);
        let expected =
            ">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n>2\r\n$10\r\ninvalidate\r\n_\r\n";
        assert_eq!(String::from_utf8_lossy(&pushes), expected);
        assert!(
            tracking.apply_events(&[changed("j")], &[]).is_empty(),
            "a flush clears all tracked keys"
        );
    }

    #[test]
    fn no_notifications_are_sent_while_tracking_is_off() {
        let mut tracking = Tracking { on: true, caching: true, ..Tracking::default() };
        tracking.apply_events(&[KeyEvent::Read], &keys(&["j", "k"]));
        (tracking.on, tracking.caching) = (false, false);
        assert!(tracking.apply_events(&[changed("k")], &[]).is_empty());
        tracking.on = true;
        let pushes = tracking.apply_events(&[changed("k")], &[]);
        assert!(pushes.is_empty(), "a change untracks the key even while tracking is off");
        assert!(!tracking.apply_events(&[changed("j")], &[]).is_empty());
    }
}
