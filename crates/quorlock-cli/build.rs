//! Tells the program how it is built: from which commit, and whether with what only Linux has.

use std::env;
use std::fs::read_to_string;
use std::process::Command;

/// In a package, where cargo writes the commit.
const PACKAGED: &str = ".cargo_vcs_info.json";

fn main() {
    // With this variable, Linux builds the `quorlock run` of macOS, so that it can be tested there.
    println!("cargo::rerun-if-env-changed=POSIX_ONLY");
    println!("cargo::rustc-check-cfg=cfg(linux)");
    let is_linux = env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "linux");
    if is_linux && env::var_os("POSIX_ONLY").is_none() {
        println!("cargo::rustc-cfg=linux");
    }
    // A package may lie in a checkout of something else.
    let commit = match read_to_string(PACKAGED) {
        Ok(text) => text.split('"').find(|word| word.len() == 40).map(|hash| hash[..7].to_owned()),
        Err(_) => git(&["rev-parse", "--short=7", "HEAD"]),
    };
    let commit = commit.map(|commit| format!(" ({commit})")).unwrap_or_default();
    println!("cargo::rustc-env=QUORLOCK_VERSION={}{commit}", env!("CARGO_PKG_VERSION"));
    println!("cargo::rerun-if-changed=build.rs");
    // Grows with every commit and every checkout.
    if let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"]) {
        println!("cargo::rerun-if-changed={log}");
    }
}

/// What git says, if there is git and a checkout.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?.trim().to_owned();
    output.status.success().then_some(text)
}
