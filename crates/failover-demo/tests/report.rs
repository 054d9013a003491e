//! The report as a page, and the comparison with one Redis: the binary as a person runs it, on
//! nodes that it starts itself.

use std::{path::Path, process::Command};

use quorlock_testkit::Backend;

/// Runs a short demo, and returns its exit code and what it has printed.
fn demo(arguments: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_failover-demo"))
        .args(["--headless", "--seconds", "1", "--workers", "2"])
        .args(arguments)
        .output()
        .expect("cargo has built the demo");
    (output.status.code(), String::from_utf8(output.stdout).expect("it prints text"))
}

fn path(path: &Path) -> &str {
    path.to_str().expect("a temporary folder has a plain name")
}

#[test]
fn the_page_shows_every_step_and_needs_no_other_file() {
    let folder = tempfile::tempdir().unwrap();
    let (page, json) = (folder.path().join("page.html"), folder.path().join("out.json"));
    let (code, said) = demo(&[
        "--backend",
        "embedded",
        "--compare",
        "single",
        "--report",
        path(&page),
        "--json",
        path(&json),
    ]);
    assert_eq!(code, Some(0), "{said}");
    let page = std::fs::read_to_string(&page).unwrap();
    let json: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(&json).unwrap()).unwrap();
    let steps = json["steps"].as_array().unwrap();
    assert_eq!(page.matches("<li><strong>").count(), steps.len());
    for step in steps {
        assert!(page.contains(step["name"].as_str().unwrap()), "{step}");
    }
    for node in 0..5 {
        assert!(page.contains(&format!("dead: node-{node} for ")), "node-{node}");
    }
    for outside in ["http", "src=", "href=", "@import", "url(", "NaN"] {
        assert!(!page.contains(outside), "{outside}");
    }
    // Embedded nodes have no replicas.
    let reason = json["compare"]["skipped"].as_str().unwrap();
    assert!(said.contains(reason) && page.contains(reason), "{said}");
}

#[test]
fn a_page_that_cannot_be_written_is_refused_before_anything_begins() {
    let folder = tempfile::tempdir().unwrap();
    let nowhere = folder.path().join("missing").join("page.html");
    let (code, said) = demo(&["--backend", "embedded", "--report", path(&nowhere)]);
    assert_eq!((code, said.as_str()), (Some(2), ""));
}

#[tokio::test]
async fn one_redis_with_a_replica_has_two_holders_and_quorlock_has_not() {
    if let Err(error) = Backend::Processes.check().await {
        return println!("skipped: {error}");
    }
    let folder = tempfile::tempdir().unwrap();
    let (picture, json) = (folder.path().join("picture.svg"), folder.path().join("out.json"));
    let (code, said) = demo(&[
        "--backend",
        "processes",
        "--compare",
        "single",
        "--report",
        path(&picture),
        "--json",
        path(&json),
    ]);
    assert_eq!(code, Some(0), "{said}");
    let json: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(&json).unwrap()).unwrap();
    assert_eq!(json["violations"], 0);
    assert!(json["compare"]["two_holders"].as_u64().unwrap() > 0, "{json:#}");
    assert!(said.contains("two clients held the lock at once"), "{said}");
    let picture = std::fs::read_to_string(&picture).unwrap();
    assert!(
        picture.starts_with("<svg ") && picture.contains("two holders: client A and client B for ")
    );
}
