//! Deprecated aliases for renamed methods, so that code written for earlier releases still
//! compiles.

#[cfg(feature = "blocking")]
use crate::blocking;
use crate::error::{Error, NodeError};
use crate::handle::Redlock;
use crate::lock::guard::Guard;
use crate::lock::guard::kinds::Fenced;
use crate::lock::lease::Lease;
use crate::lock::release::ReleaseReport;

impl Redlock {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `resume_lease`")]
    pub async fn take_up(&self, lease: &Lease) -> Result<Guard, Error> {
        self.resume_lease(lease).await
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `release_lease`")]
    pub async fn give_back(&self, lease: &Lease) -> Result<ReleaseReport, Error> {
        self.release_lease(lease).await
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `raw_command`")]
    pub async fn inquire(&self, node: &str, command: &[&str]) -> Result<Vec<String>, NodeError> {
        self.raw_command(node, command).await
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `can_bootstrap`")]
    pub fn is_new(&self) -> impl Future<Output = bool> + use<> {
        self.can_bootstrap()
    }
}

impl Fenced<Redlock> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `resume_lease`")]
    pub async fn take_up(&self, lease: &Fenced<Lease>) -> Result<Fenced<Guard>, Error> {
        self.resume_lease(lease).await
    }
}

#[cfg(feature = "blocking")]
impl blocking::Redlock {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `resume_lease`")]
    pub fn take_up(&self, lease: &Lease) -> Result<blocking::Guard, Error> {
        self.resume_lease(lease)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `release_lease`")]
    pub fn give_back(&self, lease: &Lease) -> Result<ReleaseReport, Error> {
        self.release_lease(lease)
    }
}

#[cfg(feature = "blocking")]
impl Fenced<blocking::Redlock> {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `resume_lease`")]
    pub fn take_up(&self, lease: &Fenced<Lease>) -> Result<Fenced<blocking::Guard>, Error> {
        self.resume_lease(lease)
    }
}
