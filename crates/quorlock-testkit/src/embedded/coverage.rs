//! Records which lines of Lua scripts the embedded nodes execute, for `scripts/coverage/run`.
//!
//! Recording is enabled if `QUORLOCK_LUA_COVERAGE` names a directory. The source of each script is
//! written there as `HASH.lua`, and each executed line is marked by an empty file named
//! `HASH.LINE`. This format lets any number of processes share the directory.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::LazyLock;

use mlua::{HookTriggers, Lua, VmState};

static DIRECTORY: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("QUORLOCK_LUA_COVERAGE").map(PathBuf::from));

thread_local! {
    /// The lines that the running script has executed.
    static EXECUTED: RefCell<BTreeSet<usize>> = RefCell::default();
    /// The lines that this thread has written to the directory, by script.
    static WRITTEN: RefCell<BTreeMap<String, BTreeSet<usize>>> = RefCell::default();
}

/// Installs a hook that records the lines executed in chunks with the name `chunk`.
pub(super) fn watch(lua: &Lua, chunk: &'static str) -> mlua::Result<()> {
    if DIRECTORY.is_none() {
        return Ok(());
    }
    lua.set_hook(HookTriggers::EVERY_LINE, move |_, frame| {
        if frame.source().source.is_some_and(|source| source == chunk) {
            EXECUTED.with_borrow_mut(|lines| lines.extend(frame.current_line()));
        }
        Ok(VmState::Continue)
    })
}

/// Attributes the lines executed since the last call to this script, and writes them to the
/// directory.
pub(super) fn record(sha: &str, text: &[u8]) {
    let Some(directory) = &*DIRECTORY else { return };
    let write = |suffix: String, content: &[u8]| {
        let path = directory.join(format!("{sha}.{suffix}"));
        std::fs::write(path, content)
            .expect("QUORLOCK_LUA_COVERAGE must name a writable directory");
    };
    WRITTEN.with_borrow_mut(|written| {
        let written = written.entry(sha.to_owned()).or_insert_with(|| {
            write("lua".to_owned(), text);
            BTreeSet::new()
        });
        let new = EXECUTED.take().into_iter().filter(|line| written.insert(*line));
        new.for_each(|line| write(line.to_string(), b""));
    });
}
