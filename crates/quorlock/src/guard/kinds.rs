//! The guards that can do more or less than that of a plain lock: with a fencing token, and for
//! reading.
//!
//! Only a [`Fenced`] guard can be asked for a token, so a store can demand it by its type.

use std::fmt;
use std::ops::Deref;
use std::time::{Duration, Instant};

use crate::error::Error;
use crate::guard::{Guard, Lost};
use crate::lease::Lease;
use crate::quorum::fencing::FencingToken;
use crate::release_report::ReleaseReport;
use crate::resources::Resources;

/// Adds a [`FencingToken`] to what it wraps: a held lock (`Fenced<Guard>`), a lease, a request
/// ([`LockRequest::fenced`](crate::LockRequest::fenced)), or a handle
/// ([`Redlock::fenced`](crate::Redlock::fenced)). It dereferences to the plain one.
///
/// A fenced lock takes one round trip like any other. It takes a second one if the nodes have
/// counted its holder differently, mostly because other clients request the lock at the same
/// moment. The call may then end one time limit after [`wait_for`](crate::LockRequest::wait_for).
///
/// # Examples
///
/// ```no_run
/// # struct Store;
/// # impl Store { async fn write(&self, row: &str, token: u64) -> Result<(), quorlock::Error> { Ok(()) } }
/// # async fn example(redlock: quorlock::Redlock, store: Store) -> Result<(), quorlock::Error> {
/// let guard = redlock.lock("invoice:42").fenced().await?;
/// // The store refuses the write if it has seen a larger token: another client has held the lock since.
/// store.write("paid", guard.fencing_token().get()).await?;
/// guard.release().await?;
/// # Ok(()) }
/// ```
#[must_use = "a request does nothing until it is awaited, and a lock is given back as soon as its guard is dropped"]
#[derive(Clone)]
pub struct Fenced<T: Fenceable> {
    pub(crate) plain: T,
    pub(crate) token: T::Token,
}

/// Types that can have a fencing token.
#[expect(unnameable_types, reason = "sealed: nothing else can")]
pub trait Fenceable {
    /// The token if the lock is held, and `()` before that.
    type Token: Copy + fmt::Debug + Send + Sync + Unpin + 'static;
}

impl Fenceable for Guard {
    type Token = FencingToken;
}

impl Fenceable for Lease {
    type Token = FencingToken;
}

impl<T: Fenceable> Deref for Fenced<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.plain
    }
}

impl<T: Fenceable + fmt::Debug> fmt::Debug for Fenced<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fenced").field("of", &self.plain).field("token", &self.token).finish()
    }
}

impl Fenced<Guard> {
    /// `None` if the lock has no fencing token.
    pub(crate) fn new(plain: Guard) -> Option<Self> {
        let token = plain.fencing()?;
        Some(Self { plain, token })
    }

    /// The fencing token: larger than that of every earlier holder of these names (G2, fencing
    /// order).
    pub fn fencing_token(&self) -> FencingToken {
        self.token
    }

    /// Releases the lock and reports the outcome on each node. See [`Guard::release`].
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was not valid any more: another client may have held it during
    /// the last part of the work.
    ///
    /// # Cancel safety
    ///
    /// Safe: the lock is released in the background if the future is dropped.
    pub async fn release(self) -> Result<ReleaseReport, Error> {
        self.plain.release().await
    }

    /// Releases the lock at once, even if it was requested with
    /// [`hold_at_least`](crate::LockRequest::hold_at_least). See [`Guard::release_now`].
    ///
    /// # Errors
    ///
    /// The errors of [`release`](Self::release).
    ///
    /// # Cancel safety
    ///
    /// That of [`Guard::release_now`].
    pub async fn release_now(self) -> Result<ReleaseReport, Error> {
        self.plain.release_now().await
    }

    /// Turns the lock into data without releasing it, with its fencing token. See
    /// [`Guard::into_lease`].
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was not valid any more. Its keys are deleted.
    pub fn into_lease(self) -> Result<Fenced<Lease>, Error> {
        let token = self.token;
        Ok(Fenced { plain: self.plain.into_lease()?, token })
    }
}

/// Drops the fencing token for callers that take any guard. The nodes still count it.
impl From<Fenced<Self>> for Guard {
    fn from(guard: Fenced<Self>) -> Self {
        guard.plain
    }
}

impl From<Fenced<Self>> for Lease {
    fn from(lease: Fenced<Self>) -> Self {
        lease.plain
    }
}

impl Fenced<Lease> {
    /// The fencing token of the lock, which stays the same when the lease is resumed.
    pub fn fencing_token(&self) -> FencingToken {
        self.token
    }
}

#[cfg(feature = "serde")]
mod written {
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

    use super::Fenced;
    use crate::lease::Lease;

    impl Serialize for Fenced<Lease> {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            self.plain.serialize(serializer)
        }
    }

    impl<'de> Deserialize<'de> for Fenced<Lease> {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            let plain = Lease::deserialize(deserializer)?;
            let token = plain.fencing.ok_or_else(|| de::Error::missing_field("fencing"))?;
            Ok(Self { plain, token })
        }
    }
}

/// A lock that is held for reading: other clients may read as well, and none has the
/// [lock](crate::Redlock::lock) itself.
///
/// It is extended in the background, lost and released as a [`Guard`] is. It is a type of its own,
/// so that a function that takes a `&Guard` can rely on being alone.
#[must_use = "the lock is given back as soon as the guard is dropped, by `let _ = ..` at once: write `let guard = ..`, or `read(..).run(work)`"]
#[clippy::has_significant_drop]
pub struct ReadGuard(pub(crate) Guard);

impl ReadGuard {
    /// The names that are read.
    pub fn resources(&self) -> &Resources {
        self.0.resources()
    }

    /// How long the lock is still valid if it is not extended. Zero once it is lost.
    pub fn valid_for(&self) -> Duration {
        self.0.valid_for()
    }

    /// The deadline of the lock on this process's monotonic clock; `None` once the lock is lost.
    /// See [`Guard::valid_until`].
    pub fn valid_until(&self) -> Option<Instant> {
        self.0.valid_until()
    }

    /// Whether the lock is valid now. Reads the clock and sends nothing.
    pub fn is_valid(&self) -> bool {
        self.0.is_valid()
    }

    /// Waits for the end of the lock. See [`Guard::lost`].
    ///
    /// # Cancel safety
    ///
    /// Safe: call it again for another one.
    pub fn lost(&self) -> Lost {
        self.0.lost()
    }

    /// Runs `work` while the lock is held, and drops it if the lock is lost. See [`Guard::run`].
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was lost before `work` had ended.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work`. The guard keeps the lock.
    pub async fn run<F: Future>(&self, work: F) -> Result<F::Output, Error> {
        self.0.run(work).await
    }

    /// Extends the lock by its TTL, counted from now. See [`Guard::extend`].
    ///
    /// # Errors
    ///
    /// The errors of [`Guard::extend`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the deadline stays as it was. The nodes may keep the lock for
    /// longer.
    pub async fn extend(&self) -> Result<(), Error> {
        self.0.extend().await
    }

    /// Releases the lock and reports the outcome on each node. See [`Guard::release`].
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was not valid any more when this was called: another client may
    /// have written during the last part of the work.
    ///
    /// # Cancel safety
    ///
    /// Safe: the lock is released in the background if the future is dropped.
    pub async fn release(self) -> Result<ReleaseReport, Error> {
        self.0.release().await
    }
}

impl Guard {
    /// Turns the lock into one for [reading](crate::Redlock::read) without giving it up in between:
    /// other readers are let in, and no client can write before this guard is released.
    ///
    /// The deadline is the same. A reader has no [fencing token](crate::FencingToken), so do not
    /// write with that of the writer. [`hold_at_least`](crate::LockRequest::hold_at_least) goes on:
    /// until its end no client can write.
    ///
    /// There is no way back: two readers that both wait to write would wait for each other forever.
    /// Release the lock, [`lock`](crate::Redlock::lock) again, and look at the data again.
    ///
    /// # Errors
    ///
    /// [`Error::Lost`] if the lock was not valid any more. Nodes that cannot be reached are no
    /// error: they go on refusing other clients until an extend reaches them.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lock is released in the background.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(redlock: quorlock::Redlock) -> Result<(), quorlock::Error> {
    /// let writing = redlock.lock("catalogue").await?;
    /// // Change the catalogue.
    /// let reading = writing.downgrade().await?;
    /// // Export what was written, while other clients read it as well.
    /// reading.release().await?;
    /// # Ok(()) }
    /// ```
    pub async fn downgrade(self) -> Result<ReadGuard, Error> {
        let reading = ReadGuard(self.into_reader()?);
        match reading.0.confirm().await {
            Err(lost @ Error::Lost { .. }) => Err(lost),
            // The keeper tells the other nodes.
            _ => Ok(reading),
        }
    }
}

/// The guard behind that of a reader: for `seam`.
pub fn guard_of(guard: ReadGuard) -> Guard {
    guard.0
}

impl fmt::Debug for ReadGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadGuard")
            .field("resources", self.resources())
            .field("valid_for", &self.valid_for())
            .finish_non_exhaustive()
    }
}
