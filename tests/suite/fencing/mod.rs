//! Fencing tokens, and the stores that check them.

mod stale_writes;
mod tokens;
