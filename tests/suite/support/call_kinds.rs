//! Makes each kind of call that can wait for a lock.

use std::time::Duration;

use quorlock::{Error, Redlock};

/// The difference between the names of a call that has two.
pub(crate) const SECOND_NAME_SUFFIX: &str = ":second";

#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Exclusive,
    WaitFor(Duration),
    Fenced,
    Read,
    SeveralNames,
    AnyOf,
    Leader,
    Job,
}

impl Kind {
    /// Acquires the lock, and releases it immediately.
    pub(crate) async fn call(self, redlock: &Redlock, name: String) -> Result<(), Error> {
        let both_names = [name.clone(), format!("{name}{SECOND_NAME_SUFFIX}")];
        match self {
            Self::Exclusive => redlock.lock(name).await.map(drop),
            Self::WaitFor(limit) => redlock.lock(name).wait_for(limit).await.map(drop),
            Self::Fenced => redlock.lock(name).fenced().await.map(drop),
            Self::Read => redlock.read(name).await.map(drop),
            Self::SeveralNames => redlock.lock(both_names).await.map(drop),
            Self::AnyOf => redlock.any_of(both_names).await.map(drop),
            Self::Leader => redlock.lead(name, |_| async {}).await,
            Self::Job => {
                let work = async { Ok::<(), ()>(()) };
                redlock.lock(name).run_job("1", work).await.map(drop)
            }
        }
    }
}
