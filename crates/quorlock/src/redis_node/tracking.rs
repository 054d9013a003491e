//! Client-side caching notifications of one connection: who is notified that a key has changed.
//!
//! The server sends them for keys that this client has read with tracking on: the node's membership
//! record, and the keys of locks that callers wait for.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use redis::{Cmd, PushInfo, PushKind, Value};
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;

use crate::resources::Name;
use crate::runtime::lock;

/// How many acquires compare the membership record after a grant that did not count. Where another
/// program flushes its databases all the time, the next grant would not count either.
const COMPARED: u32 = 64;

/// Turns tracking on. No key is tracked unless [`track_next`] asks for it.
pub(crate) fn enable_tracking() -> Cmd {
    redis::cmd("CLIENT").arg(&["TRACKING", "ON", "OPTIN"]).take()
}

/// Makes the server track the keys that the next command on the connection reads.
pub(crate) fn track_next() -> Cmd {
    redis::cmd("CLIENT").arg(&["CACHING", "YES"]).take()
}

/// The notifications that have arrived on one connection, and who waits for the next.
///
/// A grant counts only if the number of record changes is the same before the acquire is sent and
/// after its answer is read. That is enough, because the server reports a change before it answers
/// any later command.
#[derive(Debug, Default)]
pub(crate) struct Invalidations {
    /// The key of the membership record, where the node has one.
    record: Option<String>,
    changes: AtomicU64,
    /// Notified when the node has to be checked again.
    check_needed: Notify,
    /// Notified when it has been.
    checked: Arc<Notify>,
    /// How many of the next acquires compare the record although it is not known to have changed.
    compared: AtomicU32,
    /// Whether the server refuses to report changes of lock keys.
    refuses_listeners: AtomicBool,
    /// Who is notified of changes, by lock key.
    listeners: Mutex<BTreeMap<Name, Vec<Arc<Notify>>>>,
}

impl Invalidations {
    pub(crate) fn new(record: Option<String>) -> Self {
        Self { record, ..Self::default() }
    }

    pub(crate) fn refuses_listeners(&self) -> bool {
        self.refuses_listeners.load(Ordering::Relaxed)
    }

    pub(crate) fn refuse_listeners(&self) {
        self.refuses_listeners.store(true, Ordering::Relaxed);
    }

    /// How many changes of the membership record are known.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::SeqCst)
    }

    pub(crate) fn note_record_change(&self) {
        self.changes.fetch_add(1, Ordering::SeqCst);
        self.request_check();
    }

    /// Has the next acquires compare the membership record.
    pub(crate) fn compare_next(&self) {
        self.compared.store(COMPARED, Ordering::Relaxed);
    }

    /// Whether the acquire that is sent now is one of those.
    pub(crate) fn must_compare(&self) -> bool {
        let less = |left: u32| left.checked_sub(1);
        self.compared.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less).is_ok()
    }

    /// Has the node checked again, whether or not its record has changed.
    pub(crate) fn request_check(&self) {
        self.check_needed.notify_one();
    }

    /// Resolves when a check was requested since this resolved last.
    pub(crate) async fn check_needed(&self) {
        self.check_needed.notified().await;
    }

    /// Resolves at the end of the check that is due because the record has changed since there were
    /// `changes`; `None` if it has not.
    pub(crate) fn next_check(&self, changes: u64) -> Option<OwnedNotified> {
        (self.changes() != changes).then(|| Arc::clone(&self.checked).notified_owned())
    }

    pub(crate) fn note_checked(&self) {
        self.checked.notify_waiters();
    }

    /// From now on the returned listener is notified of changes of `keys`.
    pub(crate) fn listen(self: &Arc<Self>, keys: Vec<Name>) -> Listener {
        let changed = Arc::new(Notify::new());
        let mut listeners = lock(&self.listeners);
        for key in &keys {
            listeners.entry(key.clone()).or_default().push(Arc::clone(&changed));
        }
        drop(listeners);
        Listener { invalidations: Arc::clone(self), keys, changed }
    }

    /// Takes what the server has sent without a request.
    fn receive(&self, push: &PushInfo) {
        if push.kind != PushKind::Invalidate {
            return;
        }
        let Some(Value::Array(keys)) = push.data.first() else {
            // The server does not name keys when it flushes its databases.
            self.note_possible_record_change();
            return self.notify_all();
        };
        for key in keys {
            match key {
                Value::BulkString(key) if !self.is_record(key) => self.notify(key),
                // The record, or something unreadable that may be the record.
                _ => self.note_possible_record_change(),
            }
        }
    }

    fn is_record(&self, key: &[u8]) -> bool {
        self.record.as_ref().is_some_and(|record| record.as_bytes() == key)
    }

    /// A node without a record is not checked for one.
    fn note_possible_record_change(&self) {
        if self.record.is_some() {
            self.note_record_change();
        }
    }

    fn notify(&self, key: &[u8]) {
        let listeners = lock(&self.listeners).get(key).cloned();
        listeners.iter().flatten().for_each(|listener| listener.notify_one());
    }

    fn notify_all(&self) {
        let listeners: Vec<_> = lock(&self.listeners).values().flatten().cloned().collect();
        listeners.iter().for_each(|listener| listener.notify_one());
    }
}

/// Receives notifications for [`Invalidations`]. It is dropped with the connection: then every
/// listener is notified, because no change will be reported any more.
pub(crate) struct Receiver(pub(crate) Arc<Invalidations>);

impl Receiver {
    pub(crate) fn receive(&self, push: &PushInfo) {
        self.0.receive(push);
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.0.notify_all();
    }
}

/// Is notified of changes of its keys until it is dropped.
#[derive(Debug)]
pub(crate) struct Listener {
    invalidations: Arc<Invalidations>,
    keys: Vec<Name>,
    changed: Arc<Notify>,
}

impl Listener {
    /// Resolves when a key has changed since the listener was made, or may have.
    pub(crate) async fn changed(self) {
        self.changed.notified().await;
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let mut all = lock(&self.invalidations.listeners);
        for key in &self.keys {
            if let Some(listeners) = all.get_mut(key) {
                listeners.retain(|listener| !Arc::ptr_eq(listener, &self.changed));
                if listeners.is_empty() {
                    all.remove(key);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn invalidation(keys: Value) -> PushInfo {
        PushInfo { kind: PushKind::Invalidate, data: vec![keys] }
    }

    fn keys(keys: &[&str]) -> Value {
        Value::Array(keys.iter().map(|key| Value::BulkString(key.as_bytes().to_vec())).collect())
    }

    fn listen(invalidations: &Arc<Invalidations>, keys: &[&str]) -> Listener {
        invalidations.listen(keys.iter().map(|key| Name::from((*key).to_owned())).collect())
    }

    #[test]
    fn anything_but_the_key_of_a_lock_may_be_a_change_of_the_record() {
        let invalidations = Invalidations::new(Some("record".to_owned()));
        let changes = |push: Value| {
            invalidations.receive(&invalidation(push));
            invalidations.changes()
        };
        assert_eq!(changes(keys(&["invoice:42", "records"])), 0);
        assert_eq!(changes(keys(&["record"])), 1);
        assert_eq!(changes(keys(&["invoice:42", "record"])), 2);
        assert_eq!(changes(Value::Nil), 3, "flushed");
        assert_eq!(changes(Value::Array(vec![Value::Int(1)])), 4, "unreadable");
        let message = PushInfo { kind: PushKind::Message, data: vec![keys(&["record"])] };
        invalidations.receive(&message);
        assert_eq!(invalidations.changes(), 4);
    }

    #[test]
    fn a_listener_is_notified_of_a_flush_and_of_the_end_of_the_connection() {
        let invalidations = Arc::new(Invalidations::default());
        let mut flushed = Box::pin(listen(&invalidations, &["invoice:42"]).changed());
        assert!(flushed.as_mut().now_or_never().is_none());
        invalidations.receive(&invalidation(Value::Nil));
        assert!(flushed.now_or_never().is_some());
        assert_eq!(invalidations.changes(), 0, "there is no record");
        let receiver = Receiver(Arc::clone(&invalidations));
        let mut ended = Box::pin(listen(&invalidations, &["invoice:42"]).changed());
        assert!(ended.as_mut().now_or_never().is_none());
        drop(receiver);
        assert!(ended.as_mut().now_or_never().is_some());
    }

    #[test]
    fn a_listener_is_notified_of_its_own_keys_until_it_is_dropped() {
        let invalidations = Arc::new(Invalidations::default());
        let (both, one) = (listen(&invalidations, &["a", "b"]), listen(&invalidations, &["b"]));
        let notified = |listener: &Listener| listener.changed.notified().now_or_never().is_some();
        invalidations.notify(b"a");
        assert_eq!([&both, &one].map(notified), [true, false]);
        invalidations.notify(b"b");
        assert_eq!([&both, &one].map(notified), [true, true]);
        invalidations.notify(b"c");
        invalidations.notify(b"\xff");
        assert_eq!([&both, &one].map(notified), [false, false]);
        invalidations.notify_all();
        assert_eq!([&both, &one].map(notified), [true, true]);
        drop(both);
        assert_eq!(lock(&invalidations.listeners).len(), 1);
        drop(one);
        assert!(lock(&invalidations.listeners).is_empty());
    }
}
