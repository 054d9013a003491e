//! Recipes 12 and 13: the lock of this repository, on five nodes, without and with a fencing token.
//! A client is a thread with a runtime of its own, so that it can stand still as a whole.

use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::Duration;

use futures::future::BoxFuture;
use quorlock::{Error, Guard, Redlock};
use tokio::sync::{mpsc as orders, oneshot};

use super::{Answer, Recipe};
use crate::Result;
use crate::seat::Seat;

/// Whether a client wants a fencing token.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fencing {
    Off,
    On,
}

enum Order {
    /// Waits for the lock for no longer than that, or tries once.
    Acquire(Option<Duration>, oneshot::Sender<Result<Answer>>),
    Release(oneshot::Sender<Result<()>>),
    /// Blocks the thread until the other end says or is gone.
    Stall(mpsc::Receiver<()>),
}

/// The lock that a client holds, with its fencing token if it wanted one.
struct Held {
    guard: Guard,
    token: Option<u64>,
}

type Shared = Arc<Mutex<Option<Held>>>;

pub(super) struct Client {
    orders: orders::UnboundedSender<Order>,
    held: Shared,
    /// Drops to end the stall.
    stalled: Option<mpsc::Sender<()>>,
}

impl Client {
    pub(super) fn boxed(seat: Seat, fencing: Fencing) -> Box<dyn Recipe> {
        let (orders, taken) = orders::unbounded_channel();
        let held = Shared::default();
        let its = Arc::clone(&held);
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            // Without one nothing is answered, and the actor hears that the client is gone.
            if let Ok(runtime) = runtime {
                runtime.block_on(obey(seat, fencing, taken, &its));
            }
            *its.lock().unwrap_or_else(PoisonError::into_inner) = None;
        });
        Box::new(Self { orders, held, stalled: None })
    }

    async fn order<T>(&self, order: impl FnOnce(oneshot::Sender<Result<T>>) -> Order) -> Result<T> {
        let (answer, heard) = oneshot::channel();
        // A thread that is gone drops the answer's other end.
        let _ = self.orders.send(order(answer));
        heard.await.unwrap_or(Err(crate::Error::ClientGone))
    }

    fn see<T>(&self, look: impl FnOnce(&Held) -> T) -> Option<T> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map(look)
    }
}

impl Recipe for Client {
    fn acquire(&mut self) -> BoxFuture<'_, Result<Answer>> {
        Box::pin(self.order(|answer| Order::Acquire(None, answer)))
    }

    fn wait(&mut self, limit: Duration) -> BoxFuture<'_, Result<Answer>> {
        Box::pin(self.order(move |answer| Order::Acquire(Some(limit), answer)))
    }

    fn release(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.order(Order::Release))
    }

    fn holds(&self) -> bool {
        self.see(|held| held.guard.is_valid()).unwrap_or(false)
    }

    fn token(&self) -> Option<u64> {
        self.see(|held| held.token).flatten()
    }

    fn stall(&mut self) {
        let (end, stall) = mpsc::channel();
        // As above.
        let _ = self.orders.send(Order::Stall(stall));
        self.stalled = Some(end);
    }

    fn wake(&mut self) {
        self.stalled = None;
    }
}

async fn obey(
    seat: Seat,
    fencing: Fencing,
    mut orders: orders::UnboundedReceiver<Order>,
    held: &Shared,
) {
    let redlock = Redlock::builder(seat.urls()).ttl(seat.ttl()).max_ttl(seat.ttl()).build();
    while let Some(order) = orders.recv().await {
        match order {
            Order::Stall(stall) => drop(stall.recv()),
            Order::Acquire(limit, answer) => {
                let got = match &redlock {
                    Ok(redlock) => acquire(redlock, seat.key(), fencing, limit).await,
                    Err(error) => Err(error.clone()),
                };
                drop(answer.send(Ok(answered(got, held))));
            }
            Order::Release(answer) => {
                let taken = held.lock().unwrap_or_else(PoisonError::into_inner).take();
                drop(answer.send(release(taken).await));
            }
        }
    }
}

async fn acquire(
    redlock: &Redlock,
    key: &str,
    fencing: Fencing,
    limit: Option<Duration>,
) -> std::result::Result<Option<Held>, Error> {
    if fencing == Fencing::Off {
        let guard = match limit {
            None => redlock.try_lock(key).await?,
            Some(limit) => Some(redlock.lock(key).wait_for(limit).await?),
        };
        return Ok(guard.map(|guard| Held { guard, token: None }));
    }
    let fenced = match limit {
        None => redlock.try_lock(key).fenced().await?,
        Some(limit) => Some(redlock.lock(key).wait_for(limit).fenced().await?),
    };
    Ok(fenced.map(|fenced| {
        let token = Some(fenced.fencing_token().get());
        Held { guard: fenced.into(), token }
    }))
}

/// Nodes that may have forgotten are a denial, with what the library says of them; whatever else is
/// wrong is none.
fn answered(got: std::result::Result<Option<Held>, Error>, keep: &Shared) -> Answer {
    match got {
        Ok(None) | Err(Error::Held { .. }) => Answer::Denied(String::new()),
        Ok(held) => {
            *keep.lock().unwrap_or_else(PoisonError::into_inner) = held;
            Answer::Held
        }
        Err(error @ Error::Quarantined { .. }) => Answer::Denied(error.to_string()),
        Err(error) => Answer::Failed(error.to_string()),
    }
}

async fn release(held: Option<Held>) -> Result<()> {
    let Some(Held { guard, .. }) = held else { return Ok(()) };
    match guard.release().await {
        // It knew that it had lost it: that is an answer, not a failure of the stage.
        Ok(_) | Err(Error::Lost { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
