//! Keeps the developer's own settings away from the CLI under test.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::{env, fs};

/// The variables that are passed on, because programs need them to run or to record coverage.
const INHERITED: [&str; 4] = ["LD_LIBRARY_PATH", "LLVM_PROFILE_FILE", "TMPDIR", "TZDIR"];

/// A home directory with a configuration file that only hides `/etc/quorlock.toml`.
pub(crate) static HOME: LazyLock<PathBuf> = LazyLock::new(|| {
    let home = quorlock_testkit::scratch_folder().unwrap();
    fs::create_dir(home.join(".config")).unwrap();
    fs::write(home.join(".config/quorlock.toml"), "prefix = ''").unwrap();
    home
});

/// Returns a command that runs the CLI in an [`isolated`] environment.
pub(crate) fn cli() -> Command {
    isolated(env!("CARGO_BIN_EXE_quorlock"))
}

/// Returns a command that runs `program` with a minimal environment, and with the CLI on `PATH`.
pub(crate) fn isolated(program: &str) -> Command {
    let cli = Path::new(env!("CARGO_BIN_EXE_quorlock"));
    let mut path = vec![cli.parent().unwrap().to_owned()];
    path.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
    let mut command = Command::new(program);
    command.env_clear().env("PATH", env::join_paths(path).unwrap()).env("HOME", &*HOME);
    command.envs(INHERITED.iter().filter_map(|name| Some((name, env::var_os(name)?))));
    command
}
