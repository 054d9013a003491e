//! The `model` program, which lists and checks the variants that `quorlock_model` defines.

use std::process::ExitCode;

use quorlock_model::report::{self, Outcome};
use quorlock_model::variants::{self, Expected, Size};
use quorlock_model::{eviction, group};

const HELP: &str = "\
Check quorlock's algorithm in every state that a few nodes and attempts can reach.

A variant that follows the library's rules and assumptions must satisfy every
property. A variant that breaks a rule or an assumption must violate a specific
property. No server or network connection is needed.

Usage:
  model list             List the variants, and the property that each must violate
  model check NAME...    Check the named variants and print the shortest counterexamples
  model all [--long]     Check all variants, including the slowest only with --long
  model --help           Print this help

The exit status is 0 if every variant gives the expected result, and 1 otherwise.

The search is limited to 5 nodes, 3 attempts, a TTL of 6 ticks, 2 renewals per
lease and 3 faults. A Sentinel group or cluster has at most 3 witnesses and 2
failovers. See crates/quorlock-model/README.md for the properties and conclusions.";

/// A variant of any of the models.
struct Variant {
    name: &'static str,
    description: &'static str,
    expected: Expected,
    size: Size,
    check: Box<dyn Fn() -> Outcome>,
}

fn main() -> ExitCode {
    let words: Vec<_> = std::env::args().skip(1).collect();
    let words: Vec<_> = words.iter().map(String::as_str).collect();
    let all = all_variants();
    match words[..] {
        ["list"] => {
            for Variant { name, description, expected, size, .. } in all {
                let long = if size == Size::Long { " (long)" } else { "" };
                println!("{name:26} {description}{long}");
                if let Expected::Violates(property) = expected {
                    println!("{:26}   must violate: {property}", "");
                }
            }
            ExitCode::SUCCESS
        }
        ["all"] => check(all.iter().filter(|variant| variant.size != Size::Long)),
        ["all", "--long"] => check(&all),
        ["check", ref names @ ..] if are_known(names, &all) => {
            check(all.iter().filter(|variant| names.contains(&variant.name)))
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

fn all_variants() -> Vec<Variant> {
    let independent = variants::all().into_iter().map(|variant| {
        let variants::Variant { name, description, expected, size, .. } = variant;
        let check = Box::new(move || report::check(&variant));
        Variant { name, description, expected, size, check }
    });
    let groups = group::variants::all().into_iter().map(|variant| {
        let group::variants::Variant { name, description, expected, size, .. } = variant;
        Variant { name, description, expected, size, check: Box::new(move || variant.check()) }
    });
    let evictions = eviction::variants::all().into_iter().map(|variant| {
        let eviction::variants::Variant { name, description, expected, .. } = variant;
        let check = Box::new(move || variant.check());
        Variant { name, description, expected, size: Size::Small, check }
    });
    independent.chain(groups).chain(evictions).collect()
}

fn are_known(names: &[&str], all: &[Variant]) -> bool {
    let is_known = |name: &&str| all.iter().any(|variant| variant.name == *name);
    !names.is_empty() && names.iter().all(is_known)
}

fn check<'a>(chosen: impl IntoIterator<Item = &'a Variant>) -> ExitCode {
    let mut all_as_expected = true;
    for variant in chosen {
        println!("{}: {}", variant.name, variant.description);
        let outcome = (variant.check)();
        let is_expected = outcome.matches(variant.expected);
        println!("  {outcome}");
        if !is_expected {
            let expected = match variant.expected {
                Expected::Holds => "every property to hold".to_owned(),
                Expected::Violates(property) => format!("a violation of {property}"),
            };
            println!("  NOT AS EXPECTED: expected {expected}");
        }
        all_as_expected &= is_expected;
    }
    if all_as_expected { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
