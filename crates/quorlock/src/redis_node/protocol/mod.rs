//! Requests to a server and its answers, as bytes and as types; and the addresses of servers. Pure.

pub(crate) mod address;
pub(crate) mod command;
pub(crate) mod reply;
pub mod scripts;
