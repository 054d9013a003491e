//! A model of quorlock's algorithm that the stateright model checker explores exhaustively.
//!
//! The model covers fencing, renewal, repair, quarantine and membership records. It does not run
//! any of the library's code. Each [variant](variants) combines a bounded [`World`](rules::World)
//! with a set of [`Rules`](rules::Rules). Some variants deliberately break a rule, and the checker
//! must then find a counterexample.
//!
//! Two smaller models cover a node that is a Sentinel group or a cluster ([`group`]), and a server
//! that evicts keys ([`eviction`]).
//!
//! A *membership* is a list of nodes that a client is configured with. Time is measured in *ticks*.
//! The functions that apply a step return `false` if that step is not possible in the given state.

pub mod action;
pub mod change;
pub mod client;
pub mod eviction;
pub mod group;
pub mod model;
pub mod node;
pub mod quarantine;
pub mod report;
pub mod rules;
pub mod state;
pub mod variants;
