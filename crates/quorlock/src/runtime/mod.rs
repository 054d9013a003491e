//! What the library needs from the operating system and the runtime: mutexes, a flag to wait for,
//! randomness, and the id of the process.

pub(crate) mod clock;
pub(crate) mod event_loop;

use std::process;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rand::rngs::{StdRng, SysRng};
use rand::{Rng, RngExt, SeedableRng, TryRng};
use tokio::sync::Notify;

/// The id of no process.
const NONE: u32 = 0;

/// Shows the name of each type, whose parts cannot be shown.
macro_rules! opaque_debug {
    ($($type:ident)+) => {$(
        impl std::fmt::Debug for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(stringify!($type))
            }
        }
    )+};
}
pub(crate) use opaque_debug;

/// Locks `mutex`, even after another thread has panicked while it held it: every critical section
/// of this crate keeps its data consistent at each step.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether a handle is closed. Final.
#[derive(Debug, Default)]
pub(crate) struct Closing {
    is_closed: AtomicBool,
    waiting: Notify,
}

impl Closing {
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        self.waiting.notify_waiters();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    /// The result of `work`; `None` as soon as the handle is closed.
    pub(crate) async fn unless<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        // Registered before the flag is read, so that no `close` falls between the two.
        let closed = self.waiting.notified();
        if self.is_closed() {
            return None;
        }
        tokio::select! {
            biased;
            () = closed => None,
            done = work => Some(done),
        }
    }
}

/// The id of the process that serves the connections of a handle, or `NONE`.
#[derive(Debug, Default)]
pub(crate) struct Home(AtomicU32);

impl Home {
    /// From now on this process serves the connections.
    pub(crate) fn enter(&self) {
        self.0.store(process::id(), Ordering::Relaxed);
    }

    /// As in a process that was forked from the one that serves the connections.
    #[cfg(test)]
    pub(crate) fn fork(&self) {
        self.0.store(process::id() + 1, Ordering::Relaxed);
    }

    /// From now on no process serves the connections, so any process may begin to.
    pub(crate) fn leave(&self) {
        self.0.store(NONE, Ordering::Relaxed);
    }

    /// Whether another process serves the connections: then this one was forked from it.
    ///
    /// Reads the process id with a system call, since nothing else shows a fork without unsafe
    /// code. The call is cheap, and it is made only where dearer ones follow: for each lock, each
    /// dropped guard, and each turn that reads and writes sockets.
    pub(crate) fn is_forked_child(&self) -> bool {
        let home = self.0.load(Ordering::Relaxed);
        home != NONE && home != process::id()
    }

    /// The owner of a lock that this process has just acquired. Needs no system call while the
    /// connections are served.
    pub(crate) fn owner(&self) -> Owner {
        match self.0.load(Ordering::Relaxed) {
            NONE => Owner(process::id()),
            home => Owner(home),
        }
    }
}

/// The process that has acquired a lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Owner(u32);

impl Owner {
    /// Whether that is another process than this one.
    pub(crate) fn is_forked_child(self) -> bool {
        self.0 != process::id()
    }
}

/// Draws from the operating system, or from a seed in a simulation.
pub(crate) struct Entropy {
    from_system: bool,
    seeded: Mutex<StdRng>,
}

impl Entropy {
    /// Every token is drawn from the operating system, so that a forked process does not repeat its
    /// parent's tokens. None is drawn in advance: a machine that is resumed twice from one snapshot
    /// would use it twice.
    pub(crate) fn system() -> Result<Self, rand::rngs::SysError> {
        // Unit tests always get the same jitter, so that those in paused time are reproducible.
        let rng =
            if cfg!(test) { StdRng::seed_from_u64(1) } else { StdRng::try_from_rng(&mut SysRng)? };
        Ok(Self { from_system: true, seeded: Mutex::new(rng) })
    }

    /// Draws the same values for the same seed.
    pub(crate) fn seeded(seed: u64) -> Self {
        Self { from_system: false, seeded: Mutex::new(StdRng::seed_from_u64(seed)) }
    }

    pub(crate) fn bytes(&self) -> [u8; 16] {
        let mut bytes = [0; 16];
        if !self.from_system || SysRng.try_fill_bytes(&mut bytes).is_err() {
            lock(&self.seeded).fill_bytes(&mut bytes);
        }
        bytes
    }

    /// A number in `0.0..1.0` for jitter. It is not secret, so the seeded generator will do.
    pub(crate) fn unit(&self) -> f64 {
        lock(&self.seeded).random()
    }
}

impl std::fmt::Debug for Entropy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Entropy").field("from_system", &self.from_system).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn connections_belong_to_the_process_that_serves_them_and_otherwise_to_any() {
        let home = Home::default();
        assert!(!home.is_forked_child() && !home.owner().is_forked_child());
        home.enter();
        assert!(!home.is_forked_child() && !home.owner().is_forked_child());
        home.fork();
        assert!(home.is_forked_child() && home.owner().is_forked_child());
        home.leave();
        assert!(!home.is_forked_child() && !home.owner().is_forked_child());
    }

    #[test]
    fn one_seed_draws_the_same_and_the_system_never_does() {
        assert_eq!(Entropy::seeded(7).bytes(), Entropy::seeded(7).bytes());
        let system = Entropy::system().unwrap();
        assert_ne!(system.bytes(), system.bytes());
    }
}
