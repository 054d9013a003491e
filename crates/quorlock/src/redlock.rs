//! The handle that callers lock with, and its calls.

use std::sync::Arc;
use std::time::Duration;

use crate::client::Client;
use crate::error::{Error, Failure, NodeError, NodeErrorKind};
use crate::guard::Guard;
use crate::guard::kinds::{Fenceable, Fenced};
use crate::holders::Holders;
use crate::lease::Lease;
use crate::node_status::NodeStatus;
use crate::release_report::ReleaseReport;
use crate::request::{
    LockRequest, ReadRequest, Request, RequestOptions, TryLockRequest, TryReadRequest,
};
use crate::resources::Resources;

/// A distributed lock client: acquires locks on a majority of independent Redis or Valkey nodes.
///
/// Build one for the whole program and clone it: clones share the connections. These are opened by
/// the first lock or by [`connect`](Self::connect), and stay open as long as a handle or a guard
/// exists and until every release has been sent.
///
/// Needs a tokio runtime with time and I/O. The connections run on the runtime that used the handle
/// first, and move to another one when that has ended. While that runtime is blocked, nodes seem
/// not to answer.
///
/// A process that forks has to build its handles after the fork, or use them for the first time
/// after it ([`Error::Forked`]).
#[derive(Clone, Debug)]
pub struct Redlock {
    pub(crate) client: Arc<Client>,
}

impl Redlock {
    pub(crate) fn new(client: Client) -> Self {
        Self { client: Arc::new(client) }
    }

    /// The identity of this handle and its clones, a UUID as text.
    ///
    /// The value of each lock key begins with it, and the connections are named `quorlock:` and it.
    /// So a log line with this identity tells which process holds the lock that `redis-cli GET`
    /// shows. It is no secret. A lease that was transferred keeps the identity of the handle that
    /// acquired it.
    pub fn id(&self) -> String {
        self.client.id.to_string()
    }

    /// Acquires a lock on one or several names, and waits while another client holds it. Configure
    /// the request by chaining, then await it.
    ///
    /// - The lock is valid from before the first byte was sent. A guard whose validity is over is
    ///   never returned.
    /// - Several names are locked together or not at all.
    /// - The lock is not reentrant: a second `lock` of the same name waits for the first guard.
    /// - Calls on one handle and its clones that wait for the same names form a queue. A request
    ///   that was polled once and is then not polled any more delays the calls behind it by a
    ///   second or so: drop it instead.
    ///
    /// # Errors
    ///
    /// Nothing is held after an error; what some nodes had granted is deleted in the background.
    ///
    /// - [`Error::InvalidInput`]: before anything is sent.
    /// - [`Error::Held`]: another client held the lock until [`wait_for`](LockRequest::wait_for)
    ///   was over.
    /// - [`Error::NoQuorum`]: too few nodes granted the lock until the limit. Returned at once if
    ///   so many refuse this handle, and have never accepted it, that the others are no quorum: for
    ///   a wrong password, for example. A password or a right that is changed later is waited for,
    ///   and so is a replica.
    /// - [`Error::TooLate`]: the nodes answered too slowly for the TTL.
    /// - [`Error::Quarantined`]: at once, if too many nodes have restarted and refuse new locks for
    ///   longer than this call may wait.
    /// - [`Error::ForeignKey`]: at once, if a key of that name without expiry exists, which another
    ///   program has set.
    /// - [`Error::Closed`], [`Error::Forked`]: the handle cannot be used any more.
    ///
    /// # Cancel safety
    ///
    /// Dropped at any point, the future leaves no key behind: keys that were set, or are being set,
    /// are deleted in the background.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(redlock: quorlock::Redlock) -> Result<(), quorlock::Error> {
    /// use std::time::Duration;
    ///
    /// let guard = redlock.lock(["stock:a", "stock:b"]).wait_for(Duration::from_secs(2)).await?;
    /// // Both are locked here.
    /// guard.release().await?;
    /// # Ok(()) }
    /// ```
    pub fn lock(&self, resources: impl Into<Resources>) -> LockRequest {
        Request::new(RequestOptions::new(&self.client, resources.into()))
    }

    /// Acquires a lock if it is free; `None` if another client holds it.
    ///
    /// A free lock takes one round trip, and one that is held two. Of several clients that try at
    /// the same moment, one gets the lock, which may take some more. The first calls on a handle
    /// also wait for its connections, for up to two and a half seconds.
    ///
    /// # Errors
    ///
    /// The errors of [`lock`](Self::lock) except [`Error::Held`].
    ///
    /// # Cancel safety
    ///
    /// Dropped at any point, the future leaves no key behind.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(redlock: quorlock::Redlock) -> Result<(), quorlock::Error> {
    /// let Some(guard) = redlock.try_lock("cache:refill").await? else {
    ///     return Ok(()); // another client does it
    /// };
    /// # drop(guard); Ok(()) }
    /// ```
    pub fn try_lock(&self, resources: impl Into<Resources>) -> TryLockRequest {
        Request::new(RequestOptions::new(&self.client, resources.into()))
    }

    /// Resumes a lock that another process has transferred with
    /// [`Guard::into_lease`](crate::Guard::into_lease).
    ///
    /// The lock is held once a quorum of nodes has extended it before its deadline. This handle
    /// needs the same nodes and the same prefix.
    ///
    /// # Errors
    ///
    /// - [`Error::Lost`]: the lease has expired, or a majority of the nodes does not hold it any
    ///   more. What is left of it is deleted.
    /// - [`Error::NoQuorum`], [`Error::TooLate`]: too few nodes could be reached in time. The lease
    ///   is unchanged and can be resumed until its deadline.
    /// - [`Error::InvalidInput`]: its names or its TTL cannot be used with this handle.
    /// - [`Error::Closed`], [`Error::Forked`]: the handle cannot be used any more.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lease can still be resumed. The nodes may keep its keys for
    /// one TTL longer.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(here: quorlock::Redlock, there: quorlock::Redlock) -> Result<(), quorlock::Error> {
    /// let lease = here.lock("invoice:42").await?.into_lease()?;
    /// let guard = there.resume_lease(&lease).await?;
    /// guard.release().await?;
    /// # Ok(()) }
    /// ```
    pub async fn resume_lease(&self, lease: &Lease) -> Result<Guard, Error> {
        self.client.resume_lease(lease).await
    }

    /// Releases a lock that another process has transferred with
    /// [`Guard::into_lease`](crate::Guard::into_lease), also if it has expired.
    ///
    /// Nodes that cannot be reached are sent the release when they are back, as with
    /// [`Guard::release`](crate::Guard::release).
    ///
    /// # Errors
    ///
    /// [`Error::InvalidInput`] if its names or its TTL cannot be used with this handle;
    /// [`Error::Closed`] and [`Error::Forked`].
    ///
    /// # Cancel safety
    ///
    /// Once the nodes are connected, the release goes on in the background if the future is
    /// dropped.
    pub async fn release_lease(&self, lease: &Lease) -> Result<ReleaseReport, Error> {
        self.client.release_lease(lease).await
    }

    /// Turns this handle into one whose `lock` and `try_lock` always give a fencing token, for
    /// services whose store checks one with every write.
    ///
    /// All other calls are those of the plain handle: [`any_of`](Self::any_of) gives a token if the
    /// request asks for it, with `any_of(..).fenced()`, and [`read`](Self::read) gives none.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), quorlock::Error> {
    /// use quorlock::{Fenced, Redlock};
    ///
    /// let redlock: Fenced<Redlock> =
    ///     Redlock::builder(["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"]).build()?.fenced();
    /// let guard = redlock.lock("invoice:42").await?;
    /// println!("write with {}", guard.fencing_token());
    /// # Ok(()) }
    /// ```
    pub fn fenced(self) -> Fenced<Self> {
        Fenced { plain: self, token: () }
    }

    /// Connects to the nodes and returns the status of each, as [`nodes`](Self::nodes) does.
    ///
    /// Call it when a program starts: a wrong password, a missing right or clients with other nodes
    /// show at once, and not at the first lock. It waits until the first attempt to connect to each
    /// node has ended, for up to two and a half seconds. Nodes that were not reached are tried
    /// again in the background. Later calls return at once, so a loop that waits for a quorum needs
    /// a pause.
    ///
    /// # Errors
    ///
    /// [`Error::Closed`] and [`Error::Forked`]. Too few nodes are no error: see
    /// [`has_quorum`](Self::has_quorum).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, connecting goes on in the background.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), quorlock::Error> {
    /// let redlock = quorlock::Redlock::builder(["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"]).build()?;
    /// for (node, status) in redlock.connect().await? {
    ///     println!("{node}: {status}");
    /// }
    /// // For a readiness probe, from then on:
    /// let is_ready = redlock.has_quorum();
    /// # let _ = is_ready; Ok(()) }
    /// ```
    pub fn connect(
        &self,
    ) -> impl Future<Output = Result<Vec<(String, NodeStatus)>, Error>> + use<> {
        let this = self.clone();
        async move {
            this.client.connect_all().await?;
            Ok(this.nodes())
        }
    }

    /// The name and status of each node as this handle knows them, in the order of the URLs. Sends
    /// nothing.
    ///
    /// Before the nodes are [connected](Self::connect) all of them are [`NodeStatus::Connecting`].
    pub fn nodes(&self) -> Vec<(String, NodeStatus)> {
        let nodes = self.client.nodes.list.iter();
        nodes.map(|node| (node.name().to_string(), node.status())).collect()
    }

    /// Whether a quorum of nodes grants new locks, as far as this handle knows. Sends nothing, so a
    /// node that has just died still counts.
    ///
    /// `false` before the nodes are [connected](Self::connect) and after [`close`](Self::close). A
    /// fenced lock may need more nodes: [`certify_on`](crate::Builder::certify_on).
    pub fn has_quorum(&self) -> bool {
        if self.client.check_open().is_err() {
            return false;
        }
        let nodes = &self.client.nodes;
        let voting = nodes.list.iter().filter(|node| matches!(node.status(), NodeStatus::Voting));
        voting.count() >= nodes.quorum()
    }

    /// Asks the nodes who holds one or several locks: for people and dashboards.
    ///
    /// **A hint, never a guard**: it may be outdated when it is returned. To decide, acquire the
    /// lock: [`try_lock`](Self::try_lock).
    ///
    /// It reports each holder's [id](Self::id) and [label](crate::Builder::label), never the secret
    /// of a lock, nor what another program has written. Each node is sent one command, also in
    /// quarantine. It returns when all nodes have answered or the [time
    /// limit](crate::Builder::time_limit) is over; on a new handle, the nodes are connected first,
    /// as by [`connect`](Self::connect).
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidInput`]: names that cannot be locked.
    /// - [`Error::NoQuorum`]: fewer than a quorum of nodes answered.
    /// - [`Error::Closed`], [`Error::Forked`]: the handle cannot be used any more.
    ///
    /// # Cancel safety
    ///
    /// Nothing is changed on the nodes, so the future can be dropped at any point.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(redlock: quorlock::Redlock) -> Result<(), quorlock::Error> {
    /// let holders = redlock.holders("invoice:42").await?;
    /// println!("{holders}"); // `invoice:42`: held by `worker-7`, for 8.2s unless extended, on 5 of 5 nodes
    /// for holder in holders.by_quorum {
    ///     println!("{:?} {:?} {:?}", holder.client, holder.label, holder.left);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn holders(
        &self,
        resources: impl Into<Resources>,
    ) -> impl Future<Output = Result<Holders, Error>> + 'static {
        let (client, resources) = (Arc::clone(&self.client), resources.into());
        async move { client.holders(resources).await }
    }

    /// Lets servers that you have just started grant locks at once: in a test, or when new servers
    /// are installed.
    ///
    /// A server that has just started may have forgotten locks, so it refuses new ones for one
    /// [`max_ttl`](crate::Builder::max_ttl). By this call you state that there were none. **Do not
    /// call it at every start of a program**: after a power failure that would be wrong.
    ///
    /// It needs every node, and waits until each server has run for four seconds, since earlier
    /// clients would be back by then. Several clients may call it at the same time. If a quorum
    /// grants locks already, it does nothing.
    ///
    /// # Errors
    ///
    /// - [`Error::NotNew`] with the nodes that could not be reached or are in use: one holds a key
    ///   with an expiry in its database, another client that may hold a lock is connected, or its
    ///   data shows that it was a node before it restarted. Without nodes, if some, but no quorum,
    ///   grant locks already. Nothing was changed, unless a node was lost half way.
    /// - [`Error::Closed`], [`Error::Forked`]: the handle cannot be used any more.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some nodes may grant locks and others not. Call it again.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), quorlock::Error> {
    /// let redlock = quorlock::Redlock::builder(["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"]).build()?;
    /// redlock.bootstrap().await?;
    /// # Ok(()) }
    /// ```
    pub fn bootstrap(&self) -> impl Future<Output = Result<(), Error>> + use<> {
        let client = Arc::clone(&self.client);
        async move { client.bootstrap().await }
    }

    /// Whether all nodes are new, so that [`bootstrap`](Self::bootstrap) would let them grant
    /// locks. Changes nothing.
    ///
    /// They are if each is in quarantine, and nothing shows that one may have held a lock. `false`
    /// before the nodes are [connected](Self::connect). It may take as long as `bootstrap`.
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any point.
    pub fn can_bootstrap(&self) -> impl Future<Output = bool> + use<> {
        let client = Arc::clone(&self.client);
        async move { client.can_bootstrap().await }
    }

    /// How long a request with the TTL of this handle waits for the replies of the nodes:
    /// [`Builder::time_limit`](crate::Builder::time_limit), within what the TTL allows.
    pub fn time_limit(&self) -> Duration {
        let settings = &self.client.settings;
        // `build` has refused a TTL that cannot be used.
        let validity = settings.validity(settings.ttl);
        validity.map_or(Duration::ZERO, |validity| settings.time_limit_for(validity))
    }

    /// Sends a command to one node and returns the texts of its reply: for operators' tools.
    ///
    /// `node` is the name of a [connected](Self::connect) node, as [`nodes`](Self::nodes) returns
    /// it; the node may be one that grants no locks. The texts stand in the order of the reply: one
    /// for a text or a number, two for each pair of a map, none for "nothing".
    ///
    /// Locks travel on the same connection. So send no command that takes long or waits, and none
    /// that changes the connection, such as `SELECT`, `MULTI` or `SUBSCRIBE`.
    ///
    /// # Errors
    ///
    /// What the server says if it refuses; [`NodeErrorKind::Down`] if the node is not connected, if
    /// this handle has no node of that name, or if it is closed. There is no time limit, but a node
    /// that falls silent is disconnected after a while, and then the call fails.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the command may still be carried out.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(redlock: quorlock::Redlock) -> Result<(), Box<dyn std::error::Error>> {
    /// for (node, _) in redlock.connect().await? {
    ///     println!("{node}: {} keys", redlock.raw_command(&node, &["DBSIZE"]).await?.concat());
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn raw_command(
        &self,
        node: &str,
        command: &[&str],
    ) -> Result<Vec<String>, NodeError> {
        let found = self.client.nodes.list.iter().find(|found| **found.name() == *node);
        let down = |why: String| Err(Failure::with_source(NodeErrorKind::Down, why));
        let reply = match (self.client.check_open(), found) {
            (Err(error), _) => down(error.to_string()),
            (Ok(()), None) => down("this handle has no node of that name".to_owned()),
            (Ok(()), Some(node)) => node.raw_command(command).await,
        };
        reply.map_err(|failure| NodeError::new(&node.into(), failure))
    }

    /// Acquires one of several locks, and waits while all of them are held: for at most as many
    /// clients at a time as there are locks.
    ///
    /// Each is an ordinary lock, with all its guarantees; so every client has to name the same
    /// ones. [`Guard::resources`](crate::Guard::resources) says which one it is, which is useful as
    /// the number of a worker. A free one is found without a request for each, and a handle asks
    /// for the same one first every time. An element with several names stands for one lock on all
    /// of these.
    ///
    /// A call may name up to 64 keys. A key that [another program](crate::Error::ForeignKey) has
    /// set counts as a lock that is held.
    ///
    /// # Errors
    ///
    /// The errors of [`lock`](Self::lock) except [`Error::ForeignKey`];
    /// [`Error::Held`] if all of them were held until the limit.
    ///
    /// # Cancel safety
    ///
    /// Dropped at any point, the future leaves no key behind.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn import() -> Result<(), std::io::Error> { Ok(()) }
    /// # async fn example(redlock: quorlock::Redlock) -> Result<(), Box<dyn std::error::Error>> {
    /// // On all machines together, no more than four imports run at a time.
    /// let slots = (0..4).map(|number| format!("import#{number}"));
    /// redlock.any_of(slots).run(import()).await??;
    /// # Ok(()) }
    /// ```
    pub fn any_of(&self, locks: impl IntoIterator<Item = impl Into<Resources>>) -> LockRequest {
        Request::new(RequestOptions::any_of(&self.client, locks))
    }

    /// Acquires one of several locks if one is free; `None` if all are held. See
    /// [`any_of`](Self::any_of).
    ///
    /// # Errors
    ///
    /// The errors of [`try_lock`](Self::try_lock) except [`Error::ForeignKey`].
    ///
    /// # Cancel safety
    ///
    /// Dropped at any point, the future leaves no key behind.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(redlock: quorlock::Redlock) -> Result<(), quorlock::Error> {
    /// let Some(guard) = redlock.try_any_of(["gpu:0", "gpu:1"]).await? else {
    ///     return Ok(()); // both are in use
    /// };
    /// println!("working on {}", guard.resources());
    /// # Ok(()) }
    /// ```
    pub fn try_any_of(
        &self,
        locks: impl IntoIterator<Item = impl Into<Resources>>,
    ) -> TryLockRequest {
        Request::new(RequestOptions::any_of(&self.client, locks))
    }

    /// Acquires a lock for reading, and waits while another client holds it alone: many clients can
    /// read at the same time, and none while another has the [`lock`](Self::lock) of the same name.
    ///
    /// Clients that do not know of readers, older versions and other libraries, are excluded as
    /// writers. A writer that waits keeps new readers out, so that it gets its turn; readers that
    /// are in go on.
    ///
    /// Call it wherever something is read: tasks of one handle that read the same names with the
    /// same settings share one lock on the nodes, and one `Acquired` and `Released`
    /// [event](crate::Event). Each has a guard of its own, and the last one releases the lock. To
    /// read what this process writes, [`downgrade`](crate::Guard::downgrade) the lock.
    ///
    /// # Errors
    ///
    /// The errors of [`lock`](Self::lock).
    ///
    /// # Cancel safety
    ///
    /// Dropped at any point, the future leaves nothing behind.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(redlock: quorlock::Redlock) -> Result<(), quorlock::Error> {
    /// let reading = redlock.read("catalogue").await?;
    /// // Nobody changes the catalogue here, and others read it as well.
    /// reading.release().await?;
    /// # Ok(()) }
    /// ```
    pub fn read(&self, resources: impl Into<Resources>) -> ReadRequest {
        Request::new(RequestOptions::to_read(&self.client, resources.into()))
    }

    /// Acquires a lock for reading if no other client holds it alone; else `None`, also if a writer
    /// waits that is let in first. See [`read`](Self::read).
    ///
    /// # Errors
    ///
    /// The errors of [`try_lock`](Self::try_lock).
    ///
    /// # Cancel safety
    ///
    /// Dropped at any point, the future leaves nothing behind.
    pub fn try_read(&self, resources: impl Into<Resources>) -> TryReadRequest {
        Request::new(RequestOptions::to_read(&self.client, resources.into()))
    }
}

impl Fenceable for Redlock {
    type Token = ();
}

impl Fenced<Redlock> {
    /// Acquires a lock with a fencing token. See [`Redlock::lock`].
    pub fn lock(&self, resources: impl Into<Resources>) -> Fenced<LockRequest> {
        self.plain.lock(resources).fenced()
    }

    /// Acquires a lock with a fencing token if it is free. See [`Redlock::try_lock`].
    pub fn try_lock(&self, resources: impl Into<Resources>) -> Fenced<TryLockRequest> {
        self.plain.try_lock(resources).fenced()
    }

    /// Resumes a lock of another process. Its fencing token stays the same.
    ///
    /// # Errors
    ///
    /// The errors of [`Redlock::resume_lease`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lease can still be resumed. The nodes may keep its keys for
    /// one TTL longer.
    pub async fn resume_lease(&self, lease: &Fenced<Lease>) -> Result<Fenced<Guard>, Error> {
        let plain = self.plain.resume_lease(&lease.plain).await?;
        Ok(Fenced { plain, token: lease.token })
    }
}
