//! Checks that a command behaves the same on a terminal with and without `run`: the same keystrokes
//! must produce the same output.

use std::path::Path;
use std::time::Duration;

use quorlock_testkit::{scaled, skip};
use rustix::process::Signal;

use super::screen::Screen;
use crate::support::{Nodes, Started, until, without_wait_reason};

const PROMPT: &str = "READY> ";
const CTRL_C: &str = "\x03";
const CTRL_Z: &str = "\x1a";
const CTRL_BACKSLASH: &str = "\x1c";

/// The keys to type, and the output to wait for before the next step.
type Step = (&'static str, &'static str);

/// Types the steps into two shells and asserts that their output is equal. `$RUN` is empty in the
/// first shell and `quorlock run ...` in the second.
#[track_caller]
fn assert_same_output(programs: &[&str], steps: &[Step]) {
    if let Some(missing) =
        programs.iter().chain(&["bash", "setsid"]).find(|name| !is_installed(name))
    {
        skip(format!("{missing} is not installed"));
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let lines: String = (0..200).map(|number| format!("line {number}\n")).collect();
    std::fs::write(directory.path().join("lines"), lines).unwrap();
    let name = directory.path().file_name().unwrap().to_str().unwrap();
    let run = format!("quorlock run --ttl 3s {name} --");
    assert_eq!(shown("", directory.path(), steps), shown(&run, directory.path(), steps));
}

fn is_installed(program: &str) -> bool {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&paths).any(|directory| directory.join(program).exists())
}

fn shown(run: &str, directory: &Path, steps: &[Step]) -> String {
    let bash = ["bash", "--norc", "--noprofile", "-i"];
    let nodes = Nodes::shared();
    let mut screen = Screen::start(&bash, |command| {
        let command = command.current_dir(directory).env("RUN", run).env("PS1", PROMPT);
        command.envs(nodes.settings()).env("HISTFILE", "").env("LESS", "")
    });
    screen.wait_for(PROMPT);
    for (keys, text) in steps {
        screen.press(keys);
        screen.wait_for(text);
    }
    without_process_ids(&without_wait_reason(&screen.text()))
}

/// Removes the PID from lines such as `[1] 4711`, which a shell prints for a background job.
fn without_process_ids(text: &str) -> String {
    let lines = text.lines().map(|line| match line.strip_prefix("[1] ") {
        Some(rest) if rest.parse::<u32>().is_ok() => "[1]",
        _ => line,
    });
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn ctrl_c_and_ctrl_backslash_terminate_the_command() {
    for key in [CTRL_C, CTRL_BACKSLASH] {
        assert_same_output(
            &[],
            &[
                ("ulimit -c 0; $RUN sh -c 'echo go; exec sleep 30'\n", "\ngo"),
                (key, PROMPT),
                ("echo code $?\n", PROMPT),
            ],
        );
    }
}

#[test]
fn the_keyboard_reaches_a_command_that_starts_its_own_process_group() {
    assert_same_output(
        &["timeout"],
        &[
            ("$RUN timeout 1m sh -c 'echo go; exec sleep 60'\n", "\ngo"),
            (CTRL_Z, PROMPT),
            ("fg\n", "60'\n"),
            (CTRL_C, PROMPT),
            ("echo code $?\n", PROMPT),
        ],
    );
}

#[test]
fn a_command_that_traps_ctrl_c_receives_it_once() {
    let script = "$RUN sh -c 'trap \"echo INT; seen=1\" INT; echo go; until [ $seen ]; do sleep 0.1; done; sleep 0.6; exit 4'; echo $?\n";
    assert_same_output(&[], &[(script, "\ngo"), (CTRL_C, PROMPT)]);
}

#[test]
fn ctrl_c_aborts_the_loop_of_a_calling_script() {
    for shell in ["bash", "dash"] {
        let script = "printf '%s\\n' 'for i in 1 2; do $RUN sh -c \"echo go; exec sleep 30\"; done; echo went on' >loop\n";
        let start = if shell == "bash" { "bash loop\n" } else { "dash loop\n" };
        assert_same_output(
            &[shell],
            &[(script, PROMPT), (start, "\ngo"), (CTRL_C, PROMPT), ("echo code $?\n", PROMPT)],
        );
    }
}

#[test]
fn ctrl_z_stops_the_command_and_fg_continues_it_after_more_than_a_ttl() {
    assert_same_output(
        &[],
        &[
            ("$RUN sh -c 'echo go; read word; echo got $word'\n", "\ngo"),
            (CTRL_Z, PROMPT),
            ("jobs; sleep 3.5\n", PROMPT),
            ("fg\n", "$word'\n"),
            ("something\n", PROMPT),
        ],
    );
}

#[test]
fn ctrl_z_also_stops_the_wait_for_the_lock() {
    let nodes = Nodes::shared();
    let holder = Started::new(&mut nodes.script("stopped-wait", "echo held; sleep 30"));
    assert_eq!(holder.line(), "held");
    let mut screen = Screen::start(&["bash", "--norc", "--noprofile", "-i"], |command| {
        let command = command.env("QUORLOCK", env!("CARGO_BIN_EXE_quorlock")).env("PS1", PROMPT);
        command.envs(nodes.settings())
    });
    screen.wait_for(PROMPT);
    screen.press("\"$QUORLOCK\" run stopped-wait -- echo it ran\n");
    screen.wait_for("quorlock: waiting: ");
    screen.press(CTRL_Z);
    screen.wait_for(PROMPT);
    holder.process().signal(Signal::TERM);
    screen.press("sleep 0.5\n");
    screen.wait_for(PROMPT);
    // The stopped job must leave the lock to other clients.
    let other = Started::new(&mut nodes.script("stopped-wait", "echo acquired"));
    assert_eq!(other.line(), "acquired");
    assert!(!screen.text().contains("\nit ran"));
    screen.press("fg\n");
    screen.wait_for("\nit ran");
}

#[test]
fn a_background_command_that_reads_is_stopped_until_fg() {
    assert_same_output(
        &[],
        &[
            (
                "$RUN sh -c 'read word; echo got $word' & while [ -z \"$(jobs -s)\" ]; do sleep 0.05; done\n",
                PROMPT,
            ),
            ("fg\n", "$word'\n"),
            ("something\n", PROMPT),
        ],
    );
}

#[test]
fn kill_terminates_a_background_command() {
    assert_same_output(
        &[],
        &[
            ("$RUN sh -c ': >started; exec sleep 60' &\n", PROMPT),
            ("until rm started 2>/dev/null; do sleep 0.05; done\n", PROMPT),
            // The shell reports a job's exit only when it next checks, so sleep until the job is
            // gone.
            ("kill %1; while kill -0 $! 2>/dev/null; do sleep 0.05; done; sleep 0.05\n", PROMPT),
            ("wait $!; echo code $?\n", PROMPT),
        ],
    );
}

#[test]
fn a_pager_works_alone_and_in_a_pipeline() {
    for start in ["$RUN less lines\n", "$RUN cat lines | less\n"] {
        assert_same_output(
            &["less"],
            &[
                (start, "line 22\n"),
                (" ", "line 45\n"),
                (CTRL_Z, PROMPT),
                ("fg\n", "line 45\n"),
                ("q", PROMPT),
            ],
        );
    }
}

#[test]
fn job_control_works_in_a_nested_shell() {
    assert_same_output(
        &[],
        &[
            ("$RUN bash --norc --noprofile -i\n", PROMPT),
            ("sh -c 'echo go; exec sleep 30'\n", "\ngo"),
            (CTRL_Z, PROMPT),
            ("kill -9 %1; sleep 0.3\n", PROMPT),
            ("exit 3\n", PROMPT),
            ("echo code $?\n", PROMPT),
        ],
    );
}

#[test]
fn a_password_is_not_shown() {
    assert_same_output(
        &[],
        &[("$RUN bash -c 'read -sp word: x; echo; echo $x'\n", "\nword:"), ("secret\n", PROMPT)],
    );
}

#[test]
fn ctrl_z_does_not_leave_the_command_stopped_without_a_shell() {
    let nodes = Nodes::shared();
    let run = [env!("CARGO_BIN_EXE_quorlock"), "run", "no-shell", "--"];
    let program = ["sh", "-c", "echo go; read word; echo got $word"];
    let mut screen =
        Screen::start(&[&run[..], &program].concat(), |command| command.envs(nodes.settings()));
    screen.wait_for("go");
    screen.press(CTRL_Z);
    // Give the launcher time to try to stop itself.
    std::thread::sleep(Duration::from_millis(100));
    screen.press("something\n");
    screen.wait_for("got something");
}

#[test]
fn ctrl_z_does_not_leave_the_commands_own_group_stopped_without_a_shell() {
    let script = "trap 'echo continued; kill $!' CONT; sleep 60 & echo go; wait";
    let run = ["quorlock", "run", "own-group", "--", "timeout", "1m", "sh", "-c", script];
    let mut screen = Screen::start(&run, |command| command.envs(Nodes::shared().settings()));
    screen.wait_for("go");
    screen.press(CTRL_Z);
    screen.wait_for("continued");
}

#[test]
fn the_terminal_is_restored_after_the_command_is_killed() {
    let nodes = Nodes::shared();
    let ttl = scaled("4s", "1s");
    let job = "trap \"\" TERM; stty raw -echo; while :; do sleep 0.1; done";
    let script =
        format!("\"$QUORLOCK\" run --ttl {ttl} --max-hold 100ms raw -- sh -c '{job}'; stty -a");
    let mut screen = Screen::start(&["sh", "-c", &script], |command| {
        command.env("QUORLOCK", env!("CARGO_BIN_EXE_quorlock")).envs(nodes.settings())
    });
    until("`stty` has printed the modes", || screen.text().contains("echok").then_some(()));
    screen.wait_for(" icanon ");
    screen.wait_for(" echo ");
}
