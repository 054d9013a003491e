//! Implements the store, a separate process that simulates the resource that the locks protect.
//!
//! Clients access ("visit") the store while they hold a lock, and the store puts all visits into a
//! single order. It also passes leases between clients and counts the outcomes of their operations,
//! so that neither is lost when a client is killed.

mod oracle;

use std::collections::{BTreeMap, VecDeque};
use std::io::Read as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use quorlock_testkit::HostClock;
use quorlock_testkit::history::Verdict;
use quorlock_testkit::picture::Found;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};

use self::oracle::Oracle;
pub(crate) use self::oracle::Visit;
use crate::Result;

/// The maximum number of leases that wait to be resumed. Older leases will have expired and are
/// discarded.
const MAX_LEASES: usize = 16;
/// The maximum number of unexpected errors to report.
const MAX_UNEXPECTED: usize = 20;

/// A request to the store, sent as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
enum Request {
    Visit(Visit),
    /// Increments the counter for an outcome.
    Count(String),
    /// Reports that a library call returned an error that it should never return.
    Unexpected(String),
    /// Stores a lease for any worker to resume.
    PutLease(String),
    /// Removes and returns the most recently stored lease.
    TakeLease,
    /// Returns all violations and counts.
    Judge,
}

/// A reply from the store, sent as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
enum Reply {
    Visited(u64, Verdict),
    Done,
    Lease(Option<String>),
    Judged(StoreReport),
}

/// The results that the store has collected.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct StoreReport {
    /// The violations, including unexpected errors.
    pub(crate) found: Vec<Found>,
    /// How often each outcome occurred.
    pub(crate) counts: BTreeMap<String, u64>,
}

#[derive(Debug)]
struct State {
    clock: HostClock,
    oracle: Oracle,
    counts: BTreeMap<String, u64>,
    unexpected_errors: Vec<Found>,
    leases: VecDeque<String>,
}

/// The store's configuration, sent as one line of JSON on its standard input.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoreConfig {
    /// The start of the run, on the monotonic clock.
    pub(crate) begin: std::time::Duration,
    /// Whether to accept every write regardless of its fencing token. This is a deliberate bug.
    pub(crate) ignores_tokens: bool,
}

/// Prints the store's address, then serves clients until standard input is closed.
///
/// # Errors
///
/// Returns an error if the first line of input is not a valid [`StoreConfig`], or if no loopback
/// port can be bound.
pub(crate) async fn serve() -> Result<()> {
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    let config: StoreConfig = serde_json::from_str(&line)?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    println!("{}", listener.local_addr()?);
    // Standard input is closed when the parent process exits, even if it is killed.
    std::thread::spawn(|| {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        std::process::exit(0);
    });
    let clock = HostClock::new()?.since(config.begin);
    let oracle = Oracle::new(config.ignores_tokens);
    let (counts, unexpected_errors, leases) = Default::default();
    let state = State { clock, oracle, counts, unexpected_errors, leases };
    let state = Arc::new(Mutex::new(state));
    loop {
        let (client, _) = listener.accept().await?;
        tokio::spawn(serve_client(client, Arc::clone(&state)));
    }
}

/// Serves one client until it disconnects.
async fn serve_client(client: TcpStream, state: Arc<Mutex<State>>) -> Result<()> {
    client.set_nodelay(true)?;
    let (requests, mut replies) = client.into_split();
    let mut requests = BufReader::new(requests).lines();
    while let Some(line) = requests.next_line().await? {
        let request = serde_json::from_str(&line)?;
        let reply = state.lock().unwrap_or_else(PoisonError::into_inner).handle(request);
        replies.write_all(format!("{}\n", serde_json::to_string(&reply)?).as_bytes()).await?;
    }
    Ok(())
}

impl State {
    fn handle(&mut self, request: Request) -> Reply {
        match request {
            Request::Visit(visit) => {
                let (number, verdict) = self.oracle.visit(visit, self.clock.now());
                Reply::Visited(number, verdict)
            }
            Request::Count(what) => {
                *self.counts.entry(what).or_default() += 1;
                Reply::Done
            }
            Request::Unexpected(text) => {
                if self.unexpected_errors.len() < MAX_UNEXPECTED {
                    self.unexpected_errors.push(Found { text, moments: vec![self.clock.now()] });
                }
                Reply::Done
            }
            Request::PutLease(lease) => {
                self.leases.truncate(MAX_LEASES - 1);
                self.leases.push_front(lease);
                Reply::Done
            }
            Request::TakeLease => Reply::Lease(self.leases.pop_front()),
            Request::Judge => {
                let found = [self.oracle.judge(), self.unexpected_errors.clone()].concat();
                Reply::Judged(StoreReport { found, counts: self.counts.clone() })
            }
        }
    }
}

/// The address of a store.
pub(crate) type Address = SocketAddr;

/// A process's connection to the store. Clones share the connection.
#[derive(Clone, Debug)]
pub(crate) struct Store {
    outbox: mpsc::UnboundedSender<Envelope>,
    seen: Arc<AtomicU64>,
}

/// A request and the channel for its reply.
type Envelope = (Request, oneshot::Sender<Reply>);

impl Store {
    /// Connects to the store at `address`.
    ///
    /// # Errors
    ///
    /// Returns an error if the store is unreachable.
    pub(crate) async fn connect(address: Address) -> Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (outbox, received) = mpsc::unbounded_channel();
        tokio::spawn(exchange(stream, received));
        Ok(Self { outbox, seen: Arc::default() })
    }

    /// Returns the number of the latest visit that this process knows of.
    pub(crate) fn seen(&self) -> u64 {
        self.seen.load(Ordering::Relaxed)
    }

    /// Visits the store and returns whether it accepted the write.
    ///
    /// # Errors
    ///
    /// Returns an error if the store is unreachable.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the store may or may not receive the visit. The connection remains
    /// usable.
    pub(crate) async fn visit(&self, visit: Visit) -> Result<Verdict> {
        match self.request(Request::Visit(visit)).await? {
            Reply::Visited(number, verdict) => {
                self.seen.fetch_max(number, Ordering::Relaxed);
                Ok(verdict)
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Counts an outcome without waiting for the reply.
    pub(crate) fn count(&self, what: impl Into<String>) {
        // If the store is unreachable, the next visit reports the error.
        drop(self.outbox.send((Request::Count(what.into()), oneshot::channel().0)));
    }

    /// Reports an unexpected error from the library without waiting for the reply.
    pub(crate) fn report_unexpected(&self, what: String) {
        drop(self.outbox.send((Request::Unexpected(what), oneshot::channel().0)));
    }

    /// Stores a lease for any worker to resume.
    ///
    /// # Errors
    ///
    /// Returns an error if the store is unreachable.
    pub(crate) async fn put_lease(&self, lease: String) -> Result<()> {
        self.request(Request::PutLease(lease)).await.map(drop)
    }

    /// Removes and returns the most recently stored lease.
    ///
    /// # Errors
    ///
    /// Returns an error if the store is unreachable.
    pub(crate) async fn take_lease(&self) -> Result<Option<String>> {
        match self.request(Request::TakeLease).await? {
            Reply::Lease(lease) => Ok(lease),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the violations and counts so far.
    ///
    /// # Errors
    ///
    /// Returns an error if the store is unreachable.
    pub(crate) async fn judge(&self) -> Result<StoreReport> {
        match self.request(Request::Judge).await? {
            Reply::Judged(judgement) => Ok(judgement),
            other => Err(unexpected(&other)),
        }
    }

    async fn request(&self, request: Request) -> Result<Reply> {
        let (sender, reply) = oneshot::channel();
        self.outbox.send((request, sender))?;
        Ok(reply.await?)
    }
}

fn unexpected(reply: &Reply) -> crate::Error {
    format!("unexpected reply from the store: {reply:?}").into()
}

/// Sends requests one at a time, waiting for each reply. Returns when the last [`Store`] clone is
/// dropped.
async fn exchange(stream: TcpStream, mut outbox: mpsc::UnboundedReceiver<Envelope>) -> Result<()> {
    let (replies, mut requests) = stream.into_split();
    let mut replies = BufReader::new(replies).lines();
    while let Some((request, sender)) = outbox.recv().await {
        requests.write_all(format!("{}\n", serde_json::to_string(&request)?).as_bytes()).await?;
        let line = replies.next_line().await?.ok_or("the store closed the connection")?;
        // The receiver is gone if the caller was canceled or does not need the reply.
        drop(sender.send(serde_json::from_str(&line)?));
    }
    Ok(())
}
