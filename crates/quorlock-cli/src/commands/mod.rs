//! Implements the subcommands. Outside this directory, only `main.rs` uses them.

pub(crate) mod admin;
pub(crate) mod doctor;
pub(crate) mod history;
pub(crate) mod lease;
pub(crate) mod locks;
pub(crate) mod run;
pub(crate) mod status;
pub(crate) mod transfer;
