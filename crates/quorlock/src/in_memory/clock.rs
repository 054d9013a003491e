//! The clock of in-memory handles, whose wall clock follows tokio's time and can be set.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use futures::future::BoxFuture;
use tokio::sync::Notify;

use crate::runtime::clock::{Clock, SystemClock};
use crate::runtime::lock;

#[derive(Debug)]
pub(crate) struct MemoryClock {
    /// The wall clock's time at an earlier instant.
    reference: Mutex<(SystemTime, Instant)>,
    was_set: Arc<Notify>,
}

impl MemoryClock {
    pub(crate) fn new() -> Self {
        Self {
            reference: Mutex::new((SystemClock.wall(), SystemClock.now())),
            was_set: Arc::default(),
        }
    }

    pub(crate) fn set_wall(&self, time: SystemTime) {
        *lock(&self.reference) = (time, self.now());
        self.was_set.notify_waiters();
    }
}

impl Clock for MemoryClock {
    fn now(&self) -> Instant {
        SystemClock.now()
    }

    fn on_std_clock(&self, instant: Instant) -> Instant {
        SystemClock.on_std_clock(instant)
    }

    fn wall(&self) -> SystemTime {
        let (wall, instant) = *lock(&self.reference);
        wall.checked_add(self.now().saturating_duration_since(instant)).unwrap_or(wall)
    }

    fn sleep_until(&self, deadline: Instant) -> BoxFuture<'static, ()> {
        SystemClock.sleep_until(deadline)
    }

    fn sleep_toward_wall_time(&self, span: Duration) -> BoxFuture<'static, ()> {
        let was_set = Arc::clone(&self.was_set).notified_owned();
        let sleep = match SystemClock.sleep_in_paused_time(span) {
            Some(sleep) => Box::pin(sleep),
            None => SystemClock.sleep_toward_wall_time(span),
        };
        Box::pin(async {
            tokio::select! {
                biased;
                () = was_set => {}
                () = sleep => {}
            }
        })
    }
}
