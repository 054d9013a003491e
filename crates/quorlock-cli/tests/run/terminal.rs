//! On a terminal, a command under `run` behaves as without it: the same keys bring the same text to
//! the screen.

use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;

use crate::screen::Screen;
use crate::support::{Nodes, Started, until};

const PROMPT: &str = "READY> ";
const CTRL_C: &str = "\x03";
const CTRL_Z: &str = "\x1a";
const CTRL_BACKSLASH: &str = "\x1c";

/// What is pressed, and the text that has to come before the next step.
type Step = (&'static str, &'static str);

/// Types the steps into two shells: `$RUN` is empty in the first one, and `quorlock run ..` in the
/// second one.
#[track_caller]
fn same_on_the_screen(programs: &[&str], steps: &[Step]) {
    if let Some(missing) = programs.iter().chain(&["bash", "setsid"]).find(|name| !is_there(name)) {
        eprintln!("skipped: there is no {missing}");
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let lines: String = (0..200).map(|number| format!("line {number}\n")).collect();
    std::fs::write(folder.path().join("lines"), lines).unwrap();
    let name = folder.path().file_name().unwrap().to_str().unwrap();
    let run = format!("{} run --ttl 1s {name} --", env!("CARGO_BIN_EXE_quorlock"));
    assert_eq!(shown("", folder.path(), steps), shown(&run, folder.path(), steps));
}

fn is_there(program: &str) -> bool {
    let paths = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&paths).any(|folder| folder.join(program).exists())
}

fn shown(run: &str, folder: &Path, steps: &[Step]) -> String {
    let bash = ["bash", "--norc", "--noprofile", "-i"];
    let nodes = Nodes::shared().urls();
    let mut screen = Screen::start(&bash, |command| {
        let command = command.current_dir(folder).env("RUN", run).env("PS1", PROMPT);
        command.env("QUORLOCK_NODES", nodes).env("HISTFILE", "").env("LESS", "")
    });
    screen.wait_for(PROMPT);
    for (keys, text) in steps {
        screen.press(keys);
        screen.wait_for(text);
    }
    without_process_ids(&screen.text())
}

/// `[1] 4711` is what a shell says of a background job.
fn without_process_ids(text: &str) -> String {
    let lines = text.lines().map(|line| match line.strip_prefix("[1] ") {
        Some(rest) if rest.parse::<u32>().is_ok() => "[1]",
        _ => line,
    });
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn ctrl_c_and_ctrl_backslash_end_the_command() {
    for key in [CTRL_C, CTRL_BACKSLASH] {
        same_on_the_screen(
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
fn ctrl_c_reaches_a_command_once_that_goes_on() {
    let script = "$RUN sh -c 'trap \"echo INT\" INT; echo go; for i in 1 2 3 4 5 6; do sleep 0.1; done; exit 4'; echo $?\n";
    same_on_the_screen(&[], &[(script, "\ngo"), (CTRL_C, PROMPT)]);
}

#[test]
fn ctrl_c_ends_a_script_with_its_loop() {
    for shell in ["bash", "dash"] {
        let script = "printf '%s\\n' 'for i in 1 2; do $RUN sh -c \"echo go; exec sleep 30\"; done; echo went on' >loop\n";
        let start = if shell == "bash" { "bash loop\n" } else { "dash loop\n" };
        same_on_the_screen(
            &[shell],
            &[(script, PROMPT), (start, "\ngo"), (CTRL_C, PROMPT), ("echo code $?\n", PROMPT)],
        );
    }
}

#[test]
fn ctrl_z_stops_the_command_and_fg_continues_it_after_more_than_a_ttl() {
    same_on_the_screen(
        &[],
        &[
            ("$RUN sh -c 'echo go; read word; echo got $word'\n", "\ngo"),
            (CTRL_Z, PROMPT),
            ("jobs; sleep 1.5\n", PROMPT),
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
        command.env("QUORLOCK_NODES", nodes.urls())
    });
    screen.wait_for(PROMPT);
    screen.press("\"$QUORLOCK\" run stopped-wait -- echo it ran\n");
    // Nothing shows that it waits.
    std::thread::sleep(Duration::from_millis(300));
    screen.press(CTRL_Z);
    screen.wait_for(PROMPT);
    holder.process().signal(Signal::TERM);
    screen.press("sleep 0.5\n");
    screen.wait_for(PROMPT);
    assert!(!screen.text().contains("\nit ran"));
    screen.press("fg\n");
    screen.wait_for("\nit ran");
}

#[test]
fn a_background_command_that_reads_is_stopped_until_fg() {
    same_on_the_screen(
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
fn kill_ends_a_background_command() {
    same_on_the_screen(
        &[],
        &[
            ("$RUN sleep 30 &\n", PROMPT),
            // The shell tells of the end when it next looks, so that has come by then.
            ("kill %1; sleep 2; wait %1; echo code $?\n", PROMPT),
        ],
    );
}

#[test]
fn a_pager_works_alone_and_in_a_pipeline() {
    for start in ["$RUN less lines\n", "$RUN cat lines | less\n"] {
        same_on_the_screen(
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
fn a_shell_in_the_shell_has_jobs_of_its_own() {
    same_on_the_screen(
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
    same_on_the_screen(
        &[],
        &[("$RUN bash -c 'read -sp word: x; echo; echo $x'\n", "\nword:"), ("secret\n", PROMPT)],
    );
}

#[test]
fn without_a_shell_ctrl_z_stops_nothing_for_good() {
    let nodes = Nodes::shared();
    let run = [env!("CARGO_BIN_EXE_quorlock"), "run", "no-shell", "--"];
    let program = ["sh", "-c", "echo go; read word; echo got $word"];
    let mut screen = Screen::start(&[&run[..], &program].concat(), |command| {
        command.env("QUORLOCK_NODES", nodes.urls())
    });
    screen.wait_for("go");
    screen.press(CTRL_Z);
    // Longer than the front waits before it stops itself.
    std::thread::sleep(Duration::from_millis(100));
    screen.press("something\n");
    screen.wait_for("got something");
}

#[test]
fn the_terminal_is_as_before_when_the_command_had_to_be_killed() {
    let nodes = Nodes::shared();
    let script = "\"$QUORLOCK\" run --ttl 1s --max-hold 100ms raw -- sh -c 'trap \"\" TERM; stty raw -echo; while :; do sleep 0.1; done'; stty -a";
    let mut screen = Screen::start(&["sh", "-c", script], |command| {
        command.env("QUORLOCK", env!("CARGO_BIN_EXE_quorlock")).env("QUORLOCK_NODES", nodes.urls())
    });
    until("the modes are shown", || screen.text().contains("echok").then_some(()));
    screen.wait_for(" icanon ");
    screen.wait_for(" echo ");
}
