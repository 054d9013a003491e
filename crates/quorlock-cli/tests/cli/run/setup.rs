//! What `run` does when the system denies one of its setup steps.

use std::collections::BTreeSet;

use crate::support::{Nodes, text};

#[test]
fn a_setup_step_that_fails_is_named_in_one_line() {
    let nodes = Nodes::with(1, "");
    let mut errors = BTreeSet::new();
    // Each limit on open files lets the setup get a little further.
    for limit in 4..100 {
        let script = format!("ulimit -n {limit}; exec quorlock run --wait 1s {limit} -- true");
        let output = nodes.shell(&script).output().unwrap();
        if output.status.success() {
            break;
        }
        let printed = text(&output);
        if printed.contains("failed to start") {
            assert!(printed.contains(": cannot "), "{limit}: {printed}");
            assert_eq!(printed.lines().count(), 1, "{limit}: {printed}");
            assert_eq!(output.status.code(), Some(125), "{limit}: {printed}");
            errors.insert(printed);
        }
    }
    assert!(errors.len() >= 3, "{errors:?}");
}

#[test]
#[cfg(linux)]
fn the_command_runs_and_can_read_its_deadline_if_proc_is_read_only() {
    use crate::support::{AS_PID_1, is_supported};

    let sandbox = format!("{AS_PID_1} sh -c 'mount -o remount,bind,ro /proc && exec \"$@\"' sh");
    if !is_supported(&format!("{sandbox} true")) {
        return;
    }
    let read = "read until <\"$QUORLOCK_VALID_UNTIL\" && [ ${until%.*} -gt 0 ] && echo read";
    let script = format!("{sandbox} quorlock run read-only -- sh -c '{read}'");
    assert_eq!(text(&Nodes::shared().shell(&script).output().unwrap()), "read\n");
}
