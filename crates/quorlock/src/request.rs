//! The requests that callers configure and await.
//!
//! Every kind of request holds [`RequestOptions`]. Its setters change them, and awaiting it calls
//! [`RequestOptions::send`], which checks them and calls `Client::lock` or `Client::try_lock`.
//!
//! A request has only the setters that make sense for it. Macros write them, so that plain, fenced
//! and blocking requests share one text:
//!
//! | macro | methods | for requests that |
//! |---|---|---|
//! | `common_setters!` | `ttl`, `max_hold`, `without_auto_renew` | are of any kind |
//! | `hold_at_least_setter!` | `hold_at_least` | exclude all other clients |
//! | `wait_for_setter!` | `wait_for` | wait |

use std::fmt;
use std::future::ready;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;

use crate::acquire::LockParams;
use crate::client::Client;
use crate::error::Error;
use crate::error::invalid_input::InvalidInput;
use crate::guard::Guard;
use crate::guard::kinds::{Fenceable, Fenced, ReadGuard};
use crate::hold::renewer::AutoExtend;
use crate::quorum::fencing::{Fencing, FencingToken};
use crate::quorum::message::Access;
use crate::resources::{Keys, Resources};
use crate::settings::{Settings, check_max_hold};

/// A request for a lock, sent when it is awaited. It returns a `T`: a guard, or an `Option` of one
/// if it does not wait.
///
/// It has a name for each `T`, where its methods are listed: [`LockRequest`], [`TryLockRequest`],
/// [`ReadRequest`] and [`TryReadRequest`].
#[must_use = "a request does nothing until it is awaited"]
pub struct Request<T> {
    pub(crate) options: RequestOptions,
    returns: PhantomData<fn() -> T>,
}

/// A request for a lock that waits while another client holds it. Made by
/// [`Redlock::lock`](crate::Redlock::lock), sent when it is awaited.
pub type LockRequest = Request<Guard>;

/// A request for a lock that does not wait. Made by
/// [`Redlock::try_lock`](crate::Redlock::try_lock), sent when it is awaited.
pub type TryLockRequest = Request<Option<Guard>>;

/// A request to read that waits while another client holds the lock. Made by
/// [`Redlock::read`](crate::Redlock::read), sent when it is awaited.
pub type ReadRequest = Request<ReadGuard>;

/// A request to read that does not wait. Made by [`Redlock::try_read`](crate::Redlock::try_read),
/// sent when it is awaited.
pub type TryReadRequest = Request<Option<ReadGuard>>;

impl<T> Request<T> {
    pub(crate) fn new(options: RequestOptions) -> Self {
        Self { options, returns: PhantomData }
    }

    fn options(&mut self) -> &mut RequestOptions {
        &mut self.options
    }
}

impl<T> Clone for Request<T> {
    fn clone(&self) -> Self {
        Self::new(self.options.clone())
    }
}

impl<T> fmt::Debug for Request<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Request").field(&self.options).finish()
    }
}

impl<T> Fenceable for Request<T> {
    // A request has no token yet.
    type Token = ();
}

macro_rules! common_setters {
    () => {
        /// Sets the time to live of the lock on the nodes. Default: the handle's
        /// [`ttl`](crate::Builder::ttl).
        #[must_use = "a request does nothing until it is sent"]
        pub fn ttl(mut self, ttl: Duration) -> Self {
            self.options().ttl = Some(ttl);
            self
        }

        /// Sets the longest time for which the lock is held, extends included, for work that may
        /// hang. Then the lock is lost. Default: the handle's
        /// [`max_hold`](crate::Builder::max_hold). Zero is refused.
        #[must_use = "a request does nothing until it is sent"]
        pub fn max_hold(mut self, max_hold: Duration) -> Self {
            self.options().max_hold = Some(max_hold);
            self
        }

        /// Does not extend the lock in the background: it is lost after one TTL unless
        /// [`Guard::extend`](crate::Guard::extend) is called.
        #[must_use = "a request does nothing until it is sent"]
        pub fn without_auto_renew(mut self) -> Self {
            self.options().auto_extend = AutoExtend::OneTtl;
            self
        }

        #[doc(hidden)]
        #[deprecated(note = "renamed to `without_auto_renew`")]
        #[must_use = "a request does nothing until it is sent"]
        pub fn without_keeper(self) -> Self {
            self.without_auto_renew()
        }
    };
}

macro_rules! hold_at_least_setter {
    () => {
        /// Keeps other clients from the lock for at least this long, even if it is released
        /// earlier: for a short job that several machines start, each a moment after the other.
        /// Default: zero, so that a released lock is free at once. Refused if
        /// [`max_ttl`](crate::Builder::max_ttl) does not allow it.
        ///
        /// The time counts from when the lock was acquired, on a clock that no change of the time
        /// of day moves. A lock that is released, dropped or [downgraded](crate::Guard::downgrade)
        /// before its end expires then, also if this process dies. A lock that is
        /// [transferred](crate::Guard::into_lease) may stay for longer, by as long as that took.
        /// [`Guard::release_now`](crate::Guard::release_now) frees it at once, for work that
        /// failed.
        ///
        /// It does not replace a record of what was done: a node that restarts forgets the lock,
        /// and grants it again one `max_ttl` later.
        #[must_use = "a request does nothing until it is sent"]
        pub fn hold_at_least(mut self, time: Duration) -> Self {
            self.options().hold_at_least = time;
            self
        }
    };
}

macro_rules! wait_for_setter {
    () => {
        /// Sets how long to wait while another client holds the lock, or too few nodes can be
        /// reached. Default: the handle's [`wait_for`](crate::Builder::wait_for).
        ///
        /// At least one request is sent, and has its full time limit, even if this is shorter; on a
        /// new handle the nodes are also connected first. Zero sends one request, [`Duration::MAX`]
        /// waits without limit.
        #[must_use = "a request does nothing until it is sent"]
        pub fn wait_for(mut self, limit: Duration) -> Self {
            self.options().wait_for = Some(limit);
            self
        }
    };
}

#[cfg(feature = "blocking")]
pub(crate) use {common_setters, hold_at_least_setter, wait_for_setter};

impl LockRequest {
    common_setters!();
    hold_at_least_setter!();
    wait_for_setter!();

    /// Requests a [fencing token](FencingToken) with the lock.
    pub fn fenced(self) -> Fenced<Self> {
        Fenced { plain: self, token: () }
    }

    /// Acquires the lock, runs `work` while it is held, releases it, and returns the output of
    /// `work`.
    ///
    /// `work` is not polled before the lock is held. The lock is extended while it runs. When the
    /// output is returned, the release is on the queue of every node, and usually confirmed by a
    /// majority; nodes that do not confirm it are no error. If `work` panics, the lock is released
    /// as well.
    ///
    /// # Errors
    ///
    /// - An error of `work` is part of its output: a call with work that can fail ends in
    ///   `.await??`.
    /// - [`Error::Lost`]: the lock was lost before `work` had ended. `work` was dropped, but what
    ///   it has done or sent stays done, and tasks that it has spawned continue. Find out how far
    ///   it came before you run it again.
    /// - Every other error is one of [`Redlock::lock`](crate::Redlock::lock): `work` was never
    ///   started. [`is_worth_retrying`](Error::is_worth_retrying) says whether the same call may
    ///   succeed later.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work`, then releases the lock in the background, and leaves no
    /// key behind. Web servers drop the handler of a client that hangs up: work that must not stop
    /// half way runs in a task of its own, `tokio::spawn(request.run(work)).await`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn charge() -> Result<(), std::io::Error> { Ok(()) }
    /// # async fn example(redlock: quorlock::Redlock) -> Result<(), Box<dyn std::error::Error>> {
    /// redlock.lock("invoice:42").run(charge()).await??;
    /// # Ok(()) }
    /// ```
    pub async fn run<F: Future>(self, work: F) -> Result<F::Output, Error> {
        self.await?.run_and_release(work).await
    }
}

impl IntoFuture for LockRequest {
    type Output = Result<Guard, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.options.send(|client, params| async move { client.lock(&params).await })
    }
}

impl TryLockRequest {
    common_setters!();
    hold_at_least_setter!();

    /// Requests a [fencing token](FencingToken) with the lock.
    pub fn fenced(self) -> Fenced<Self> {
        Fenced { plain: self, token: () }
    }

    /// Runs `work` while the lock is held, if it is free, and returns the output. `None` if another
    /// client holds the lock: `work` was not started.
    ///
    /// An error of `work` is in this output, and the compiler does not warn if it is dropped: end
    /// the call with `.await?.transpose()?`, or turn on the lint `unused_results`.
    ///
    /// # Errors
    ///
    /// The errors of [`LockRequest::run`] except [`Error::Held`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work`, then releases the lock in the background, and leaves no
    /// key behind.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn refill() -> Result<(), std::io::Error> { Ok(()) }
    /// # async fn example(redlock: quorlock::Redlock) -> Result<(), Box<dyn std::error::Error>> {
    /// if redlock.try_lock("cache:refill").run(refill()).await?.transpose()?.is_none() {
    ///     println!("another client does it");
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn run<F: Future>(self, work: F) -> Result<Option<F::Output>, Error> {
        let Some(guard) = self.await? else { return Ok(None) };
        guard.run_and_release(work).await.map(Some)
    }
}

impl IntoFuture for TryLockRequest {
    type Output = Result<Option<Guard>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.options.send(|client, params| async move { client.try_lock(&params).await })
    }
}

impl ReadRequest {
    common_setters!();
    wait_for_setter!();

    /// Acquires the lock for reading, runs `work` while it is held, releases it, and returns the
    /// output of `work`. See [`LockRequest::run`](crate::LockRequest::run).
    ///
    /// # Errors
    ///
    /// The errors of [`LockRequest::run`](crate::LockRequest::run).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work`, then releases the lock in the background.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn export() -> Result<(), std::io::Error> { Ok(()) }
    /// # async fn example(redlock: quorlock::Redlock) -> Result<(), Box<dyn std::error::Error>> {
    /// redlock.read("catalogue").run(export()).await??;
    /// # Ok(()) }
    /// ```
    pub async fn run<F: Future>(self, work: F) -> Result<F::Output, Error> {
        self.await?.0.run_and_release(work).await
    }
}

impl IntoFuture for ReadRequest {
    type Output = Result<ReadGuard, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.options.send(|client, params| async move { client.lock(&params).await.map(ReadGuard) })
    }
}

impl TryReadRequest {
    common_setters!();

    /// Runs `work` while the lock is held for reading, if no other client holds it alone, and
    /// returns the output. Else `None`: `work` was not started.
    ///
    /// # Errors
    ///
    /// The errors of [`LockRequest::run`](crate::LockRequest::run) except [`Error::Held`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work`, then releases the lock in the background.
    pub async fn run<F: Future>(self, work: F) -> Result<Option<F::Output>, Error> {
        let Some(guard) = self.await? else { return Ok(None) };
        guard.0.run_and_release(work).await.map(Some)
    }
}

impl IntoFuture for TryReadRequest {
    type Output = Result<Option<ReadGuard>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.options.send(|client, params| async move {
            Ok(client.try_lock(&params).await?.map(ReadGuard))
        })
    }
}

impl<T> Fenced<Request<T>> {
    fn options(&mut self) -> &mut RequestOptions {
        &mut self.plain.options
    }
}

impl Fenced<LockRequest> {
    common_setters!();
    hold_at_least_setter!();
    wait_for_setter!();

    /// Acquires the lock, calls `work` with its fencing token, and releases the lock when the
    /// returned future has ended. Returns the output of that future.
    ///
    /// # Errors
    ///
    /// The errors of [`LockRequest::run`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work`, then releases the lock in the background, and leaves no
    /// key behind.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn write(row: &str, token: u64) -> Result<(), std::io::Error> { Ok(()) }
    /// # async fn example(redlock: quorlock::Redlock) -> Result<(), Box<dyn std::error::Error>> {
    /// let request = redlock.lock("invoice:42").fenced();
    /// request.run(async |token| write("paid", token.get()).await).await??;
    /// # Ok(()) }
    /// ```
    pub async fn run<W, F>(self, work: W) -> Result<F::Output, Error>
    where
        W: FnOnce(FencingToken) -> F,
        F: Future,
    {
        let guard = self.await?;
        let token = guard.fencing_token();
        Guard::from(guard).run_and_release(work(token)).await
    }
}

impl IntoFuture for Fenced<LockRequest> {
    type Output = Result<Fenced<Guard>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.plain.options.fenced().send(|client, params| async move {
            client.fenced(&params, client.lock(&params).await?)
        })
    }
}

impl Fenced<TryLockRequest> {
    common_setters!();
    hold_at_least_setter!();

    /// Calls `work` with the fencing token if the lock is free, runs the future that it returns,
    /// and returns its output. `None` if another client holds the lock: `work` was not called.
    ///
    /// An error of `work` is in this output, and the compiler does not warn if it is dropped: end
    /// the call with `.await?.transpose()?`, or turn on the lint `unused_results`.
    ///
    /// # Errors
    ///
    /// The errors of [`LockRequest::run`] except [`Error::Held`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops `work`, then releases the lock in the background, and leaves no
    /// key behind.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn write(row: &str, token: u64) -> Result<(), std::io::Error> { Ok(()) }
    /// # async fn example(redlock: quorlock::Redlock) -> Result<(), Box<dyn std::error::Error>> {
    /// let request = redlock.try_lock("invoice:42").fenced();
    /// let written = request.run(async |token| write("paid", token.get()).await).await?;
    /// written.transpose()?; // an error of `write`
    /// # Ok(()) }
    /// ```
    pub async fn run<W, F>(self, work: W) -> Result<Option<F::Output>, Error>
    where
        W: FnOnce(FencingToken) -> F,
        F: Future,
    {
        let Some(guard) = self.await? else { return Ok(None) };
        let token = guard.fencing_token();
        Guard::from(guard).run_and_release(work(token)).await.map(Some)
    }
}

impl IntoFuture for Fenced<TryLockRequest> {
    type Output = Result<Option<Fenced<Guard>>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.plain.options.fenced().send(|client, params| async move {
            let guard = client.try_lock(&params).await?;
            guard.map(|guard| client.fenced(&params, guard)).transpose()
        })
    }
}

/// The settings of a request.
#[derive(Clone, Debug)]
pub(crate) struct RequestOptions {
    client: Arc<Client>,
    access: Access,
    fencing: Fencing,
    resources: Resources,
    /// The locks of which one will do, if there is a choice. Then `resources` has the names of all
    /// of them.
    choice: Option<Box<[Resources]>>,
    pub(crate) ttl: Option<Duration>,
    pub(crate) wait_for: Option<Duration>,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) hold_at_least: Duration,
    pub(crate) auto_extend: AutoExtend,
}

impl RequestOptions {
    pub(crate) fn new(client: &Arc<Client>, resources: Resources) -> Self {
        Self {
            access: Access::Exclusive,
            fencing: Fencing::Off,
            client: Arc::clone(client),
            resources,
            choice: None,
            ttl: None,
            wait_for: client.settings.wait_for,
            max_hold: client.settings.max_hold,
            hold_at_least: Duration::ZERO,
            auto_extend: AutoExtend::Extended,
        }
    }

    pub(crate) fn to_read(client: &Arc<Client>, resources: Resources) -> Self {
        Self { access: Access::Shared, ..Self::new(client, resources) }
    }

    pub(crate) fn any_of(
        client: &Arc<Client>,
        locks: impl IntoIterator<Item = impl Into<Resources>>,
    ) -> Self {
        let choice: Box<[Resources]> = locks.into_iter().map(Into::into).collect();
        let names = Resources::union(&choice);
        Self { choice: Some(choice), ..Self::new(client, names) }
    }

    /// The same with a fencing token.
    pub(crate) fn fenced(mut self) -> Self {
        let certify_on = self.client.settings.certify_on(self.client.nodes.quorum());
        self.fencing = Fencing::Wanted { certify_on };
        self
    }

    /// Makes a call with the checked settings.
    pub(crate) fn send<T, F>(
        self,
        call: impl FnOnce(Arc<Client>, LockParams) -> F,
    ) -> BoxFuture<'static, Result<T, Error>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        match self.check() {
            Ok((client, params)) => Box::pin(call(client, params)),
            Err(invalid) => Box::pin(ready(Err(invalid.into()))),
        }
    }

    pub(crate) fn check(self) -> Result<(Arc<Client>, LockParams), InvalidInput> {
        check_max_hold(self.max_hold)?;
        let mut spec = self.client.settings.spec(self.resources, self.ttl)?;
        spec.access = self.access;
        spec.fencing = self.fencing;
        spec.hold_at_least = check_hold_at_least(self.hold_at_least, &self.client.settings)?;
        let Self { client, choice, wait_for, max_hold, auto_extend, .. } = self;
        let keys = |lock| Keys::parse(lock, &client.settings.prefix);
        let choice = choice.map(|locks| locks.into_iter().map(keys).collect()).transpose()?;
        Ok((client, LockParams { spec, choice, wait_for, max_hold, auto_extend }))
    }
}

/// Refuses a time for which no node would keep the keys: that is for `max_ttl` at most, which
/// includes the clock drift.
fn check_hold_at_least(
    hold_at_least: Duration,
    settings: &Settings,
) -> Result<Duration, InvalidInput> {
    if hold_at_least.is_zero() {
        return Ok(hold_at_least);
    }
    let longest = settings.validity(settings.max_ttl)?.length();
    if hold_at_least > longest {
        return Err(InvalidInput::HoldAtLeastTooLong { hold_at_least, longest });
    }
    Ok(hold_at_least)
}
