//! Fencing tokens, and the stores that check them.

mod batches;
mod stale_writes;
mod tokens;
