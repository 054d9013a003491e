//! Implements `quorlock export` and `quorlock import`, which carry records between the nodes and a
//! file.

mod destination;
pub(crate) mod export;
mod format;
pub(crate) mod import;
mod node;
mod record;
mod report;
