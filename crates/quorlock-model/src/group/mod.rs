//! Models a node that is a Sentinel group or a cluster, whose replaced primaries keep running.
//!
//! *Witnesses* (sentinels or cluster members) name a *tenure*: a server and a configuration epoch.
//! They pass through the tenures in one order, each at its own pace. [`witnesses`] models how
//! clients confirm a tenure, and [`clients`] models the lock. The group is node 0. Any other nodes
//! are independent servers that never lose data.
//!
//! There are two clocks. *Ticks* measure TTLs. *Beats* measure how long a confirmation covers
//! replies, and the pause at the start of a tenure. Each clock advances at any time, so the search
//! covers TTLs that are much longer than the pause as well as much shorter.
//!
//! Exclusion can only be broken by a grant to one client while another client's lease is valid. The
//! model therefore needs just two clients: a *holder*, which may renew its lease any number of
//! times, and a *contender*, whose single attempt may begin at any time.

pub mod clients;
pub mod state;
pub mod variants;
pub mod witnesses;

use std::fmt;

use stateright::{Model, Property};

use self::state::{Client, Lease, Rules, State, TTL, Target, World};
use crate::model::EXCLUSIVE;

/// The model of one variant.
#[derive(Clone, Copy, Debug)]
pub struct GroupModel {
    /// The bounds of the search.
    pub world: World,
    /// The rules that clients follow.
    pub rules: Rules,
}

/// One step of the model. Tenures, servers and witnesses are identified by their index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The witness starts to name the tenure.
    Learn(usize, u8),
    /// A client begins a roll call, and the witness is the first to vote for the
    /// tenure.
    Ask(usize, u8),
    /// The witness adds its vote to the roll call for the tenure.
    Answer(usize, u8),
    /// The first server replicates the holder's key to the second.
    Replicate(u8, u8),
    /// The holder sends its acquire request.
    Begin,
    /// The holder gives up its current renewal, so that it can begin another.
    Abandon,
    /// A server executes the client's current request, and the client reads the reply. If there is no
    /// such request, the holder has just sent a renewal, or the contender its acquire request.
    Execute(Client, Target),
    /// A server executes a delayed acquire, renewal or repair of the holder, whose reply is lost.
    ExecuteLate(Target),
    /// The clock for TTLs advances.
    Tick,
    /// The clock for confirmations and the pause advances.
    Beat,
}

impl GroupModel {
    /// Applies `action` to `state`. Returns `false` if the action is not possible.
    fn step(&self, state: &mut State, action: Action) -> bool {
        match action {
            Action::Learn(witness, tenure) => self.learn(state, witness, tenure),
            Action::Ask(witness, tenure) => self.ask(state, witness, tenure),
            Action::Answer(witness, tenure) => self.answer(state, witness, tenure),
            Action::Replicate(from, to) => self.replicate(state, from, to),
            Action::Begin => Self::begin(state),
            Action::Abandon => Self::abandon(state),
            Action::Execute(client, target) => self.execute(state, client, target),
            Action::ExecuteLate(target) => self.execute_late(state, target),
            Action::Tick => self.tick(state),
            Action::Beat => self.beat(state),
        }
    }

    /// Formats a path through the state space with one line for each step and its effect.
    pub fn lines(path: &[(State, Option<Action>)]) -> Vec<String> {
        let confirmed =
            |it: &State| it.tenures.iter().filter(|tenure| tenure.was_confirmed).count();
        let line = |pair: &[(State, Option<Action>)]| {
            let [(before, Some(action)), (after, _)] = pair else { return None };
            let effect = match (before.lease, after.lease) {
                _ if after.has_contender_won => "; B acquires the lock",
                (Lease::Acquiring, Lease::Valid(_)) => "; A acquires the lock",
                (Lease::Valid(old), Lease::Valid(new)) if new > old => "; A's lease is renewed",
                _ if confirmed(after) > confirmed(before) => "; the tenure is confirmed",
                _ => "",
            };
            Some(format!("{action}{effect}"))
        };
        path.windows(2).filter_map(line).collect()
    }
}

impl Model for GroupModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::initial()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.has_contender_won {
            return;
        }
        for tenure in self.world.tenure_indices() {
            for witness in 0..self.world.witnesses {
                let steps = [Action::Learn, Action::Ask, Action::Answer];
                actions.extend(steps.map(|step| step(witness, tenure)));
            }
        }
        for to in 1..self.world.servers() {
            actions.extend((0..to).map(|from| Action::Replicate(from, to)));
        }
        for target in self.world.targets() {
            actions.extend(Client::ALL.map(|client| Action::Execute(client, target)));
            actions.push(Action::ExecuteLate(target));
        }
        actions.extend([Action::Begin, Action::Abandon, Action::Tick, Action::Beat]);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        if !self.step(&mut next, action) {
            return None;
        }
        self.decide(&mut next);
        // The witnesses are interchangeable, so sorting them saves states.
        next.witnesses[..self.world.witnesses].sort_unstable();
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(EXCLUSIVE, |_, state| {
                !(state.has_contender_won && matches!(state.lease, Lease::Valid(_)))
            }),
            Property::<Self>::sometimes("the lock has changed hands", |_, state| {
                state.has_contender_won && state.lease == Lease::Ended
            }),
            Property::<Self>::sometimes("the last tenure grants locks", |model, state| {
                model.record(state, model.world.last_tenure()).is_some_and(|it| it.has_served())
            }),
            Property::<Self>::sometimes(
                "a lease is renewed during a quarantine",
                |model, state| {
                    let record = model.record(state, model.world.last_tenure());
                    record.is_some_and(|it| (1..TTL).contains(&it.quarantine))
                        && state.lease == Lease::Valid(TTL)
                },
            ),
        ]
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Learn(_, tenure) => write!(f, "a witness now names tenure {tenure}"),
            Self::Ask(_, tenure) => {
                write!(f, "a roll call begins, and a witness votes for tenure {tenure}")
            }
            Self::Answer(_, tenure) => write!(f, "another witness votes for tenure {tenure}"),
            Self::Replicate(from, to) => {
                write!(f, "server {from} replicates A's key to server {to}")
            }
            Self::Begin => f.write_str("A starts"),
            Self::Abandon => f.write_str("A gives up its renewal"),
            Self::Execute(client, target) => write!(f, "{target}: request from {client} succeeds"),
            Self::ExecuteLate(target) => write!(f, "{target}: a delayed request sets A's key"),
            Self::Tick => f.write_str("a tick passes"),
            Self::Beat => f.write_str("a beat passes"),
        }
    }
}
