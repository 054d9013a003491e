//! Passes signals on: to the command, which gets each of them once, and to the front, which stops
//! when the command does.

use std::mem;
use std::time::Duration;

use rustix::process::Signal;

use crate::run::link::{Link, Notice, Outcome, Report};
use crate::unix::signals::Received;
use crate::unix::system::Signals;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Heard {
    /// The keeper got it, and so did all others in its process group.
    Witnessed(Received),
    /// `None` if the front is gone.
    Front(Option<Notice>),
}

pub(crate) struct Listener {
    pub(crate) signals: Signals,
    front: Link,
    is_front_gone: bool,
    pub(crate) stops: Stops,
    /// The signal by which the user has stopped the wait for the lock, as long as it is stopped.
    pub(crate) stopped_by: Option<Signal>,
}

impl Listener {
    pub(crate) fn new(signals: Signals, front: Link) -> Self {
        Self { signals, front, is_front_gone: false, stops: Stops::default(), stopped_by: None }
    }

    /// Waits for something new. The end of the front comes once.
    ///
    /// # Cancel safety
    ///
    /// Safe: nothing is lost.
    pub(crate) async fn next(&mut self) -> Heard {
        let heard = tokio::select! {
            biased;
            received = self.signals.next() => Heard::Witnessed(received),
            notice = self.front.next(), if !self.is_front_gone => Heard::Front(notice),
        };
        match heard {
            Heard::Front(None) => self.is_front_gone = true,
            Heard::Front(Some(Notice::GoesOn)) => self.stopped_by = None,
            Heard::Witnessed(received) | Heard::Front(Some(Notice::Signal(received))) => {
                self.stopped_by.take_if(|_| received.signal() == Some(Signal::CONT));
            }
        }
        heard
    }

    /// Waits until the user gives up: by a signal, or by killing the front.
    pub(crate) async fn cancelled(&mut self) -> Outcome {
        loop {
            let received = match self.next().await {
                Heard::Witnessed(received) | Heard::Front(Some(Notice::Signal(received))) => {
                    received
                }
                Heard::Front(Some(Notice::GoesOn)) => {
                    self.front_goes_on();
                    continue;
                }
                Heard::Front(None) => return Outcome::Killed(Signal::KILL.as_raw()),
            };
            match received.signal() {
                // What these mean to a program that does not ask for them: nothing.
                Some(Signal::CONT | Signal::WINCH | Signal::URG) | None => {}
                Some(stop @ (Signal::TSTP | Signal::TTIN | Signal::TTOU)) => {
                    self.stopped_by = Some(stop);
                    if self.stops.wait_stopped() {
                        self.report(Report::Stopped);
                    }
                }
                Some(signal) => return Outcome::Killed(signal.as_raw()),
            }
        }
    }

    /// The command was stopped: so is the front.
    pub(crate) fn stopped(&mut self) {
        if self.stops.stopped() {
            self.report(Report::Stopped);
        }
    }

    /// The front goes on, unless the command was stopped again meanwhile. Returns whether it does.
    pub(crate) fn front_goes_on(&mut self) -> bool {
        let stops = self.stops.front_goes_on();
        if stops {
            self.report(Report::Stopped);
        }
        !stops
    }

    pub(crate) fn report(&self, report: Report) {
        self.front.send(&report);
    }
}

/// Stops the front once for each time that the command was stopped. The kernel reports two stops as
/// one if the command went on only for a moment in between, so the front says itself when it goes
/// on.
#[derive(Debug, Default)]
pub(crate) struct Stops {
    /// The front was told to stop, and has not said that it goes on.
    is_told: bool,
    /// The command was stopped since then, and has not gone on.
    is_due: bool,
}

impl Stops {
    /// The command was stopped. Returns whether the front has to stop now.
    pub(crate) fn stopped(&mut self) -> bool {
        self.is_due = self.is_told;
        self.wait_stopped()
    }

    /// The wait for the lock was stopped, by a signal that may be heard twice. Returns whether the
    /// front has to stop now.
    pub(crate) fn wait_stopped(&mut self) -> bool {
        !mem::replace(&mut self.is_told, true)
    }

    /// The command goes on.
    pub(crate) fn continued(&mut self) {
        self.is_due = false;
    }

    /// The front goes on. Returns whether it has to stop again.
    pub(crate) fn front_goes_on(&mut self) -> bool {
        self.is_told = mem::take(&mut self.is_due);
        self.is_told
    }
}

/// How much later the second of two processes may get a signal that was sent to both.
const TOGETHER: Duration = Duration::from_millis(20);
/// How long the front may take to report a signal on a busy machine.
const REPORTED: Duration = Duration::from_millis(500);

/// Passes on the signals that the command has not got yet.
///
/// A terminal, a shell or systemd often sends one to all processes at once, and then the command
/// has it already. The keeper, on Linux in the same group, is the witness. All times are those of
/// one clock.
#[derive(Debug, Default)]
pub(crate) struct Relay {
    witnessed: Vec<(Received, Duration)>,
    /// With the time at which each is passed on.
    reported: Vec<(Received, Duration)>,
}

impl Relay {
    /// The keeper got a signal.
    pub(crate) fn witness(&mut self, received: Received, now: Duration) {
        self.discard(received);
        if !take(&mut self.reported, received) {
            self.witnessed.push((received, now));
        }
    }

    /// The front got a signal.
    pub(crate) fn report(&mut self, received: Received, now: Duration) {
        self.discard(received);
        self.witnessed.retain(|(_, at)| now.saturating_sub(*at) < REPORTED);
        if !take(&mut self.witnessed, received) {
            self.reported.push((received, now + TOGETHER));
        }
    }

    /// As in the kernel, a signal that stops discards those that continue, and the other way round:
    /// the command must not go on after a Ctrl-Z since it was continued a moment before.
    fn discard(&mut self, received: Received) {
        self.reported.retain(|(earlier, _)| !received.undoes(*earlier));
    }

    /// When the next signal is passed on.
    pub(crate) fn next(&self) -> Option<Duration> {
        self.reported.first().map(|(_, at)| *at)
    }

    /// The signal that has to be passed on now.
    pub(crate) fn due(&mut self, now: Duration) -> Option<Signal> {
        self.next().filter(|at| *at <= now)?;
        self.reported.remove(0).0.signal()
    }
}

/// Removes one that is equal, if there is one.
fn take(list: &mut Vec<(Received, Duration)>, received: Received) -> bool {
    let found = list.iter().position(|(other, _)| *other == received);
    found.map(|at| list.remove(at)).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_front_stops_each_time_that_the_command_was_stopped() {
        let mut stops = Stops::default();
        for _ in 0..2 {
            assert!(stops.stopped());
            stops.continued();
            assert!(!stops.front_goes_on());
        }
    }

    #[test]
    fn a_stop_right_after_the_command_went_on_is_not_lost() {
        let mut stops = Stops::default();
        assert!(stops.stopped());
        assert!(!stops.stopped());
        assert!(stops.front_goes_on());
        stops.continued();
        assert!(!stops.front_goes_on());
    }

    #[test]
    fn a_command_that_starts_while_the_wait_is_stopped_stops_the_front_once() {
        let mut stops = Stops::default();
        assert!(stops.wait_stopped());
        assert!(!stops.wait_stopped());
        assert!(!stops.stopped());
        stops.continued();
        assert!(!stops.front_goes_on());
    }

    const TERM: Received = Received { number: 15, sender: 1 };

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_signal_to_the_front_alone_is_passed_on_each_time() {
        let mut relay = Relay::default();
        relay.report(TERM, ms(0));
        relay.report(TERM, ms(5));
        assert_eq!(relay.due(ms(19)), None);
        assert_eq!(relay.next(), Some(ms(20)));
        assert_eq!([relay.due(ms(25)), relay.due(ms(25))], [Some(Signal::TERM); 2]);
        assert_eq!((relay.due(ms(99)), relay.next()), (None, None));
    }

    #[test]
    fn a_signal_to_all_processes_is_not_passed_on_in_whatever_order_it_is_seen() {
        let mut relay = Relay::default();
        relay.witness(TERM, ms(0));
        relay.report(TERM, ms(400));
        relay.report(TERM, ms(1_000));
        relay.witness(TERM, ms(1_019));
        assert_eq!((relay.due(ms(9_000)), relay.next()), (None, None));
    }

    #[test]
    fn a_stop_discards_an_earlier_continue_and_the_other_way_round() {
        let signal =
            |signal: Signal| Received { number: signal.as_raw().cast_unsigned(), sender: 1 };
        for (first, second) in [(Signal::CONT, Signal::TSTP), (Signal::TTIN, Signal::CONT)] {
            let mut relay = Relay::default();
            relay.report(signal(first), ms(0));
            relay.report(signal(second), ms(1));
            assert_eq!((relay.due(ms(99)), relay.due(ms(99))), (Some(second), None));
            relay.report(signal(first), ms(100));
            relay.witness(signal(second), ms(101));
            assert_eq!(relay.due(ms(199)), None);
        }
    }

    #[test]
    fn a_signal_of_another_sender_or_from_long_ago_is_another_one() {
        for (witnessed, now) in [(Received { sender: 2, ..TERM }, ms(1)), (TERM, ms(500))] {
            let mut relay = Relay::default();
            relay.witness(witnessed, ms(0));
            relay.report(TERM, now);
            assert_eq!(relay.due(now + TOGETHER), Some(Signal::TERM));
        }
    }
}
