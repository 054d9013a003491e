//! The lock as the keeper has it: how it is acquired, and the end that it publishes.

use std::time::{Duration, Instant};

use quorlock::{Builder, Error, Event, Guard, LockRequest, NodeError, Observer, Redlock};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::config::{Cluster, set_some};
use crate::failure::{Code, Failure};
use crate::run::RunArgs;
use crate::run::once::{done, program_of};
use crate::unix::lock_info::Published;
use crate::unix::signals::boot_time;

/// How long nodes have at least to say whether a job has succeeded before, and how long to wait
/// before they are asked again.
const LOOK: Duration = Duration::from_millis(500);

/// A held lock, released when it is dropped.
pub(crate) struct Lock {
    pub(crate) guard: Guard,
    pub(crate) fencing_token: Option<u64>,
    pub(crate) valid_until: Published,
    pub(crate) news: News,
    /// The end that was published last.
    end: Option<Instant>,
    /// Why it could not be kept.
    pub(crate) why: Option<String>,
}

impl Lock {
    /// Waits for the lock as `args` say.
    ///
    /// # Errors
    ///
    /// Those of the library, and the success of a job that has to succeed once.
    ///
    /// # Cancel safety
    ///
    /// Safe: dropping the future leaves no key behind.
    pub(crate) async fn acquire(
        redlock: &Redlock,
        args: &RunArgs,
        news: News,
        valid_until: Published,
    ) -> Result<Self, Failure> {
        let (guard, fencing_token) = acquire_in_time(redlock, args, &news).await?;
        Ok(Self { guard, fencing_token, valid_until, news, end: None, why: None })
    }

    /// If the end of the lock has moved, writes it where the front and the command read it, and
    /// returns it.
    pub(crate) fn publish(&mut self) -> Option<Duration> {
        let end = self.guard.valid_until().filter(|end| Some(*end) != self.end)?;
        self.end = Some(end);
        let end = boot_time() + end.saturating_duration_since(Instant::now());
        // Into memory that is there already.
        let _ = self.valid_until.write(end);
        Some(end)
    }
}

/// Waits for enough nodes as long as `--wait-for-nodes` says, and for another client as long as
/// `--wait` and `--no-wait` say.
async fn acquire_in_time(
    redlock: &Redlock,
    args: &RunArgs,
    news: &News,
) -> Result<(Guard, Option<u64>), Failure> {
    let (for_nodes, mut for_lock) = (args.wait_for_nodes(), args.wait.limit());
    if for_nodes.is_none() && !args.wait.no_wait {
        return acquire_unless_done(redlock, args, for_lock).await;
    }
    loop {
        // Before enough nodes have answered, it is not known whether another client holds the lock.
        tokio::select! {
            biased;
            acquired = acquire_unless_done(redlock, args, for_nodes) => return acquired,
            () = news.wait_for(|heard| matches!(heard, Heard::Denied)) => {}
        }
        let begun = Instant::now();
        tokio::select! {
            biased;
            acquired = acquire_unless_done(redlock, args, for_lock) => match acquired {
                Err(failure) if failure.is(Code::NoQuorum) => {}
                acquired => return acquired,
            },
            () = news.wait_for(|heard| matches!(heard, Heard::Failed(_))) => {}
        }
        for_lock = for_lock.map(|limit| limit.saturating_sub(begun.elapsed()));
    }
}

/// Looks for the success before the lock, so that a late start needs none, and again under it:
/// another machine may have succeeded meanwhile.
async fn acquire_unless_done(
    redlock: &Redlock,
    args: &RunArgs,
    wait_for: Option<Duration>,
) -> Result<(Guard, Option<u64>), Failure> {
    let begun = Instant::now();
    let look = || args.once.success(redlock, &args.names);
    match timeout(wait_for.unwrap_or(Duration::MAX).max(LOOK), look()).await {
        Ok(Ok(Some(success))) => return Err(done(&success, args)),
        Ok(Err(error)) if !error.is_worth_retrying() => return Err(error.into()),
        // The lock waits for nodes that do not answer yet.
        _ => {}
    }
    let left = wait_for.map(|limit| limit.saturating_sub(begun.elapsed()));
    let granted = acquire(redlock, args, left).await?;
    loop {
        match look().await {
            Ok(Some(success)) => return Err(done(&success, args)),
            Ok(None) => return Ok(granted),
            // The lock is kept as long as enough nodes answer now and then.
            Err(error) if error.is_worth_retrying() && granted.0.is_valid() => {
                sleep(LOOK).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

async fn acquire(
    redlock: &Redlock,
    args: &RunArgs,
    wait_for: Option<Duration>,
) -> Result<(Guard, Option<u64>), Error> {
    let request = match <[_; 1]>::try_from(args.locks()) {
        Ok([names]) => redlock.lock(names),
        Err(locks) => redlock.any_of(locks),
    };
    let request = set_some(request, wait_for, LockRequest::wait_for);
    let request = set_some(request, args.hold_at_least, LockRequest::hold_at_least);
    if args.fenced {
        let guard = request.fenced().await?;
        let token = guard.fencing_token().get();
        Ok((guard.into(), Some(token)))
    } else {
        Ok((request.await?, None))
    }
}

/// What the library has reported last.
#[derive(Clone, Default)]
pub(crate) struct News(watch::Sender<Heard>);

#[derive(Default)]
pub(crate) enum Heard {
    #[default]
    Nothing,
    /// Another client has the lock.
    Denied,
    /// The lock was acquired or extended.
    Granted,
    /// Too few nodes have granted or extended the lock, for these reasons. Without any, they were
    /// too slow.
    Failed(Vec<NodeError>),
}

impl News {
    pub(crate) fn subscribe(&self) -> watch::Receiver<Heard> {
        self.0.subscribe()
    }

    /// Resolves when the last report is of this kind.
    async fn wait_for(&self, kind: fn(&Heard) -> bool) {
        let _ = self.subscribe().wait_for(kind).await;
    }

    /// Why the last extend has failed, as the last sentence of a message. `None` if it has not.
    pub(crate) fn why(&self) -> Option<String> {
        match &*self.0.borrow() {
            Heard::Failed(failures) if failures.is_empty() => {
                Some("The nodes answered too late".to_owned())
            }
            Heard::Failed(failures) => {
                let failures: Vec<_> = failures.iter().map(ToString::to_string).collect();
                Some(format!("Failures: {}", failures.join("; ")))
            }
            _ => None,
        }
    }
}

impl Observer for News {
    fn observe(&self, event: &Event) {
        let heard = match event {
            Event::Denied { .. } => Heard::Denied,
            Event::Acquired { .. } | Event::Extended { .. } => Heard::Granted,
            Event::AcquireFailed { failures, .. } | Event::ExtendFailed { failures, .. } => {
                Heard::Failed(failures.clone())
            }
            _ => return,
        };
        self.0.send_replace(heard);
    }
}

/// The handle for a lock as `args` say.
pub(crate) fn handle(cluster: &Cluster, args: &RunArgs, news: News) -> Result<Redlock, Error> {
    let builder =
        cluster.builder().program(program_of(&args.command)).observer((cluster.observer(), news));
    set_some(builder, args.ttl, Builder::ttl).build()
}
