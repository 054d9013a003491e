//! The file descriptors and environment that the command inherits, and the variables that `run`
//! adds.

use jiff::Timestamp;
use nix::sys::signal::{SigSet, Signal};

use crate::support::{BARE, Nodes, Started, text};

/// Runs a shell script and asserts that it prints `expected`.
#[track_caller]
fn assert_prints(script: &str, expected: &str) {
    let output = Nodes::shared().shell(script).output().unwrap();
    assert_eq!(text(&output), expected, "{script}");
}

#[test]
fn standard_input_is_shared_with_the_caller() {
    let lines = "{ read a; \"$QUORLOCK\" run stdin -- sh -c 'read b; echo $b'; read c; echo $c; }";
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("lines");
    std::fs::write(&file, "1\n2\n3\n").unwrap();
    assert_prints(&format!("{lines} <'{}'", file.display()), "2\n3\n");
}

#[test]
fn extra_descriptors_are_inherited_and_closed_ones_are_tolerated() {
    assert_prints("\"$QUORLOCK\" run three -- sh -c 'echo x >&3' 3>&1 >/dev/null", "x\n");
    assert_prints("\"$QUORLOCK\" run closed -- sh -c 'exit 3' <&- >&- 2>&-; echo $?", "3\n");
    assert_prints(
        "\"$QUORLOCK\" run full -- sh -c 'exit 3' >/dev/full 2>/dev/full; echo $?",
        "3\n",
    );
    assert_prints("trap '' CHLD; exec \"$QUORLOCK\" run child -- sh -c 'sleep 0; echo $?'", "0\n");
}

#[test]
fn run_works_if_the_caller_blocked_sigchld() {
    let signal = SigSet::from(Signal::SIGCHLD);
    signal.thread_block().unwrap();
    let mut run = Started::new(&mut Nodes::shared().script("blocked", "exit 4"));
    signal.thread_unblock().unwrap();
    assert_eq!(run.wait().code(), Some(4));
}

#[test]
fn a_pipe_reaches_eof_when_the_command_closes_it() {
    // `cat` must exit while the command is still running. Without `exec`, bash would keep the pipe
    // open in its subshell.
    let script = "{ exec \"$QUORLOCK\" run pipe -- sh -c 'echo x; exec >&-; sleep 1; echo end >&2'; } | { cat; echo pipe >&2; }";
    let output = Nodes::shared().shell(script).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "pipe\nend\n");
}

#[test]
fn the_command_receives_the_lock_name_and_fencing_token() {
    assert_prints(
        "\"$QUORLOCK\" run told and -- sh -c 'echo $QUORLOCK_NAME $QUORLOCK_FENCING_TOKEN'",
        "told,and\n",
    );
    let newer = "\
token() { \"$QUORLOCK\" run --fenced told -- sh -c 'echo $QUORLOCK_FENCING_TOKEN'; }
old=$(token); new=$(token); [ \"$new\" -gt \"$old\" ] && echo newer";
    assert_prints(newer, "newer\n");
}

#[test]
fn every_kind_of_run_gets_its_variables() {
    let nodes = Nodes::with(1, "");
    // The latest run was due two hours ago, so no run begins during the test.
    let due = Timestamp::from_second(Timestamp::now().as_second() / 60 * 60 - 7_200).unwrap();
    let schedule = format!("--timezone UTC --schedule {} ", due.strftime("%H:%M"));
    let script = "echo $QUORLOCK_NAME $QUORLOCK_NODES ${QUORLOCK_FENCING_TOKEN-unset} \
                  ${QUORLOCK_ONCE-unset} ${QUORLOCK_SCHEDULED_AT-unset}";
    for (kind, options, run) in [
        ("plain", "", "unset unset"),
        ("no-wait", "--no-wait ", "unset unset"),
        ("slot", "--at-most 1 ", "unset unset"),
        ("once", "--once v1 ", "v1 unset"),
        ("once-no-wait", "--no-wait --once v1 ", "v1 unset"),
        ("forced", "--force --once v1 ", "v1 unset"),
        ("scheduled", &schedule, &format!("{} {due}", due.strftime("%F"))),
    ] {
        for fenced in ["", "--fenced "] {
            let name = format!("{kind}{}", fenced.trim());
            let output = nodes.script(&format!("{options}{fenced}{name}"), script).output();
            let counter = nodes.first_value(&format!("quorlock:fence:{name}"));
            assert_eq!(counter.is_none(), fenced.is_empty(), "{name}");
            let token = counter.as_deref().unwrap_or("unset");
            assert_eq!(text(&output.unwrap()), format!("{name} {} {token} {run}\n", nodes.urls()));
        }
    }
}

#[test]
#[cfg_attr(not(linux), ignore = "only Linux publishes the deadline")]
fn a_shell_script_can_see_whether_its_lock_is_valid() {
    let valid = "\
read until <\"$QUORLOCK_VALID_UNTIL\"; read up _ </proc/uptime
left=$((${until%.*} - ${up%.*})); [ $left -gt 20 ] && [ $left -le 31 ] && echo valid";
    for once in ["", "--once v1"] {
        let script = format!("\"$QUORLOCK\" run --ttl 30s {once} valid -- sh -c '{valid}'");
        assert_prints(&script, "valid\n");
    }
}

#[test]
fn a_lock_can_be_taken_under_another_one() {
    assert_prints(
        "\"$QUORLOCK\" run --fenced outer -- \"$QUORLOCK\" run -n inner -- sh -c 'echo $QUORLOCK_NAME$QUORLOCK_FENCING_TOKEN'",
        "inner\n",
    );
}

#[test]
fn neither_the_command_nor_its_parent_has_the_password_in_the_environment() {
    let script = "echo \"<$QUORLOCK_PASSWORD>\"; grep -qs secret /proc/$PPID/environ || echo none";
    assert_prints(
        &format!("QUORLOCK_PASSWORD=secret \"$QUORLOCK\" run login -- sh -c '{script}'"),
        "<>\nnone\n",
    );
}

#[test]
#[cfg_attr(not(linux), ignore = "only Linux publishes the deadline")]
fn descendants_can_read_the_deadline_without_inheriting_a_descriptor() {
    let files = "\"$QUORLOCK\" run files -- ls /proc/self/fd | wc -l";
    let alone = Nodes::shared().shell("ls /proc/self/fd | wc -l").output().unwrap();
    assert_prints(files, &text(&alone));
    let other_user = "[ $(id -u) != 0 ] || exec setpriv --reuid 65534 --clear-groups \"$@\"";
    let read = "read until <\"$QUORLOCK_VALID_UNTIL\" && [ ${until%.*} -gt 0 ] && echo read";
    assert_prints(
        &format!("\"$QUORLOCK\" run others -- sh -c '{other_user}; \"$@\"' sh sh -c '{read}'"),
        "read\n",
    );
}

#[test]
fn systemd_pid_variables_are_rewritten_for_the_command() {
    let service = "[ $LISTEN_PID = $$ ] && echo own $WATCHDOG_PID $LISTEN_PIDFDID";
    let start =
        "export LISTEN_PID=$$ LISTEN_PIDFDID=9 WATCHDOG_PID=1; exec \"$QUORLOCK\" run sockets --";
    assert_prints(&format!("{start} sh -c '{service}'"), "own 1\n");
}

#[test]
fn a_nested_run_uses_the_callers_nodes_without_inheriting_the_password() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::create_dir(directory.path().join(".config")).unwrap();
    let other = format!("nodes = 'unix://{}/other'", directory.path().display());
    std::fs::write(directory.path().join(".config/quorlock.toml"), other).unwrap();
    let script = "echo \"$QUORLOCK_NODES\" | grep -c secret; \"$QUORLOCK\" run own -- echo ran";
    let nodes = Nodes::shared().urls().replace("://", "://:secret@");
    let mut run = Nodes::shared()
        .shell("\"$QUORLOCK\" run callers -- \"$QUORLOCK\" run b -- sh -c \"$LOOK\"");
    run.env("HOME", directory.path()).env("QUORLOCK_NODES", nodes).env("LOOK", script);
    assert_eq!(text(&run.output().unwrap()), "0\nran\n");
}

#[test]
fn a_nested_run_uses_the_nodes_from_the_callers_config_option() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("own.toml");
    std::fs::write(&file, format!("nodes = '{}'", Nodes::shared().urls())).unwrap();
    let below = format!(
        "\"$QUORLOCK\" run -n a1 -- echo inherited; {BARE} \"$QUORLOCK\" run -n a2 -- /bin/echo dropped"
    );
    let mut run =
        Nodes::shared().shell("\"$QUORLOCK\" --config \"$FILE\" run options -- sh -c \"$BELOW\"");
    let other = format!("unix://{}/other", directory.path().display());
    run.env("HOME", directory.path()).env("QUORLOCK_NODES", other);
    run.env("FILE", file).env("BELOW", below);
    assert_eq!(text(&run.output().unwrap()), "inherited\ndropped\n");
}

#[test]
fn a_job_keeps_the_variable_of_password_env_unless_it_is_one_of_quorlock() {
    let nodes = Nodes::with(1, "");
    nodes.require_password("hunter2");
    let url = format!("redis://{}", nodes.first_address());
    for (variable, printed) in [("REDIS_PASSWORD", "hunter2\n"), ("QUORLOCK_LOGIN", "\n")] {
        let mut job = nodes.run("outer -- quorlock run inner -- sh -c".split(' '));
        job.arg(format!("echo ${variable}")).env("QUORLOCK_NODES", &url);
        let output = job.env("QUORLOCK_PASSWORD_ENV", variable).env(variable, "hunter2").output();
        assert_eq!(text(&output.unwrap()), printed, "{variable}");
    }
}
