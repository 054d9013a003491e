//! Decides which cases and contenders run, from the options and from what is installed.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::Outcome;
use crate::contender::Name;
use crate::options::Options;
use crate::rivals::Rival;
use crate::stage::{METHOD_ARG, method};
use crate::workload::{self, Case};

pub(crate) struct Plan {
    pub(crate) cases: Vec<Case>,
    /// One line for each rival and for the baseline, which states what runs or why it is skipped.
    pub(crate) notes: Vec<String>,
}

impl Plan {
    /// Makes the plan, and reports each skipped contender on standard error.
    pub(crate) fn new(options: &Options) -> Outcome<Self> {
        let (mut cases, mut notes) = (selected(options)?, Vec::new());
        let names: BTreeSet<Name> = cases.iter().flat_map(|case| case.contenders.clone()).collect();
        for name in names {
            match Rival::of(name).map(Rival::describe) {
                None => {}
                Some(Ok(description)) => notes.push(format!("{name}: {description}")),
                Some(Err(why)) => {
                    let note = format!("{name}: skipped because {why}");
                    eprintln!("{note}");
                    notes.push(note);
                    cases.iter_mut().for_each(|case| case.contenders.retain(|it| *it != name));
                }
            }
        }
        cases.retain(|case| !case.contenders.is_empty());
        if cases.is_empty() {
            return Err("none of the selected contenders can run the selected workloads".into());
        }
        if let Some(baseline) = &options.baseline {
            check_baseline(baseline)?;
            notes.push(format!("baseline: quorlock as built into {}", baseline.display()));
        }
        Ok(Self { cases, notes })
    }
}

/// Returns the cases and contenders that the command line selects.
fn selected(options: &Options) -> Outcome<Vec<Case>> {
    let mut cases = workload::all(options.scale(), &options.contention);
    for wanted in &options.only {
        if !cases.iter().any(|case| case.workload == wanted) {
            return Err(format!("unknown workload `{wanted}`; see --list").into());
        }
    }
    cases.retain(|case| {
        options.only.is_empty() || options.only.iter().any(|wanted| case.workload == wanted)
    });
    if !options.cases.is_empty() {
        cases = named(&cases, &options.cases)?;
    }
    let is_wanted =
        |name: &Name| options.contenders.is_empty() || options.contenders.contains(name);
    // Each baseline runs next to its counterpart, so that both see the same background load.
    let with_baseline =
        |name: Name| [Some(name), name.baseline().filter(|_| options.baseline.is_some())];
    for case in &mut cases {
        let wanted = case.contenders.iter().copied().filter(is_wanted);
        case.contenders = wanted.flat_map(with_baseline).flatten().collect();
    }
    let has_baseline = |case: &Case| case.contenders.iter().any(|name| name.baseline().is_some());
    if options.baseline.is_some() && !cases.iter().any(has_baseline) {
        return Err("--baseline needs quorlock or quorlock-fenced among the contenders".into());
    }
    Ok(cases)
}

/// Returns the cases whose name contains any of `patterns`, and the cases they are compared with.
fn named(cases: &[Case], patterns: &[String]) -> Outcome<Vec<Case>> {
    let mut matches = Vec::new();
    for pattern in patterns {
        let found: Vec<_> = cases.iter().filter(|case| case.name.contains(pattern)).collect();
        if found.is_empty() {
            return Err(format!("no selected case has `{pattern}` in its name; see --list").into());
        }
        matches.extend(found);
    }
    let is_needed = |case: &&Case| {
        matches.iter().any(|found| std::ptr::eq(*found, *case) || found.is_compared_with(case))
    };
    Ok(cases.iter().filter(is_needed).cloned().collect())
}

/// Fails unless `program` measures in the same way as this executable.
fn check_baseline(program: &Path) -> Outcome {
    let path = program.display();
    let output = Command::new(program).arg(METHOD_ARG).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("cannot run the baseline {path}: {error}"))?;
    if String::from_utf8_lossy(&output.stdout).trim_end() == method() {
        return Ok(());
    }
    Err(format!(
        "the baseline {path} is not comparable with this executable ({}); build it from the same \
         benchmark sources and with the same profile, for example with `build-baseline`",
        method()
    )
    .into())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn select(arguments: &str) -> Outcome<Vec<Case>> {
        selected(&Options::try_parse_from(["bench"].into_iter().chain(arguments.split(' ')))?)
    }

    #[test]
    fn a_baseline_runs_next_to_each_selected_build_of_quorlock() {
        let cases = select("--only latency --contenders etcd,quorlock --baseline old").unwrap();
        assert_eq!(cases[0].contenders, [Name::Quorlock, Name::Baseline, Name::Etcd]);
        let cases = select("--only latency --contenders quorlock").unwrap();
        assert_eq!(cases[0].contenders, [Name::Quorlock]);
        assert!(select("--contenders raw --baseline old").is_err());
    }

    #[test]
    fn options_select_the_contended_cases() {
        let cases = select("--only contended --clients 8,3,8 --hold 5 --window 2").unwrap();
        let names: Vec<_> = cases.iter().map(|case| case.name.as_str()).collect();
        assert_eq!(names, ["3 clients, hold 5 ms", "8 clients, hold 5 ms"]);
        assert!(cases.iter().all(|case| case.window.as_secs() == 2));
        for invalid in ["--clients 0", "--clients 1001", "--hold 1001", "--window 0", "--window 51"]
        {
            assert!(select(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_named_case_runs_with_the_case_that_it_is_compared_with() {
        let cases = select("--quick --only network --case 32").unwrap();
        let names: Vec<_> = cases.iter().map(|case| case.name.as_str()).collect();
        assert_eq!(names, ["20 ms, separate locks, hold 5 ms", "20 ms, 32 slots, hold 5 ms"]);
        assert!(select("--only network --case frozen").is_err());
    }

    #[test]
    fn another_program_is_rejected_as_a_baseline() {
        let error = check_baseline(Path::new("true")).unwrap_err();
        assert!(error.to_string().contains("is not comparable"), "{error}");
    }
}
