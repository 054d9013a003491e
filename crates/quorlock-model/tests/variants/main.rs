//! Checks the small variants of both models. `.ci/periodic` checks the larger ones.

mod group_model;
mod node_model;
