//! Embeds the Git commit in the version string and sets the `linux` cfg flag.

use std::env;
use std::fs::read_to_string;
use std::process::Command;

/// The file in which Cargo records the commit of a packaged crate.
const PACKAGED: &str = ".cargo_vcs_info.json";

fn main() {
    // Setting this variable builds the macOS implementation of `quorlock run` on Linux, for
    // testing.
    println!("cargo::rerun-if-env-changed=POSIX_ONLY");
    println!("cargo::rustc-check-cfg=cfg(linux)");
    let is_linux = env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "linux");
    if is_linux && env::var_os("POSIX_ONLY").is_none() {
        println!("cargo::rustc-cfg=linux");
    }
    // Prefer Cargo's file, because a package may be unpacked inside an unrelated Git repository.
    let commit = match read_to_string(PACKAGED) {
        Ok(text) => text.split('"').find(|word| word.len() == 40).map(|hash| hash[..7].to_owned()),
        Err(_) => git(&["rev-parse", "--short=7", "HEAD"]),
    };
    let commit = commit.map_or_default(|commit| format!(" ({commit})"));
    println!("cargo::rustc-env=QUORLOCK_VERSION={}{commit}", env!("CARGO_PKG_VERSION"));
    println!("cargo::rerun-if-changed=build.rs");
    // The reflog changes with every commit and checkout.
    if let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"]) {
        println!("cargo::rerun-if-changed={log}");
    }
}

/// Runs Git and returns its output, or `None` if Git is missing or fails.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?.trim().to_owned();
    output.status.success().then_some(text)
}
