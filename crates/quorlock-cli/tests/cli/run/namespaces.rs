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

/// A command prefix that switches to an unprivileged user.
#[cfg(linux)]
const AS_NOBODY: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups";

/// Runs a script under `quorlock run outer`, which is started by the command prefix `sandbox`.
/// Returns its output, or `None` if this host does not allow the setup.
#[cfg(linux)]
fn in_sandbox(sandbox: &str, outer: &str, script: &str) -> Option<String> {
    use std::os::unix::fs::PermissionsExt;

    is_supported(&format!("{sandbox} true")).then_some(())?;
    // The user may have no access to the build directory.
    let directory = tempfile::tempdir().unwrap();
    std::fs::set_permissions(&directory, PermissionsExt::from_mode(0o755)).unwrap();
    let mut run = Nodes::shared().shell(&format!(
        "install \"$QUORLOCK\" . && export QUORLOCK=\"$PWD/quorlock\" && \
         {sandbox} \"$QUORLOCK\" run {outer} -- sh -c \"$SCRIPT\""
    ));
    run.current_dir(&directory).env("HOME", directory.path()).env("SCRIPT", script);
    Some(text(&run.output().unwrap()))
}

#[test]
#[cfg(linux)]
fn the_command_can_use_the_streams_of_its_container_through_proc() {
    // A container's root lacks CAP_SYS_PTRACE by default.
    let as_root = "setpriv --bounding-set -sys_ptrace --inh-caps -all";
    let script = "cat </proc/1/fd/0 >/proc/1/fd/1; echo error >/proc/1/fd/2";
    for (name, user) in [("streams-root", as_root), ("streams-nobody", AS_NOBODY)] {
        // The user needs permission to reopen the pipes, which a container runtime grants too.
        let sandbox = format!(
            "echo input | {AS_PID_1} sh -c 'chmod 666 /proc/1/fd/[012] && exec {user} \"$@\"' sh"
        );
        let Some(output) = in_sandbox(&sandbox, name, script) else { return };
        assert_eq!(output, "input\nerror\n", "{name}");
    }
}

#[test]
#[cfg(linux)]
fn only_a_launcher_that_is_pid_1_is_open_to_its_user() {
    let script = r#"
        read _ _ _ launcher _ </proc/$PPID/stat
        for process in $launcher $PPID; do
            cat /proc/$process/environ >/dev/null 2>&1 && echo open || echo hidden
        done"#;
    for (parent, expected) in [("", "open\nhidden\n"), ("timeout 20", "hidden\nhidden\n")] {
        let sandbox = format!("{AS_PID_1} {AS_NOBODY} {parent}");
        let Some(output) = in_sandbox(&sandbox, "--wait 20s open", script) else { return };
        assert_eq!(output, expected, "parent: {parent:?}");
    }
}

/// Like [`in_sandbox`], as an unprivileged user and with the given `hidepid` mode.
#[cfg(linux)]
fn with_hidepid(mode: &str, outer: &str, script: &str) -> Option<String> {
    let sandbox = format!(
        "{AS_PID_1} sh -c 'mount -t proc -o hidepid={mode} proc /proc && \
         exec {AS_NOBODY} timeout 20 \"$@\"' sh"
    );
    in_sandbox(&sandbox, outer, script)
}

#[test]
#[cfg(linux)]
fn the_deadline_is_readable_and_renewed_when_proc_hides_processes() {
    let script = r#"
        read first <"$QUORLOCK_VALID_UNTIL" || exit
        until read next <"$QUORLOCK_VALID_UNTIL" && [ $next != $first ]; do sleep 0.1; done
        read now _ </proc/uptime
        [ ${next%.*} -ge ${now%.*} ] && echo "renewed $QUORLOCK_VALID_UNTIL""#;
    // Older kernels accept only the numbers for `noaccess` and `invisible`.
    for mode in ["1", "2"] {
        let Some(output) = with_hidepid(mode, "--ttl 4s hidden-deadline", script) else { return };
        let file = output.trim().strip_prefix("renewed ").unwrap_or_else(|| panic!("{output}"));
        assert!(!std::path::Path::new(file).exists(), "{file} was left behind");
    }
}

#[test]
#[cfg(linux)]
fn nested_runs_are_detected_when_proc_hides_processes() {
    // A process that executes a file that it cannot read is hidden, like a setuid program.
    let script = r#"
        "$QUORLOCK" run hidden -- true; echo $?
        "$QUORLOCK" hold hidden; echo $?
        env -i "$QUORLOCK" run hidden -- true; echo $?
        "$QUORLOCK" run hidden-2 -- env -i "$QUORLOCK" run hidden -- true; echo $?
        dir=$(mktemp -d) && install -m 111 /bin/sh "$dir/sh"
        "$dir/sh" -c '"$QUORLOCK" run hidden -- true; echo $?'; rm -rf "$dir""#;
    let Some(output) = with_hidepid("2", "hidden", script) else { return };
    let message = "quorlock: cannot lock `hidden`: an enclosing `quorlock run` already holds it\n";
    assert_eq!(output, "123\n".repeat(5) + &message.repeat(5));
}
