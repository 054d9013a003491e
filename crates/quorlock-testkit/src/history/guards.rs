//! Gives a recording one interface to every kind of guard.

use std::fmt::Debug;
use std::time::Instant;

use futures::FutureExt;
use futures::future::BoxFuture;
use quorlock::{Error, Fenced, Guard, Lost, ReadGuard, ReleaseReport};

/// A guard that a [`Recording`](super::Recording) accepts: a [`Guard`], a [`Fenced<Guard>`] or a
/// [`ReadGuard`].
///
/// This trait cannot be implemented outside the test kit.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a guard that can be recorded",
    note = "expected a `Guard`, `Fenced<Guard>` or `ReadGuard` by value; await the request, and take the guard out of its `Result` or `Option`"
)]
pub trait Recordable: AnyGuard {}

impl Recordable for Guard {}
impl Recordable for Fenced<Guard> {}
impl Recordable for ReadGuard {}

/// The methods that the guards have in common.
#[expect(unnameable_types, reason = "this trait seals `Recordable`")]
pub trait AnyGuard: Debug + Send + Sync + 'static {
    fn valid_until(&self) -> Option<Instant>;

    fn lost(&self) -> Lost;

    fn release(self) -> BoxFuture<'static, Result<ReleaseReport, Error>>
    where
        Self: Sized;

    fn token(&self) -> Option<u64> {
        None
    }

    fn is_shared(&self) -> bool {
        false
    }
}

impl AnyGuard for Guard {
    fn valid_until(&self) -> Option<Instant> {
        Self::valid_until(self)
    }

    fn lost(&self) -> Lost {
        Self::lost(self)
    }

    fn release(self) -> BoxFuture<'static, Result<ReleaseReport, Error>> {
        Self::release(self).boxed()
    }
}

impl AnyGuard for Fenced<Guard> {
    fn valid_until(&self) -> Option<Instant> {
        Guard::valid_until(self)
    }

    fn lost(&self) -> Lost {
        Guard::lost(self)
    }

    fn release(self) -> BoxFuture<'static, Result<ReleaseReport, Error>> {
        Self::release(self).boxed()
    }

    fn token(&self) -> Option<u64> {
        Some(self.fencing_token().get())
    }
}

impl AnyGuard for ReadGuard {
    fn valid_until(&self) -> Option<Instant> {
        Self::valid_until(self)
    }

    fn lost(&self) -> Lost {
        Self::lost(self)
    }

    fn release(self) -> BoxFuture<'static, Result<ReleaseReport, Error>> {
        Self::release(self).boxed()
    }

    fn is_shared(&self) -> bool {
        true
    }
}
