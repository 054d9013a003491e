//! What the test kit and its programs ask of Windows, under the names that `platform.rs` explains.
//! It compiles, and has never run.

#![allow(missing_docs, reason = "one explanation is enough")]

use std::io;
use std::os::windows::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use tokio::signal::windows::{CtrlC, ctrl_c};

const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;

pub(crate) fn has_servers() -> Result<(), String> {
    Err("needs Linux or macOS".to_owned())
}

pub(crate) fn reaper(folder: &Path, _run: &str, _more: &str) -> Command {
    let mut command = Command::new("cmd");
    // The name alone needs no quotes. `sort` reads until the pipe breaks.
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    command.args(["/C", &format!("sort >nul & rd /s /q {name}")]);
    command.current_dir(std::env::temp_dir());
    command
}

/// The time of day: the standard library has no other clock that processes share.
pub(crate) fn monotonic() -> io::Result<Duration> {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_err(io::Error::other)
}

pub(crate) fn lives(_process: u32) -> bool {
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

pub fn limit_memory(_most: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub fn limit_files(_most: u64) -> io::Result<()> {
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
