//! Tests `quorlock export` and `quorlock import`.

mod failures;
mod files;
mod merging;
mod restores;
mod site;
