//! Why the library has no change of membership: one that was planned, and how each form of it
//! breaks. A node's marker names the membership of now and the next, and clients of both are served
//! until an operator has finished the change there. Nothing of this is in the library.

use crate::action::{Action, Operator};
use crate::node::Marker;
use crate::rules::{Change, Follow, World};
use crate::state::State;

impl Change {
    /// What an operator may do at a node.
    pub fn actions(&self, node: usize, actions: &mut Vec<Action>) {
        for change in 0..self.steps.len() {
            let all = [Operator::Begin, Operator::Finish];
            actions.extend(all.map(|what| Action::Operator { change, node, what }));
        }
    }

    /// Takes a step of a change at one node, or says that it cannot be taken.
    pub fn step(
        &self,
        world: &World,
        state: &mut State,
        change: usize,
        node: usize,
        what: Operator,
    ) -> bool {
        let (from, to) = self.steps[change];
        let may_begin = change == 0 || self.follow == Follow::AtOnce || state.may_follow;
        let Some(marker) = &mut state.nodes[node].marker else { return false };
        match what {
            Operator::Begin if may_begin && has_finished(marker, from) => {
                marker.next = Some(to as u8);
            }
            Operator::Finish if marker.next == Some(to as u8) => {
                let settling = if self.follow == Follow::Settled { world.longest() } else { 0 };
                *marker = Marker { settling, ..Marker::of(to, marker.quarantine) };
            }
            _ => return false,
        }
        true
    }

    /// An operator knows at once that a quorum has finished, all of it at one time. To know it
    /// later only keeps from steps.
    pub fn look(&self, world: &World, state: &mut State) {
        let Some(&(from, _)) = self.steps.get(1) else { return };
        let is_settled = |marker: &Marker| {
            self.follow != Follow::Settled || (marker.settling == 0 && marker.quarantine == 0)
        };
        let finished = state.count(world.memberships[from], |node| {
            node.marker.is_some_and(|marker| has_finished(&marker, from) && is_settled(&marker))
        });
        state.may_follow |= finished >= world.quorum(from);
    }
}

fn has_finished(marker: &Marker, membership: usize) -> bool {
    usize::from(marker.current) == membership && marker.next.is_none()
}
