//! `run` in containers and sandboxed services. These tests need permission to create namespaces.

use std::time::{Duration, Instant};

use crate::support::{AS_PID_1, Nodes, is_supported, text};

#[test]
fn a_failed_job_holds_its_lock_for_three_seconds_even_if_its_container_exits() {
    if !is_supported(&format!("{AS_PID_1} true")) {
        return;
    }
    let nodes = Nodes::shared();
    // PID 1 is either `quorlock` itself or an entrypoint script that exits right after it.
    for (name, exec) in [("pid-1", "exec"), ("entrypoint", "")] {
        let job = format!("{exec} \"$QUORLOCK\" run --hold-at-least 50s {name} -- false; exit $?");
        let start = Instant::now();
        let failed = nodes.shell(&format!("{AS_PID_1} sh -c '{job}'")).output().unwrap();
        assert_eq!((failed.status.code(), text(&failed).as_str()), (Some(1), ""), "{name}");
        let retry = nodes.script(&format!("--wait 20s {name}"), "true").status().unwrap();
        assert_eq!(retry.code(), Some(0), "{name}");
        assert!(start.elapsed() >= Duration::from_secs(3), "{name}: {:?}", start.elapsed());
    }
}
