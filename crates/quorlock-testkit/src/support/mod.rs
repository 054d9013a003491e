//! Provides the helpers that only quorlock's own tests use. The documentation hides them.

pub mod command_proxy;
pub(crate) mod manual;
pub mod poll;
pub(crate) mod scale;
pub(crate) mod skip;
