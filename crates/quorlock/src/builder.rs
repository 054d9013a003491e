//! The settings that callers can change, and how they become a handle.

#[cfg(feature = "redis-1")]
use std::borrow::Borrow;
use std::error::Error as StdError;
use std::fmt;
#[cfg(feature = "tls")]
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use crate::client::Client;
use crate::error::Error;
use crate::error::invalid_input::InvalidInput;
use crate::observe::{EventSink, Observer};
use crate::quorum::Nodes;
use crate::quorum::lock_value::Label;
use crate::quorum::membership::{Durability, Eviction};
use crate::quorum::node::Node;
#[cfg(feature = "tls")]
use crate::redis_node::Certificates;
use crate::redis_node::{
    Address, AskCredentials, Checker, Connector, Parts, RedisNode, Servers, Sockets,
    parse_addresses,
};
#[cfg(feature = "redis-1")]
use crate::redis_node::{RedisClient, take_over};
use crate::redlock::Redlock;
use crate::retry::Retry;
use crate::runtime::Entropy;
use crate::runtime::clock::{Clock, Spawner, SystemClock, TokioSpawner};
use crate::runtime::event_loop::{EventLoop, WriteCoalescer};
use crate::settings::{Quarantine, Settings};

impl Redlock {
    /// Starts to build a handle for the nodes at `urls`:
    /// `redis://[user:password@]host[:port][/db]`, `rediss://` for TLS (feature `tls`), or
    /// `unix:///path`. Use three or five independent servers, no replicas of one another.
    ///
    /// One string may hold several URLs, separated by commas, blanks or line ends, as in an
    /// environment variable: `Redlock::builder([std::env::var("QUORLOCK_NODES")?])`.
    /// [`build`](Builder::build) refuses what it cannot honour in a URL; `docs/reference.md` in the
    /// repository lists all forms.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn main() -> Result<(), quorlock::Error> {
    /// use std::time::Duration;
    ///
    /// let redlock = quorlock::Redlock::builder(["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"])
    ///     .ttl(Duration::from_secs(10))
    ///     .build()?;
    /// # Ok(()) }
    /// ```
    pub fn builder<U: Into<String>>(urls: impl IntoIterator<Item = U>) -> Builder {
        let urls: Vec<String> = urls.into_iter().map(Into::into).collect();
        Builder::new(parse_addresses(&urls))
    }

    /// Starts to build a handle for the nodes that these clients of redis-rs lead to, for programs
    /// that have their settings there.
    ///
    /// Address, database, user and password are taken over. The connections are quorlock's own,
    /// since one that is shared cannot be closed to stop a late command; TCP settings and library
    /// names of the client do not apply to them, and they use RESP3 where the server speaks it.
    /// What else a client says is refused by [`build`](Builder::build): `insecure`, and
    /// certificates, which [`tls_roots`](Builder::tls_roots) and
    /// [`tls_identity`](Builder::tls_identity) set.
    ///
    /// `redis::Client::open` makes a client of a URL, of host and port, or of a `ConnectionInfo`,
    /// and connects to nothing. So a list can have all of them.
    ///
    /// `Client` is that of redis-rs 1. A program with another major version has another type, and
    /// uses URLs. For a later redis-rs there would be a feature of its own, and this one would
    /// stay.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let clients = [
    ///     redis::Client::open("redis://10.0.0.1")?,
    ///     redis::Client::open(("10.0.0.2", 6379))?,
    ///     redis::Client::open("redis://10.0.0.3")?,
    /// ];
    /// let redlock = quorlock::Redlock::builder_from_clients(&clients).build()?;
    /// # Ok(()) }
    /// ```
    #[cfg(feature = "redis-1")]
    pub fn builder_from_clients<C: Borrow<RedisClient>>(
        clients: impl IntoIterator<Item = C>,
    ) -> Builder {
        Builder::new(take_over(clients))
    }
}

/// Builder of a [`Redlock`]. Each method sets one setting; [`build`](Self::build) checks them all.
#[must_use = "a builder does nothing until `build`"]
pub struct Builder {
    nodes: Result<Vec<Address>, InvalidInput>,
    label: String,
    settings: Settings,
    events: EventSink,
    credentials: Option<AskCredentials>,
    #[cfg(feature = "tls")]
    certificates: Certificates,
    // What the test kit puts in the place of the operating system:
    clock: Arc<dyn Clock>,
    spawner: Arc<dyn Spawner>,
    connector: Option<Arc<dyn Connector>>,
    seed: Option<u64>,
    own_nodes: Option<Vec<Box<dyn Node>>>,
}

impl Builder {
    pub(crate) fn new(nodes: Result<Vec<Address>, InvalidInput>) -> Self {
        Self {
            nodes,
            label: String::new(),
            settings: Settings::default(),
            events: EventSink::default(),
            credentials: None,
            #[cfg(feature = "tls")]
            certificates: Certificates::default(),
            clock: Arc::new(SystemClock),
            spawner: Arc::new(TokioSpawner::default()),
            connector: None,
            seed: None,
            own_nodes: None,
        }
    }

    /// Sets the time to live of a lock on the nodes, and so for how long a holder that crashes
    /// blocks other clients. Default: 10 s.
    ///
    /// While a guard exists, its lock is extended at a third of the TTL. Fractions of a millisecond
    /// are cut.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.settings.ttl = ttl;
        self
    }

    /// Sets how long one node may take to answer a request. Default: a twentieth of the lock's TTL,
    /// from 5 ms to 500 ms.
    ///
    /// Keep it below a third of the TTL: the time until the replies arrive is lost for the lock,
    /// and with longer limits two clients could hold a lock if nodes restart at that moment. Zero
    /// is refused.
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.settings.time_limit = Some(limit);
        self
    }

    /// Sets the part of the TTL by which the nodes' clocks may run faster than this process's.
    /// Default: 0.01.
    ///
    /// The validity of a lock is shorter than its TTL by this part and 2 ms. A clock that chrony
    /// corrects can run 8.3% fast (`maxslewrate`): set 0.1 if you cannot rule that out. Must be in
    /// `0.0..1.0`.
    pub fn drift_factor(mut self, factor: f64) -> Self {
        self.settings.drift_factor = factor;
        self
    }

    /// Sets the delays between attempts where no node notifies of a release, and without a quorum.
    /// Default: [`Retry::DEFAULT`].
    pub fn retry(mut self, retry: Retry) -> Self {
        self.settings.retry = retry;
        self
    }

    /// Sets how long each `lock` waits, unless the request sets its own
    /// [`wait_for`](crate::LockRequest::wait_for).
    ///
    /// Default: no limit while another client holds the lock, and ten seconds without a quorum.
    pub fn wait_for(mut self, limit: Duration) -> Self {
        self.settings.wait_for = Some(limit);
        self
    }

    /// Sets the longest time for which each lock is held, extends included, unless the request sets
    /// its own [`max_hold`](crate::LockRequest::max_hold). It ends locks of work that hangs.
    /// Default: no limit.
    ///
    /// A lock that is [resumed](Redlock::take_up) keeps the limit with which it was acquired. Zero
    /// is refused.
    pub fn max_hold(mut self, max_hold: Duration) -> Self {
        self.settings.max_hold = Some(max_hold);
        self
    }

    /// Sets the text that is put before each name to form its key. Default: none, so that other
    /// Redlock libraries that lock the same name are excluded as well.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.settings.prefix = prefix.into();
        self
    }

    /// Sets a name for this client, such as `worker-7`, by which people find it when it holds a
    /// lock: in [`Redlock::holders`], and in the [`Error::Held`] of other clients. Default: none,
    /// as with an empty one.
    ///
    /// It stands in the value of each lock key, so **every client of the nodes can read it: it must
    /// not be a secret**. At most 64 bytes, without control characters. Several clients may have
    /// the same label, and [`Redlock::id`] tells them apart.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn main() -> Result<(), quorlock::Error> {
    /// let redlock = quorlock::Redlock::builder(["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"])
    ///     .label(format!("invoices, process {}", std::process::id()))
    ///     .build()?;
    /// # Ok(()) }
    /// ```
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.label = label.into();
        self
    }

    /// Sets the name of this program, which stands in the record of each job that succeeds
    /// [once](crate::LockRequest::run_once). Default: none, as with an empty one.
    ///
    /// If another program uses the name of a job as well, its calls fail with
    /// [`Error::OtherProgram`]: without a name they would do nothing, silently. Give the same name to
    /// the program on all machines. The rules are those of a [label](Self::label).
    pub fn program(mut self, program: impl Into<String>) -> Self {
        self.settings.program = program.into();
        self
    }

    /// Sets the longest TTL of any lock on these nodes, and so for how long a node that has
    /// restarted or was flushed refuses new locks. Default: 60 s.
    ///
    /// All clients of the nodes need the same value. Longer TTLs are refused. At most 365 days.
    pub fn max_ttl(mut self, max_ttl: Duration) -> Self {
        self.settings.max_ttl = max_ttl;
        self
    }

    /// Sets the names of the nodes in errors and events, in the order of the URLs. Default:
    /// `host:port/db`.
    ///
    /// All clients of the nodes need the same names, since they compare them to find out whether
    /// they use the same nodes. So set them where clients reach the nodes by different addresses.
    pub fn node_names<N: Into<String>>(mut self, names: impl IntoIterator<Item = N>) -> Self {
        self.settings.node_names = Some(names.into_iter().map(Into::into).collect());
        self
    }

    /// States that no node ever forgets a part of what it has confirmed, so that a node that
    /// restarts with its data grants locks at once. Default: off.
    ///
    /// This needs `appendonly yes`, `appendfsync always`, `no-appendfsync-on-rewrite no`, and disks
    /// that do not lose confirmed writes. All clients of the nodes need the same setting: the first
    /// one to connect after a restart decides. It does not hold for data from elsewhere, such as a
    /// backup or a promoted replica: delete the key `quorlock:marker:...` there first.
    ///
    /// On a server that already holds data, run `CONFIG SET appendonly yes` and wait for the
    /// rewrite to finish before you change its configuration file. A server that starts with
    /// `appendonly yes` and no append-only file ignores its snapshot and starts empty.
    pub fn durable_nodes(mut self) -> Self {
        self.settings.durability = Durability::AllOrNothing;
        self
    }

    /// Refuses nodes whose server may evict locks to make room for other keys (`maxmemory` without
    /// `noeviction`). Default: an [event](crate::Event::NodeMayEvict).
    ///
    /// The setting is read when a node is connected, not when its configuration changes later.
    pub fn refuse_evicting_nodes(mut self) -> Self {
        self.settings.eviction = Eviction::Refuse;
        self
    }

    /// Lets nodes grant locks whatever they may have forgotten. For tests, and for nodes that
    /// cannot forget. Default: off.
    ///
    /// **One node that restarts empty can then grant a second client a lock that is held.** All
    /// clients of the nodes need the same setting.
    ///
    /// Nothing is checked on connect: not whether a node is a replica or a part of a cluster,
    /// whether two URLs lead to one server, nor whether other clients use other nodes.
    /// [`refuse_evicting_nodes`](Self::refuse_evicting_nodes),
    /// [`durable_nodes`](Self::durable_nodes) and [`bootstrap`](Redlock::bootstrap) have no effect.
    pub fn without_quarantine(mut self) -> Self {
        self.settings.quarantine = Quarantine::Off;
        self
    }

    /// Sets how many nodes have to confirm a fencing token. Default: a quorum, which is also the
    /// least.
    ///
    /// With `a` of `n` nodes, tokens still grow if up to `2 * a - n - 1` nodes forget their
    /// counters between two holders. A fenced lock can only be acquired while that many nodes are
    /// reachable. All clients of a lock need the same value.
    pub fn certify_on(mut self, nodes: usize) -> Self {
        self.settings.certify_on = Some(nodes);
        self
    }

    /// Sets the observer that receives every [`Event`](crate::Event). A second call replaces the
    /// first; pass `(a, b)` for two. Default: none.
    pub fn observer(mut self, observer: impl Observer) -> Self {
        self.events = EventSink::new(Arc::new(observer));
        self
    }

    /// Sets a function that returns user and password for each new connection, for passwords that
    /// change while the process runs.
    ///
    /// It receives the name of the node, and takes precedence over the URL. An empty user is the
    /// default user. If it fails, or takes longer than two seconds with the rest of the login, the
    /// node is down for that reason and tried again. Open connections stay logged in. What it
    /// returns is never shown.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn main() -> Result<(), quorlock::Error> {
    /// let redlock = quorlock::Redlock::builder(["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"])
    ///     .credentials(|_node| async {
    ///         let password = std::fs::read_to_string("/run/secrets/redis")?;
    ///         Ok(("locker".to_owned(), password.trim_end().to_owned()))
    ///     })
    ///     .build()?;
    /// # Ok(()) }
    /// ```
    pub fn credentials<A, F>(mut self, ask: A) -> Self
    where
        A: Fn(&str) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(String, String), Box<dyn StdError + Send + Sync>>>
            + Send
            + 'static,
    {
        self.credentials = Some(Arc::new(move |node| Box::pin(ask(node))));
        self
    }

    /// Sets a PEM file with the certificates that may have signed those of `rediss://` nodes.
    /// Default: the system's.
    ///
    /// It is read for every new connection. If that fails, the node is down for that reason.
    #[cfg(feature = "tls")]
    pub fn tls_roots(mut self, file: impl Into<PathBuf>) -> Self {
        self.certificates.roots = Some(file.into());
        self
    }

    /// Sets PEM files with the certificate chain and the key that this client shows to `rediss://`
    /// nodes that ask for a certificate.
    ///
    /// They are read for every new connection, so both can be renewed while the process runs.
    #[cfg(feature = "tls")]
    pub fn tls_identity(
        mut self,
        certificates: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        self.certificates.identity = Some((certificates.into(), key.into()));
        self
    }

    /// Uses `contents` instead of reading the TLS file `file`. This is for the `quorlock` command,
    /// which accepts pipes, and is not part of the stable API.
    #[cfg(feature = "tls")]
    #[doc(hidden)]
    pub fn tls_file_contents(mut self, file: PathBuf, contents: Vec<u8>) -> Self {
        self.certificates.preloaded.0.insert(file, contents);
        self
    }

    /// Replaces the clock, and the methods below the start of tasks, the connections, the
    /// randomness and the nodes: for quorlock's own test kit, without any promise of stability.
    #[doc(hidden)]
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self
    }

    #[doc(hidden)]
    pub fn spawner(mut self, spawner: Arc<dyn Spawner>) -> Self {
        self.spawner = spawner;
        self
    }

    #[doc(hidden)]
    pub fn connector(mut self, connector: Arc<dyn Connector>) -> Self {
        self.connector = Some(connector);
        self
    }

    #[doc(hidden)]
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    pub(crate) fn nodes(mut self, nodes: Vec<Box<dyn Node>>) -> Self {
        self.own_nodes = Some(nodes);
        self
    }

    /// Checks every setting and creates the handle. Connects to nothing: the first lock does, or
    /// [`Redlock::connect`].
    ///
    /// # Errors
    ///
    /// [`Error::InvalidInput`] with what is wrong; [`Error::NoRandomness`] if the operating system
    /// provides none.
    pub fn build(self) -> Result<Redlock, Error> {
        self.settings.check()?;
        let label = Label::parse(&self.label)?;
        let sockets = Sockets {
            #[cfg(feature = "tls")]
            certificates: self.certificates,
            ..Sockets::default()
        };
        let Self { nodes: addresses, settings, events, credentials, .. } = self;
        let Self { clock, spawner, connector, seed, own_nodes: nodes, .. } = self;
        let addresses = if nodes.is_some() { Vec::new() } else { addresses? };
        let connector = connector.unwrap_or_else(|| Arc::new(sockets));
        let entropy = Arc::new(match seed.or_else(|| connector.next_seed()) {
            Some(seed) => Entropy::seeded(seed),
            None => Entropy::system()
                .map_err(|source| Error::NoRandomness { source: Arc::new(source) })?,
        });
        let client = uuid::Builder::from_random_bytes(entropy.bytes()).into_uuid();
        let names = names(&addresses, settings.node_names.as_deref())?;
        let assertion = match &nodes {
            Some(_) => None,
            None => settings.assertion(names.iter().cloned())?,
        };
        let servers = Arc::new(Servers::default());
        let coalescer = WriteCoalescer::default();
        let services = Arc::new(EventLoop::new(Arc::clone(&spawner), coalescer.clone()));
        let connected = |(index, (address, name)): (usize, (Address, String))| -> Box<dyn Node> {
            let checker = assertion.clone().map(|assertion| Checker {
                assertion,
                servers: Arc::clone(&servers),
                index,
                db: address.db(),
            });
            Box::new(RedisNode::new(Parts {
                name,
                address,
                checker,
                client_name: client_name(client),
                credentials: credentials.clone(),
                connector: Arc::clone(&connector),
                clock: Arc::clone(&clock),
                entropy: Arc::clone(&entropy),
                spawner: Arc::clone(&spawner),
                services: Arc::clone(&services),
                events: events.clone(),
            }))
        };
        let own = addresses.into_iter().zip(names).enumerate();
        let list = nodes.unwrap_or_else(|| own.map(connected).collect());
        settings.check_certify_on(list.len())?;
        let nodes = Nodes::new(list, clock, spawner, events, coalescer);
        Ok(Redlock::new(Client::new(nodes, settings, entropy, client, label)))
    }
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { nodes, label, settings, events, .. } = self;
        f.debug_struct("Builder")
            .field("nodes", nodes)
            .field("label", label)
            .field("settings", settings)
            .field("events", events)
            .finish_non_exhaustive()
    }
}

/// The names of the nodes: those that the caller gave, else their addresses.
fn names(addresses: &[Address], given: Option<&[String]>) -> Result<Vec<String>, InvalidInput> {
    match given {
        None => Ok(addresses.iter().map(Address::name).collect()),
        Some(names) if names.len() == addresses.len() => Ok(names.to_vec()),
        Some(names) => Err(InvalidInput::NodeNames { names: names.len(), nodes: addresses.len() }),
    }
}

/// The name of the connections in `CLIENT LIST`. The values of this client's locks begin with the
/// same UUID.
fn client_name(client: Uuid) -> String {
    format!("quorlock:{client}")
}
