//! Models how a client acquires, renews and releases a lock.
//!
//! The acquisition steps correspond to `crates/quorlock/src/lock/algorithm.rs`. Throughout this
//! module, `a` is the index of an attempt and `n` is the index of a node.

use crate::action::{Client, Message, NodeSet};
use crate::node::{Acquire, Exchange, Extend};
use crate::rules::{Certify, Rules, World};
use crate::state::{Attempt, Phase, State};

/// Applies client steps according to a variant's world and rules.
#[derive(Clone, Copy, Debug)]
pub struct Clients<'a> {
    /// The bounds of the search.
    pub world: &'a World,
    /// The rules that clients and nodes follow.
    pub rules: &'a Rules,
}

impl Clients<'_> {
    fn members(&self, state: &State, a: usize) -> NodeSet {
        self.world.memberships[usize::from(state.attempts[a].membership)]
    }

    /// Starts an attempt's validity period and sends its acquire request to all nodes.
    ///
    /// Attempts are interchangeable, so they always start in index order.
    pub fn begin(
        &self,
        state: &mut State,
        a: usize,
        membership: usize,
        proposal: u8,
        ttl: u8,
    ) -> bool {
        let is_next = a == 0 || state.attempts[a - 1].phase != Phase::Waiting;
        if state.attempts[a].phase != Phase::Waiting || !is_next {
            return false;
        }
        let floor = if self.world.fenced.is_some() { state.highest_token() } else { 0 };
        let attempt = &mut state.attempts[a];
        attempt.phase = Phase::Acquiring;
        (attempt.membership, attempt.proposal, attempt.floor) = (membership as u8, proposal, floor);
        let is_renewed = self.world.hold(a) == self.world.long_hold;
        (attempt.ttl, attempt.left) = (ttl, ttl);
        attempt.extends = if is_renewed { self.world.extends } else { 0 };
        for n in self.world.memberships[membership].iter() {
            state.nodes[n].exchanges[a].acquire = Acquire::InFlight;
        }
        true
    }

    /// Ends the first round of a fenced attempt, provided that every node in `granted_by` has
    /// granted it.
    pub fn win(&self, state: &mut State, a: usize, granted_by: NodeSet) -> bool {
        let attempt = &mut state.attempts[a];
        if attempt.phase != Phase::Acquiring || self.world.fenced.is_none() {
            return false;
        }
        let granted = |n: usize| match state.nodes[n].exchanges[a].acquire {
            Acquire::Granted(counter) => Some(counter),
            _ => None,
        };
        let Some(counters) = granted_by.iter().map(granted).collect::<Option<Vec<_>>>() else {
            return false;
        };
        let highest = counters.iter().copied().max().unwrap_or_default();
        attempt.phase = Phase::Certifying;
        attempt.highest = highest;
        attempt.second_round = counters.iter().any(|counter| *counter < highest);
        for n in granted_by.iter() {
            self.compare_counter(&mut state.nodes[n].exchanges[a].acquire, highest);
        }
        true
    }

    /// Compares a grant's counter with the candidate token.
    ///
    /// An equal counter confirms the token. A node with a lower counter is sent a confirmation
    /// request, and a node with a higher counter cannot confirm the token.
    fn compare_counter(&self, acquire: &mut Acquire, highest: u8) {
        let Acquire::Granted(counter) = *acquire else { return };
        *acquire = match counter.cmp(&highest) {
            _ if self.rules.certify == Certify::Never => Acquire::Certified,
            std::cmp::Ordering::Less => Acquire::Certifying(counter),
            std::cmp::Ordering::Equal => Acquire::Certified,
            std::cmp::Ordering::Greater => Acquire::Idle,
        };
    }

    /// Delivers a message between attempt `a` and node `n`.
    pub fn deliver(&self, state: &mut State, a: usize, n: usize, what: Message) -> bool {
        let (attempt, may_repair) = (state.attempts[a], self.may_always_repair(state, a));
        let node = &mut state.nodes[n];
        let exchange = node.exchanges[a];
        match what {
            Message::Acquire if exchange.acquire == Acquire::InFlight => {
                self.acquire_at(state, a, n)
            }
            Message::LateGrant if attempt.phase == Phase::Certifying => {
                let acquire = &mut node.exchanges[a].acquire;
                self.compare_counter(acquire, attempt.highest);
                *acquire != exchange.acquire
            }
            Message::Certify => {
                let Acquire::Certifying(granted) = exchange.acquire else { return false };
                let is_awaited = attempt.phase == Phase::Certifying;
                let is_raised = node.certify(a, granted, attempt.highest, self.rules);
                if is_raised {
                    node.exchanges[a].acquire =
                        if is_awaited { Acquire::Certified } else { Acquire::Idle };
                }
                is_raised
            }
            Message::Extend if exchange.extend == Extend::InFlight => self.extend_at(state, a, n),
            // Leave the request in flight, because this step may also represent a renewal from an
            // earlier round.
            Message::ExtendReplyLost
                if exchange.extend == Extend::InFlight && attempt.third() > 0 =>
            {
                if !self.rules.baselines_survive {
                    node.exchanges[a].confirmed_ttl = 0;
                }
                node.extend(a, attempt.requested_ttl, self.counter_floor(attempt.token)).is_some()
            }
            Message::Repair if exchange.repair > 0 || may_repair => {
                let is_done = node.repair(a, exchange.repair, self.counter_floor(attempt.token));
                let is_in_time = is_done && attempt.left > attempt.third();
                node.exchanges[a].repair = 0;
                node.exchanges[a].confirmed_ttl =
                    if is_in_time { attempt.confirmed_ttl(attempt.left) } else { 0 };
                is_done
            }
            Message::Release if attempt.phase == Phase::Ended && node.holds(a) => {
                node.release(a, self.counter_floor(attempt.token));
                true
            }
            Message::RaiseCounter if node.counter < self.counter_floor(attempt.token) => {
                node.raise_counter(attempt.token);
                true
            }
            _ => false,
        }
    }

    /// Executes the acquire request of attempt `a` on node `n`.
    fn acquire_at(&self, state: &mut State, a: usize, n: usize) -> bool {
        let (attempt, node) = (state.attempts[a], &mut state.nodes[n]);
        let proposal = self.world.fenced.map(|_| attempt.proposal);
        let who = (a, attempt.membership);
        let ttl = attempt.ttl.max(self.world.hold(a));
        let Some(counter) = node.acquire(who, ttl, proposal, self.rules) else {
            // A quarantined node may still set the key. Without renewals, such a key could only
            // block other clients, so it is not modeled.
            let is_set = self.world.extends > 0 && node.acquire_uncounted(a, ttl);
            node.exchanges[a].acquire = if is_set { Acquire::Idle } else { Acquire::InFlight };
            return is_set;
        };
        let is_awaited = matches!(attempt.phase, Phase::Acquiring | Phase::Certifying);
        node.exchanges[a].acquire =
            if is_awaited { Acquire::Granted(counter) } else { Acquire::Idle };
        true
    }

    /// Returns the value to which renewals, repairs and releases raise a node's fencing counter.
    fn counter_floor(&self, token: u8) -> u8 {
        if self.world.fenced.is_some() { token } else { 0 }
    }

    /// Returns whether the attempt may repair keys at any time.
    ///
    /// Without a clock, the model cannot tell whether a quorum confirmed the lease in time. It
    /// therefore lets a holder repair at any time, which is more permissive than the library.
    fn may_always_repair(&self, state: &State, a: usize) -> bool {
        self.world.ttl.is_none() && state.attempts[a].phase == Phase::Holding
    }

    fn extend_at(&self, state: &mut State, a: usize, n: usize) -> bool {
        let (attempt, node) = (state.attempts[a], &mut state.nodes[n]);
        let token = self.counter_floor(attempt.token);
        let Some(found) = node.extend(a, attempt.requested_ttl, token) else { return false };
        let has_data = self.rules.voting_nodes_count && node.votes(attempt.membership, self.rules);
        // Until its first quarantine ends, a new node looks exactly like one that has lost its data.
        let is_new = self.world.is_new && !node.votes(attempt.membership, self.rules);
        let (exchange, is_kept) = (&mut node.exchanges[a], found.is_some());
        let is_late = |found| self.may_be_late(a, attempt, exchange.confirmed_ttl, found);
        let is_void = !has_data && found.is_some_and(is_late);
        state.is_key_rejected |= is_void && state.faults == 0 && !is_new;
        exchange.extend = if !is_kept {
            Extend::Missing
        } else if is_void {
            Extend::Idle
        } else {
            Extend::Kept
        };
        let counts = is_kept && !is_void;
        exchange.confirmed_ttl =
            if counts { attempt.confirmed_ttl(attempt.round.unwrap_or(attempt.left)) } else { 0 };
        if !is_kept && !self.rules.repair_proven {
            if !node.repair(a, attempt.requested_ttl, token) {
                return false;
            }
            node.exchanges[a].extend = Extend::Kept;
        } else if attempt.is_proven {
            // The round has already succeeded, and the lease may have lost its quorum since then.
            exchange.extend = Extend::Idle;
            if !self.rules.repair_in_round && !is_kept && attempt.is_valid() {
                exchange.repair = attempt.requested_ttl;
            }
        }
        true
    }

    /// Returns whether a delayed request may have set the key in the last third of the lease.
    ///
    /// In that case, the node may have granted the lock to another client just before, and then
    /// lost that client's key.
    fn may_be_late(&self, a: usize, attempt: Attempt, confirmed_ttl: u8, found: u8) -> bool {
        let third = attempt.third();
        let is_unknown = self.rules.late_keys_void && third > 0 && confirmed_ttl == 0;
        let is_long = self.rules.distrusts_long_keys && self.world.hold(a) > 0;
        is_unknown && attempt.left <= third && (is_long || found > attempt.left + third)
    }

    /// Applies one of the client's local decisions.
    pub fn client(&self, state: &mut State, a: usize, what: Client) -> bool {
        match what {
            Client::Acquired => self.finish_acquire(state, a),
            Client::End => self.end(state, a),
            Client::Extend => self.extend(state, a, state.attempts[a].ttl),
            Client::RepairOnly => {
                self.world.has_repair_only_rounds && self.extend(state, a, state.attempts[a].left)
            }
            Client::Extended => self.extended(state, a),
        }
    }

    fn finish_acquire(&self, state: &mut State, a: usize) -> bool {
        let attempt = state.attempts[a];
        let (phase, vote) = match self.world.fenced {
            Some(_) => (Phase::Certifying, Acquire::Certified),
            None => (Phase::Acquiring, Acquire::Granted(0)),
        };
        let members = self.members(state, a);
        let votes = state.count(members, |node| node.exchanges[a].acquire == vote);
        // The library checks the clock again here. In the model, an attempt whose time has run out
        // has already ended.
        let is_won = votes >= self.world.needed(usize::from(attempt.membership));
        if attempt.phase != phase || !is_won || self.is_slow_attempt(attempt) {
            return false;
        }
        let token = if self.world.fenced.is_some() { attempt.highest } else { 1 };
        state.is_out_of_order |= self.world.fenced.is_some() && token <= state.highest_token();
        state.attempts[a].phase = Phase::Holding;
        state.attempts[a].token = token;
        state.last = a as u8 + 1;
        let confirmed_ttl =
            if self.world.extends > 0 { attempt.confirmed_ttl(attempt.left) } else { 0 };
        for node in &mut state.nodes {
            let exchange = &mut node.exchanges[a];
            exchange.confirmed_ttl = if exchange.acquire == vote { confirmed_ttl } else { 0 };
        }
        self.forget_grants(state, a);
        true
    }

    /// Returns whether an attempt has taken too long to acquire the lock.
    fn is_slow_attempt(&self, attempt: Attempt) -> bool {
        let ttl =
            if self.world.has_slow_attempts { attempt.ttl } else { self.world.shortest_ttl() };
        self.is_slow(attempt.ttl - attempt.left, ttl)
    }

    /// Returns whether a round that has taken `ticks` is too slow for `ttl`.
    fn is_slow(&self, ticks: u8, ttl: u8) -> bool {
        self.world.has_short_rounds && 3 * ticks > ttl
    }

    /// Discards the attempt's grants, which have no further effect. Requests in flight remain.
    fn forget_grants(&self, state: &mut State, a: usize) {
        for node in &mut state.nodes {
            let acquire = &mut node.exchanges[a].acquire;
            if matches!(acquire, Acquire::Granted(_) | Acquire::Certified) {
                *acquire = Acquire::Idle;
            }
        }
    }

    /// Ends an attempt or lease locally, without notifying any node.
    ///
    /// This step does not exist in worlds without a clock, where keys can disappear at any time
    /// anyway.
    pub fn end(&self, state: &mut State, a: usize) -> bool {
        let attempt = &mut state.attempts[a];
        let has_begun = !matches!(attempt.phase, Phase::Waiting | Phase::Ended);
        if !has_begun || self.world.ttl.is_none() {
            return false;
        }
        attempt.phase = Phase::Ended;
        (attempt.left, attempt.extends, attempt.round, attempt.requested_ttl) = (0, 0, None, 0);
        (attempt.is_proven, attempt.has_lost_quorum, attempt.second_round) = (false, false, false);
        self.forget_grants(state, a);
        for node in &mut state.nodes {
            let Exchange { acquire, repair, .. } = node.exchanges[a];
            // Drop any renewal that is in flight. It could only prolong the key of an attempt that
            // has ended. That key may also be absent or be released at any time, so the renewal
            // would not enable any new behavior for other clients.
            node.exchanges[a] =
                Exchange { acquire, extend: Extend::Idle, repair, confirmed_ttl: 0 };
        }
        true
    }

    /// Starts a renewal round that requests `ttl` ticks. In worlds with short rounds, it may
    /// replace a round that has not succeeded.
    fn extend(&self, state: &mut State, a: usize, ttl: u8) -> bool {
        let members = self.members(state, a);
        let attempt = &mut state.attempts[a];
        let is_busy = attempt.round.is_some() && !self.world.has_short_rounds;
        if !attempt.is_valid() || attempt.extends == 0 || is_busy {
            return false;
        }
        (attempt.extends, attempt.round, attempt.requested_ttl) =
            (attempt.extends - 1, Some(ttl), ttl);
        attempt.is_proven = false;
        for n in members.iter() {
            state.nodes[n].exchanges[a].extend = Extend::InFlight;
        }
        true
    }

    fn extended(&self, state: &mut State, a: usize) -> bool {
        let (members, attempt) = (self.members(state, a), state.attempts[a]);
        let Some(left) = attempt.round else { return false };
        let kept = state.count(members, |node| node.exchanges[a].extend == Extend::Kept);
        let in_time = attempt.is_valid() || (!self.rules.extend_in_time && left > 0);
        let is_kept = kept >= self.world.quorum(usize::from(attempt.membership));
        if !is_kept || !in_time || self.is_slow(attempt.requested_ttl - left, attempt.ttl) {
            return false;
        }
        state.is_revived |= attempt.has_lost_quorum;
        state.is_out_of_order |= usize::from(state.last) != a + 1;
        let attempt = &mut state.attempts[a];
        (attempt.left, attempt.round, attempt.is_proven) = (left.max(attempt.left), None, true);
        let may_repair = self.rules.brief_repairs || attempt.requested_ttl > 2 * attempt.third();
        for n in members.iter() {
            let exchange = &mut state.nodes[n].exchanges[a];
            // The library also repairs a node that has yet to reply, if it lacked the key earlier.
            if matches!(exchange.extend, Extend::Missing | Extend::InFlight) && may_repair {
                exchange.repair = attempt.requested_ttl;
            }
            if exchange.extend != Extend::InFlight {
                exchange.extend = Extend::Idle;
            }
        }
        true
    }

    /// Advances the attempt's timers by one tick, and ends the attempt if its time has run out.
    pub fn tick(&self, state: &mut State, a: usize) {
        let attempt = &mut state.attempts[a];
        if matches!(attempt.phase, Phase::Waiting | Phase::Ended) {
            return;
        }
        attempt.left = attempt.left.saturating_sub(1);
        attempt.round = attempt.round.map(|left| left - 1).filter(|left| *left > 0);
        let keeps_waiting = !self.rules.extend_in_time && attempt.round.is_some();
        if attempt.left == 0 && !keeps_waiting {
            self.end(state, a);
        }
    }

    /// Records whether the lease has lost its quorum for good.
    ///
    /// A node still counts if it has the key, has confirmed the key in the current round, or may
    /// yet receive it from a request in flight.
    pub fn mark_lost_quorum(&self, state: &mut State, a: usize) {
        let attempt = state.attempts[a];
        if attempt.phase != Phase::Holding || (attempt.extends == 0 && attempt.round.is_none()) {
            state.attempts[a].has_lost_quorum = false;
            return;
        }
        let may_hold = state.count(self.members(state, a), |node| {
            let Exchange { acquire, extend, repair, .. } = node.exchanges[a];
            let has_confirmed = attempt.round.is_some() && extend == Extend::Kept;
            node.holds(a) || acquire == Acquire::InFlight || repair > 0 || has_confirmed
        });
        let quorum = self.world.quorum(usize::from(attempt.membership));
        state.attempts[a].has_lost_quorum |= may_hold < quorum;
    }
}
