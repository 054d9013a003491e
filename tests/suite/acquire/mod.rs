//! Acquiring a lock: quorums, lock names, command counts, unusual replies and invalid input.

mod any_of;
mod basics;
mod command_counts;
mod every_kind;
mod foreign_keys;
mod invalid_input;
mod other_servers;
mod pinned_commands;
mod races;
mod real_replies;
mod replies;
mod resources;
