//! What the command gets from its caller, and what `run` adds.

use nix::sys::signal::{SigSet, Signal};

use crate::support::{BARE, Nodes, Started, text};

/// Runs a shell script, and compares what it prints.
#[track_caller]
fn prints(script: &str, expected: &str) {
    let output = Nodes::shared().shell(script).output().unwrap();
    assert_eq!(text(&output), expected, "{script}");
}

#[test]
fn standard_input_is_shared_with_the_caller() {
    let lines = "{ read a; \"$QUORLOCK\" run stdin -- sh -c 'read b; echo $b'; read c; echo $c; }";
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("lines");
    std::fs::write(&file, "1\n2\n3\n").unwrap();
    prints(&format!("{lines} <'{}'", file.display()), "2\n3\n");
}

#[test]
fn other_descriptors_are_inherited_and_closed_ones_do_no_harm() {
    prints("\"$QUORLOCK\" run three -- sh -c 'echo x >&3' 3>&1 >/dev/null", "x\n");
    prints("\"$QUORLOCK\" run closed -- sh -c 'exit 3' <&- >&- 2>&-; echo $?", "3\n");
    prints("\"$QUORLOCK\" run full -- sh -c 'exit 3' >/dev/full 2>/dev/full; echo $?", "3\n");
    prints("trap '' CHLD; exec \"$QUORLOCK\" run child -- sh -c 'sleep 0; echo $?'", "0\n");
}

#[test]
fn a_caller_that_has_blocked_the_signal_for_ended_children_does_no_harm() {
    let signal = SigSet::from(Signal::SIGCHLD);
    signal.thread_block().unwrap();
    let mut run = Started::new(&mut Nodes::shared().script("blocked", "exit 4"));
    signal.thread_unblock().unwrap();
    assert_eq!(run.wait().code(), Some(4));
}

#[test]
fn a_pipe_ends_when_the_command_closes_it() {
    // `cat` ends while the command still runs.
    let script = "{ \"$QUORLOCK\" run pipe -- sh -c 'echo x; exec >&-; sleep 1; echo end >&2'; } | { cat; echo pipe >&2; }";
    let output = Nodes::shared().shell(script).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "pipe\nend\n");
}

#[test]
fn the_command_is_told_about_its_lock() {
    prints(
        "\"$QUORLOCK\" run told and -- sh -c 'echo $QUORLOCK_NAME $QUORLOCK_FENCING_TOKEN'",
        "told,and\n",
    );
    let newer = "\
token() { \"$QUORLOCK\" run --fenced told -- sh -c 'echo $QUORLOCK_FENCING_TOKEN'; }
old=$(token); new=$(token); [ \"$new\" -gt \"$old\" ] && echo newer";
    prints(newer, "newer\n");
}

#[test]
#[cfg_attr(not(linux), ignore = "only Linux publishes the end of the lock")]
fn a_shell_script_can_see_whether_its_lock_is_valid() {
    let valid = "\
read until <\"$QUORLOCK_VALID_UNTIL\"; read up _ </proc/uptime
left=$((${until%.*} - ${up%.*})); [ $left -gt 20 ] && [ $left -le 31 ] && echo valid";
    prints(&format!("\"$QUORLOCK\" run --ttl 30s valid -- sh -c '{valid}'"), "valid\n");
}

#[test]
fn a_lock_can_be_taken_under_another_one() {
    prints(
        "\"$QUORLOCK\" run --fenced outer -- \"$QUORLOCK\" run -n inner -- sh -c 'echo $QUORLOCK_NAME$QUORLOCK_FENCING_TOKEN'",
        "inner\n",
    );
}

#[test]
fn neither_the_command_nor_its_parent_has_the_password_in_the_environment() {
    let look = "echo \"<$QUORLOCK_PASSWORD>\"; grep -qs secret /proc/$PPID/environ || echo none";
    prints(
        &format!("QUORLOCK_PASSWORD=secret \"$QUORLOCK\" run login -- sh -c '{look}'"),
        "<>\nnone\n",
    );
}

#[test]
#[cfg_attr(not(linux), ignore = "only Linux publishes the end of the lock")]
fn every_process_below_reads_the_end_of_the_lock_and_inherits_no_file_for_it() {
    let files = "\"$QUORLOCK\" run files -- ls /proc/self/fd | wc -l";
    let alone = Nodes::shared().shell("ls /proc/self/fd | wc -l").output().unwrap();
    prints(files, &text(&alone));
    let other_user = "[ $(id -u) != 0 ] || exec setpriv --reuid 65534 --clear-groups \"$@\"";
    let read = "read until <\"$QUORLOCK_VALID_UNTIL\" && [ ${until%.*} -gt 0 ] && echo read";
    prints(
        &format!("\"$QUORLOCK\" run others -- sh -c '{other_user}; \"$@\"' sh sh -c '{read}'"),
        "read\n",
    );
}

#[test]
fn what_systemd_says_to_its_process_is_said_to_the_command() {
    let service = "[ $LISTEN_PID = $$ ] && echo own $WATCHDOG_PID $LISTEN_PIDFDID";
    let start =
        "export LISTEN_PID=$$ LISTEN_PIDFDID=9 WATCHDOG_PID=1; exec \"$QUORLOCK\" run sockets --";
    prints(&format!("{start} sh -c '{service}'"), "own 1\n");
}

#[test]
fn a_command_may_lock_on_the_nodes_of_its_caller_although_it_has_no_password() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join(".config")).unwrap();
    let other = format!("nodes = 'unix://{}/other'", folder.path().display());
    std::fs::write(folder.path().join(".config/quorlock.toml"), other).unwrap();
    let look = "echo \"$QUORLOCK_NODES\" | grep -c secret; \"$QUORLOCK\" run own -- echo ran";
    let nodes = Nodes::shared().urls().replace("://", "://:secret@");
    let mut run = Nodes::shared()
        .shell("\"$QUORLOCK\" run callers -- \"$QUORLOCK\" run b -- sh -c \"$LOOK\"");
    run.env("HOME", folder.path()).env("QUORLOCK_NODES", nodes).env("LOOK", look);
    assert_eq!(text(&run.output().unwrap()), "0\nran\n");
}

#[test]
fn a_command_has_the_nodes_that_an_option_gave_to_its_caller() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("own.toml");
    std::fs::write(&file, format!("nodes = '{}'", Nodes::shared().urls())).unwrap();
    let below = format!(
        "\"$QUORLOCK\" run -n a1 -- echo inherited; {BARE} \"$QUORLOCK\" run -n a2 -- /bin/echo dropped"
    );
    let mut run =
        Nodes::shared().shell("\"$QUORLOCK\" --config \"$FILE\" run options -- sh -c \"$BELOW\"");
    let other = format!("unix://{}/other", folder.path().display());
    run.env("HOME", folder.path()).env("QUORLOCK_NODES", other);
    run.env("FILE", file).env("BELOW", below);
    assert_eq!(text(&run.output().unwrap()), "inherited\ndropped\n");
}
