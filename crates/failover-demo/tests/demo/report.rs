//! Tests the HTML and SVG reports and the comparisons by running the demo binary.

use std::{path::Path, process::Command};

use quorlock_testkit::{Backend, group::Group, skip};

/// Runs a short demo, and returns its exit status and standard output.
fn demo(arguments: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_failover-demo"))
        .args(["--headless", "--seconds", "1", "--workers", "2"])
        .args(arguments)
        .output()
        .expect("the demo should start");
    (output.status.code(), String::from_utf8(output.stdout).expect("the output should be UTF-8"))
}

fn path(path: &Path) -> &str {
    path.to_str().expect("the temporary path should be UTF-8")
}

#[test]
#[cfg_attr(not(full_scale), ignore = "needs QUORLOCK_SCALE=full")]
fn the_page_shows_every_step_and_needs_no_other_file() {
    let directory = tempfile::tempdir().unwrap();
    let (page, json) = (directory.path().join("page.html"), directory.path().join("out.json"));
    let (code, output) = demo(&[
        "--backend",
        "embedded",
        "--compare",
        "single",
        "--report",
        path(&page),
        "--json",
        path(&json),
    ]);
    assert_eq!(code, Some(0), "{output}");
    let page = std::fs::read_to_string(&page).unwrap();
    let json: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(&json).unwrap()).unwrap();
    let steps = json["steps"].as_array().unwrap();
    assert_eq!(page.matches("<li><strong>").count(), steps.len());
    for step in steps {
        // Only the text before an apostrophe, which the page escapes.
        let expected = step["expected"].as_str().unwrap().split('\'').next().unwrap();
        assert!(page.contains(&format!("Expected:</span> {expected}")), "{step}");
    }
    for node in 0..5 {
        assert!(page.contains(&format!("dead: node-{node} for ")), "node-{node}");
    }
    for outside in ["http", "src=", "href=", "@import", "url(", "NaN"] {
        assert!(!page.contains(outside), "{outside}");
    }
    // Embedded nodes have no replicas.
    let reason = json["compare"]["skipped"].as_str().unwrap();
    assert!(output.contains(reason) && page.contains(reason), "{output}");
}

#[test]
fn an_unwritable_report_path_fails_before_the_demo_starts() {
    let directory = tempfile::tempdir().unwrap();
    let nowhere = directory.path().join("missing").join("page.html");
    let (code, output) = demo(&["--backend", "embedded", "--report", path(&nowhere)]);
    assert_eq!((code, output.as_str()), (Some(2), ""));
}

#[tokio::test]
async fn a_replica_failover_causes_two_holders_but_quorlock_does_not() {
    if let Err(error) = Backend::Processes.check().await {
        return skip(error);
    }
    let directory = tempfile::tempdir().unwrap();
    let (picture, json) = (directory.path().join("picture.svg"), directory.path().join("out.json"));
    let (code, output) = demo(&[
        "--backend",
        "processes",
        "--compare",
        "single",
        "--report",
        path(&picture),
        "--json",
        path(&json),
    ]);
    assert_eq!(code, Some(0), "{output}");
    let json: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(&json).unwrap()).unwrap();
    assert_eq!(json["violations"], 0);
    assert!(json["compare"]["two_holders"].as_u64().unwrap() > 0, "{json:#}");
    assert!(output.contains("two clients held the lock simultaneously"), "{output}");
    let picture = std::fs::read_to_string(&picture).unwrap();
    assert!(
        picture.starts_with("<svg ") && picture.contains("two holders: client A and client B for ")
    );
    for label in [
        "Legend",
        "Clients",
        "Redis nodes",
        "step 8 client",
        "promoted to primary",
        "from 60 to 2 seconds.",
    ] {
        assert!(picture.contains(&format!("{label}</text>")), "{label}");
    }
    for omitted in ["step 4 client", "acquiring"] {
        assert!(!picture.contains(omitted), "{omitted}");
    }
}

#[tokio::test]
async fn a_partitioned_sentinel_group_gives_a_plain_lock_two_holders_and_quorlock_one() {
    if Group::sentinel().replicas(0).sentinels(1).proxied().start_or_skip().await.unwrap().is_none()
    {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let (picture, json) = (directory.path().join("picture.svg"), directory.path().join("out.json"));
    let comparison = ["--backend", "processes", "--compare", "sentinel"];
    let (code, output) =
        demo(&[comparison, ["--report", path(&picture), "--json", path(&json)]].concat());
    assert_eq!(code, Some(0), "{output}");
    let json: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(&json).unwrap()).unwrap();
    let compare = &json["compare"];
    assert!(compare["two_holders"].as_u64().unwrap() > 0, "{compare:#}");
    assert!(compare["quorlock"]["turns"].as_u64().unwrap() >= 2, "{compare:#}");
    assert_eq!(compare["quorlock"]["two_holders"], 0, "{compare:#}");
    assert!(output.contains("quorlock had one holder at a time"), "{output}");
    let picture = std::fs::read_to_string(&picture).unwrap();
    assert!(picture.contains("two holders: plain A and plain B for "));
    assert!(picture.contains("quorlock B</text>") && !picture.contains("two holders: quorlock"));
}
