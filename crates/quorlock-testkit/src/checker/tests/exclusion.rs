//! Tests for mutual exclusion. Leases on one resource may be adjacent, but must not overlap.

use super::*;

#[test]
fn accepts_one_holder_after_another() {
    accepts(&check([a().takes(0, 5).releases(20), b().takes(1, 20).releases(30)]));
}

#[test]
fn rejects_two_concurrent_holders() {
    rejects(
        &check([a().takes(0, 5).releases(20), b().takes(1, 19).releases(30)]),
        "two holders of r: a#1 from 5ms until 20ms (released) and b#1 from 19ms until 30ms (released)",
    );
}

#[test]
fn rejects_each_lease_that_overlaps_one_long_lease() {
    let short = Client::new("c").takes(0, 10).releases(11);
    let found = check([a().takes(0, 5).releases(50), short, b().takes(1, 40).releases(60)]);
    assert_eq!(found.len(), 2, "{found:?}");
}

#[test]
fn accepts_two_holders_of_two_resources() {
    let mut other = Recorder::new("b");
    let other = [
        other.acquire("s", ms(1)).granted(ms(6), ms(101), None),
        other.release(1, ms(9)).done(ms(10)),
    ];
    let mut history = history([a().takes(0, 5).releases(20)]);
    history.extend(other);
    accepts(&Checker::new().check(&history));
}

#[test]
fn accepts_a_holder_after_the_previous_deadline() {
    accepts(&check([a().takes(0, 5).loses(99, 0), b().takes(90, 100).releases(110)]));
}

#[test]
fn rejects_a_holder_before_the_previous_deadline() {
    let found = check([a().takes(0, 5).releases(130), b().takes(90, 99).releases(110)]);
    assert!(matches!(&found[0], Violation::Overlap { first, .. } if first.ended == Ended::Expired));
}

#[test]
fn accepts_a_holder_after_a_release_that_never_returned() {
    let mut client = Recorder::new("a");
    let open =
        [client.acquire("r", ms(0)).granted(ms(5), ms(100), None), client.release(1, ms(20))];
    let mut history = history([b().takes(1, 20).releases(30)]);
    history.extend(open);
    accepts(&Checker::new().check(&history));
}

#[test]
fn rejects_a_holder_during_an_extension() {
    let found = check([
        a().takes(0, 5).extends(50, 60, 150).releases(140),
        b().takes(90, 120).releases(130),
    ]);
    assert!(matches!(&found[..], [Violation::Overlap { .. }]), "{found:?}");
}

#[test]
fn accepts_a_holder_after_an_extension_that_returned_too_late() {
    let late = a().takes(0, 5).loses(98, 0).extends(50, 101, 150);
    accepts(&check([late, b().takes(90, 120).releases(130)]));
}

#[test]
fn accepts_a_holder_after_the_previous_loss_was_reported() {
    accepts(&check([a().takes(0, 5).loses(40, 0), b().takes(1, 41).releases(60)]));
}

#[test]
fn rejects_a_holder_before_the_previous_loss_was_reported() {
    let found = check([a().takes(0, 5).loses(42, 0), b().takes(1, 41).releases(60)]);
    assert!(matches!(&found[..], [Violation::Overlap { .. }]), "{found:?}");
}

#[test]
fn accepts_a_holder_after_the_previous_holder_died() {
    accepts(&check([a().takes(0, 5).dies(30), b().takes(1, 30).releases(60)]));
}

#[test]
fn rejects_a_holder_before_the_previous_holder_died() {
    let found = check([a().takes(0, 5).dies(31), b().takes(1, 30).releases(60)]);
    assert!(matches!(&found[0], Violation::Overlap { first, .. } if first.ended == Ended::Died));
}

#[test]
fn accepts_acquires_that_were_refused_or_never_returned() {
    let mut other = Recorder::new("b");
    let mut history = history([a().takes(0, 5).releases(20)]);
    history.push(other.acquire("r", ms(1)).refused(ms(6)));
    history.push(other.acquire("r", ms(7)));
    accepts(&Checker::new().check(&history));
}

#[test]
fn accepts_a_grant_that_came_after_its_deadline() {
    let found =
        check([a().takes(0, 5).releases(130), b().takes(0, 120).takes(140, 145).releases(150)]);
    assert!(!found.iter().any(|v| matches!(v, Violation::Overlap { .. })), "{found:?}");
}

#[test]
fn rejects_leases_that_start_together_unless_one_is_empty() {
    let both = check([a().takes(0, 5).releases(20), b().takes(1, 5).releases(30)]);
    assert!(matches!(&both[..], [Violation::Overlap { .. }]), "{both:?}");
    // A lease that ends at the instant it starts was never held.
    accepts(&check([a().takes(0, 5).releases(5), b().takes(1, 5).releases(30)]));
}

#[test]
fn one_client_may_hold_leases_in_sequence_but_not_concurrently() {
    let twice = check([a().takes(0, 5).takes(1, 6).releases(9)]);
    assert!(matches!(&twice[..], [Violation::Overlap { .. }]), "{twice:?}");
    accepts(&check([a().takes(0, 5).releases(9).takes(6, 9).releases(12)]));
}

#[test]
fn a_grant_only_conflicts_if_it_returns_before_its_deadline() {
    let holder = || a().takes(80, 99).releases(130);
    let late = check([holder(), b().takes(0, 100).releases(101)]);
    accepts(&late);
    let early = check([holder(), b().takes(0, 99).releases(101)]);
    assert!(matches!(&early[0], Violation::Overlap { .. }), "{early:?}");
}

#[test]
fn an_extension_only_applies_if_it_returns_before_the_deadline() {
    let with = |ret| {
        let extended = a().takes(0, 5).extends(50, ret, 150).releases(140);
        let history = history([extended, b().takes(90, 100).releases(130)]);
        Checker::new().losses(Losses::Unheard).check(&history)
    };
    accepts(&with(100));
    assert!(matches!(&with(99)[..], [Violation::Overlap { .. }]));
}

#[test]
fn an_extension_keeps_the_resource_until_its_own_deadline_and_no_longer() {
    let extended = || a().takes(0, 5).extends(50, 60, 150).loses(149, 0);
    accepts(&check([extended(), b().takes(90, 149).releases(160)]));
    let found = check([extended(), b().takes(90, 148).releases(160)]);
    assert!(matches!(&found[..], [Violation::Overlap { .. }]), "{found:?}");
    let silent = || a().takes(0, 5).extends(50, 60, 150).releases(170);
    accepts(&check([silent(), b().takes(90, 150).releases(160)])[1..]);
    let found = check([silent(), b().takes(90, 149).releases(160)]);
    assert!(matches!(&found[0], Violation::Overlap { first, .. } if first.until == ms(150)));
}

#[test]
fn extensions_apply_in_the_order_in_which_they_return() {
    // The renewal that started first returned last, so its deadline applies.
    let extended = |last| a().takes(0, 5).extends(10, 60, last).extends(20, 40, 130).releases(140);
    accepts(&check([extended(120), b().takes(90, 120).releases(150)])[1..]);
    let found = check([extended(121), b().takes(90, 120).releases(150)]);
    assert!(matches!(&found[0], Violation::Overlap { .. }), "{found:?}");
}

#[test]
fn an_extension_that_was_refused_or_is_open_changes_nothing() {
    let mut holder = Recorder::new("a");
    let mut history = history([b().takes(90, 100).releases(130)]);
    history.push(holder.acquire("r", ms(0)).granted(ms(5), ms(100), None));
    history.push(holder.extend(1, ms(10)).refused(ms(20)));
    history.push(holder.extend(1, ms(30)));
    history.push(holder.lost(1, ms(99), ms(0)));
    accepts(&Checker::new().check(&history));
}

#[test]
fn the_death_of_a_client_only_ends_its_own_leases() {
    let found = check([a().takes(0, 5).releases(50), b().takes(1, 30).releases(40), {
        Client::new("c").dies(10)
    }]);
    assert!(matches!(&found[..], [Violation::Overlap { .. }]), "{found:?}");
}

#[test]
fn a_lease_ends_at_the_earliest_release_loss_or_death() {
    for ended in [
        a().takes(0, 5).releases(20).dies(30).loses(40, 0),
        a().takes(0, 5).releases(40).dies(30).loses(20, 0),
        a().takes(0, 5).dies(40).dies(20).releases(30),
    ] {
        let events = ended.1.clone();
        accepts(&check([ended, b().takes(1, 20).releases(30)]));
        let found = check([Client(Recorder::new("a"), events), b().takes(1, 19).releases(30)]);
        assert!(matches!(&found[..], [Violation::Overlap { .. }]), "{found:?}");
    }
}

#[test]
fn accepts_concurrent_readers_including_a_downgraded_writer() {
    let readers =
        [a().takes(0, 5).shares(5).releases(30), b().takes(1, 10).shares(10).releases(40)];
    accepts(&check(readers));
    let writer = a().takes(0, 5).shares(20).releases(50);
    accepts(&check([writer, b().takes(1, 20).shares(20).releases(40)]));
}

#[test]
fn rejects_any_overlap_between_a_writer_and_a_reader() {
    let reads = |client: Client, from, until| client.takes(0, from).shares(from).releases(until);
    let writes = |client: Client, from, until| client.takes(0, from).releases(until);
    assert_eq!(check([reads(a(), 5, 30), writes(b(), 29, 40)]).len(), 1);
    assert_eq!(check([writes(a(), 5, 30), reads(b(), 29, 40)]).len(), 1);
    let downgraded = || a().takes(0, 5).shares(20).releases(50);
    assert_eq!(check([downgraded(), reads(b(), 19, 40)]).len(), 1);
    assert_eq!(check([downgraded(), writes(b(), 40, 45)]).len(), 1);
    // A short read lease must not hide a longer one that started earlier.
    let short = reads(Client::new("c"), 10, 11);
    assert_eq!(check([reads(a(), 5, 50), short, writes(b(), 40, 45)]).len(), 1);
}

#[test]
fn rejects_more_clients_than_allowed_on_several_resources() {
    let limit = |most| Limit { resources: vec!["r".to_owned(), "s".to_owned()], most };
    let held = || {
        let other = b().takes_other("s", 0, 10, None).releases(30);
        history([a().takes(0, 5).releases(20), other, Client::new("c").takes(0, 20).releases(25)])
    };
    accepts(&Checker::new().limit(limit(2)).check(&held()));
    let found = Checker::new().limit(limit(1)).check(&held());
    assert!(
        matches!(&found[..], [Violation::TooMany { holds, .. }] if holds.len() == 2),
        "{found:?}"
    );
}

#[test]
fn rejects_a_leader_that_acts_after_its_successor() {
    let [one, two] = ["a", "b"].map(Recorder::new);
    let mut history: History =
        [one.leads("r", 1, ms(1)), one.leads("r", 1, ms(2))].into_iter().collect();
    history.extend([two.leads("r", 2, ms(3)), one.leads("r", 3, ms(4)), two.leads("s", 2, ms(5))]);
    accepts(&Checker::new().check(&history));
    history.extend([one.leads("r", 1, ms(6))]);
    let found = Checker::new().check(&history);
    assert!(matches!(&found[..], [Violation::TwoLeaders { .. }]), "{found:?}");
}
