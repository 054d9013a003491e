//! Keeps new readers out while a writer at the front of the queue waits for the current readers.
//!
//! A new reader makes its first attempt without looking at the queue, and the nodes would grant it.
//! The writer therefore sets a *writer-intent key* on every node (`hold_back.lua`). The nodes then
//! deny new readers, which join the queue behind the writer.
//!
//! That would block all readers forever if one reader never left, or if a task that holds a read
//! lock requested it again. So after ten *periods* (the lock's TTL, or two seconds if that is
//! longer), the writer lifts the block for one period, and readers that have waited as long make
//! attempts out of turn.

use std::time::{Duration, Instant};

use crate::quorum::message::{Access, NodeRequest, Verb};
use crate::quorum::node::WakePolicy;
use crate::quorum::spec::LockSpec;
use crate::runtime::clock::saturating_add;
use crate::wait::timing::ENTRY_TTL;
use crate::wait::waiter_keys::{Caller, WaiterKey};

/// The minimum time between two refreshes of a writer-intent key. Every renewal by a reader wakes
/// the writer, which could otherwise send as many requests as all readers together.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);
const MIN_PERIOD: Duration = Duration::from_secs(2);
const BLOCKING_PERIODS: u128 = 10;

/// A waiting writer's request to block new readers. Dropping it withdraws the request.
pub(crate) struct WriterIntent<'a> {
    caller: &'a Caller<'a>,
    key: Option<WaiterKey<'a>>,
    next_refresh: Instant,
}

impl<'a> WriterIntent<'a> {
    pub(crate) fn new(caller: &'a Caller<'a>) -> Self {
        Self { caller, key: None, next_refresh: caller.started }
    }

    /// Blocks new readers for [`ENTRY_TTL`], unless it is time to let them in. Does nothing if the
    /// call is a reader.
    pub(crate) fn refresh(&mut self) {
        let caller = self.caller;
        let now = self.caller.now();
        let Caller { nodes, spec, .. } = caller;
        if periods(caller.waited(), spec) % (BLOCKING_PERIODS + 1) == BLOCKING_PERIODS {
            return self.withdraw();
        }
        if spec.access == Access::Shared || self.key.is_some() && now < self.next_refresh {
            return;
        }
        self.next_refresh = saturating_add(now, MIN_REFRESH_INTERVAL);
        let register = || WaiterKey::register(caller, spec, nodes.all(), Verb::LetIn);
        let request =
            spec.request(Verb::HoldBack, &self.key.get_or_insert_with(register).value, now);
        drop(nodes.ask(nodes.all(), NodeRequest { ttl: ENTRY_TTL, ..request }, WakePolicy::Each));
    }

    pub(crate) fn withdraw(&mut self) {
        self.key = None;
    }
}

/// Returns `true` if a call has waited so long that readers may make attempts out of turn.
pub(crate) fn is_overdue(waited: Duration, spec: &LockSpec) -> bool {
    periods(waited, spec) >= BLOCKING_PERIODS
}

fn periods(waited: Duration, spec: &LockSpec) -> u128 {
    waited.as_millis() / spec.validity.ttl().max(MIN_PERIOD).as_millis()
}
