//! Tests the rules for stopping a command, without processes.

use super::*;
use crate::commands::run::shutdown::CommandExit::{Exited, Killed, NeverRan};
use crate::commands::run::shutdown::OrphanPolicy::{Leave, Terminate, Wait};
use crate::unix::signals::Actions;

const NOW: Duration = Duration::from_secs(100);
const TERM: Received = Received { number: 15, sender: 1 };

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn to_launcher(signal: Signal) -> Delivery {
    Delivery {
        signal,
        sender: Sender::Other,
        is_to_group: false,
        is_ignored_by_caller: false,
        is_ignored_by_command: false,
    }
}

fn to_group(signal: Signal) -> Delivery {
    Delivery { is_to_group: true, ..to_launcher(signal) }
}

fn kill_0() -> Delivery {
    Delivery { sender: Sender::Job, ..to_group(Signal::TERM) }
}

fn after(is_once: bool, deliveries: &[Delivery], exit: CommandExit) -> StopState {
    let mut state = StopState::new(is_once);
    for delivery in deliveries {
        state.record(*delivery, NOW);
    }
    assert_eq!(state.orphan_policy(), Leave, "the command is still running");
    state.command_exited(exit, NOW);
    state
}

/// Returns an old process in the command's group.
fn worker() -> Orphan {
    Orphan { gets_group_signals: true, ..Orphan::default() }
}

#[test]
fn a_request_is_a_termination_signal_from_outside_that_is_not_ignored() {
    let hangup = to_group(Signal::HUP);
    for (delivery, is_request) in [
        (to_launcher(Signal::HUP), true),
        (to_launcher(Signal::TERM), true),
        (to_group(Signal::INT), true),
        (to_group(Signal::QUIT), true),
        (to_group(Signal::USR1), false),
        (kill_0(), false),
        (Delivery { is_ignored_by_caller: true, ..hangup }, true),
        (Delivery { is_ignored_by_command: true, ..hangup }, true),
        (Delivery { is_ignored_by_caller: true, is_ignored_by_command: true, ..hangup }, false),
    ] {
        let once = after(true, &[delivery], Exited(0));
        assert_eq!(once.interruption(), is_request.then_some(delivery.signal), "{delivery:?}");
        assert_eq!(once.orphan_policy() == Wait, is_request, "{delivery:?}");
        assert_eq!(after(false, &[delivery], Exited(0)).interruption(), None, "{delivery:?}");
    }
}

#[test]
fn orphans_get_a_deadline_only_if_no_request_has_ended_the_command() {
    let term = to_launcher(Signal::TERM);
    let ctrl_c = to_group(Signal::INT);
    let reload = to_launcher(Signal::HUP);
    let hangup = to_group(Signal::HUP);
    for (deliveries, exit, expected) in [
        (vec![], Exited(0), Leave),
        (vec![], Exited(1), Leave),
        (vec![], Killed(15), Terminate),
        (vec![term], NeverRan(127), Leave),
        (vec![term], Exited(0), Wait),
        (vec![term, term], Killed(15), Wait),
        (vec![term], Killed(9), Terminate),
        (vec![ctrl_c], Exited(1), Wait),
        (vec![ctrl_c], Killed(13), Wait),
        (vec![ctrl_c, reload], Exited(0), Wait),
        (vec![reload], Exited(0), Leave),
        (vec![reload], Exited(1), Wait),
        (vec![reload], Killed(1), Wait),
        (vec![reload], Killed(13), Terminate),
        (vec![hangup], Exited(0), Wait),
        (vec![Delivery { sender: Sender::Terminal, ..reload }], Exited(0), Wait),
        (vec![Delivery { is_ignored_by_command: true, ..hangup }], Exited(0), Leave),
        (vec![kill_0()], Exited(0), Terminate),
        (vec![term, kill_0()], Exited(0), Wait),
    ] {
        let state = after(false, &deliveries, exit);
        assert_eq!(state.orphan_policy(), expected, "{deliveries:?}, {exit:?}");
    }
}

#[test]
fn an_orphan_gets_one_sigterm_unless_the_request_has_reached_it() {
    let term = to_launcher(Signal::TERM);
    let ctrl_c = to_group(Signal::INT);
    let ignores = Orphan { actions: Actions::parse("SigIgn: 2"), ..worker() };
    let handles = Orphan { actions: Actions::parse("SigCgt: 2"), ..worker() };
    for (deliveries, orphan, expected) in [
        (vec![term], worker(), 1),
        (vec![ctrl_c], worker(), 0),
        (vec![ctrl_c], Orphan { gets_group_signals: false, ..worker() }, 1),
        (vec![ctrl_c], ignores, 1),
        (vec![ctrl_c], Orphan { started_by: NOW + ms(1), ..handles }, 1),
        (vec![ctrl_c], Orphan { started_by: NOW, ..handles }, 0),
        (vec![ctrl_c], Orphan { started_by: NOW, ..worker() }, 1),
        (vec![ctrl_c, to_launcher(Signal::INT)], worker(), 0),
        (vec![to_group(Signal::HUP), term], worker(), 1),
        (vec![to_group(Signal::TERM), ctrl_c], ignores, 0),
        (vec![term, kill_0()], worker(), 0),
    ] {
        let mut state = after(false, &deliveries, Exited(1));
        let first = state.orphans_to_signal(&[Pid::INIT], |_| orphan, NOW);
        // A process may begin to ignore the signal while it shuts down.
        let second = state.orphans_to_signal(&[Pid::INIT], |_| ignores, NOW + QUIET_WAIT);
        assert_eq!((first.len(), second.len()), (expected, 0), "{deliveries:?}, {orphan:?}");
    }
}

#[test]
fn an_orphan_that_survives_sighup_or_sigquit_gets_one_sigterm() {
    let later = NOW + QUIET_WAIT;
    for (signal, expected) in
        [(Signal::HUP, 1), (Signal::QUIT, 1), (Signal::INT, 0), (Signal::TERM, 0)]
    {
        let mut state = after(false, &[to_group(signal)], Killed(signal.as_raw()));
        let counts = [NOW, later - ms(1), later, later + QUIET_WAIT]
            .map(|now| state.orphans_to_signal(&[Pid::INIT], |_| worker(), now).len());
        assert_eq!(counts, [0, 0, expected, 0], "{signal:?}");
        assert_eq!(state.orphan_policy(), Wait, "{signal:?}");
    }
}

#[test]
fn an_orphan_with_a_reused_id_gets_its_own_sigterm() {
    let mut state = after(false, &[to_launcher(Signal::TERM)], Killed(15));
    for orphans in [&[Pid::INIT][..], &[], &[Pid::INIT]] {
        assert_eq!(state.orphans_to_signal(orphans, |_| worker(), NOW), orphans);
    }
}

#[test]
fn a_repeated_request_counts_only_after_the_wait_has_been_explained() {
    let term = to_launcher(Signal::TERM);
    let later = NOW + QUIET_WAIT;
    let mut state = after(false, &[term], Killed(15));
    state.record(term, later - ms(1));
    assert!(!state.take_explanation(later - ms(1)));
    assert!(state.take_explanation(later));
    assert!(!state.take_explanation(later));
    state.record(kill_0(), later);
    state.record(Delivery { is_ignored_by_caller: true, ..to_group(Signal::HUP) }, later);
    assert_eq!(state.orphan_policy(), Wait);
    state.record(term, later);
    assert_eq!(state.orphan_policy(), Terminate);
}

#[test]
fn the_first_request_under_wait_for_group_sets_no_deadline() {
    let later = NOW + QUIET_WAIT;
    let mut state = after(false, &[], Exited(0));
    assert!(state.take_explanation(later));
    state.record(to_launcher(Signal::TERM), later);
    state.record(to_group(Signal::TERM), later);
    assert_eq!((state.orphan_policy(), state.explain_at()), (Wait, Some(later + QUIET_WAIT)));
}

#[test]
fn only_a_group_signal_from_outside_is_repeated_for_the_commands_own_group() {
    let deliveries = [to_group(Signal::TSTP), to_launcher(Signal::TERM), kill_0()];
    assert_eq!(deliveries.map(Delivery::is_for_own_group), [true, false, false]);
}

#[test]
fn a_signal_to_the_launcher_and_then_to_its_group_is_not_forwarded() {
    for reports_before in 0..=2 {
        let mut relay = Relay::default();
        for index in 0..=2 {
            if index == reports_before {
                relay.observe(TERM, ms(index));
            } else {
                relay.report(TERM, ms(index));
            }
        }
        assert_eq!(relay.next(), None, "{reports_before}");
    }
}

#[test]
fn a_signal_sent_only_to_the_launcher_is_always_forwarded() {
    let mut relay = Relay::default();
    relay.report(TERM, ms(0));
    relay.report(TERM, ms(5));
    assert_eq!(relay.due(ms(19)), None);
    assert_eq!(relay.next(), Some(ms(20)));
    assert_eq!([relay.due(ms(25)), relay.due(ms(25))], [Some(TERM); 2]);
    assert_eq!((relay.due(ms(99)), relay.next()), (None, None));
}

#[test]
fn a_group_signal_is_not_forwarded_regardless_of_arrival_order() {
    let mut relay = Relay::default();
    relay.observe(TERM, ms(0));
    relay.report(TERM, ms(400));
    relay.report(TERM, ms(1_000));
    relay.observe(TERM, ms(1_019));
    assert_eq!((relay.due(ms(9_000)), relay.next()), (None, None));
}

#[test]
fn the_last_reports_are_expected_until_the_launcher_replies_or_times_out() {
    let due = NOW + LAST_REPORTS_TIMEOUT;
    let mut relay = Relay::default();
    relay.expect_last_reports(NOW);
    assert_eq!(relay.expects_reports_until(due - ms(1)), Some(due));
    assert_eq!(relay.expects_reports_until(due), None);
    relay.end_last_reports();
    assert_eq!(relay.expects_reports_until(NOW), None);
}

#[test]
fn stop_and_continue_signals_cancel_each_other() {
    let signal = |signal: Signal| Received { number: signal.as_raw().cast_unsigned(), sender: 1 };
    for (first, second) in [(Signal::CONT, Signal::TSTP), (Signal::TTIN, Signal::CONT)] {
        println!("first: {first:?}, second: {second:?}");
        let mut relay = Relay::default();
        relay.report(signal(first), ms(0));
        relay.report(signal(second), ms(1));
        assert_eq!((relay.due(ms(99)), relay.due(ms(99))), (Some(signal(second)), None));
        relay.report(signal(first), ms(100));
        relay.observe(signal(second), ms(101));
        assert_eq!(relay.due(ms(199)), None);
    }
}

#[test]
fn an_old_signal_or_one_from_another_sender_is_not_a_duplicate() {
    for (observed, now) in [(Received { sender: 2, ..TERM }, ms(1)), (TERM, ms(500))] {
        let mut relay = Relay::default();
        relay.observe(observed, ms(0));
        relay.report(TERM, now);
        assert_eq!(
            relay.due(now + FORWARD_DELAY),
            Some(TERM),
            "observed: {observed:?}, now: {now:?}"
        );
    }
}
