//! Tests `quorlock export` and `quorlock import`.

mod failures;
mod files;
mod merging;
mod other_servers;
mod restores;
mod site;
