//! Implements the operating system interface for Windows.
//!
//! The items are documented in `mod.rs`. This code compiles, but has never been run.

#![allow(missing_docs, reason = "the items are documented in platform.rs")]

use std::io;
use std::os::windows::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use tokio::signal::windows::{CtrlC, ctrl_c};

const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;

pub(crate) fn check_server_support() -> Result<(), String> {
    Err("requires Linux or macOS".to_owned())
}

pub(crate) fn reaper(directory: &Path, _run: &str, _mode: &str) -> Command {
    let mut command = Command::new("cmd");
    // Using only the file name avoids the need for quoting. `sort` blocks until the pipe is closed.
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    command.args(["/C", &format!("sort >nul & rd /s /q {name}")]);
    command.current_dir(std::env::temp_dir());
    command
}

pub(crate) fn owner(_path: &Path) -> io::Result<String> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Reads the wall clock, because the standard library has no other clock that is shared between
/// processes.
pub(crate) fn monotonic() -> io::Result<Duration> {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_err(io::Error::other)
}

pub(crate) fn is_alive(_process: u32) -> bool {
    true
}

pub fn apart(command: &mut Command) -> &mut Command {
    command.creation_flags(CREATE_NEW_PROCESS_GROUP)
}

pub fn freeze(_process: u32) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub fn thaw(_process: u32) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub fn limit_memory(_limit: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub fn limit_files(_limit: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn raise_file_limit(wanted: u64) -> u64 {
    wanted
}

#[derive(Debug)]
pub struct Interrupt(CtrlC);

impl Interrupt {
    pub fn new() -> io::Result<Self> {
        Ok(Self(ctrl_c()?))
    }

    pub async fn heard(&mut self) {
        self.0.recv().await;
    }
}
