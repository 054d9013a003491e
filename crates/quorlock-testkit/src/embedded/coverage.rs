//! Records which lines of Lua scripts the embedded nodes execute, for `tests/coverage/run`.
//!
//! Recording is on if `QUORLOCK_LUA_COVERAGE` names a directory. That directory gets a file
//! `HASH.lua` with the text of each script, and an empty file `HASH.LINE` for each executed line, so
//! that any number of processes can write to it.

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

/// Makes the interpreter note the lines that it executes in chunks with this name.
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

/// Records the lines that were executed since the last call as those of this script.
pub(super) fn record(sha: &str, text: &[u8]) {
    let Some(directory) = &*DIRECTORY else { return };
    let write = |suffix: String, content: &[u8]| {
        let path = directory.join(format!("{sha}.{suffix}"));
        std::fs::write(path, content).expect("QUORLOCK_LUA_COVERAGE names a writable directory");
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
