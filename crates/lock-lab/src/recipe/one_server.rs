//! Recipes 1 to 11: what a client of one server sends to take the lock, and to give it back. All of
//! them are common recipes.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::{Answer, Recipe};
use crate::Result;
use crate::seat::Seat;

/// Mostly it is 100 ms; a random one keeps waiters from going in step.
const REST_MS: std::ops::Range<u64> = 50..150;
/// As it is mostly written, with the key and the value as arguments.
const COMPARE_AND_DELETE: &str = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";

/// The commands that take the lock.
#[derive(Debug, Clone, Copy)]
pub(super) enum Take {
    /// `INCR`, then `EXPIRE`, whoever won.
    IncrExpire,
    /// The same in one transaction.
    IncrMulti,
    /// `SETNX`, then `EXPIRE` for who won. In another form of it the loser sends `EXPIRE` as well.
    SetnxExpire,
    /// The same in one transaction.
    SetnxMulti,
    /// `SETNX` with a time stamp, `GET` and `GETSET` where it is over. In other forms the
    /// comparisons differ a little.
    GetSet,
    /// `SETNX` with a time stamp, and `DEL` of a lock that is over.
    DelStale,
    /// `SET NX EX`.
    Set,
}

/// The commands that give it back.
#[derive(Debug, Clone, Copy)]
pub(super) enum Release {
    /// `DEL`. In one form there is a `GET` before the work, which says nothing about the time of
    /// the `DEL` behind it.
    Del,
    /// `DEL` where `TTL` is not 0.
    TtlDel,
    /// `DEL` while the client's own clock says that the lock is its own. Some forms do not even
    /// look at that.
    DelInTime,
    /// `GET`, a comparison, and `DEL`.
    GetDel,
    /// A script that compares and deletes.
    Script,
}

/// A client of one server.
pub(super) struct Client {
    seat: Seat,
    take: Take,
    release: Release,
    /// When its own lock is over, in seconds since 1970.
    over_at: u64,
}

impl Client {
    pub(super) fn boxed(seat: Seat, take: Take, release: Release) -> Box<dyn Recipe> {
        Box::new(Self { seat, take, release, over_at: 0 })
    }

    async fn attempt(&mut self) -> Result<bool> {
        let (seat, key, ttl) = (&self.seat, self.seat.key(), self.seat.seconds());
        self.over_at = seat.now() + seat.ttl().as_secs();
        let stamp = self.over_at.to_string();
        Ok(match self.take {
            Take::IncrExpire => {
                let count: i64 = seat.ask(&["INCR", key]).await?;
                // A client that lost renews the winner's key, too.
                let _: i64 = seat.ask(&["EXPIRE", key, &ttl]).await?;
                count == 1
            }
            Take::IncrMulti => self.transaction(&["INCR", key]).await?,
            Take::SetnxExpire => {
                let set = seat.ask::<i64>(&["SETNX", key, &stamp]).await? == 1;
                if set {
                    let _: i64 = seat.ask(&["EXPIRE", key, &ttl]).await?;
                }
                set
            }
            Take::SetnxMulti => self.transaction(&["SETNX", key, seat.name()]).await?,
            Take::GetSet | Take::DelStale => {
                if seat.ask::<i64>(&["SETNX", key, &stamp]).await? == 1 {
                    return Ok(true);
                }
                // Nothing is less than any time.
                let found: Option<u64> = seat.ask(&["GET", key]).await?;
                found.unwrap_or(0) < seat.now() && self.take_over().await?
            }
            Take::Set => {
                let set = ["SET", key, seat.name(), "NX", "EX", &ttl];
                seat.ask::<Option<String>>(&set).await?.is_some()
            }
        })
    }

    /// A transaction cannot ask what its own first command said, so who has lost sends `EXPIRE` as
    /// well.
    async fn transaction(&self, first: &[&str]) -> Result<bool> {
        let seat = &self.seat;
        let _: String = seat.ask(&["MULTI"]).await?;
        let _: String = seat.ask(first).await?;
        let _: String = seat.ask(&["EXPIRE", seat.key(), &seat.seconds()]).await?;
        let (first, _): (i64, i64) = seat.ask(&["EXEC"]).await?;
        Ok(first == 1)
    }

    /// Takes a lock whose time stamp is over.
    async fn take_over(&self) -> Result<bool> {
        let (seat, key) = (&self.seat, self.seat.key());
        if let Take::GetSet = self.take {
            let old: Option<u64> = seat.ask(&["GETSET", key, &self.over_at.to_string()]).await?;
            return Ok(old.unwrap_or(0) < seat.now());
        }
        let _: i64 = seat.ask(&["DEL", key]).await?;
        // The recipe's loop goes round at once after this.
        let stamp = (seat.now() + seat.ttl().as_secs()).to_string();
        Ok(seat.ask::<i64>(&["SETNX", key, &stamp]).await? == 1)
    }
}

impl Recipe for Client {
    fn acquire(&mut self) -> BoxFuture<'_, Result<Answer>> {
        Box::pin(async { Ok(self.attempt().await?.into()) })
    }

    fn release(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            let (seat, key) = (&self.seat, self.seat.key());
            let deletes = match self.release {
                Release::Del => true,
                // -2 and -1 are as true as any number, so this check passes always but for the last
                // half second.
                Release::TtlDel => seat.ask::<i64>(&["TTL", key]).await? != 0,
                Release::DelInTime => self.over_at >= seat.now(),
                Release::GetDel => {
                    let owner: Option<String> = seat.ask(&["GET", key]).await?;
                    owner.as_deref() == Some(seat.name())
                }
                Release::Script => {
                    let script = ["EVAL", COMPARE_AND_DELETE, "1", key, seat.name()];
                    let _: i64 = seat.ask(&script).await?;
                    false
                }
            };
            if deletes {
                let _: i64 = seat.ask(&["DEL", key]).await?;
            }
            Ok(())
        })
    }

    /// The loop of recipe 10: it tries, sleeps for a random time, and gives up after a time limit.
    fn wait(&mut self, limit: Duration) -> BoxFuture<'_, Result<Answer>> {
        Box::pin(async move {
            let end = Instant::now() + limit;
            loop {
                let answer = self.acquire().await?;
                let rest = Duration::from_millis(rand::random_range(REST_MS));
                if answer == Answer::Held || Instant::now() + rest >= end {
                    return Ok(answer);
                }
                sleep(rest).await;
            }
        })
    }
}
