//! Implements stateright's `Model` trait, which defines the possible steps and the properties to
//! check.

use stateright::{Model, Property};

use crate::action::{Action, BackdateStep, Client, Fault, Message};
use crate::client::Clients;
use crate::node::{Acquire, BackdateRequest, Node};
use crate::quarantine::Recovery;
use crate::rules::{Rules, World};
use crate::state::{Attempt, Phase, State};

/// The model of one variant.
#[derive(Clone, Copy, Debug)]
pub struct Quorlock {
    /// The bounds of the search.
    pub world: World,
    /// The rules that clients and nodes follow.
    pub rules: Rules,
    /// The only property to check. If this is `None`, all properties and witnesses are checked.
    pub only: Option<&'static str>,
    /// Whether to treat the nodes as interchangeable by sorting them after each step. This symmetry
    /// reduction saves states, but nodes then change their names within a counterexample.
    pub is_sorted: bool,
}

/// Fencing tokens are unique.
pub const UNIQUE: &str = "P1 tokens are unique";
/// A token is greater than every token that was issued before its attempt started.
pub const ABOVE_EARLIER: &str =
    "P2 a token is greater than every token issued before its attempt started";
/// Tokens increase in the order in which they are issued, and no lease is renewed after a later one
/// has been granted. This holds only in worlds with a shared clock.
pub const IN_ORDER: &str =
    "P3 tokens increase in grant order, and only the latest lease is renewed";
/// At most one lease is valid.
pub const EXCLUSIVE: &str = "P4 at most one lease is valid";
/// A lease that has lost its quorum is never revived.
pub const NOT_REVIVED: &str = "P5 a lease is never renewed after losing its quorum";
/// Failed requests alone never cause a later renewal to fail.
pub const RENEWABLE: &str = "P6 a renewal counts every key as long as no node has lost data";

const MESSAGES: [Message; 8] = [
    Message::Acquire,
    Message::LateGrant,
    Message::Certify,
    Message::Extend,
    Message::ExtendReplyLost,
    Message::Repair,
    Message::Release,
    Message::RaiseCounter,
];
const FAULTS: [Fault; 5] =
    [Fault::Restart, Fault::RollBack, Fault::Restore, Fault::Flush, Fault::Replace];
const CLIENT: [Client; 5] =
    [Client::Acquired, Client::End, Client::Extend, Client::RepairOnly, Client::Extended];

impl Quorlock {
    fn clients(&self) -> Clients<'_> {
        Clients { world: &self.world, rules: &self.rules }
    }

    /// Applies `action` to `state`. Returns `false` if the action is not possible.
    fn step(&self, state: &mut State, action: Action) -> bool {
        let (clients, world) = (self.clients(), &self.world);
        let recovery = Recovery { world, rules: &self.rules };
        match action {
            Action::Begin { attempt, membership, proposal, ttl } => {
                clients.begin(state, attempt, membership, proposal, ttl)
            }
            Action::Win { attempt, granted_by } => clients.win(state, attempt, granted_by),
            Action::Deliver { attempt, node, what } => clients.deliver(state, attempt, node, what),
            Action::Client { attempt, what } => clients.client(state, attempt, what),
            Action::Operator { change: step, node, what } => {
                world.change.is_some_and(|change| change.step(world, state, step, node, what))
            }
            Action::Fault { node, what: Fault::LoseKey } => state.nodes[node].key.take().is_some(),
            Action::Fault { node, what } => recovery.fault(state, node, what),
            Action::Join { node, membership } => {
                let is_member = world.memberships[membership].contains(node);
                is_member && recovery.join(&mut state.nodes[node], membership)
            }
            Action::Backdate { node, what } => recovery.backdate(state, node, what),
            Action::Bootstrap { node } => recovery.bootstrap(state, node),
            Action::Tick => self.tick(state, recovery),
        }
    }

    fn tick(&self, state: &mut State, recovery: Recovery<'_>) -> bool {
        if self.world.ttl.is_none() {
            return false;
        }
        state.nodes.iter_mut().for_each(Node::tick);
        recovery.tick(state);
        (0..self.world.attempts()).for_each(|a| self.clients().tick(state, a));
        true
    }

    fn attempt_actions(&self, state: &State, a: usize, actions: &mut Vec<Action>) {
        let attempt = state.attempts[a];
        let members = self.world.memberships[usize::from(attempt.membership)];
        match attempt.phase {
            Phase::Waiting => {
                for &membership in self.world.clients[a] {
                    for ttl in self.world.ttls(a) {
                        let begin =
                            |&proposal| Action::Begin { attempt: a, membership, proposal, ttl };
                        actions.extend(self.world.proposals.iter().map(begin));
                    }
                }
                return;
            }
            Phase::Acquiring if self.world.fenced.is_some() => {
                let needed = self.world.needed(usize::from(attempt.membership));
                let win = |granted_by| Action::Win { attempt: a, granted_by };
                actions.extend(members.subsets(needed).map(win));
            }
            _ => {}
        }
        for node in members.iter() {
            actions.extend(MESSAGES.map(|what| Action::Deliver { attempt: a, node, what }));
        }
        actions.extend(CLIENT.map(|what| Action::Client { attempt: a, what }));
    }

    fn node_actions(&self, state: &State, node: usize, actions: &mut Vec<Action>) {
        let (world, Node { key, record, request, .. }) = (&self.world, &state.nodes[node]);
        if world.ttl.is_none() && key.is_some() {
            actions.push(Action::Fault { node, what: Fault::LoseKey });
        }
        let is_left = |what: &Fault| state.next_fault(world, *what).is_some();
        let faults = FAULTS.into_iter().filter(is_left);
        actions.extend(faults.map(|what| Action::Fault { node, what }));
        if let Some(change) = world.change {
            change.actions(node, actions);
        }
        if record.is_none_or(|record| record.is_stale) {
            let join = |membership| Action::Join { node, membership };
            actions.extend((0..world.memberships.len()).map(join));
        }
        match request {
            BackdateRequest::Idle => {}
            BackdateRequest::Open => {
                actions.push(Action::Backdate { node, what: BackdateStep::Send })
            }
            BackdateRequest::Sent => {
                actions.push(Action::Backdate { node, what: BackdateStep::Deliver })
            }
        }
        if world.is_bootstrapped {
            actions.push(Action::Bootstrap { node });
        }
    }

    fn tokens(state: &State) -> impl Iterator<Item = u8> {
        state.attempts.iter().map(|attempt| attempt.token).filter(|token| *token > 0)
    }

    fn safety_properties(&self) -> Vec<Property<Self>> {
        let mut all = Vec::new();
        if self.world.fenced.is_some() {
            all.push(Property::<Self>::always(UNIQUE, |_, state| {
                let same = |token| Self::tokens(state).filter(|other| *other == token).count();
                Self::tokens(state).all(|token| same(token) == 1)
            }));
            all.push(Property::<Self>::always(ABOVE_EARLIER, |_, state| {
                state
                    .attempts
                    .iter()
                    .all(|attempt| attempt.token == 0 || attempt.token > attempt.floor)
            }));
        }
        if self.world.ttl.is_some() {
            all.push(Property::<Self>::always(IN_ORDER, |_, state| !state.is_out_of_order));
            all.push(Property::<Self>::always(EXCLUSIVE, |_, state| {
                state.attempts.iter().filter(|attempt| attempt.is_valid()).count() < 2
            }));
            all.push(Property::<Self>::always(NOT_REVIVED, |_, state| !state.is_revived));
            all.push(Property::<Self>::always(RENEWABLE, |_, state| !state.is_key_rejected));
        }
        all
    }

    /// Returns the situations that the search must reach. Without them, the safety properties could
    /// hold vacuously.
    fn witnesses(&self) -> Vec<Property<Self>> {
        let mut all = Vec::new();
        if self.world.attempts() > 1 {
            all.push(Property::<Self>::sometimes(
                "two attempts have acquired the lock",
                |_, state| Self::tokens(state).count() == 2,
            ));
        }
        // If a lock needs grants from all nodes, no acquire request is still in flight once it is
        // held, so the repair witness below cannot be reached.
        let needs_only_some_nodes = self.world.needed(0) < self.world.nodes();
        if self.world.fenced.is_some() && self.world.nodes() > 1 {
            all.push(Property::<Self>::sometimes(
                "a token was confirmed in a second round",
                |_, state| {
                    let used_second_round =
                        |attempt: &Attempt| attempt.second_round && attempt.token > 0;
                    state.attempts.iter().any(used_second_round)
                },
            ));
        }
        if needs_only_some_nodes && (self.world.ttl.is_none() || self.world.extends > 0) {
            all.push(Property::<Self>::sometimes("a key was repaired", |model, state| {
                // Only a repair can set a key while the acquire request is still in flight.
                let is_set = |a: usize| {
                    let in_flight = |node: &&Node| node.exchanges[a].acquire == Acquire::InFlight;
                    state.nodes.iter().filter(in_flight).any(|node| node.holds(a))
                };
                (0..model.world.attempts()).any(is_set)
            }));
        }
        all
    }
}

impl Model for Quorlock {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::initial(&self.world)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        for attempt in 0..self.world.attempts() {
            self.attempt_actions(state, attempt, actions);
        }
        for node in 0..self.world.nodes() {
            self.node_actions(state, node, actions);
        }
        actions.push(Action::Tick);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        if !self.step(&mut next, action) {
            return None;
        }
        if self.world.ttl.is_some() {
            (0..self.world.attempts()).for_each(|a| self.clients().mark_lost_quorum(&mut next, a));
        }
        if let Some(change) = self.world.change {
            change.update_may_follow(&self.world, &mut next);
        }
        if self.world.extends == 0 {
            next.last = 0;
        }
        if self.is_sorted {
            next.nodes[..self.world.nodes()].sort_unstable();
        }
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = self.safety_properties();
        match self.only {
            Some(only) => all.retain(|property| property.name == only),
            None => all.extend(self.witnesses()),
        }
        all
    }
}
