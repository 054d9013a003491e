//! Tests `hold`, `extend` and `release` against each state of the lease file.
//!
//! The file is named `lease`, and belongs to the lock `held`. Another client holds `busy`, and the
//! name `free` is unused.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use rustix::process::geteuid;

use self::State::{
    Absent, Directory, Empty, Expired, ExpiredAndTaken, Lost, OtherText, ReadOnly, Taken,
    Truncated, Utf16, Valid,
};
use super::fixture::{Fixture, Lease, OTHER_HOLDER};
use super::outcome::{Outcome, assert_no_failures, exits};
use crate::support::{is_supported, messages};

#[derive(Clone, Copy, Debug)]
enum State {
    Absent,
    Directory,
    Empty,
    OtherText,
    Truncated,
    Valid,
    /// The lease is valid, and encoded as Windows PowerShell saves a command's output.
    Utf16,
    ReadOnly,
    /// The lease has not expired, but its key is gone.
    Lost,
    /// The lease has not expired, but another client holds the lock.
    Taken,
    Expired,
    ExpiredAndTaken,
}

/// A command prefix that makes even `root` respect the permissions of a file.
const WITHOUT_OVERRIDE: &str = "setpriv --bounding-set -dac_override --inh-caps -dac_override";

fn cells(state: State) -> Vec<(&'static str, Outcome)> {
    let hold = |if_replaceable: Outcome| match state {
        Valid | Utf16 | ReadOnly | Lost | Taken => exits(125).prints("may still be held"),
        _ => if_replaceable,
    };
    let acquired = match state {
        Directory => exits(125),
        _ => exits(0).keys(&["+[lock]:free 2h"]).file("+lease"),
    };
    let from_stdin = |if_held: Outcome, if_lost: Outcome| match state {
        Absent | Directory => exits(125),
        Empty | OtherText | Truncated => exits(125).prints("does not contain a lease"),
        Valid | Utf16 | ReadOnly => if_held,
        Lost | Taken => if_lost.prints("no longer held on a majority of the nodes"),
        Expired | ExpiredAndTaken => if_lost.prints("was lost: its lease expired"),
    };
    let from_file = |if_held: Outcome, if_lost: Outcome| match state {
        Absent | Directory | ReadOnly => exits(125).prints("cannot open lease"),
        _ => from_stdin(if_held, if_lost),
    };
    let extended = || exits(0).keys(&["=[lock]:held 2h"]);
    let released = || exits(0).keys(&["-[lock]:held"]);
    vec![
        ("hold -n --lease lease free", hold(acquired)),
        ("hold -n --lease lease busy", hold(exits(75))),
        ("extend --lease lease", from_file(extended().file("+lease"), exits(124))),
        ("release --lease lease", from_file(released().file("-lease"), exits(124).file("-lease"))),
        (
            "extend --lease lease && quorlock release --lease lease",
            from_file(released().file("-lease"), exits(124)),
        ),
        ("extend < <(cat lease)", from_stdin(extended().prints("[\"held\"]"), exits(124))),
        ("release < <(cat lease)", from_stdin(released(), exits(124))),
    ]
}

fn prepare(fixture: &mut Fixture, state: State, lease: &Lease) {
    fixture.reset();
    fixture.add_lock("busy", OTHER_HOLDER);
    match state {
        Lost | Expired => {}
        Taken | ExpiredAndTaken => fixture.add_lock("held", OTHER_HOLDER),
        _ => fixture.add_lock("held", &lease.lock_value),
    }
    let text = lease.json.to_string();
    match state {
        Absent => {}
        Directory => fs::create_dir(fixture.path("lease")).unwrap(),
        Empty => fixture.write("lease", ""),
        OtherText => fixture.write("lease", "left by an earlier run"),
        Truncated => fixture.write("lease", &text[..text.len() - 1]),
        Valid | Lost | Taken => fixture.write("lease", text),
        Utf16 => fixture.write("lease", to_utf16(&text)),
        ReadOnly => {
            fixture.write("lease", text);
            fs::set_permissions(fixture.path("lease"), Permissions::from_mode(0o400)).unwrap();
        }
        Expired | ExpiredAndTaken => {
            let mut expired = lease.json.clone();
            expired["until_ms"] = (jiff::Timestamp::now().as_millisecond() - 1).into();
            fixture.write("lease", expired.to_string());
        }
    }
}

fn to_utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn check_columns(fixture: &mut Fixture, states: &[State]) {
    let lease = fixture.hold(&["held"]);
    let mut failures = Vec::new();
    for &state in states {
        for (line, outcome) in cells(state) {
            prepare(fixture, state, &lease);
            if let Some(failure) = outcome.check(fixture, line) {
                failures.push(format!("{state:?}: {failure}"));
            }
        }
    }
    assert_no_failures(&failures);
}

#[test]
fn a_file_without_a_lease_is_only_replaced() {
    check_columns(&mut Fixture::start(1), &[Absent, Directory, Empty, OtherText, Truncated]);
}

#[test]
fn a_lease_works_while_its_lock_is_held_and_is_replaced_only_once_it_has_expired() {
    check_columns(&mut Fixture::start(1), &[Valid, Utf16, Lost, Taken, Expired, ExpiredAndTaken]);
}

#[test]
fn a_read_only_lease_is_kept_and_works_only_on_standard_input() {
    let mut fixture = Fixture::start(1);
    if geteuid().is_root() {
        if !is_supported(&format!("{WITHOUT_OVERRIDE} true")) {
            return;
        }
        fixture.wrapper = WITHOUT_OVERRIDE.to_owned();
    }
    check_columns(&mut fixture, &[ReadOnly]);
}

#[test]
fn the_largest_lease_can_be_read_in_every_way() {
    // JSON needs six bytes for this character, which a prefix may contain, and two for a quote.
    let padding = |char: &str| char.repeat(1_024 - "lock:".len() - 2);
    let name = |number: u8| format!("{number:02}");
    let mut fixture = Fixture::start(1);
    for (prefix, name_start) in [("", &*padding("\"")), (&*padding("\x01"), "")] {
        fixture.reset();
        let url = fixture.nodes.urls() + "?quarantine=off";
        let label = "\\".repeat(64);
        fixture.wrapper =
            format!("QUORLOCK_NODES={url} QUORLOCK_PREFIX=lock:{prefix} QUORLOCK_LABEL='{label}'");
        let names: Vec<_> =
            (0..64).map(|number| format!("'{name_start}{}'", name(number))).collect();
        let held = fixture.run(&format!("hold {}", names.join(" ")));
        assert!(held.status.success(), "{held:?}");
        fixture.write("lease", to_utf16(&String::from_utf8(held.stdout).unwrap()));
        for (line, status) in [
            ("hold -n --lease lease a", 125),
            ("extend <lease", 0),
            ("extend --lease <(cat lease)", 0),
            ("extend --lease lease", 0),
            ("release --lease lease", 0),
        ] {
            let output = fixture.run(line);
            assert_eq!(output.status.code(), Some(status), "{line}: {}", messages(&output));
        }
        assert_eq!(fixture.nodes.query(&["KEYS", "lock:*"]), [redis::Value::Array(Vec::new())]);
    }
}
