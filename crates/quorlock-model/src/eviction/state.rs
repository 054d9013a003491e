//! The state of the server and its two clients, and the steps in which no rule is involved.

use crate::node::Key;

/// The key that a server evicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Victim {
    /// The lock's key.
    Lock,
    /// A key of the cache.
    Other,
    /// The set of copies, which only an `allkeys` policy evicts.
    Copies,
    /// The key with the mark, which only an `allkeys` policy evicts.
    Mark,
}

/// The owner of a key that belongs to no lease.
pub(super) const NOBODY: u8 = u8::MAX;

/// The server and its two clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    pub(super) data: Data,
    /// What the disk or the replica has, if it has stopped receiving writes.
    pub(super) backup: Option<Data>,
    /// Whether the server's count of evicted keys is above 0.
    pub(super) has_evicted: bool,
    /// Whether the server has evicted a key since the last node check of any client.
    pub(super) has_new_evictions: bool,
    /// Whether the server has restarted since the last node check of any client.
    pub(super) has_restarted: bool,
    /// The number of ticks until every lease from before the last noticed eviction has expired.
    pub(super) older_leases: u8,
    /// The number of ticks until the quarantine after a restart ends.
    pub(super) quarantine: u8,
    pub(super) clients: [Client; 2],
}

/// The keys that can survive a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Data {
    pub(super) key: Option<Key>,
    pub(super) copy: Option<Key>,
    /// The number of ticks until the copies are complete, if both their set and the mark exist.
    pub(super) start: Option<u8>,
    pub(super) has_mark: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Client {
    /// The number of ticks for which the client's lease is valid.
    pub(super) lease: u8,
    pub(super) renewals: Renewals,
    /// What an acquire compares, or `None` if the client needs another node check before it can acquire.
    pub(super) view: Option<View>,
}

/// How a client may renew its lease until its next node check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Renewals {
    #[default]
    None,
    /// The client keeps no copies. Its node check is overdue in this many ticks, and one more renewal may
    /// then overtake the check.
    WithoutCopies(u8),
    /// The client keeps copies. Exclusion does not depend on how soon it checks the node again.
    WithCopies,
}

/// What has changed since a node check that found the server outside of quarantine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct View {
    /// Whether the membership record has changed, or names an earlier server process.
    pub(super) is_record_outdated: bool,
    /// Whether the count of evicted keys has changed, or `None` if the client does not compare it.
    pub(super) is_count_outdated: Option<bool>,
}

impl Data {
    pub(super) fn has_complete_copies(&self) -> bool {
        self.has_mark && self.start == Some(0)
    }

    fn tick(&mut self) {
        self.key = self.key.and_then(Key::tick);
        self.copy = self.copy.and_then(Key::tick);
        self.start = self.start.map(|left| left.saturating_sub(1));
    }
}

impl Client {
    pub(super) fn keeps_copies(&self) -> bool {
        self.renewals == Renewals::WithCopies
    }
}

impl State {
    pub(super) fn change_record(&mut self) {
        self.views().for_each(|view| view.is_record_outdated = true);
    }

    pub(super) fn set_counts_outdated(&mut self, is_outdated: bool) {
        for view in self.views() {
            view.is_count_outdated = view.is_count_outdated.and(Some(is_outdated));
        }
    }

    fn views(&mut self) -> impl Iterator<Item = &mut View> {
        self.clients.iter_mut().filter_map(|client| client.view.as_mut())
    }

    pub(super) fn evict(&mut self, victim: Victim) {
        match victim {
            Victim::Lock => self.data.key = None,
            Victim::Other => {}
            Victim::Copies => (self.data.copy, self.data.start) = (None, None),
            Victim::Mark => self.data.has_mark = false,
        }
        (self.has_evicted, self.has_new_evictions) = (true, true);
        self.set_counts_outdated(true);
    }

    /// Stops the holder and deletes its key, but not the copy. Returns `false` if no holder has a key.
    pub(super) fn delete(&mut self) -> bool {
        let Some(Key { owner, .. }) = self.data.key.take() else { return false };
        let Some(holder) = self.clients.get_mut(usize::from(owner)) else { return false };
        holder.lease = 0;
        let all = std::iter::once(&mut self.data).chain(&mut self.backup);
        for key in all.flat_map(|data| [&mut data.key, &mut data.copy]).flatten() {
            if key.owner == owner {
                key.owner = NOBODY;
            }
        }
        true
    }

    /// Resets the values that no later step reads, so that equivalent states are equal.
    pub(super) fn normalize(&mut self) {
        self.data.start = self.data.start.filter(|_| self.data.has_mark);
        for client in &mut self.clients {
            if client.lease == 0 && client.view.is_none() {
                *client = Client::default();
            }
        }
    }

    pub(super) fn tick(&mut self) {
        self.data.tick();
        self.backup.iter_mut().for_each(Data::tick);
        self.older_leases = self.older_leases.saturating_sub(1);
        self.quarantine = self.quarantine.saturating_sub(1);
        for client in &mut self.clients {
            client.lease = client.lease.saturating_sub(1);
            if let Renewals::WithoutCopies(left) = &mut client.renewals {
                *left = left.saturating_sub(1);
            }
        }
    }
}
