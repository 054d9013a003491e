//! Runs many services in one task: the connections of a handle, whose replies mostly arrive
//! together.
//!
//! When several are woken at once, the runtime schedules only that task, which polls each service
//! that was woken. Each connection has its own queue of requests. One queue for all, which this
//! task would distribute, was no faster.
//!
//! Requests of several operations leave in fewer writes. tokio runs a task that was just woken
//! before all others, so nearly each request would leave in a system call of its own. While more
//! than one operation waits for replies, this task works in turns of two halves. In the first it
//! reads all replies that have arrived. Then the operations that received them run and send their
//! next requests, and in the second half it writes all of these together. To give them more time
//! than that was slower.

use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::task::AtomicWaker;

use crate::runtime::clock::Spawner;
use crate::runtime::{Home, lock, opaque_debug};

type Service = BoxFuture<'static, ()>;

/// The task starts with the first service and ends after the last one. The next service starts it
/// again.
pub(crate) struct EventLoop {
    spawner: Arc<dyn Spawner>,
    arrivals: Arc<Mutex<Arrivals>>,
    coalescer: WriteCoalescer,
}

#[derive(Default)]
struct Arrivals {
    services: Vec<Service>,
    /// Wakes the task; `None` while there is no task.
    task: Option<Waker>,
}

impl EventLoop {
    pub(crate) fn new(spawner: Arc<dyn Spawner>, coalescer: WriteCoalescer) -> Self {
        Self { spawner, arrivals: Arc::default(), coalescer }
    }

    pub(crate) fn coalescer(&self) -> &WriteCoalescer {
        &self.coalescer
    }

    /// Runs `service` until it ends or panics, or the runtime of the task ends.
    pub(crate) fn run(&self, service: Service) {
        let mut arrivals = lock(&self.arrivals);
        arrivals.services.push(service);
        match &arrivals.task {
            Some(task) => {
                let task = task.clone();
                drop(arrivals);
                task.wake();
            }
            None => {
                arrivals.task = Some(Waker::noop().clone());
                self.coalescer.home().enter();
                drop(arrivals);
                self.spawner
                    .spawn(Box::pin(Task::new(Arc::clone(&self.arrivals), self.coalescer.clone())));
            }
        }
    }
}

opaque_debug!(EventLoop);

struct Task {
    arrivals: Arc<Mutex<Arrivals>>,
    services: Vec<Option<Running>>,
    woken: Arc<Woken>,
    coalescer: WriteCoalescer,
    /// See [`WriteCoalescer`].
    is_second_half: bool,
    is_over: bool,
}

struct Running {
    service: Service,
    waker: Waker,
}

/// Which services were woken: a bit for each index.
#[derive(Default)]
struct Woken {
    services: AtomicU64,
    task: AtomicWaker,
}

/// Wakes one service.
struct ServiceWaker {
    woken: Arc<Woken>,
    bit: u64,
}

impl Wake for ServiceWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // With another bit set, the task is already being woken.
        if self.woken.services.fetch_or(self.bit, Ordering::SeqCst) == 0 {
            self.woken.task.wake();
        }
    }
}

impl Task {
    fn new(arrivals: Arc<Mutex<Arrivals>>, coalescer: WriteCoalescer) -> Self {
        let (services, woken) = (Vec::new(), Arc::default());
        Self { arrivals, services, woken, coalescer, is_second_half: false, is_over: false }
    }

    fn is_empty(&self) -> bool {
        self.services.iter().all(Option::is_none)
    }

    /// Takes over new services. Ready when there are neither new nor old ones.
    fn take_arrivals(&mut self, cx: &Context<'_>) -> Poll<()> {
        let mut arrivals = lock(&self.arrivals);
        let arrived = std::mem::take(&mut arrivals.services);
        if arrived.is_empty() && self.is_empty() {
            arrivals.task = None;
            self.coalescer.home().leave();
            drop(arrivals);
            self.is_over = true;
            return Poll::Ready(());
        }
        match &mut arrivals.task {
            Some(task) => task.clone_from(cx.waker()),
            task => *task = Some(cx.waker().clone()),
        }
        drop(arrivals);
        for service in arrived {
            let free = self.services.iter().position(Option::is_none);
            let index = free.unwrap_or(self.services.len());
            let woken = Arc::clone(&self.woken);
            let waker = Waker::from(Arc::new(ServiceWaker { woken, bit: bit(index) }));
            waker.wake_by_ref();
            // A panic, for example of an observer, ends one service and not the others.
            let service = AssertUnwindSafe(service).catch_unwind().map(drop).boxed();
            let running = Some(Running { service, waker });
            match self.services.get_mut(index) {
                Some(free) => *free = running,
                None => self.services.push(running),
            }
        }
        Poll::Pending
    }

    /// Polls each service that was woken, once.
    fn poll_services(&mut self) {
        let woken = self.woken.services.swap(0, Ordering::SeqCst);
        for (index, service) in self.services.iter_mut().enumerate() {
            if woken & bit(index) != 0
                && let Some(Running { service: future, waker }) = service
                && future.poll_unpin(&mut Context::from_waker(waker)).is_ready()
            {
                *service = None;
            }
        }
    }
}

impl Future for Task {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        // A forked process shares the sockets of its parent: it must not read the parent's replies,
        // nor write.
        if self.coalescer.home().is_forked_child() {
            return Poll::Pending;
        }
        if self.is_second_half {
            // The services that are woken here are polled below, so the task need not be woken for
            // them.
            drop(self.woken.task.take());
            self.coalescer.begin_second_half();
        } else {
            self.coalescer.begin_turn();
        }
        self.woken.task.register(cx.waker());
        if self.take_arrivals(cx).is_ready() {
            return Poll::Ready(());
        }
        self.poll_services();
        self.is_second_half = !self.is_second_half && self.coalescer.has_second_half();
        if self.is_second_half || self.is_empty() {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

/// There is one service for each node, so none share a bit. If they did, they would be polled more
/// often than necessary.
fn bit(index: usize) -> u64 {
    1 << (index % u64::BITS as usize)
}

impl Drop for Task {
    fn drop(&mut self) {
        if self.is_over {
            // Services that have arrived since belong to the next task.
            return;
        }
        if self.coalescer.home().is_forked_child() {
            // Closing the sockets would remove them from the parent's epoll set, which a forked
            // process shares.
            return std::mem::forget(std::mem::take(&mut self.services));
        }
        let mut arrivals = lock(&self.arrivals);
        arrivals.task = None;
        self.coalescer.home().leave();
        let never_begun = std::mem::take(&mut arrivals.services);
        drop(arrivals);
        drop(never_begun);
    }
}

/// CoalescerState by the operations and the task that serves the connections.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteCoalescer(Arc<CoalescerState>);

#[derive(Debug, Default)]
struct CoalescerState {
    home: Home,
    /// How many operations wait for a verdict. To count the replies that are still to come would
    /// not do: the last ones of a lock would delay its release by a turn.
    operations: AtomicUsize,
    turn: Mutex<Turn>,
}

#[derive(Debug, Default)]
struct Turn {
    is_first_half: bool,
    /// Replies have arrived, so operations may send new requests.
    has_replies: bool,
    /// The connections that wait for the second half to write.
    deferred: Vec<Waker>,
}

impl WriteCoalescer {
    /// The process that serves the connections.
    pub(crate) fn home(&self) -> &Home {
        &self.0.home
    }

    /// A caller has queued requests and waits for the verdict, until
    /// [`end_operation`](Self::end_operation).
    pub(crate) fn begin_operation(&self) {
        self.0.operations.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn end_operation(&self) {
        self.0.operations.fetch_sub(1, Ordering::Relaxed);
    }

    /// Whether any caller is waiting for a verdict.
    pub(crate) fn has_operations(&self) -> bool {
        self.0.operations.load(Ordering::Relaxed) > 0
    }

    /// Begins a turn. It has two halves only if several operations wait.
    pub(crate) fn begin_turn(&self) {
        let is_first_half = self.0.operations.load(Ordering::Relaxed) > 1;
        *lock(&self.0.turn) = Turn { is_first_half, ..Turn::default() };
    }

    /// Whether there is something to write in a second half, or may be soon.
    pub(crate) fn has_second_half(&self) -> bool {
        let turn = lock(&self.0.turn);
        turn.has_replies || !turn.deferred.is_empty()
    }

    /// Begins the second half: wakes the connections whose writes were deferred.
    pub(crate) fn begin_second_half(&self) {
        let turn = std::mem::take(&mut *lock(&self.0.turn));
        turn.deferred.into_iter().for_each(Waker::wake);
    }

    /// Notes that replies have arrived, so that operations may send new requests.
    pub(crate) fn note_replies(&self) {
        let mut turn = lock(&self.0.turn);
        turn.has_replies = turn.is_first_half;
    }

    /// Whether a connection must write only in the second half. If it `has_some` requests to write,
    /// it is woken then.
    #[inline]
    pub(crate) fn defers_write(&self, has_some: impl FnOnce() -> bool, waker: &Waker) -> bool {
        let mut turn = lock(&self.0.turn);
        if turn.is_first_half && has_some() {
            turn.deferred.push(waker.clone());
        }
        turn.is_first_half
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::channel::oneshot;

    use crate::runtime::clock::TokioSpawner;

    use super::*;

    /// Counts what it starts.
    #[derive(Debug, Default)]
    struct Counting(TokioSpawner, AtomicUsize);

    impl Spawner for Counting {
        fn spawn(&self, task: BoxFuture<'static, ()>) {
            self.1.fetch_add(1, Ordering::SeqCst);
            self.0.spawn(task);
        }
    }

    /// A service that ends when the sender is dropped. The receiver resolves when it is gone.
    fn service(one: &EventLoop) -> (oneshot::Sender<()>, oneshot::Receiver<()>) {
        let (stop, stopped) = oneshot::channel();
        let (running, gone) = oneshot::channel();
        one.run(Box::pin(async move {
            let _running = running;
            stopped.await.unwrap_or_default();
        }));
        (stop, gone)
    }

    #[tokio::test]
    async fn services_share_a_task_and_the_next_one_starts_after_the_last_has_ended() {
        let spawner = Arc::new(Counting::default());
        let one =
            EventLoop::new(Arc::clone(&spawner) as Arc<dyn Spawner>, WriteCoalescer::default());
        let (stop_a, gone_a) = service(&one);
        let (stop_b, gone_b) = service(&one);
        drop(stop_a);
        assert!(gone_a.await.is_err());
        let (stop_c, gone_c) = service(&one);
        drop((stop_b, stop_c));
        assert!(gone_b.await.is_err() && gone_c.await.is_err());
        assert_eq!(spawner.1.load(Ordering::SeqCst), 1);
        while lock(&one.arrivals).task.is_some() {
            tokio::task::yield_now().await;
        }
        let (stop, gone) = service(&one);
        drop(stop);
        assert!(gone.await.is_err());
        assert_eq!(spawner.1.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn if_several_operations_wait_other_tasks_run_before_anything_is_written() {
        for (operations, order) in [(1, ["write", "other"]), (2, ["other", "write"])] {
            let coalescer = WriteCoalescer::default();
            (0..operations).for_each(|_| coalescer.begin_operation());
            let one = EventLoop::new(Arc::new(TokioSpawner::default()), coalescer.clone());
            let ran = Arc::<Mutex<Vec<&str>>>::default();
            let writes = Arc::clone(&ran);
            one.run(Box::pin(poll_fn(move |cx| {
                if coalescer.defers_write(|| true, cx.waker()) {
                    return Poll::Pending;
                }
                lock(&writes).push("write");
                Poll::Ready(())
            })));
            let runs = Arc::clone(&ran);
            TokioSpawner::default().spawn(Box::pin(async move { lock(&runs).push("other") }));
            for _ in 0..4 {
                tokio::task::yield_now().await;
            }
            assert_eq!(*lock(&ran), order, "{operations} operations");
        }
    }

    #[tokio::test]
    async fn services_that_were_held_back_write_together_even_if_they_are_woken_in_between() {
        let coalescer = WriteCoalescer::default();
        (0..2).for_each(|_| coalescer.begin_operation());
        let one = EventLoop::new(Arc::new(TokioSpawner::default()), coalescer.clone());
        let ran = Arc::<Mutex<Vec<&str>>>::default();
        for _ in 0..5 {
            let (coalescer, writes) = (coalescer.clone(), Arc::clone(&ran));
            one.run(Box::pin(poll_fn(move |cx| {
                if coalescer.defers_write(|| true, cx.waker()) {
                    lock(&writes).push("waits");
                } else {
                    lock(&writes).push("writes");
                    // A new request arrives during the write.
                    cx.waker().wake_by_ref();
                }
                Poll::Pending
            })));
        }
        for _ in 0..20 {
            tokio::task::yield_now().await;
        }
        let ran = lock(&ran).clone();
        let turns = ran.split(|what| *what == "waits").map(<[_]>::len).filter(|writes| *writes > 0);
        assert!(turns.clone().count() > 1 && turns.clone().all(|writes| writes >= 5), "{ran:?}");
    }

    #[tokio::test]
    async fn a_panic_ends_one_service_and_not_its_neighbour() {
        let one = EventLoop::new(Arc::new(TokioSpawner::default()), WriteCoalescer::default());
        one.run(Box::pin(async { panic!("a service that panics") }));
        let (stop, mut gone) = service(&one);
        tokio::task::yield_now().await;
        assert!(gone.try_recv().is_ok(), "it goes on");
        drop(stop);
        assert!(gone.await.is_err());
    }

    #[test]
    fn a_service_of_a_runtime_that_has_ended_is_dropped_and_the_next_one_begins_a_task() {
        let one = EventLoop::new(Arc::new(TokioSpawner::default()), WriteCoalescer::default());
        let runtime = || tokio::runtime::Builder::new_current_thread().build().unwrap();
        let (_stop, gone) = runtime().block_on(async { service(&one) });
        runtime().block_on(async {
            assert!(gone.await.is_err());
            let (stop, gone) = service(&one);
            drop(stop);
            assert!(gone.await.is_err());
        });
    }
}
