//! A fixture that connects a handle to five fake nodes and repeats one operation.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use quorlock::{Error, Guard, Redlock};
use tokio::runtime::{Builder, Runtime};

use crate::node::Nodes;

/// How often each operation is repeated, which amortizes occasional work such as growing a table or
/// firing a timer.
pub const REPEATS: usize = 100;

/// The number of uncounted repetitions that first open the connections and populate the tables.
const WARM_UP: usize = 20;
/// A TTL so long that no automatic renewal happens during a measurement.
const TTL: Duration = Duration::from_secs(60);
/// A request timeout so long that no connection timer fires during a measurement, even though
/// valgrind makes everything about fifty times slower.
const TIME_LIMIT: Duration = Duration::from_secs(20);

const THREE: [&str; 3] = ["orders:42", "stock:a", "stock:b"];
const EIGHT: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

/// The operation to measure.
#[derive(Clone, Copy, Debug)]
pub enum Operation {
    /// Acquires and releases a lock on one resource.
    Plain,
    /// Runs empty work under a lock on one resource.
    Run,
    /// Acquires and releases a lock on one resource, with a fencing token.
    Fenced,
    /// Acquires and releases one lock on three resources.
    Three,
    /// Acquires and releases eight single-resource locks concurrently.
    Eight,
    /// Manually renews a lock that is already held.
    Extend,
}

/// A connected handle, and the single-threaded runtime that drives it.
#[derive(Debug)]
pub struct Fixture {
    runtime: Runtime,
    redlock: Redlock,
    nodes: Arc<Nodes>,
    operation: Operation,
    held: Guard,
}

impl Fixture {
    /// Connects to the fake nodes and warms up by repeating `operation`.
    ///
    /// # Panics
    ///
    /// Panics if a request fails, which means that the canned replies do not match what the library
    /// expects.
    pub fn new(operation: Operation) -> Self {
        Self::with_settings(operation, |builder| builder.seed(1))
    }

    /// Like [`new`](Self::new), but the handle gets its random numbers from the operating system.
    ///
    /// # Panics
    ///
    /// Panics under the same conditions as [`new`](Self::new).
    pub fn unseeded(operation: Operation) -> Self {
        Self::with_settings(operation, |builder| builder)
    }

    fn with_settings(
        operation: Operation,
        adjust: fn(quorlock::Builder) -> quorlock::Builder,
    ) -> Self {
        let runtime = Builder::new_current_thread().enable_time().build();
        let runtime = runtime.expect("the runtime should build");
        let nodes = Arc::new(Nodes::default());
        let builder = Redlock::builder((1..=5).map(|node| format!("redis://node-{node}")))
            .ttl(TTL)
            .time_limit(TIME_LIMIT)
            .connector(Arc::clone(&nodes) as _);
        let redlock = adjust(builder).build().expect("the settings should be valid");
        let held = runtime.block_on(redlock.lock("held").into_future());
        let held = held.expect("the fake nodes should grant every request");
        let fixture = Self { runtime, redlock, nodes, operation, held };
        fixture.repeat(WARM_UP);
        fixture
    }

    /// Performs the operation [`REPEATS`] times.
    ///
    /// Call this only once, because the nodes assume from then on that instructions are being
    /// counted.
    ///
    /// # Panics
    ///
    /// Panics under the same conditions as [`new`](Self::new).
    pub fn measure(&self) {
        self.nodes.count();
        self.repeat(REPEATS);
    }

    fn repeat(&self, times: usize) {
        let all = async {
            for _ in 0..times {
                self.once().await?;
            }
            Ok::<_, Error>(())
        };
        self.runtime.block_on(all).expect("the fake nodes should grant every request");
    }

    async fn once(&self) -> Result<(), Error> {
        let redlock = &self.redlock;
        let plain = async |name| redlock.lock(name).await?.release().await;
        let report = match self.operation {
            Operation::Plain => plain("orders:42").await?,
            Operation::Run => return redlock.lock("orders:42").run(async {}).await,
            Operation::Fenced => redlock.lock("orders:42").fenced().await?.release().await?,
            Operation::Three => redlock.lock(THREE).await?.release().await?,
            Operation::Eight => return try_join_all(EIGHT.map(plain)).await.map(drop),
            Operation::Extend => return self.held.extend().await,
        };
        drop(report);
        Ok(())
    }
}
