//! Fuzzes the library's handling of external input with reproducible random data.
//!
//! Run `fuzz --help` for the options. A stack overflow or a failed allocation aborts the process
//! before it can print the failing input. In that case, the input's number is in the progress file,
//! whose path is printed when each target starts.

use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::panic::{self, AssertUnwindSafe};
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use clap::Parser;
use quorlock_testkit::fuzz::{Pass, Target};
use quorlock_testkit::platform;

/// The default stack size of tokio's worker threads.
const STACK_SIZE: usize = 2 * 1024 * 1024;
const MIB: u64 = 1024 * 1024;

/// Test the library's handling of server replies, URLs and lock names with random input.
///
/// The same seed always produces the same inputs. Each failing input is printed with a command that
/// reproduces the failure.
#[derive(Debug, Parser)]
#[command(name = "fuzz")]
struct Options {
    /// Run only this target: reply, url or names [default: all, in sequence]
    #[arg(long)]
    target: Option<Target>,
    /// Run this many inputs per target
    #[arg(long, default_value_t = 100_000)]
    inputs: u64,
    /// Stop each target after this many seconds
    #[arg(long)]
    seconds: Option<u64>,
    /// Generate the inputs from this seed
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Start at this input number
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Limit the process's memory to this many MiB
    #[arg(long, default_value_t = 1024)]
    memory: u64,
}

fn main() -> ExitCode {
    let options = Options::parse();
    match run(options) {
        Ok(0) => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("fuzz: {error}");
            ExitCode::from(2)
        }
    }
}

fn run(options: Options) -> io::Result<u64> {
    platform::limit_memory(options.memory * MIB)?;
    // Silence the default hook. Panics are caught and reported together with their input.
    panic::set_hook(Box::new(|_| {}));
    let worker = thread::Builder::new().stack_size(STACK_SIZE).spawn(move || {
        let targets = options.target.map_or_else(|| Target::ALL.to_vec(), |one| vec![one]);
        targets.into_iter().map(|target| fuzz_target(target, &options)).sum()
    })?;
    worker.join().unwrap_or_else(|_| Err(io::Error::other("the fuzzer itself panicked")))
}

/// Fuzzes one target and returns the number of failing inputs.
fn fuzz_target(target: Target, options: &Options) -> io::Result<u64> {
    let corpus = target.corpus();
    let progress_path = progress_path(target);
    let mut progress = File::create(&progress_path)?;
    println!("{target}: writing the current input number to {}", progress_path.display());
    let (begun, limit) = (Instant::now(), options.seconds.map(Duration::from_secs));
    let (mut done, mut bytes, mut failed, mut slowest) = (0, 0, 0, (Duration::ZERO, 0));
    let mut excused: u64 = 0;
    for number in options.from..options.from.saturating_add(options.inputs) {
        let start = begun.elapsed();
        if limit.is_some_and(|limit| start >= limit) {
            break;
        }
        progress.rewind()?;
        progress.write_all(format!("{number:>20}\n").as_bytes())?;
        let input = target.input(&corpus, options.seed, number);
        let caught = panic::catch_unwind(AssertUnwindSafe(|| target.judge(&input)));
        match caught.unwrap_or_else(|panic| Err(panic_message(panic.as_ref()))) {
            Ok(Pass::Strict) => {}
            Ok(_) => excused += 1,
            Err(failure) => {
                failed += 1;
                report(target, options.seed, number, &input, &failure);
            }
        }
        slowest = slowest.max((begun.elapsed().saturating_sub(start), number));
        (done, bytes) = (done + 1, bytes + input.len());
    }
    fs::remove_file(progress_path)?;
    let (took, (longest, slowest)) = (begun.elapsed(), slowest);
    println!(
        "{target}: {done} inputs, {bytes} bytes, {took:.1?}, {failed} failed; slowest: input {slowest} ({longest:.1?})"
    );
    if excused > 0 {
        println!("{target}: {excused} inputs were excused because the password was in an address");
    }
    Ok(failed)
}

fn progress_path(target: Target) -> PathBuf {
    std::env::temp_dir().join(format!("quorlock-fuzz-{target}-{}", std::process::id()))
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    format!("panicked: {}", text.unwrap_or("no message"))
}

fn report(target: Target, seed: u64, number: u64, input: &[u8], failure: &str) {
    let shown = &input[..input.len().min(400)];
    println!(
        "{target}: fuzz --target {target} --seed {seed} --from {number} --inputs 1\n    {}\n    {failure:.800}",
        shown.escape_ascii()
    );
}
