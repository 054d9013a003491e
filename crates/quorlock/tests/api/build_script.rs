//! Tests the build script on a manual from which a source filter has removed files.

use std::path::Path;
use std::process::Command;
use std::{env, fs, io};

#[test]
fn an_incomplete_manual_causes_only_warnings() -> io::Result<()> {
    let name = format!("build-script-{}", std::process::id());
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    fs::create_dir_all(directory.join("docs"))?;
    for file in ["docs/guarantees.md", "docs/tls-nodes"] {
        fs::write(directory.join(file), "text\n")?;
    }
    let script = directory.join("build");
    let mut rustc = Command::new(env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
    rustc.args(["--edition=2024", concat!(env!("CARGO_MANIFEST_DIR"), "/build.rs"), "-o"]);
    assert!(rustc.arg(&script).status()?.success());

    let output = Command::new(script).current_dir(&directory).env("OUT_DIR", "out").output()?;
    assert!(output.status.success(), "{output:?}");
    let warnings = String::from_utf8_lossy(&output.stdout);
    assert!(warnings.contains("alerts.yml") && warnings.contains("internals"), "{warnings}");
    assert!(directory.join("out/tls-nodes").is_file(), "the other files should be copied");
    fs::remove_dir_all(directory)
}
