//! Tests for the check that a guard reports a loss before the lock's validity ends.

use super::*;

#[test]
fn ignores_an_extension_after_the_loss() {
    let stubborn = a().takes(0, 5).loses(40, 0).extends(41, 42, 200);
    accepts(&check([stubborn, b().takes(1, 43).releases(60)]));
}

#[test]
fn accepts_a_loss_reported_at_the_deadline() {
    accepts(&check([a().takes(0, 5).loses(100, 0)]));
}

#[test]
fn rejects_a_loss_reported_after_the_deadline() {
    rejects(
        &check([a().takes(0, 5).loses(101, 0)]),
        "loss of r reported 1ms too late, at 101ms: a#1 from 5ms until 100ms (expired)",
    );
}

#[test]
fn accepts_a_late_report_that_scheduling_delay_explains() {
    accepts(&check([a().takes(0, 5).loses(130, 30)]));
}

#[test]
fn rejects_a_late_report_that_exceeds_the_scheduling_delay() {
    let found = check([a().takes(0, 5).loses(130, 29)]);
    assert!(matches!(&found[..], [Violation::LostLate { told: Some(_), .. }]), "{found:?}");
}

#[test]
fn accepts_a_loss_reported_before_the_extended_deadline() {
    accepts(&check([a().takes(0, 5).extends(50, 60, 150).loses(149, 0)]));
}

#[test]
fn a_late_extension_does_not_excuse_a_late_report() {
    let found = check([a().takes(0, 5).extends(50, 100, 150).loses(149, 0)]);
    assert!(matches!(&found[..], [Violation::LostLate { .. }]), "{found:?}");
}

#[test]
fn accepts_a_lease_that_outlives_the_history() {
    accepts(&check([a().takes(0, 5)]));
}

#[test]
fn rejects_a_lease_that_expired_without_a_report() {
    rejects(
        &check([a().takes(0, 5), b().takes(101, 102).releases(103)]),
        "loss of r never reported: a#1 from 5ms until 100ms (expired)",
    );
}

#[test]
fn accepts_a_lease_that_expired_without_a_report_where_losses_were_not_recorded() {
    let history = history([a().takes(0, 5), b().takes(101, 102).releases(103)]);
    accepts(&Checker::new().losses(Losses::Unheard).check(&history));
}

#[test]
fn accepts_a_late_report_about_a_lease_that_was_released_in_time() {
    accepts(&check([a().takes(0, 5).releases(100).loses(130, 0)]));
    let found = check([a().takes(0, 5).releases(101).loses(130, 0)]);
    assert!(matches!(&found[..], [Violation::LostLate { told: Some(_), .. }]), "{found:?}");
}

#[test]
fn no_report_is_required_if_the_process_died_by_the_deadline() {
    let later = || b().takes(101, 102).releases(103);
    accepts(&check([a().takes(0, 5).dies(100), later()]));
    let found = check([a().takes(0, 5).dies(101), later()]);
    assert!(matches!(&found[..], [Violation::LostLate { told: None, .. }]), "{found:?}");
}

#[test]
fn no_report_is_required_if_the_history_ends_by_the_deadline() {
    let goes_on = |end: u64| Client::new("c").takes_other("s", 1, 2, None).releases(end - 1);
    accepts(&check([a().takes(0, 5), goes_on(100)]));
    let found = check([a().takes(0, 5), goes_on(101)]);
    assert!(matches!(&found[..], [Violation::LostLate { told: None, .. }]), "{found:?}");
}

#[test]
fn only_the_first_loss_report_counts() {
    accepts(&check([a().takes(0, 5).loses(100, 0).loses(130, 0)]));
    let found = check([a().takes(0, 5).loses(101, 0).loses(130, 0)]);
    assert!(
        matches!(&found[..], [Violation::LostLate { told: Some(told), .. }] if *told == ms(101)),
        "{found:?}"
    );
}

#[test]
fn rejects_a_late_report_even_if_not_all_losses_were_recorded() {
    let unheard = |at| {
        let history = history([a().takes(0, 5).loses(at, 0)]);
        Checker::new().losses(Losses::Unheard).check(&history)
    };
    accepts(&unheard(100));
    assert!(matches!(&unheard(101)[..], [Violation::LostLate { .. }]));
}

#[test]
fn no_report_is_required_for_a_grant_that_arrives_expired() {
    let later = || b().takes(130, 131).releases(132);
    accepts(&check([a().takes(0, 100), later()]));
    let found = check([a().takes(0, 99), later()]);
    assert!(matches!(&found[..], [Violation::LostLate { told: None, .. }]), "{found:?}");
}

#[test]
fn only_a_timely_extension_postpones_the_report_deadline() {
    let extended = |ret, told| check([a().takes(0, 5).extends(50, ret, 150).loses(told, 0)]);
    accepts(&extended(99, 150));
    assert!(matches!(&extended(99, 151)[..], [Violation::LostLate { .. }]));
    accepts(&extended(100, 100));
    assert!(matches!(&extended(100, 101)[..], [Violation::LostLate { .. }]));
}

#[test]
fn an_extension_can_move_the_deadline_earlier() {
    let shortened = |told| check([a().takes(0, 5).extends(10, 20, 60).loses(told, 0)]);
    accepts(&shortened(60));
    assert!(matches!(&shortened(61)[..], [Violation::LostLate { .. }]));
}

#[test]
fn an_extension_only_shortens_a_lease_if_it_returns_before_the_loss() {
    let shortened = |ret| check([a().takes(0, 5).loses(40, 0).extends(20, ret, 30)]);
    accepts(&shortened(41));
    accepts(&shortened(40));
    assert!(matches!(&shortened(39)[..], [Violation::LostLate { .. }]));
}
