//! Follows the advice of the manual and of `quorlock doctor` on real servers that an application
//! also uses, and runs the CLI behind proxies that hide some commands.

#![cfg(unix)]
#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod doctor;
mod manual;
mod proxies;
mod server;
