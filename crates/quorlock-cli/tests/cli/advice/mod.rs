//! Checks that the advice in the manual and from `quorlock doctor` is safe on real servers that
//! hold application data. Also runs the CLI behind proxies that block some commands.

mod backups;
mod doctor;
mod endpoints;
mod groups;
mod inspection;
mod kubernetes;
pub(crate) mod listings;
mod manual;
mod mismatches;
mod moves;
mod passwords;
mod prefixes;
mod production;
mod proxies;
pub(crate) mod server;
mod tls;
mod typos;
