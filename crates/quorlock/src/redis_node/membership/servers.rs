//! Detects that two nodes of a handle are the same server.

use std::sync::Mutex;

use crate::runtime::lock;

/// The server `run_id` of each node of a handle, by node index. Equal IDs reveal that two addresses
/// lead to the same server, which would otherwise vote twice (hazard H11 in
/// `docs/internals/how-it-works.md`).
#[derive(Debug, Default)]
pub(crate) struct Servers(Mutex<Vec<(usize, String)>>);

impl Servers {
    /// Assigns `run_id` to node `index`. Returns `false` if another node already has that `run_id`.
    pub(super) fn register(&self, index: usize, run_id: &str) -> bool {
        let mut all = lock(&self.0);
        all.retain(|(known, _)| *known != index);
        let is_free = all.iter().all(|(_, known)| known != run_id);
        if is_free {
            all.push((index, run_id.to_owned()));
        }
        is_free
    }

    /// Removes the entry of node `index`, which has lost its connection.
    pub(super) fn forget(&self, index: usize) {
        lock(&self.0).retain(|(known, _)| *known != index);
    }
}
