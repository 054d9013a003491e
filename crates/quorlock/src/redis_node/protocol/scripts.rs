//! The Lua scripts that the nodes run, as they are sent.
//!
//! A new script takes three steps: write `lua/NAME.lua`, whose head says what it does and returns;
//! add its text here, and to `loaded!` if it runs often; call it in `command.rs`. A new kind of
//! request also needs a `Verb` (`quorum/message.rs`), and what its answers mean (`reply.rs`).

use std::sync::LazyLock;

macro_rules! lua {
    ($($file:literal)+) => { concat!($(include_str!(concat!("lua/", $file, ".lua"))),+) };
}

/// Sets all keys of a lock, or none.
pub const ACQUIRE: &str = lua!("same_process" "acquire");
/// Sets all keys of a lock, or none, and raises their fence counters. The fast path stands in front
/// of the functions that it does not need: that saves the server 5 % of its time.
pub const ACQUIRE_FENCED: &str =
    lua!("acquire_fenced_fast_path" "same_process" "value_of" "fence_counters" "acquire_fenced");
/// Confirms a fencing token.
pub const CERTIFY: &str = lua!("value_of" "fence_counters" "certify");
/// Extends a held lock.
pub const EXTEND: &str = lua!("value_of" "fence_counters" "extend");
/// Sets the missing keys of a held lock again.
pub const REPAIR: &str = lua!("value_of" "fence_counters" "repair");
/// Deletes the keys of one lock.
pub const RELEASE: &str = lua!("value_of" "release");
/// Lets the keys of one lock expire after a while.
pub const EXPIRE: &str = lua!("value_of" "expire");
/// Deletes the keys of several locks.
pub const RELEASE_TOGETHER: &str = lua!("release_together");
/// Acquires, extends or repairs a lock for reading.
pub const READ: &str = lua!("same_process" "value_of" "readers" "read");
/// Releases a lock for reading.
pub const LEAVE: &str = lua!("value_of" "readers" "leave");
/// Lets no new reader in for a while.
pub const HOLD_BACK: &str = lua!("value_of" "readers" "hold_back");
/// Gives a client a place in the queue of those that wait for a lock.
pub const ENQUEUE: &str = lua!("enqueue");
/// Gives that place up.
pub const DEQUEUE: &str = lua!("dequeue");
/// Starts tracking the keys that a client waits for.
pub const WATCH: &str = lua!("watch");
/// Reports who holds locks. Rare, so it is sent by `EVAL` and never loaded, as the last one.
pub const HOLDERS: &str = lua!("value_of" "readers" "holders");
/// Looks at a node before it may grant locks, and writes its membership record.
pub const JOIN: &str = lua!("join");
/// Lets a new node grant locks without quarantine. Rare, so it is sent by `EVAL` and never loaded.
pub const BOOTSTRAP: &str = lua!("bootstrap");

/// A script with the hash by which `EVALSHA` calls it, computed once.
pub(crate) type Script = LazyLock<(&'static str, String)>;

macro_rules! loaded {
    ($($text:ident)+) => {
        /// The scripts above that `EVALSHA` calls.
        pub(crate) mod loaded {
            use super::{LazyLock, Script};

            $(pub(crate) static $text: Script = LazyLock::new(|| {
                (super::$text, redis::Script::new(super::$text).get_hash().to_owned())
            });)+
        }

        /// The scripts that every connection needs: it loads those that the server does not have.
        pub(crate) static LOADED: &[&Script] = &[$(&loaded::$text),+];
    };
}

loaded!(ACQUIRE ACQUIRE_FENCED CERTIFY EXTEND REPAIR RELEASE EXPIRE RELEASE_TOGETHER READ LEAVE HOLD_BACK ENQUEUE DEQUEUE WATCH JOIN);
