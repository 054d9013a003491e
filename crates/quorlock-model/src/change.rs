//! Models a protocol for changing the node list, to show why the library does not offer one.
//!
//! During a change, a node's membership record names both the current and the next membership. The
//! node serves clients of both until an operator finishes the change on that node.

use crate::action::{Action, Operator};
use crate::node::MembershipRecord;
use crate::rules::{Change, Follow, World};
use crate::state::State;

impl Change {
    /// Appends the steps that an operator may try on `node`.
    pub fn actions(&self, node: usize, actions: &mut Vec<Action>) {
        for change in 0..self.steps.len() {
            let all = [Operator::Begin, Operator::Finish];
            actions.extend(all.map(|what| Action::Operator { change, node, what }));
        }
    }

    /// Applies one step of a change to a node. Returns `false` if the step is not possible.
    pub fn step(
        &self,
        world: &World,
        state: &mut State,
        change: usize,
        node: usize,
        what: Operator,
    ) -> bool {
        let (from, to) = self.steps[change];
        let may_begin = change == 0 || self.follow == Follow::Immediately || state.may_follow;
        let Some(record) = &mut state.nodes[node].record else { return false };
        match what {
            Operator::Begin if may_begin && has_finished(record, from) => {
                record.next = Some(to as u8);
            }
            Operator::Finish if record.next == Some(to as u8) => {
                let settling = if self.follow == Follow::Settled { world.max_ttl() } else { 0 };
                *record =
                    MembershipRecord { settling, ..MembershipRecord::new(to, record.quarantine) };
            }
            _ => return false,
        }
        true
    }

    /// Allows the second change to begin once a quorum has finished the first.
    ///
    /// The operator observes all nodes at the same instant and without delay. Modeling a delay
    /// would only remove possible steps.
    pub fn update_may_follow(&self, world: &World, state: &mut State) {
        let Some(&(from, _)) = self.steps.get(1) else { return };
        let is_settled = |record: &MembershipRecord| {
            self.follow != Follow::Settled || (record.settling == 0 && record.quarantine == 0)
        };
        let finished = state.count(world.memberships[from], |node| {
            node.record.is_some_and(|record| has_finished(&record, from) && is_settled(&record))
        });
        state.may_follow |= finished >= world.quorum(from);
    }
}

fn has_finished(record: &MembershipRecord, membership: usize) -> bool {
    usize::from(record.current) == membership && record.next.is_none()
}
