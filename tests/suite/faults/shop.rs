//! The application of `docs/testing-your-code.md`, and other ways to write it, right and wrong.

use std::cell::Cell;
use std::time::Duration;

use quorlock::{Error, Redlock};

pub(super) use self::listing::{Database, FencedDatabase, fenced_restock};

/// A way to write [`restock`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Version {
    // These are correct.
    Listing,
    ChecksItsGuard,
    GivesUpEarly,
    SkipsIfHeld,
    SpawnsTheWholeCall,

    // These are wrong.
    DropsItsGuard,
    SpawnsItsWork,
    ReadsBeforeTheLock,
    WritesAfterTheRelease,
    UsesANamePerClient,
    UsesAnotherName,
    WritesUnderAReadLock,
    IgnoresATimeout,
    IgnoresAnOutage,
    IgnoresTheErrorOfRun,
    IgnoresALoss,
    IgnoresALossAndNeverWaits,
}

thread_local! {
    /// The version that this thread runs. The page's tests take no arguments to select one.
    static VERSION: Cell<Version> = const { Cell::new(Version::Listing) };
}

impl Version {
    /// Makes [`restock`] run this version for the rest of the current test.
    pub(super) fn select(self) {
        VERSION.set(self);
    }
}

/// Adds one to the stock, as the selected [`Version`] does.
pub(super) async fn restock<D>(redlock: &Redlock, database: &D) -> Result<(), Error>
where
    D: Database + Clone + Send + Sync + 'static,
{
    let work = add_one(database.clone());
    let lock = redlock.lock("stock");
    let short_wait = Duration::from_secs(5);
    match VERSION.get() {
        Version::Listing => listing::restock(redlock, database).await,
        Version::ChecksItsGuard => {
            let guard = lock.await?;
            let stock = database.read().await;
            if guard.is_valid() {
                database.write(stock + 1).await;
            }
            guard.release().await.map(drop)
        }
        Version::GivesUpEarly => lock.wait_for(short_wait).run(work).await,
        Version::SkipsIfHeld => lock.wait_for(Duration::ZERO).run(work).await,
        Version::SpawnsTheWholeCall => tokio::spawn(lock.run(work)).await.expect("work panicked"),
        Version::DropsItsGuard => {
            let _ = lock.await?;
            work.await;
            Ok(())
        }
        Version::SpawnsItsWork => lock.run(async { drop(tokio::spawn(work)) }).await,
        Version::ReadsBeforeTheLock => {
            let stock = database.read().await;
            lock.run(database.write(stock + 1)).await
        }
        Version::WritesAfterTheRelease => {
            let stock = lock.run(database.read()).await?;
            database.write(stock + 1).await;
            Ok(())
        }
        Version::UsesANamePerClient => {
            redlock.lock(format!("stock:{}", redlock.id())).run(work).await
        }
        Version::UsesAnotherName => redlock.lock("stocks").run(work).await,
        Version::WritesUnderAReadLock => redlock.read("stock").run(work).await,
        Version::IgnoresATimeout => match lock.wait_for(short_wait).run(work).await {
            Err(Error::Held { .. }) => {
                add_one(database.clone()).await;
                Ok(())
            }
            result => result,
        },
        Version::IgnoresAnOutage => match lock.await {
            Ok(guard) => guard.run(work).await,
            Err(_) => {
                work.await;
                Ok(())
            }
        },
        Version::IgnoresTheErrorOfRun => {
            let _ = lock.run(work).await;
            Ok(())
        }
        Version::IgnoresALoss => {
            let _guard = lock.await?;
            work.await;
            Ok(())
        }
        Version::IgnoresALossAndNeverWaits => {
            let _guard = lock.wait_for(Duration::ZERO).await?;
            work.await;
            Ok(())
        }
    }
}

async fn add_one(database: impl Database) {
    let stock = database.read().await;
    database.write(stock + 1).await;
}

#[expect(unreachable_pub, reason = "on the page, this is the root of a crate")]
mod listing {
    use quorlock::{Error, Redlock};

    pub trait Database {
        fn read(&self) -> impl Future<Output = u64> + Send;
        fn write(&self, stock: u64) -> impl Future<Output = ()> + Send;
    }

    pub async fn restock(redlock: &Redlock, database: &impl Database) -> Result<(), Error> {
        let work = async {
            let stock = database.read().await;
            database.write(stock + 1).await;
        };
        redlock.lock("stock").run(work).await
    }

    pub trait FencedDatabase {
        fn read(&self, token: u64) -> impl Future<Output = u64> + Send;
        /// Returns `false` if the database has seen a newer token.
        fn write(&self, token: u64, stock: u64) -> impl Future<Output = bool> + Send;
    }

    pub async fn fenced_restock(
        redlock: &Redlock,
        database: &impl FencedDatabase,
    ) -> Result<bool, Error> {
        let work = async |token: quorlock::FencingToken| {
            let stock = database.read(token.into()).await;
            database.write(token.into(), stock + 1).await
        };
        redlock.lock("stock").fenced().run(work).await
    }
}
