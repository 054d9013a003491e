//! Warns about servers that can give a job's lock to a second client.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use quorlock::{Event, Observer};

use crate::print::say;

/// An observer that prints each warning once, although a node repeats its event when it reconnects.
#[derive(Default)]
pub(crate) struct Warnings(Mutex<BTreeSet<String>>);

impl Observer for Warnings {
    fn observe(&self, event: &Event) {
        let problem = match event {
            Event::NodeMayEvict { node, policy, .. } => {
                format!("{node} may evict locks when its memory is full (policy `{policy}`)")
            }
            Event::OldClusterMember { node, version, .. } => {
                format!("{node} has members that run {version}, which can undo a failover")
            }
            _ => return,
        };
        self.say_once(format!("{problem}, so the command could run twice; see `quorlock doctor`"));
    }
}

impl Warnings {
    fn say_once(&self, warning: String) {
        let is_new = self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(warning.clone());
        if is_new {
            say(format_args!("{warning}"));
        }
    }
}
