//! Acquiring a lock: who gets it, what it costs, and how replies and invalid input are handled.

mod any_of;
mod basics;
pub(crate) mod command_counts;
mod foreign_keys;
mod invalid_input;
mod real_replies;
mod replies;
mod resources;
