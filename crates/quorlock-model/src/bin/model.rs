//! `model list | check NAME... | all [--long]`: lists the variants, or checks them. What they are
//! is said in the library.

use std::process::ExitCode;

use quorlock_model::report;
use quorlock_model::variants::{self, Expected, Size, Variant};

const HELP: &str = "\
Checks the algorithm of the lock in every state that a few nodes and attempts can reach.
Some variants keep the rules of the library, and every promise has to hold. The others break one rule, and a promise has to fail.

  model list             prints the variants
  model check NAME...    checks these variants, and prints the shortest way to a broken promise
  model all [--long]     checks all variants; those that take minutes only with --long
  model --help           prints this text

Ends with 0 if every variant gave the expected result, else with 1. Nothing is connected to, no server is needed.
Limits of the search: 5 nodes, 3 attempts, a TTL of 3 ticks, 2 extends of each lock, 3 faults. The promises and all results are in
crates/quorlock-model/README.md.";

fn main() -> ExitCode {
    let words: Vec<_> = std::env::args().skip(1).collect();
    let words: Vec<_> = words.iter().map(String::as_str).collect();
    let all = variants::all();
    match words[..] {
        ["list"] => {
            for Variant { name, says, size, .. } in all {
                let long = if size == Size::Long { " (long)" } else { "" };
                println!("{name:26} {says}{long}");
            }
            ExitCode::SUCCESS
        }
        ["all"] => check(all.iter().filter(|one| one.size != Size::Long)),
        ["all", "--long"] => check(&all),
        ["check", ref names @ ..] if are_known(names, &all) => {
            check(all.iter().filter(|one| names.contains(&one.name)))
        }
        ["help" | "--help" | "-h"] => {
            println!("{HELP}");
            ExitCode::SUCCESS
        }
        _ => {
            eprintln!("{HELP}");
            ExitCode::FAILURE
        }
    }
}

fn are_known(names: &[&str], all: &[Variant]) -> bool {
    let is_known = |name: &&str| all.iter().any(|one| one.name == *name);
    !names.is_empty() && names.iter().all(is_known)
}

fn check<'a>(chosen: impl IntoIterator<Item = &'a Variant>) -> ExitCode {
    let mut is_right = true;
    for variant in chosen {
        println!("{}: {}", variant.name, variant.says);
        let outcome = report::check(variant);
        let is_expected = outcome.is_as(variant.expected);
        println!("  {outcome}");
        if !is_expected {
            let expected = match variant.expected {
                Expected::Holds => "every promise holds".to_owned(),
                Expected::Breaks(promise) => format!("this promise fails: {promise}"),
            };
            println!("  NOT AS EXPECTED, which is: {expected}");
        }
        is_right &= is_expected;
    }
    if is_right { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
