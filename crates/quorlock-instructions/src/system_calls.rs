//! Counts the system calls of each operation, which cost far more than their few instructions suggest.
//!
//! The nodes are in memory, so the counts exclude socket I/O, which concurrent locks share. They also
//! exclude clock readings, which need a system call only under valgrind.

use std::collections::BTreeMap;
use std::env;
use std::process::Command;

use quorlock_instructions::{Fixture, Operation, REPEATS};

use crate::Outcome;

/// The argument that makes this program perform the operations, instead of counting them.
pub(crate) const PERFORM_ARG: &str = "perform";

const OPERATIONS: [(&str, Operation); 5] = [
    ("plain", Operation::Plain),
    ("run", Operation::Run),
    ("fenced", Operation::Fenced),
    ("three", Operation::Three),
    ("extend", Operation::Extend),
];

/// The markers that surround the repetitions of an operation in valgrind's log.
const BEGIN: &str = "begin of ";
const END: &str = "end of operation";

/// Returns the number of system calls per repetition of each operation, by the name of its pin.
pub(crate) fn count() -> Outcome<BTreeMap<String, u64>> {
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=none", "--trace-syscalls=yes"]).arg(env::current_exe()?);
    let output = valgrind.arg(PERFORM_ARG).output()?;
    if !output.status.success() {
        return Err(format!("counting the system calls failed with {}", output.status).into());
    }
    Ok(parse(&String::from_utf8_lossy(&output.stderr)))
}

pub(crate) fn perform() {
    for (name, operation) in OPERATIONS {
        let fixture = Fixture::unseeded(operation);
        // One write for each marker keeps valgrind's lines out of it.
        let begin = format!("{BEGIN}{name}\n");
        eprint!("{begin}");
        fixture.measure();
        eprint!("{END}");
    }
}

fn parse(log: &str) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for part in log.split(BEGIN).skip(1) {
        let mut lines = part.split(END).next().unwrap_or_default().lines();
        let name = lines.next().unwrap_or_default();
        let calls = lines.filter(|line| is_counted(line)).count();
        counts.insert(format!("system_calls.{name}"), (calls / REPEATS) as u64);
    }
    counts
}

/// Returns whether a line of the log starts a counted system call of the main thread.
fn is_counted(line: &str) -> bool {
    let Some((caller, call)) = line.split_once(") ") else { return false };
    let is_main_thread = caller.starts_with("SYSCALL[") && caller.contains(",1](");
    // A call that may block has a second line for its result.
    is_main_thread && !call.starts_with("...") && !call.starts_with("sys_clock_gettime")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_main_threads_calls_between_the_markers_are_counted() {
        let once = "SYSCALL[7,1](39) sys_getpid ()[sync] --> Success(0x7)\n\
                    SYSCALL[7,1](318) sys_getrandom ( 0x1, 16, 0 ) --> [async] ...\n\
                    SYSCALL[7,1](318) ... [async] --> Success(0x10)\n\
                    SYSCALL[7,1](228) sys_clock_gettime( 1, 0x2 )[sync] --> Success(0x0)\n\
                    SYSCALL[7,2](39) sys_getpid ()[sync] --> Success(0x7)\n";
        let calls = once.repeat(REPEATS);
        let counts = parse(&format!("{calls}{BEGIN}plain\n{calls}{END}\n{calls}"));
        assert_eq!(Vec::from_iter(counts), [("system_calls.plain".to_owned(), 2)]);
    }
}
