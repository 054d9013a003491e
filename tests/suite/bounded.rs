//! Checks guarantee G7 for memory and tasks: held locks, waiting tasks and a frozen node use a
//! bounded amount of both, which is freed afterwards.
//!
//! Each test runs `tests/footprint` as a separate process, and checks the figures that it prints.
//! The bounds leave a margin above the measurements in `docs/internals/benchmark.md`, so that they hold
//! with any kind of nodes and under any load.

use std::collections::BTreeMap;
use std::process::Command;

use quorlock_testkit::{Backend, scaled, skip};

/// The number of bytes that buffers may retain from the largest burst while the client is idle.
const BUFFER_BYTES: f64 = 1.2e6;

/// The number of bytes that the runtime and the measured program may retain after the handle has
/// been dropped.
const CLOSED_BYTES: f64 = 1e5;

/// The figures of one scenario, by name.
struct Figures(BTreeMap<String, f64>);

impl Figures {
    /// Runs a single-process scenario, and checks that dropping the handle frees its memory.
    fn measure(scenario: &str, options: &[&str]) -> Self {
        let figures = Self::run(scenario, options);
        figures.assert_at_most("bytes_closed", CLOSED_BYTES);
        figures
    }

    /// Runs a scenario and parses its figures.
    fn run(scenario: &str, options: &[&str]) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let backend = runtime.expect("the runtime should start").block_on(Backend::for_own_tests());
        let output = Command::new(env!("CARGO_BIN_EXE_quorlock-footprint"))
            .env("QUORLOCK_BACKEND", backend.expect("the backend should work").to_string())
            .arg(scenario)
            .args(options)
            .output()
            .expect("cargo should have built quorlock-footprint");
        let stdout = String::from_utf8_lossy(&output.stdout);
        // This output is shown if the test fails, or with `--nocapture`.
        println!("{stdout}{}", String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "{}", output.status);
        let figure = |line: &str| {
            let (name, value) = line.strip_prefix(scenario)?.strip_prefix('.')?.split_once(' ')?;
            Some((name.to_owned(), value.parse().ok()?))
        };
        Self(stdout.lines().filter_map(figure).collect())
    }

    #[track_caller]
    fn get(&self, name: &str) -> f64 {
        *self.0.get(name).unwrap_or_else(|| panic!("the output has no figure named {name}"))
    }

    #[track_caller]
    fn assert_at_most(&self, name: &str, bound: f64) {
        let value = self.get(name);
        assert!(value <= bound, "{name} is {value}, which exceeds {bound}");
    }
}

/// The maximum number of allocations for acquiring and releasing a lock on five nodes. Two of them
/// are made by the measuring program, and one or two are the lock's share of the replies to `INFO`.
const MAX_ALLOCATIONS: f64 = 17.0;

#[test]
#[cfg_attr(not(full_scale), ignore = "needs QUORLOCK_SCALE=full")]
fn g7_a_held_lock_uses_no_task_and_at_most_one_kilobyte_until_released() {
    let options = ["--locks", "10000", "--ttl", "900", "--hold", "0"];
    let figures = Figures::measure("held", &options);
    figures.assert_at_most("guard_bytes", 64.0);
    // The connections' buffers depend on timing, and are bounded separately.
    let own = figures.get("bytes_per_lock") - figures.get("bytes_left") / figures.get("locks");
    assert!(own <= 1024.0, "each lock uses {own} bytes");
    assert_eq!(figures.get("tasks_per_lock"), 0.0);
    figures.assert_at_most("bytes_left", BUFFER_BYTES);
    assert_eq!(figures.get("tasks_left"), 0.0);
    // Neither renewing nor releasing ten thousand locks may leak memory.
    let locks = figures.get("locks");
    let first = figures.get("bytes_per_lock");
    figures.assert_at_most("bytes_per_lock_extended", first + BUFFER_BYTES / locks);
    figures.assert_at_most("bytes_per_lock_second_time", first + BUFFER_BYTES / locks);
    figures.assert_at_most("bytes_left_second_time", BUFFER_BYTES);
}

#[test]
fn g7_a_waiter_uses_only_its_own_task_and_less_than_four_kilobytes() {
    let figures = Figures::measure("waiters", &["--waiters", "1000", "--hold", "0"]);
    // The connections keep the buffers of the first burst, whose size depends on timing. They are
    // bounded separately below.
    let own = figures.get("bytes_per_waiter") - figures.get("bytes_left") / 1000.0;
    assert!(own <= 3750.0, "each waiter uses {own} bytes");
    assert_eq!(figures.get("tasks_per_waiter"), 1.0);
    figures.assert_at_most("bytes_left", BUFFER_BYTES);
    assert_eq!(figures.get("tasks_left"), 0.0);
}

/// By default, the node stays frozen until the client has given up its connection. Set
/// `QUORLOCK_FROZEN_SECONDS=60` to freeze it for a minute.
#[test]
#[cfg_attr(not(full_scale), ignore = "needs QUORLOCK_SCALE=full")]
fn g7_memory_for_a_frozen_node_is_bounded_and_freed_when_it_resumes() {
    let seconds = std::env::var("QUORLOCK_FROZEN_SECONDS").unwrap_or_else(|_| "35".to_owned());
    let figures = Figures::measure("frozen", &["--cycles", "5000", "--frozen", &seconds]);
    // A pending release takes less than a kilobyte. Allow for 4096 of them, plus the buffers.
    figures.assert_at_most("bytes_last", 4096.0 * 1024.0 + BUFFER_BYTES);
    // A silent connection stays open for up to 30 seconds, and keeps as many acquisitions in flight.
    figures.assert_at_most("bytes_first", 2.0 * 4096.0 * 1024.0 + BUFFER_BYTES);
    // Until the node is declared down, up to 8192 commands can be waiting for its replies. Allow
    // for a task and a share of a round's state for each command.
    figures.assert_at_most("bytes_most", 8192.0 * 8192.0);
    figures.assert_at_most("tasks_most", 2.0 * 8192.0);
    let (first, last) = (figures.get("cycles_first"), figures.get("cycles_last"));
    assert!(last >= 4.0 * first, "{last} cycles should be at least four times {first}");
    // Memory must not grow with the number of locks. Buffers may still grow, but only so far.
    let growth = (128.0 * (last - first)).min(2.0 * BUFFER_BYTES);
    figures.assert_at_most("bytes_last", figures.get("bytes_first") + growth);
    figures.assert_at_most("bytes_left", BUFFER_BYTES / 2.0);
    assert_eq!(figures.get("tasks_left"), 0.0);
}

#[test]
fn g7_released_locks_leak_no_memory() {
    let figures = Figures::measure("slope", &["--slope", "0", "--batches", scaled("6", "40")]);
    figures.assert_at_most("cycles_failed", 0.0);
    figures.assert_at_most("bytes_most", BUFFER_BYTES);
    // The limit is smaller than a lock value, a request or a task, so leaking any of those fails
    // the test. The slope includes buffers that are still growing, and approaches zero in a longer
    // run.
    let lower_bound = figures.get("bytes_per_cycle") - figures.get("bytes_per_cycle_error");
    assert!(lower_bound <= 64.0, "at least {lower_bound} bytes are leaked per lock");
    // This count hardly depends on the speed or load of the host, so any increase must be
    // deliberate. `docs/internals/benchmark.md` lists the allocations.
    figures.assert_at_most("allocations_per_cycle", MAX_ALLOCATIONS);
}

/// This test uses one node. With several, a busy host can delay the queue's home node during only
/// one of the measurements, and a spread queue costs more however many processes wait. A test in
/// `waiting/progress.rs` counts the commands on five nodes, for both kinds of queue.
#[test]
fn g7_the_cost_of_a_handover_does_not_scale_with_the_number_of_waiting_processes() {
    if std::fs::File::open("/proc/self/schedstat").is_err() {
        return skip("measuring the CPU time of a process requires /proc/PID/schedstat");
    }
    // The waiters also refresh their entries, which adds more to each handover on a busy machine.
    let processes = scaled("30", "50");
    let figures = Figures::run("crowd", &["--processes", processes, "--nodes", "1"]);
    if figures.0.is_empty() {
        return skip("embedded nodes do not report commands or CPU time");
    }
    for what in ["commands", "client_cpu_ms", "server_cpu_ms"] {
        figures.assert_at_most(
            &format!("{what}_of_{processes}"),
            3.0 * figures.get(&format!("{what}_of_5")),
        );
    }
}
