//! Benchmarks that use callgrind to count the instructions for acquiring and releasing a lock, and
//! for individual steps of that.
//!
//! This crate's library provides the fake nodes, and `src/main.rs` compares the counts with
//! `pins.txt`.

#![allow(missing_docs, unused_qualifications, reason = "gungraun's macros trigger these")]

use std::hint::black_box;

use gungraun::{
    Callgrind, LibraryBenchmarkConfig, library_benchmark, library_benchmark_group, main,
};
use quorlock::seam::fuzz;
use quorlock_instructions::{Fixture, Operation, REPEATS, UNCOUNTED_PATTERN};

fn repeat<T>(mut once: impl FnMut() -> T) {
    for _ in 0..REPEATS {
        black_box(once());
    }
}

// Return the fixture, so that dropping it is not counted.
#[library_benchmark]
#[bench::plain(Fixture::new(Operation::Plain))]
#[bench::fenced(Fixture::new(Operation::Fenced))]
#[bench::three(Fixture::new(Operation::Three))]
#[bench::eight_at_once(Fixture::new(Operation::Eight))]
fn lock(fixture: Fixture) -> Fixture {
    fixture.measure();
    fixture
}

#[library_benchmark]
#[bench::one(Fixture::new(Operation::Extend))]
fn extend(fixture: Fixture) -> Fixture {
    fixture.measure();
    fixture
}

#[library_benchmark]
#[bench::usual(b"+OK\r\n")]
#[bench::counted(b"*2\r\n:1\r\n:1764000000000000\r\n")]
fn first_answer(bytes: &[u8]) {
    repeat(|| fuzz::first_answer(black_box(bytes), usize::MAX));
}

#[library_benchmark]
#[bench::granted(b"+OK\r\n")]
#[bench::refused(b"-NOPERM no right to that\r\n")]
fn replies(bytes: &[u8]) {
    repeat(|| fuzz::replies(black_box(bytes)));
}

#[library_benchmark]
#[bench::one(&["orders:42"])]
#[bench::three(&["orders:42", "stock:a", "stock:b"])]
fn keys(names: &[&str]) {
    repeat(|| fuzz::keys(black_box(names), "shop:"));
}

#[library_benchmark]
#[bench::plain("redis://user:password@10.0.0.1:6380/2")]
fn url(url: &str) {
    repeat(|| fuzz::nodes(black_box(url)));
}

library_benchmark_group!(name = locks, benchmarks = [lock, extend]);
library_benchmark_group!(name = parts, benchmarks = [first_answer, replies, keys, url]);

/// glibc tunables that stop `memset` and `memcpy` from using `rep stosb` and `rep movsb`.
///
/// Callgrind counts those instructions once per byte, and whether glibc uses them for blocks of a
/// few kilobytes depends on the CPU.
const NO_REPEATED_STORES: &str =
    "glibc.cpu.x86_rep_stosb_threshold=1000000000:glibc.cpu.x86_rep_movsb_threshold=1000000000";

main!(
    config = LibraryBenchmarkConfig::default().env("GLIBC_TUNABLES", NO_REPEATED_STORES).tool(
        Callgrind::with_args(["cache-sim=no", &format!("toggle-collect={UNCOUNTED_PATTERN}")])
    ),
    library_benchmark_groups = [locks, parts]
);
