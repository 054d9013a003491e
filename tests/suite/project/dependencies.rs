//! Checks the dependency rules that `cargo deny` does not cover (see `deny.toml`).
//!
//! These tests read the output of `cargo metadata` and `cargo tree`, and build nothing.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the package should be in a workspace")
}

/// Returns every package in the lock file, including the workspace members.
///
/// A normal build does not download the packages for other platforms, so the first call on a host
/// may need the network.
fn packages() -> Vec<Value> {
    let all =
        metadata(&["--offline"]).or_else(|_| metadata(&[])).expect("cargo metadata should succeed");
    let packages = all["packages"].as_array().expect("`packages` should be an array").clone();
    assert!(packages.len() > 50, "only {} packages were found", packages.len());
    packages
}

fn cargo() -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(root());
    cargo
}

fn metadata(extra_args: &[&str]) -> Result<Value, String> {
    let mut cargo = cargo();
    cargo.args(["metadata", "--format-version=1", "--all-features", "--locked"]).args(extra_args);
    let output = cargo.output().expect("cargo should start");
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())
}

fn text<'a>(package: &'a Value, field: &str) -> &'a str {
    package[field].as_str().unwrap_or_default()
}

fn name(package: &Value) -> String {
    format!("{} {}", text(package, "name"), text(package, "version"))
}

#[track_caller]
fn find<'a>(packages: &'a [Value], name: &str) -> &'a Value {
    let found = packages.iter().find(|package| text(package, "name") == name);
    found.unwrap_or_else(|| panic!("package {name} was not found"))
}

#[track_caller]
fn assert_none(violations: impl IntoIterator<Item = String>) {
    let violations: Vec<_> = violations.into_iter().collect();
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

/// This ensures that `cargo test --workspace` tests every feature. Internal features follow from
/// the others, and aws-lc takes too long to build, so `scripts/tls` tests it.
#[test]
fn the_suite_enables_every_feature_of_the_library() {
    let packages = packages();
    let features = find(&packages, "quorlock")["features"].as_object().unwrap();
    assert!(features.len() >= 4, "too few features were found: {features:?}");
    let dependencies = find(&packages, "quorlock-tests")["dependencies"].as_array().unwrap();
    let enabled = find(dependencies, "quorlock")["features"].as_array().unwrap();
    let expected = features.keys().filter(|it| !it.starts_with('_') && !it.contains("aws-lc"));
    let missing = expected.filter(|name| !enabled.iter().any(|on| on == name.as_str()));
    assert_none(missing.map(|name| format!("tests/Cargo.toml does not enable `{name}`")));
}

/// Returns the crypto libraries that Cargo builds with these arguments.
fn crypto_libraries(args: &[&str]) -> Vec<&'static str> {
    let mut tree = cargo();
    tree.args(["tree", "--locked", "--prefix=none"]).args(args);
    let output = tree.output().expect("cargo should start");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let crates = String::from_utf8_lossy(&output.stdout);
    let is_built = |name: &&str| crates.contains(&format!("\n{name} v"));
    ["ring", "aws-lc-rs"].into_iter().filter(is_built).collect()
}

/// A second provider would make rustls panic in a program's own code.
#[test]
fn each_tls_feature_enables_only_its_own_provider() {
    for (feature, provider) in [("tls-insecure", "ring"), ("tls-aws-lc-rs-insecure", "aws-lc-rs")] {
        let args = ["--package=quorlock", "--edges=normal", "--features", feature];
        assert_eq!(
            crypto_libraries(&args),
            [provider],
            "feature: {feature:?}, provider: {provider:?}"
        );
    }
}

#[test]
fn the_tests_and_the_demo_do_not_build_aws_lc() {
    assert_eq!(crypto_libraries(&["--workspace"]), ["ring"]);
}

#[test]
fn no_dependency_needs_a_newer_compiler_than_the_library() {
    let packages = packages();
    let rust_version = |package: &Value| parse_version(text(package, "rust_version"));
    let msrv = rust_version(find(&packages, "quorlock"));
    assert!(msrv >= [1, 100, 0], "the library should declare its rust-version: {msrv:?}");
    let newer = packages.iter().filter(|package| rust_version(package) > msrv);
    assert_none(newer.map(|package| format!("{}: {}", name(package), package["rust_version"])));
}

/// Parses a version into three numbers. Missing parts are 0, so an empty version sorts first.
fn parse_version(version: &str) -> [u32; 3] {
    let mut parts = version.split('.').map(|part| part.parse().unwrap_or_default());
    [(); 3].map(|()| parts.next().unwrap_or_default())
}

#[test]
fn versions_are_compared_numerically() {
    for (lower, higher) in [("1.89", "1.89.1"), ("1.9", "1.10"), ("", "1")] {
        assert!(parse_version(lower) < parse_version(higher), "{lower} < {higher}");
    }
}

/// `cargo deny check sources` checks registry and Git dependencies, but it accepts any path.
#[test]
fn every_path_dependency_is_in_the_repository() {
    let packages = packages();
    let local = packages.iter().filter(|package| package["source"].is_null());
    let outside =
        local.filter(|package| !Path::new(text(package, "manifest_path")).starts_with(root()));
    assert_none(outside.map(|package| format!("{}: {}", name(package), package["manifest_path"])));
}
