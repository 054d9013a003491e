//! Describes whether a holder was notified in time that it had lost its lock.

use std::{fmt, time::Duration};

use quorlock_testkit::history::{Action, History, Outcome};

/// The timing of a loss notification.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Loss {
    /// The time of the notification.
    at: Duration,
    /// The part of any delay that the host caused, rather than the library.
    lag: Duration,
    /// The lease's last deadline.
    deadline: Duration,
}

impl Loss {
    /// Returns the first loss of `client`, which must hold only one lock at a time.
    pub(crate) fn find(history: &History, client: &str) -> Option<Self> {
        let mut latest_deadline = None;
        for event in history.events().iter().filter(|event| event.client == client) {
            match event.action {
                Action::Acquire { outcome: Outcome::Granted { deadline, .. }, .. }
                | Action::Extend { outcome: Outcome::Granted { deadline, .. }, .. } => {
                    latest_deadline = Some(deadline);
                }
                Action::Lost { lag, .. } => {
                    return Some(Self { at: event.inv, lag, deadline: latest_deadline? });
                }
                _ => {}
            }
        }
        None
    }

    /// Returns whether the notification was in time, apart from the host's delay.
    pub(crate) fn is_in_time(self) -> bool {
        self.at <= self.deadline + self.lag
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(early) = self.deadline.checked_sub(self.at) {
            let early = early.as_millis();
            return write!(f, "the holder was notified {early} ms before its lock expired");
        }
        let late = (self.at - self.deadline).as_secs_f64() * 1e3;
        write!(f, "the holder was notified {late:.1} ms after its lock expired")?;
        if self.is_in_time() {
            write!(f, ", but only because this host's timer fired late, so it counts as in time")
        } else {
            let lag = self.lag.as_secs_f64() * 1e3;
            write!(f, ", and this host's timer explains only {lag:.1} ms of that")
        }
    }
}

#[cfg(test)]
mod tests {
    use quorlock_testkit::history::Recorder;

    use super::*;

    #[test]
    fn a_late_notification_is_excused_only_by_the_hosts_timer() {
        let ms = Duration::from_millis;
        for (at, lag, is_in_time, words) in [
            (180, 0, true, "20 ms before its lock expired"),
            (221, 21, true, "21.0 ms after its lock expired, but only because this host's timer"),
            (221, 1, false, "explains only 1.0 ms"),
        ] {
            let mut client = Recorder::new("a");
            let history = History::from_iter([
                client.acquire("r", ms(1)).granted(ms(2), ms(100), None),
                client.extend(1, ms(50)).granted(ms(50), ms(200), None),
                client.lost(1, ms(at), ms(lag)),
            ]);
            let loss = Loss::find(&history, "a").unwrap();
            assert_eq!(loss.is_in_time(), is_in_time, "{loss}");
            assert!(loss.to_string().contains(words), "{loss}");
            assert!(Loss::find(&history, "b").is_none());
        }
    }
}
