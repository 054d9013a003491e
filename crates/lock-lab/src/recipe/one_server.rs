//! Recipes 1 to 11, which are common ways to acquire and release a lock on a single server.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::{OpResult, Recipe};
use crate::Result;
use crate::session::Session;

/// The range of the retry delay, in milliseconds. The recipe is usually written with a fixed 100
/// ms, but a random delay keeps waiting clients from retrying in lockstep.
const RETRY_DELAY_MS: std::ops::Range<u64> = 50..150;
/// The usual release script, which takes the key and the lock value as arguments.
const COMPARE_AND_DELETE: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";

/// The commands that acquire the lock.
#[derive(Debug, Clone, Copy)]
pub(super) enum Acquire {
    /// `INCR`, then `EXPIRE` regardless of whether the client won.
    IncrExpire,
    /// `INCR` and `EXPIRE` in one transaction.
    IncrMulti,
    /// `SETNX`, then `EXPIRE` if the client won. In some versions, losers also send `EXPIRE`.
    SetnxExpire,
    /// `SETNX` and `EXPIRE` in one transaction.
    SetnxMulti,
    /// `SETNX` with a timestamp, then `GET`, then `GETSET` if the lock has expired. Other versions
    /// compare the timestamps slightly differently.
    GetSet,
    /// `SETNX` with a timestamp, then `GET`, then `DEL` and another `SETNX` if the lock has
    /// expired.
    DelStale,
    /// `SET NX EX`.
    Set,
}

/// The commands that release the lock.
#[derive(Debug, Clone, Copy)]
pub(super) enum Release {
    /// An unconditional `DEL`. One version checks the key with `GET` before the work, but that does
    /// not show who owns the key by the time of the `DEL`.
    Del,
    /// `TTL`, then `DEL` unless the reply is 0.
    TtlDel,
    /// `DEL` if the lock has not expired according to the client's clock. Some versions omit even
    /// this check.
    DelIfUnexpired,
    /// `GET`, then `DEL` if the value belongs to this client.
    GetDel,
    /// A script that compares and deletes atomically.
    Script,
}

/// A client of a single-server recipe.
pub(super) struct Client {
    session: Session,
    acquire: Acquire,
    release: Release,
    /// The time at which this client's lock expires, in seconds since the Unix epoch.
    expires_at: u64,
}

impl Client {
    pub(super) fn boxed(session: Session, acquire: Acquire, release: Release) -> Box<dyn Recipe> {
        Box::new(Self { session, acquire, release, expires_at: 0 })
    }

    async fn attempt(&mut self) -> Result<bool> {
        let (session, key, ttl) = (&self.session, self.session.key(), self.session.seconds());
        self.expires_at = session.now() + session.ttl().as_secs();
        let stamp = self.expires_at.to_string();
        Ok(match self.acquire {
            Acquire::IncrExpire => {
                let count: i64 = session.query(&["INCR", key]).await?;
                // A client that lost the race also renews the winner's key.
                let _: i64 = session.query(&["EXPIRE", key, &ttl]).await?;
                count == 1
            }
            Acquire::IncrMulti => self.transaction(&["INCR", key]).await?,
            Acquire::SetnxExpire => {
                let set = session.query::<i64>(&["SETNX", key, &stamp]).await? == 1;
                if set {
                    let _: i64 = session.query(&["EXPIRE", key, &ttl]).await?;
                }
                set
            }
            Acquire::SetnxMulti => self.transaction(&["SETNX", key, session.name()]).await?,
            Acquire::GetSet | Acquire::DelStale => {
                if session.query::<i64>(&["SETNX", key, &stamp]).await? == 1 {
                    return Ok(true);
                }
                // A missing key counts as expired.
                let found: Option<u64> = session.query(&["GET", key]).await?;
                found.unwrap_or(0) < session.now() && self.take_over().await?
            }
            Acquire::Set => {
                let set = ["SET", key, session.name(), "NX", "EX", &ttl];
                session.query::<Option<String>>(&set).await?.is_some()
            }
        })
    }

    /// Runs `first` and `EXPIRE` in a transaction, and returns whether `first` replied 1.
    ///
    /// A transaction cannot branch on a reply, so `EXPIRE` runs even if the client lost.
    async fn transaction(&self, first: &[&str]) -> Result<bool> {
        let session = &self.session;
        let _: String = session.query(&["MULTI"]).await?;
        let _: String = session.query(first).await?;
        let _: String = session.query(&["EXPIRE", session.key(), &session.seconds()]).await?;
        let (first, _): (i64, i64) = session.query(&["EXEC"]).await?;
        Ok(first == 1)
    }

    /// Tries to take over a lock whose timestamp has expired.
    async fn take_over(&self) -> Result<bool> {
        let (session, key) = (&self.session, self.session.key());
        if let Acquire::GetSet = self.acquire {
            let old: Option<u64> =
                session.query(&["GETSET", key, &self.expires_at.to_string()]).await?;
            return Ok(old.unwrap_or(0) < session.now());
        }
        let _: i64 = session.query(&["DEL", key]).await?;
        // The recipe starts its next iteration immediately after the `DEL`.
        let stamp = (session.now() + session.ttl().as_secs()).to_string();
        Ok(session.query::<i64>(&["SETNX", key, &stamp]).await? == 1)
    }
}

impl Recipe for Client {
    fn acquire(&mut self) -> BoxFuture<'_, Result<OpResult>> {
        Box::pin(async { Ok(self.attempt().await?.into()) })
    }

    fn release(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            let (session, key) = (&self.session, self.session.key());
            let deletes = match self.release {
                Release::Del => true,
                // The recipe treats the reply as a boolean, so -1 and -2 count as true. The check
                // therefore passes at all times except in the key's last half second.
                Release::TtlDel => session.query::<i64>(&["TTL", key]).await? != 0,
                Release::DelIfUnexpired => self.expires_at >= session.now(),
                Release::GetDel => {
                    let owner: Option<String> = session.query(&["GET", key]).await?;
                    owner.as_deref() == Some(session.name())
                }
                Release::Script => {
                    let script = ["EVAL", COMPARE_AND_DELETE, "1", key, session.name()];
                    let _: i64 = session.query(&script).await?;
                    false
                }
            };
            if deletes {
                let _: i64 = session.query(&["DEL", key]).await?;
            }
            Ok(())
        })
    }

    /// Runs the loop of recipe 10, which retries after random delays until `limit` is reached.
    fn wait(&mut self, limit: Duration) -> BoxFuture<'_, Result<OpResult>> {
        Box::pin(async move {
            let end = Instant::now() + limit;
            loop {
                let result = self.acquire().await?;
                let delay = Duration::from_millis(rand::random_range(RETRY_DELAY_MS));
                if result == OpResult::Held || Instant::now() + delay >= end {
                    return Ok(result);
                }
                sleep(delay).await;
            }
        })
    }
}
