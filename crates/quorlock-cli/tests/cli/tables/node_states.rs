//! Tests every subcommand against each state of the nodes.
//!
//! Each cell starts with the lock `held` and its file `lease`, the job `good` that has succeeded, the
//! job `bad` that has failed, and the export `backup`. The name `free` is unused.

use jiff::Timestamp;
use quorlock_testkit::{sampled, scaled};

use self::State::{
    Conflicting, Crowded, Damaged, Healthy, Minority, MinorityAndOneDown, OneDown, OtherMaxTtl,
    Quarantined, TwoDown,
};
use super::crowd::crowd;
use super::fixture::{Fixture, Lease, MEMBERSHIP_RECORD, OTHER_HOLDER};
use super::outcome::{Outcome, assert_no_failures, exits};
use super::subcommands;

/// The state of three nodes, or of one if it is crowded.
#[derive(Clone, Copy)]
enum State {
    Healthy,
    OneDown,
    TwoDown,
    /// Only the first node has the lock and the jobs' records.
    Minority,
    /// The first node has the keys, the second lacks them, and the third is down.
    MinorityAndOneDown,
    /// The nodes have different completion records, and another client has the lock on the first.
    Conflicting,
    /// On the first node, the completion records and the history of `good` have the wrong type.
    Damaged,
    /// The nodes have recorded a `max_ttl` of four hours.
    OtherMaxTtl,
    Quarantined,
    /// Another application has about 1,000 idle connections and 100,000 keys on the server.
    Crowded,
}

/// A command line, and its outcome in one state.
type Cell = (&'static str, Outcome);

const BACKUP: &str = r#"{"quorlock_export":1,"prefix":"[lock]:"}
{"key":"quorlock:done:[lock]:old 1","expires_at_ms":null,"value":"1 500 web-1\ttouch"}
{"count":1}
"#;

const GOOD_RECORD: &str = "quorlock:done:[lock]:good 1";
/// The key of the completion record in [`BACKUP`].
const IMPORTED_RECORD: &str = "quorlock:done:[lock]:old 1";

fn cells(state: State) -> Vec<Cell> {
    let groups = [
        acquiring,
        using_leases,
        showing_locks,
        showing_jobs,
        finding_successes,
        editing_records,
        others,
    ];
    groups.into_iter().flat_map(|group| group(state)).collect()
}

/// Returns the outcome of a command that needs only replies from a majority.
fn with_quorum(state: State, outcome: Outcome) -> Outcome {
    if matches!(state, TwoDown) { exits(69) } else { outcome }
}

/// Returns the outcome of a command that insists on its own `max_ttl`. It starts to change the
/// nodes' value, by giving the membership record an expiry of twice that value.
fn as_lock_client(state: State, outcome: Outcome) -> Outcome {
    match state {
        OtherMaxTtl => outcome.keys_on_quorum(&["+quorlock:marker:[lock]: 8h"]),
        _ => outcome,
    }
}

fn acquiring(state: State) -> Vec<Cell> {
    let if_free = |granted: Outcome| match state {
        TwoDown | Quarantined | OtherMaxTtl => as_lock_client(state, exits(69)),
        _ => granted,
    };
    let if_held = |granted: Outcome| match state {
        Minority => granted,
        _ => if_free(exits(75)),
    };
    let attempts = |status: i32, name: &str, hours: u32| {
        let history = format!("+quorlock:history:[lock]:{name} {hours}h");
        let list = format!("+quorlock:jobs:[lock]: {hours}h");
        exits(status).keys_on_quorum(&[&history, &list])
    };
    let counter = "+quorlock:fence:[lock]:free 24h";
    let runs = |name: &str| attempts(0, name, 840).file("+ran");
    vec![
        ("run -n free -- touch ran", if_free(runs("free"))),
        ("run -n held -- touch ran", if_held(runs("held"))),
        ("run -n --at-most 2 held -- touch ran", if_free(runs("held"))),
        (
            "run -n --fenced --hold-at-least 1h free -- touch ran",
            match state {
                TwoDown => exits(69).may_change(&[counter]),
                _ => if_free(runs("free").keys_on_quorum(&["+[lock]:free 1h", counter])),
            },
        ),
        (
            "run -n --once 1 free -- touch ran",
            if_free(runs("free").keys_on_quorum(&["+quorlock:done:[lock]:free 1 840h"])),
        ),
        ("run -n --once 1 free -- false", if_free(attempts(1, "free", 840))),
        (
            "run -n --schedule 06:00 free -- touch ran",
            if_free(
                attempts(0, "free", 858)
                    .keys_on_quorum(&["+quorlock:done:[lock]:free DATE 840h"])
                    .file("+ran"),
            ),
        ),
        (
            "hold -n free",
            if_free(exits(0).keys_on_quorum(&["+[lock]:free 2h"]).prints("[\"free\"]")),
        ),
        (
            "hold -n --lease new held",
            if_held(exits(0).keys_on_quorum(&["+[lock]:held 2h"]).file("+new")),
        ),
    ]
}

fn using_leases(state: State) -> Vec<Cell> {
    let no_quorum = || exits(69).prints("fewer than 2 of 3 nodes are available");
    let extended = exits(0).keys_on_quorum(&["=[lock]:held 2h"]);
    let extend = |success: Outcome| match state {
        Minority => exits(124).may_change(&["=[lock]:held 2h"]),
        TwoDown | MinorityAndOneDown => no_quorum().may_change(&["=[lock]:held 2h"]),
        _ => as_lock_client(state, success),
    };
    vec![
        ("extend --lease lease", extend(extended.clone().file("+lease"))),
        ("extend <lease", extend(extended.prints("[\"held\"]"))),
        (
            "release --lease lease",
            match state {
                Minority => exits(124).keys(&["-[lock]:held"]).file("-lease"),
                TwoDown | MinorityAndOneDown => no_quorum().keys(&["-[lock]:held"]),
                _ => {
                    as_lock_client(state, exits(0).keys_on_quorum(&["-[lock]:held"]).file("-lease"))
                }
            },
        ),
        (
            "release --force held --yes",
            match state {
                TwoDown => exits(69),
                OneDown => exits(0).keys(&["-[lock]:held"]).prints("is left to expire"),
                _ => exits(0).keys(&["-[lock]:held"]).prints("`held`: held by nobody\n"),
            },
        ),
        ("release --force held", with_quorum(state, exits(125).prints("Pass --yes"))),
        ("release --force free --yes", with_quorum(state, exits(0).prints("held by nobody"))),
    ]
}

fn showing_locks(state: State) -> Vec<Cell> {
    let holder = match state {
        TwoDown => "fewer than 2 of 3 nodes are available",
        Minority => "`held`: held by nobody; on 1 of 3 nodes",
        MinorityAndOneDown => "`held`: unknown",
        _ => "`held`: held by `",
    };
    vec![
        ("status held", with_quorum(state, exits(0)).prints(holder)),
        ("status --watch held 2>&1 | head -1", exits(141).prints(holder)),
        (
            "status --json held",
            match state {
                Minority | MinorityAndOneDown => exits(0).prints("\"holder\":null"),
                _ => with_quorum(state, exits(0).prints("\"holder\":{")),
            },
        ),
        (
            "locks",
            match state {
                Crowded => exits(1).prints("raise --limit"),
                Minority => exits(0).omits("held"),
                _ => with_quorum(state, exits(0).prints("held")),
            },
        ),
        (
            "locks --json --limit 200000",
            match state {
                Minority => exits(0).omits("held"),
                MinorityAndOneDown => exits(0).prints("\"state\":\"unknown\""),
                _ => with_quorum(state, exits(0).prints("\"state\":\"held\"").omits("app:")),
            },
        ),
    ]
}

fn showing_jobs(state: State) -> Vec<Cell> {
    // A damaged history is reported, and the other nodes' copies are still shown.
    let reads_good = || match state {
        Damaged => exits(125).prints("the history of `good` has an entry that cannot be parsed"),
        _ => exits(0),
    };
    let cells = [
        ("status --once 1 bad", exits(1)),
        ("status --schedule 06:00 --grace 7h good", exits(1)),
        ("jobs", reads_good().prints("good").prints("bad")),
        ("jobs --json --failed", reads_good().prints("\"bad\"").omits("\"good\"")),
        ("jobs --prometheus", exits(0).prints("quorlock_history_jobs 2\n")),
        ("jobs free", exits(1)),
        ("history good", reads_good().prints("succeeded")),
        ("history --json bad", exits(0).prints("\"outcome\":\"failed\"")),
        ("history free", exits(1)),
    ];
    cells.map(|(line, outcome)| (line, with_quorum(state, outcome))).into()
}

/// One copy of a completion record proves a success, and a lookup copies it to the other nodes.
fn finding_successes(state: State) -> Vec<Cell> {
    let found = match state {
        Minority | MinorityAndOneDown => exits(0).keys_on_one(&["+quorlock:done:[lock]:good 1 1h"]),
        _ => exits(0),
    };
    let shown = found.clone().prints("succeeded for 1").prints("web-1").omits("outdated");
    vec![
        ("status --once 1 good", with_quorum(state, shown)),
        ("run --once 1 good -- touch ran", as_lock_client(state, found)),
    ]
}

fn editing_records(state: State) -> Vec<Cell> {
    let with_every_node = |status: i32| match state {
        OneDown | TwoDown | MinorityAndOneDown => exits(69),
        _ => exits(status),
    };
    let forgotten = with_every_node(0).keys(&["-quorlock:history:[lock]:good"]);
    let exported = exits(0).prints("done:[lock]:good 1").prints("history:[lock]:bad");
    let exported = exported.omits("[lock]:held").omits("marker").omits("app:");
    let exported = match state {
        Conflicting => exported.prints("1 400 web-2").prints("1 600 web-2"),
        Damaged => exported.prints("left out damaged").omits("garbage"),
        _ => exported,
    };
    let written = ["+quorlock:done:[lock]:old 1"];
    let imported = match state {
        // The newer copy keeps its value, and gets the backup's later expiry.
        Conflicting => {
            exits(0).keys_on_quorum(&written).keys_on_one(&["=quorlock:done:[lock]:old 1"])
        }
        Damaged => exits(69).keys_on_quorum(&written).prints("cannot merge with the damaged"),
        _ => with_every_node(0).keys(&written),
    };
    vec![
        (
            "history --forget good",
            match state {
                Minority | MinorityAndOneDown => {
                    forgotten.keys_on_one(&["+quorlock:jobs:[lock]: 1h"])
                }
                _ => forgotten.keys(&["+quorlock:jobs:[lock]: 1h"]),
            },
        ),
        ("history --forget free", with_every_node(1)),
        ("export backup && cat backup", with_quorum(state, exported.clone().file("+backup"))),
        ("export -", with_quorum(state, exported)),
        ("import backup", imported.clone()),
        (r"import --from-prefix old: - < <(sed 's/\[lock]:/old:/' backup)", imported),
    ]
}

fn others(state: State) -> Vec<Cell> {
    let status = match state {
        Quarantined => exits(69).prints("in quarantine"),
        _ => with_quorum(state, exits(0).prints("voting")),
    };
    let doctor = match state {
        TwoDown | Quarantined => exits(2),
        OtherMaxTtl => exits(2).prints("different settings"),
        OneDown | MinorityAndOneDown => exits(1).prints("is unreachable"),
        // Warnings depend on the backend, the load and the limit on open files.
        Healthy | Minority | Conflicting | Damaged | Crowded => exits(0).or_exits(1),
    };
    vec![
        ("status", status.clone()),
        ("status --json", status),
        ("doctor", doctor.clone()),
        ("doctor --json", doctor),
        ("bootstrap", exits(125).prints("Pass --yes")),
        (
            "bootstrap --yes",
            match state {
                TwoDown | Quarantined | OtherMaxTtl => as_lock_client(state, exits(125)),
                _ => exits(0).prints("voting"),
            },
        ),
        ("completions bash", exits(0).prints("complete ")),
        ("man", exits(0).prints(".SH")),
        ("help", exits(0).prints("Usage:")),
    ]
}

fn prepare(fixture: &mut Fixture, state: State, lease: &Lease) {
    fixture.reset();
    fixture.add_lock("held", &lease.lock_value);
    fixture.add_success("good");
    fixture.add_failure("bad");
    fixture.write("lease", lease.json.to_string());
    fixture.write("backup", BACKUP);
    match state {
        Minority => {
            fixture.clear(1);
            fixture.clear(2);
        }
        MinorityAndOneDown => fixture.clear(1),
        OtherMaxTtl => fixture.set_membership(Timestamp::UNIX_EPOCH, 4),
        Quarantined => fixture.set_membership(Timestamp::now(), 3),
        Conflicting => add_conflicts(fixture),
        Damaged => add_damage(fixture),
        Healthy | OneDown | TwoDown | Crowded => {}
    }
}

fn add_conflicts(fixture: &mut Fixture) {
    fixture.replace_key(0, "SET", "[lock]:held", &[OTHER_HOLDER]);
    // The newest copy is neither the first, nor the last, nor the most common one.
    for index in [0, 2] {
        fixture.replace_key(index, "SET", GOOD_RECORD, &["1 900 outdated\ttouch"]);
    }
    // Only the second node's copy is newer than the backup's.
    for (index, time) in [400, 600, 400].into_iter().enumerate() {
        fixture.replace_key(index, "SET", IMPORTED_RECORD, &[&format!("1 {time} web-2\ttouch")]);
    }
}

fn add_damage(fixture: &mut Fixture) {
    fixture.replace_key(0, "ZADD", GOOD_RECORD, &["1", "garbage"]);
    fixture.replace_key(0, "ZADD", IMPORTED_RECORD, &["1", "garbage"]);
    fixture.replace_key(0, "SET", "quorlock:history:[lock]:good", &["garbage"]);
}

/// Shortens the waits of a command that needs a lock, if the nodes will never grant it.
fn without_futile_waits(line: &str, state: State) -> String {
    if !matches!(state, TwoDown | Quarantined | OtherMaxTtl) {
        return line.to_owned();
    }
    // The TTL limits the request timeout.
    let line = line.replace("hold -n", "hold -n --ttl 1s");
    line.replace("run -n", "run -n --ttl 1s --wait-for-nodes 0")
}

fn check_column(fixture: &mut Fixture, state: State) {
    check_cells(fixture, state, cells(state));
}

fn check_cells(fixture: &mut Fixture, state: State, cells: impl IntoIterator<Item = Cell>) {
    let lease = fixture.hold(&["held"]);
    let crashes = match state {
        OneDown | MinorityAndOneDown => 1,
        TwoDown => 2,
        _ => 0,
    };
    for _ in 0..crashes {
        fixture.crash_one();
    }
    let mut failures = Vec::new();
    // At the small scale, the states take turns with the command lines.
    for (line, outcome) in sampled(3, cells.into_iter().skip(scaled(state as usize % 3, 0))) {
        prepare(fixture, state, &lease);
        failures.extend(outcome.check(fixture, &without_futile_waits(line, state)));
    }
    assert_no_failures(&failures);
}

#[test]
fn every_subcommand_has_a_row() {
    let lines: Vec<_> = cells(Healthy).into_iter().map(|(line, _)| line).collect();
    subcommands::assert_covered(&subcommands::all(), &lines);
}

#[test]
fn subcommands_report_their_outcome_on_healthy_nodes() {
    check_column(&mut Fixture::start(3), Healthy);
}

#[test]
fn subcommands_report_their_outcome_with_one_node_down() {
    check_column(&mut Fixture::start(3), OneDown);
}

#[test]
fn subcommands_report_their_outcome_without_a_quorum() {
    check_column(&mut Fixture::start(3), TwoDown);
}

#[test]
fn subcommands_report_their_outcome_with_keys_on_a_minority() {
    check_column(&mut Fixture::start(3), Minority);
}

#[test]
fn subcommands_report_their_outcome_with_keys_on_a_minority_and_one_node_down() {
    check_column(&mut Fixture::start(3), MinorityAndOneDown);
}

#[test]
fn subcommands_report_their_outcome_with_conflicting_records() {
    check_column(&mut Fixture::start(3), Conflicting);
}

#[test]
fn subcommands_report_their_outcome_with_damaged_records_on_one_node() {
    check_column(&mut Fixture::start(3), Damaged);
}

#[test]
fn subcommands_report_their_outcome_with_another_max_ttl() {
    check_column(&mut Fixture::start(3), OtherMaxTtl);
}

#[test]
fn subcommands_report_their_outcome_during_a_quarantine() {
    // Most commands wait to see whether the quarantine ends early, so run them in parallel.
    const THREADS: usize = 2;
    std::thread::scope(|scope| {
        for first in 0..THREADS {
            scope.spawn(move || {
                let share = cells(Quarantined).into_iter().skip(first).step_by(THREADS);
                check_cells(&mut Fixture::start(3), Quarantined, share);
            });
        }
    });
}

#[test]
fn subcommands_report_their_outcome_on_a_crowded_server() {
    let mut fixture = Fixture::start(1);
    let Some(_application) = crowd(&fixture.nodes) else { return };
    check_column(&mut fixture, Crowded);

    // These two commands must search the long list of connections for other quorlock clients.
    fixture.reset();
    fixture.set_membership(Timestamp::UNIX_EPOCH, 4);
    let starts_change = as_lock_client(OtherMaxTtl, exits(69));
    assert_eq!(starts_change.check(&mut fixture, "hold -n --ttl 1s free"), None);
    fixture.send(&["DEL", MEMBERSHIP_RECORD]);
    let bootstrapped = exits(0).keys(&["+quorlock:marker:[lock]:"]).prints("voting");
    assert_eq!(bootstrapped.check(&mut fixture, "bootstrap --yes"), None);
}
