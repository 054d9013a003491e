//! Prints messages, JSON and tables.

pub(crate) mod print;
pub(crate) mod table;
