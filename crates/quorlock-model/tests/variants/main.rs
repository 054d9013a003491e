//! Checks the small variants of each model. `.ci/periodic` checks the larger ones.

mod eviction_model;
mod group_model;
mod node_model;
