//! Tests the subcommands with tables, whose cells check the exit status and every change to the keys
//! and files. A status of 0 must mean that everything requested has happened.

mod crowd;
mod fixture;
mod lease_files;
mod node_states;
mod outcome;
mod several_names;
mod snapshot;
mod subcommands;
