//! Builds the guard for a lock that has been acquired.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::acquire::LockParams;
use crate::client::Client;
use crate::error::Error;
use crate::guard::Guard;
use crate::guard::kinds::Fenced;
use crate::hold::renewer::AutoExtend;
use crate::hold::{Acquired, HeldLease, no_quorum};
use crate::observe::Event;

impl Client {
    /// Turns a successful round into a guard, records its round-trip time and emits the event.
    pub(crate) fn on_success(
        &self,
        params: &LockParams,
        time_limit: Duration,
        acquired: Acquired,
    ) -> Guard {
        let Acquired { at, took, votes, margin, rounds, .. } = acquired;
        self.round_trip.note(took, time_limit);
        let lease = HeldLease::new(
            &self.nodes,
            params.spec.clone(),
            acquired,
            params.max_hold,
            &self.entropy,
        );
        let guard = self.new_guard(Arc::new(lease), params.auto_extend, at);
        self.nodes.events.emit(|| Event::Acquired {
            resources: params.spec.keys.resources().clone(),
            took,
            votes,
            margin,
            rounds,
        });
        guard
    }

    /// Registers a lease that is held as of `now` with the renewal task, and returns its guard.
    pub(crate) fn new_guard(
        &self,
        lease: Arc<HeldLease>,
        auto_extend: AutoExtend,
        now: Instant,
    ) -> Guard {
        // Record which process owns the lock, because a forked child gets a copy of the guard.
        let owner = self.nodes.coalescer.home().owner();
        Guard::new(
            self.renewer.register(lease, auto_extend, now),
            Arc::clone(&self.settings),
            owner,
        )
    }

    /// Creates another guard for a shared lease. [`HeldLease::join`] must already have counted it.
    pub(crate) fn share_guard(&self, held: Arc<HeldLease>) -> Guard {
        let owner = self.nodes.coalescer.home().owner();
        Guard::new(self.renewer.share(held), Arc::clone(&self.settings), owner)
    }

    /// Wraps the guard of a fenced request in the type that exposes its fencing token.
    pub(crate) fn fenced(&self, params: &LockParams, guard: Guard) -> Result<Fenced<Guard>, Error> {
        // This cannot fail, because a fenced attempt succeeds only with a token.
        Fenced::new(guard).ok_or_else(|| no_quorum(&self.nodes, &params.spec, Vec::new()))
    }
}
