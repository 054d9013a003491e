//! Tests each subcommand that accepts several names against mixed outcomes.
//!
//! `NAMES` stands for two names. The lock `good` is free, and its job has succeeded. The other name
//! has a problem, and comes both before and after `good`, on the command line and in the alphabet.

use quorlock_testkit::{sampled, scaled};

use self::Problem::{Damaged, Failed, Held, Lost, Unknown};
use super::fixture::{Fixture, OTHER_HOLDER};
use super::outcome::{Outcome, assert_no_failures, exits};
use super::subcommands;

#[derive(Clone, Copy, Debug)]
enum Problem {
    /// Another client holds the lock.
    Held,
    /// The file `lease` is for both names, but another client now holds this one.
    Lost,
    /// The job has failed.
    Failed,
    /// The job's history is a key of the wrong type.
    Damaged,
    /// The name has never been used.
    Unknown,
}

fn cells(other: &str) -> Vec<(Problem, &'static str, Outcome)> {
    let quoted = format!("`{other}`");
    let in_json = format!("\"name\":\"{other}\"");
    let held = format!("{quoted}: held by client 1111");
    let acquired = format!("+[lock]:{other} 2h");
    let history = format!("+quorlock:history:[lock]:{other} 840h");
    let recorded = ["+quorlock:history:[lock]:good 840h", &history, "+quorlock:jobs:[lock]: 840h"];
    let ran = exits(0).keys(&recorded).file("+ran");
    let both_verdicts = exits(1).prints("`good`: succeeded for 1").prints(&quoted);
    vec![
        (Held, "run -n NAMES -- touch ran", exits(75)),
        (Failed, "run -n --once 1 NAMES -- touch ran", exits(125)),
        (Held, "run -n --at-most 2 NAMES -- touch ran", ran.clone()),
        (Failed, "run -n NAMES -- touch ran", ran),
        (Held, "hold -n --lease new NAMES", exits(75)),
        (Failed, "hold -n NAMES", exits(0).keys(&["+[lock]:good 2h", &acquired])),
        (Lost, "extend --lease lease", exits(124)),
        (Lost, "release --lease lease", exits(124).keys(&["-[lock]:good"]).file("-lease")),
        (Held, "release --yes --force NAMES", exits(125)),
        (Held, "status NAMES", exits(0).prints("`good`: held by nobody").prints(&held)),
        (Failed, "status --once 1 NAMES", both_verdicts.clone()),
        (Unknown, "status --once 1 NAMES", both_verdicts),
        (
            Failed,
            "status --json --once 1 NAMES",
            exits(1).prints("\"has_succeeded\":true").prints("\"has_succeeded\":false"),
        ),
        (Failed, "jobs NAMES", exits(0).prints("good").prints(other)),
        (Failed, "jobs --json --failed NAMES", exits(0).prints(&in_json).omits("good")),
        (Unknown, "jobs NAMES", exits(1).prints("succeeded").prints(&quoted)),
        (Unknown, "jobs --failed NAMES", exits(1).prints(&quoted)),
        (Unknown, "jobs --prometheus NAMES", exits(0).prints("name=\"good\"").prints(&quoted)),
        (Damaged, "jobs NAMES", exits(125).prints("succeeded").prints(&quoted)),
        (Damaged, "jobs --prometheus NAMES", exits(0).prints("quorlock_history_damaged_jobs 1\n")),
    ]
}

fn prepare(fixture: &mut Fixture, problem: Problem, other: &str, names: &[&str]) {
    fixture.reset();
    fixture.add_success("good");
    match problem {
        Held => fixture.add_lock(other, OTHER_HOLDER),
        Lost => {
            let lease = fixture.hold(names);
            fixture.write("lease", lease.json.to_string());
            fixture.add_lock("good", &lease.lock_value);
            fixture.add_lock(other, OTHER_HOLDER);
        }
        Failed => fixture.add_failure(other),
        Damaged => {
            fixture.add_failure(other);
            fixture.send(&["SET", &format!("quorlock:history:[lock]:{other}"), "text"]);
        }
        Unknown => {}
    }
}

#[test]
fn every_subcommand_that_accepts_several_names_has_a_row() {
    let mut expected = subcommands::all();
    expected.retain(|subcommand| subcommands::accepts_several_names(subcommand));
    let lines: Vec<_> = cells("bad").into_iter().map(|(_, line, _)| line).collect();
    subcommands::assert_covered(&expected, &lines);
}

#[test]
fn one_good_name_does_not_hide_the_problem_of_another() {
    let mut fixture = Fixture::start(1);
    let mut failures = Vec::new();
    for (index, other) in ["bad", "worse"].into_iter().enumerate() {
        // At the small scale, the two orders take turns.
        for names in
            sampled(2, [["good", other], [other, "good"]].into_iter().skip(scaled(index, 0)))
        {
            for (problem, line, outcome) in cells(other) {
                prepare(&mut fixture, problem, other, &names);
                let line = line.replace("NAMES", &names.join(" "));
                if let Some(failure) = outcome.check(&mut fixture, &line) {
                    failures.push(format!("{problem:?} {names:?}: {failure}"));
                }
            }
        }
    }
    assert_no_failures(&failures);
}
