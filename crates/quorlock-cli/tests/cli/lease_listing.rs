//! Runs the manual's script that holds a lock across several commands.

use quorlock_testkit::manual_page;

use crate::support::{Nodes, text};

#[test]
fn the_script_stops_after_a_failed_step() {
    let (_, section) = manual_page("command.md").split_once("\n## Leases\n").unwrap();
    let listing = section.split("```").nth(1).unwrap().strip_prefix("sh\n").unwrap();
    let nodes = Nodes::with(1, "");
    for (statuses, expected) in
        [([0, 0], "first\nsecond\n"), ([3, 0], "first\n"), ([0, 3], "first\nsecond\n")]
    {
        let directory = tempfile::tempdir().unwrap();
        let mut script = String::new();
        for (step, status) in ["first", "second"].into_iter().zip(statuses) {
            script +=
                &format!("echo 'echo {step}; exit {status}' >{step}-step; chmod +x {step}-step\n");
        }
        let output = nodes.shell(&(script + listing)).current_dir(&directory).output().unwrap();
        assert_eq!(text(&output), expected);
        assert_eq!(output.status.code(), statuses.into_iter().max());
        assert_eq!(nodes.keys("deploy") == 0, output.status.success(), "{statuses:?}");
        nodes.query(&["DEL", "deploy"]);
    }
}
