//! The interface for code that is not async: the same calls, which block the thread while a runtime
//! on a thread of its own serves them.

use std::ops::Deref;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{fmt, io, thread};

use futures::future::BoxFuture;
use tokio::runtime::{Builder as RuntimeBuilder, Handle, Id};
use tokio::sync::oneshot;
use tokio::task::unconstrained;

use crate::builder::Builder;
use crate::error::Error;
use crate::guard::Guard;
use crate::guard::kinds::{Fenceable, Fenced, ReadGuard};
use crate::holders::Holders;
use crate::lease::Lease;
use crate::node_status::NodeStatus;
use crate::quorum::completion::Success;
use crate::redlock::Redlock;
use crate::release_report::ReleaseReport;
use crate::request::{LockRequest, ReadRequest, TryLockRequest, TryReadRequest};
use crate::resources::Resources;
use crate::runtime::Home;
use crate::runtime::clock::Spawner;

/// An async handle, request or guard whose calls block the thread.
///
/// It has a name for each `T`, where its methods are listed: [`Redlock`](BlockingRedlock),
/// [`Guard`](BlockingGuard) and the others of this module.
#[must_use = "a lock is given back as soon as its guard is dropped, by `let _ = ..` at once: write `let guard = ..`; a request does nothing until `acquire` or `run`"]
#[derive(Clone)]
pub struct Blocking<T> {
    pub(super) plain: T,
    pub(super) thread: Arc<OwnThread>,
}

/// A distributed lock client whose calls block the thread. Made by [`Builder::build_blocking`].
///
/// Build one for the whole program and clone it. Its calls work on every thread, also inside of a
/// tokio runtime, where they block the tasks of that thread like any blocking call. One thread
/// serves all connections and renews all locks; it ends with the last handle and guard, when every
/// release has been sent.
///
/// It dereferences to the [async handle](Redlock) on the same connections, for `id`, `nodes` and
/// `has_quorum`, and for programs that are async in part. A process that forks has to build its
/// handles after the fork ([`Error::Forked`]).
pub type BlockingRedlock = Blocking<Redlock>;

/// A held lock, released when it is dropped. The lock is renewed while your thread works.
///
/// Nothing can stop a thread that works, so check [`is_valid`](Guard::is_valid) between the parts
/// of long work. It dereferences to the [async guard](Guard), which has that method and others that
/// do not wait.
///
/// # Examples
///
/// ```no_run
/// # fn example(redlock: quorlock::blocking::Redlock) -> Result<(), quorlock::Error> {
/// let guard = redlock.lock("report").acquire()?;
/// for _part in 0..100 {
///     if !guard.is_valid() {
///         break;
///     }
///     // one part of the work
/// }
/// guard.release()?; // `Lost` if the lock ended before the work
/// # Ok(()) }
/// ```
pub type BlockingGuard = Blocking<Guard>;

/// A lock that is held for reading, released when it is dropped. It dereferences to the [async
/// guard](ReadGuard), for the methods that do not wait.
pub type BlockingReadGuard = Blocking<ReadGuard>;

/// A request for a lock that waits while another client holds it. Made by `lock`, sent by
/// [`acquire`](BlockingLockRequest#method.acquire) or [`run`](BlockingLockRequest#method.run).
pub type BlockingLockRequest = Blocking<LockRequest>;

/// A request for a lock that does not wait. Made by `try_lock`, sent by
/// [`acquire`](BlockingTryLockRequest#method.acquire) or
/// [`run`](BlockingTryLockRequest#method.run).
pub type BlockingTryLockRequest = Blocking<TryLockRequest>;

/// A request to read that waits while another client holds the lock alone. Made by `read`, sent by
/// [`acquire`](BlockingReadRequest#method.acquire) or [`run`](BlockingReadRequest#method.run).
pub type BlockingReadRequest = Blocking<ReadRequest>;

/// A request to read that does not wait. Made by `try_read`, sent by
/// [`acquire`](BlockingTryReadRequest#method.acquire) or
/// [`run`](BlockingTryReadRequest#method.run).
pub type BlockingTryReadRequest = Blocking<TryReadRequest>;

/// Waits for a call of the async interface.
pub(super) fn wait<T>(
    thread: &OwnThread,
    call: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    thread.block_on(call).unwrap_or(Err(Error::Forked))
}

impl<T> Blocking<T> {
    /// What a call has returned, on the same thread.
    fn with<U>(&self, plain: U) -> Blocking<U> {
        Blocking { plain, thread: Arc::clone(&self.thread) }
    }

    /// Waits for a call that takes the async value, and wraps what it returns.
    pub(super) fn then<U, F: Future<Output = Result<U, Error>>>(
        self,
        call: impl FnOnce(T) -> F,
    ) -> Result<Blocking<U>, Error> {
        let Self { plain, thread } = self;
        Ok(Blocking { plain: wait(&thread, call(plain))?, thread })
    }
}

impl<T> Blocking<Option<T>> {
    pub(super) fn transpose(self) -> Option<Blocking<T>> {
        Some(Blocking { plain: self.plain?, thread: self.thread })
    }
}

impl<T: fmt::Debug> fmt::Debug for Blocking<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.plain.fmt(f)
    }
}

impl<T: Fenceable> Fenceable for Blocking<T> {
    type Token = T::Token;
}

impl Builder {
    /// Checks every setting and creates a handle for code that is not async, with a thread for its
    /// connections.
    ///
    /// # Errors
    ///
    /// The errors of [`build`](Self::build); [`Error::NoThread`] if the operating system starts no
    /// thread.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # fn main() -> Result<(), quorlock::Error> {
    /// let nodes = ["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"];
    /// let redlock = quorlock::Redlock::builder(nodes).build_blocking()?;
    /// let guard = redlock.lock("report").acquire()?;
    /// guard.release()?;
    /// # Ok(()) }
    /// ```
    pub fn build_blocking(self) -> Result<BlockingRedlock, Error> {
        let thread =
            OwnThread::start().map_err(|source| Error::NoThread { source: Arc::new(source) })?;
        let plain = self.spawner(Arc::<OwnThread>::clone(&thread)).build()?;
        Ok(Blocking { plain, thread })
    }
}

impl BlockingRedlock {
    /// Requests a lock on one or several names, and waits while another client holds it. Configure
    /// the request by chaining, then call [`acquire`](BlockingLockRequest::acquire) or
    /// [`run`](BlockingLockRequest::run). See [`Redlock::lock`].
    pub fn lock(&self, resources: impl Into<Resources>) -> BlockingLockRequest {
        self.with(self.plain.lock(resources))
    }

    /// Requests a lock that is acquired only if it is free. See [`Redlock::try_lock`].
    pub fn try_lock(&self, resources: impl Into<Resources>) -> BlockingTryLockRequest {
        self.with(self.plain.try_lock(resources))
    }

    /// Requests one of several locks, and waits while all of them are held. See
    /// [`Redlock::any_of`].
    pub fn any_of(
        &self,
        locks: impl IntoIterator<Item = impl Into<Resources>>,
    ) -> BlockingLockRequest {
        self.with(self.plain.any_of(locks))
    }

    /// Requests one of several locks, if one is free. See [`Redlock::try_any_of`].
    pub fn try_any_of(
        &self,
        locks: impl IntoIterator<Item = impl Into<Resources>>,
    ) -> BlockingTryLockRequest {
        self.with(self.plain.try_any_of(locks))
    }

    /// Requests a lock for reading, and waits while another client holds it alone. See
    /// [`Redlock::read`].
    pub fn read(&self, resources: impl Into<Resources>) -> BlockingReadRequest {
        self.with(self.plain.read(resources))
    }

    /// Requests a lock for reading, if no other client holds it alone. See [`Redlock::try_read`].
    pub fn try_read(&self, resources: impl Into<Resources>) -> BlockingTryReadRequest {
        self.with(self.plain.try_read(resources))
    }

    /// Calls `work` on one of all processes that call this: the leader. The others wait, and one of
    /// them takes over when the leader ends, dies or loses the lock.
    ///
    /// Nothing can stop `work` when its term is over, so it checks the guard between its parts, and
    /// returns when that is not [valid](crate::Guard::is_valid) any more. It is called again if
    /// this process is elected again. When it returns while it leads, the leader resigns, and the
    /// call ends with its output, also if that is an error. See
    /// [`Redlock::lead`](crate::Redlock::lead).
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::lead`](crate::Redlock::lead). To end a candidate that waits,
    /// [`close`](Self::close) the handle.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # fn example(redlock: quorlock::blocking::Redlock) -> Result<(), quorlock::Error> {
    /// redlock.lead("scheduler", |term| {
    ///     while term.is_valid() {
    ///         // Start the jobs that are due, with `term.fencing_token()`.
    ///         std::thread::sleep(std::time::Duration::from_secs(1));
    ///     }
    /// })
    /// # }
    /// ```
    pub fn lead<T>(
        &self,
        resources: impl Into<Resources>,
        work: impl FnMut(&Fenced<BlockingGuard>) -> T,
    ) -> Result<T, Error> {
        self.lock(resources).lead(work)
    }

    /// Resumes a lock that another process has transferred with `into_lease`. See
    /// [`Redlock::resume_lease`].
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::resume_lease`].
    pub fn resume_lease(&self, lease: &Lease) -> Result<BlockingGuard, Error> {
        Ok(self.with(wait(&self.thread, self.plain.resume_lease(lease))?))
    }

    /// Releases a lock that another process has transferred with `into_lease`. See
    /// [`Redlock::release_lease`].
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::release_lease`].
    pub fn release_lease(&self, lease: &Lease) -> Result<ReleaseReport, Error> {
        wait(&self.thread, self.plain.release_lease(lease))
    }

    /// Turns this handle into one whose `lock` and `try_lock` always give a fencing token. See
    /// [`Redlock::fenced`].
    pub fn fenced(self) -> Fenced<Self> {
        Fenced { plain: self, token: () }
    }

    /// Connects to the nodes and returns the status of each. See [`Redlock::connect`].
    ///
    /// # Errors
    ///
    /// [`Error::Closed`] and [`Error::Forked`].
    pub fn connect(&self) -> Result<Vec<(String, NodeStatus)>, Error> {
        wait(&self.thread, self.plain.connect())
    }

    /// Asks the nodes who holds one or several locks. See [`Redlock::holders`].
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::holders`].
    pub fn holders(&self, resources: impl Into<Resources>) -> Result<Holders, Error> {
        wait(&self.thread, self.plain.holders(resources))
    }

    /// Looks up for which of `labels` the job of this name has succeeded. See
    /// [`Redlock::successes`].
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::successes`].
    pub fn successes<L: Into<String>>(
        &self,
        name: impl Into<Resources>,
        labels: impl IntoIterator<Item = L>,
    ) -> Result<Vec<Success>, Error> {
        wait(&self.thread, self.plain.successes(name, labels))
    }

    /// Lets servers that you have just started grant locks at once. See [`Redlock::bootstrap`].
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::bootstrap`].
    pub fn bootstrap(&self) -> Result<(), Error> {
        wait(&self.thread, self.plain.bootstrap())
    }

    /// Closes the handle and its clones, and waits until the nodes have confirmed all releases, for
    /// `limit` at most. See [`Redlock::close`].
    ///
    /// Call it at the end of `main`: the end of the process also ends the thread, and with it the
    /// releases of guards that were dropped just before. If a guard is still alive, this waits up
    /// to one second for another thread to drop it.
    ///
    /// # Errors
    ///
    /// [`Error::Undrained`] with the nodes that have not confirmed every release.
    pub fn close(&self, limit: Duration) -> Result<(), Error> {
        // A forked process has nothing to close.
        self.thread.block_on(self.plain.close(limit)).unwrap_or(Ok(()))
    }
}

// Not for every `Blocking<T>`: rustdoc shows on the page of this name what it leads to.
impl Deref for BlockingRedlock {
    type Target = Redlock;

    fn deref(&self) -> &Redlock {
        &self.plain
    }
}

impl Fenced<BlockingRedlock> {
    /// Requests a lock with a fencing token. See [`Redlock::lock`].
    pub fn lock(&self, resources: impl Into<Resources>) -> Fenced<BlockingLockRequest> {
        self.plain.lock(resources).fenced()
    }

    /// Requests a lock with a fencing token, if it is free. See [`Redlock::try_lock`].
    pub fn try_lock(&self, resources: impl Into<Resources>) -> Fenced<BlockingTryLockRequest> {
        self.plain.try_lock(resources).fenced()
    }

    /// Resumes a lock of another process. Its fencing token stays the same.
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::resume_lease`].
    pub fn resume_lease(&self, lease: &Fenced<Lease>) -> Result<Fenced<BlockingGuard>, Error> {
        Ok(Fenced { plain: self.plain.resume_lease(&lease.plain)?, token: lease.token })
    }
}

/// Runs the connections of a handle, and renews its locks.
///
/// The tasks on the thread refer to it as well. So it ends when the handle and its guards are gone,
/// and every release has been sent.
#[derive(Debug)]
pub(crate) struct OwnThread {
    runtime: Handle,
    /// A forked process has a copy of this, but not the thread.
    home: Home,
    /// The thread ends when this is dropped.
    _end: oneshot::Sender<()>,
}

impl OwnThread {
    pub(crate) fn start() -> io::Result<Arc<Self>> {
        let (end, ended) = oneshot::channel();
        let (started, starting) = mpsc::channel();
        // The runtime is built and dropped on the thread, since neither is allowed everywhere.
        let run =
            move || match RuntimeBuilder::new_current_thread().enable_io().enable_time().build() {
                Ok(runtime) => {
                    drop(started.send(Ok(runtime.handle().clone())));
                    drop(runtime.block_on(ended));
                }
                Err(error) => drop(started.send(Err(error))),
            };
        thread::Builder::new().name("quorlock".to_owned()).spawn(run)?;
        let runtime = starting.recv().map_err(io::Error::other)??;
        let home = Home::default();
        home.enter();
        Ok(Arc::new(Self { runtime, home, _end: end }))
    }

    /// Blocks the calling thread until `future` is ready. `None` in a forked process, where it may
    /// never be.
    ///
    /// Works on every thread, also on one that runs tasks: the future is polled here, and all that
    /// it waits for happens on the other thread.
    pub(crate) fn block_on<F: Future>(&self, future: F) -> Option<F::Output> {
        if self.home.is_forked_child() {
            return None;
        }
        let _timers = self.runtime.enter();
        // Inside of a task, tokio would have the future pause until that task has returned.
        Some(pollster::block_on(unconstrained(future)))
    }
}

impl Spawner for OwnThread {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        drop(self.runtime.spawn(task));
    }

    fn runtime(&self) -> Option<Id> {
        Some(self.runtime.id())
    }
}

#[cfg(test)]
mod tests;
