//! Helpers shared by the whole suite, for starting nodes, building handles, recording events and
//! waiting for conditions.
//!
//! Several helpers take a set of nodes as a bit mask, in which bit `i` stands for node `i`.

pub(crate) mod call_kinds;
pub(crate) mod command_counts;
pub(crate) mod embedded;
pub(crate) mod fake_node;
pub(crate) mod intermediaries;
pub(crate) mod other_process;
#[path = "../../../crates/quorlock-cli/tests/cli/tls_proxy.rs"]
pub(crate) mod tls_proxy;
pub(crate) mod waiters;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorlock::{Builder, Event, NodeStatus, Observer, Redlock};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use quorlock_testkit::{Backend, Cluster, ClusterBuilder, Tls, poll};
use redis::AsyncConnectionConfig;
use redis::aio::MultiplexedConnection;

pub(crate) const MS: Duration = Duration::from_millis(1);
/// The `max_ttl` of the test handles. It is long because some tests need keys that do not expire
/// while they run.
pub(crate) const MAX_TTL: Duration = Duration::from_hours(1);
/// The default TTL. It is long enough for a busy machine, and short enough that a test can wait for
/// a lock to expire.
pub(crate) const TTL: Duration = Duration::from_secs(2);
/// A generous timeout for operations that are expected to finish.
pub(crate) const BOUND: Duration = Duration::from_secs(20);

/// The timeout of [`eventually`]. It exceeds a third of [`MINUTE`], which is when the renewal task
/// repairs such a lock on the nodes that could not vote when it was acquired.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a builder for `size` nodes, which are not containers unless `QUORLOCK_BACKEND` is set.
pub(crate) async fn cluster_builder(size: usize) -> ClusterBuilder {
    let backend = Backend::for_own_tests().await.unwrap_or_else(|error| panic!("{error}"));
    Cluster::builder(size).backend(backend)
}

/// Like [`cluster`], but starts five nodes and prefers containers.
pub(crate) async fn five_hosts() -> Cluster {
    start_and_bootstrap(Cluster::builder(5).least_rights()).await
}

/// Like [`five_hosts`], but puts a proxy in front of each node.
pub(crate) async fn five_proxied_hosts() -> Cluster {
    start_and_bootstrap(Cluster::builder(5).least_rights().proxied()).await
}

/// Starts `size` bootstrapped nodes on the selected backend, without proxies. Clients have only the
/// ACL permissions that quorlock needs.
pub(crate) async fn cluster(size: usize) -> Cluster {
    start_and_bootstrap(cluster_builder(size).await.least_rights()).await
}

/// Like [`cluster`], but never uses TLS. This is for tests that handle the byte stream themselves.
pub(crate) async fn plaintext_cluster(size: usize) -> Cluster {
    start_and_bootstrap(cluster_builder(size).await.least_rights_in_plain()).await
}

/// Starts `size` bootstrapped nodes that require no login. This is for tests that set up
/// authentication themselves.
pub(crate) async fn open_cluster(size: usize) -> Cluster {
    start_and_bootstrap(cluster_builder(size).await).await
}

async fn start_and_bootstrap(builder: ClusterBuilder) -> Cluster {
    let cluster = builder
        .start()
        .await
        .unwrap_or_else(|error| panic!("failed to start the cluster: {error}"));
    cluster.bootstrap("", MAX_TTL).await.expect("the nodes are new");
    cluster
}

/// Starts `size` nodes that have just been restarted and have not been bootstrapped.
pub(crate) async fn new_nodes(size: usize) -> Cluster {
    let cluster = cluster_builder(size)
        .await
        .start()
        .await
        .unwrap_or_else(|error| panic!("failed to start the cluster: {error}"));
    futures::future::try_join_all(cluster.nodes().iter().map(quorlock_testkit::Node::bounce))
        .await
        .expect("the nodes restart");
    cluster
}

/// Like [`cluster`], but puts a proxy in front of each node.
pub(crate) async fn proxied(size: usize) -> Cluster {
    start_and_bootstrap(cluster_builder(size).await.least_rights().proxied()).await
}

/// Returns a builder for `urls`. If the tests run over TLS, the builder trusts the nodes'
/// certificates and presents a client certificate.
pub(crate) fn builder_for(urls: impl IntoIterator<Item = String>) -> Builder {
    let builder = Redlock::builder(urls).max_ttl(MAX_TTL);
    let Some(tls) = Tls::from_env() else { return builder };
    let (certificate, key) = tls.identity();
    builder.tls_roots(tls.roots()).tls_identity(certificate, key)
}

/// Returns a builder that reaches the nodes of `cluster` through `urls`, but keeps their default
/// names.
pub(crate) fn builder_via(cluster: &Cluster, urls: impl IntoIterator<Item = String>) -> Builder {
    builder_for(urls).node_names(node_names(cluster))
}

/// Returns the library's default names for the nodes of `cluster`.
pub(crate) fn node_names(cluster: &Cluster) -> Vec<String> {
    (0..cluster.len()).map(|index| node_name(cluster, index)).collect()
}

/// Returns a builder for `cluster` that uses [`TTL`].
pub(crate) fn builder(cluster: &Cluster) -> Builder {
    builder_for(cluster.urls()).ttl(TTL)
}

/// Returns a handle for `cluster` that uses [`TTL`].
pub(crate) fn redlock(cluster: &Cluster) -> Redlock {
    builder(cluster).build().expect("the settings are valid")
}

/// Creates embedded nodes that are connected by in-memory pipes, for tests that pause time. Returns
/// the nodes, their network and a builder for them.
pub(crate) fn pipes(size: usize) -> (Vec<EmbeddedNode>, PipeNet, Builder) {
    let nodes: Vec<_> = (0..size).map(|i| EmbeddedNode::pipe(format!("node-{i}"))).collect();
    let net = PipeNet::new(nodes.iter().cloned());
    EmbeddedNode::bootstrap(&nodes, MAX_TTL);
    let urls: Vec<_> = nodes.iter().map(EmbeddedNode::url).collect();
    let builder = Redlock::builder(urls).ttl(TTL).max_ttl(MAX_TTL).connector(Arc::new(net.clone()));
    (nodes, net, builder)
}

/// Returns whether `message` names the node of `failure` in a list that is followed by its cause.
pub(crate) fn lists_failure(message: &str, failure: &quorlock::NodeError) -> bool {
    let cause = format!(": {}", quorlock::seam::cli::failure_of(failure));
    let before_cause = message.split_once(&cause).map(|(before, _)| before);
    let nodes = before_cause.and_then(|before| before.rsplit("; ").next());
    nodes.is_some_and(|nodes| nodes.contains(failure.node()))
}

/// Creates an ACL user with the password `secret` on every node.
pub(crate) async fn set_user(cluster: &Cluster, name: &str, rules: &[&str]) {
    for node in cluster.nodes() {
        let user = [&["ACL", "SETUSER", name, "on", ">secret"], rules].concat();
        node.command(&user).await.expect("the node supports ACL users");
    }
}

/// Returns a handle that logs in as a user created by [`set_user`]. It has the same timing as
/// [`patient`], and no quarantine.
pub(crate) fn redlock_as(cluster: &Cluster, name: &str) -> Redlock {
    let urls = cluster.nodes().iter().map(|node| format!("redis://{name}:secret@{}", node.addr()));
    let builder = Redlock::builder(urls).without_quarantine().ttl(MINUTE).time_limit(BOUND);
    builder.build().expect("the settings are valid")
}

/// Returns one character per node: `1` if the node has `key`, and `0` otherwise.
pub(crate) async fn holders(cluster: &Cluster, key: &str) -> String {
    let mut held = String::new();
    for node in cluster.nodes() {
        let value = node.get(key).await.expect("the node replies");
        held.push(if value.is_some() { '1' } else { '0' });
    }
    held
}

/// Closes the handle, and asserts that every release was confirmed and that no key remains on any
/// node (guarantee G4).
pub(crate) async fn assert_no_residue(redlock: &Redlock, cluster: &Cluster) {
    redlock.close(BOUND).await.expect("every release is confirmed");
    for node in cluster.nodes() {
        let keys = node.keys().await.expect("the node replies");
        assert!(keys.is_empty(), "{} still has {keys:?}", node.name());
    }
}

/// Polls `condition` until it is true. On timeout, panics with a message that includes `what`.
pub(crate) async fn eventually<F: Future<Output = bool>>(
    what: &str,
    mut condition: impl FnMut() -> F,
) {
    poll::eventually(POLL_TIMEOUT, what, async || condition().await).await;
}

/// An observer that records every event.
#[derive(Clone, Default)]
pub(crate) struct Events(Arc<Mutex<Vec<Event>>>);

impl Events {
    pub(crate) fn count(&self, matches: impl Fn(&Event) -> bool) -> usize {
        self.all().iter().filter(|event| matches(event)).count()
    }

    pub(crate) fn all(&self) -> Vec<Event> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Observer for Events {
    fn observe(&self, event: &Event) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(event.clone());
    }
}

/// Builds a handle and waits until `nodes` nodes are connected and voting. Returns the handle and
/// its events.
pub(crate) async fn connected(builder: Builder, nodes: usize) -> (Redlock, Events) {
    let events = Events::default();
    let redlock = builder.observer(events.clone()).build().expect("the settings are valid");
    drop(redlock.lock("warm-up").wait_for(BOUND).await.expect("a quorum is available"));
    let connections = || events.count(|event| matches!(event, Event::NodeConnected { .. }));
    eventually("every node is connected", async || connections() >= nodes).await;
    all_vote(&redlock, nodes).await;
    (redlock, events)
}

/// Waits until at least `nodes` nodes are voting. A node that has just connected or recovered
/// receives no lock requests until the client has checked it.
pub(crate) async fn all_vote(redlock: &Redlock, nodes: usize) {
    let voting = || {
        redlock.nodes().iter().filter(|(_, status)| matches!(status, NodeStatus::Voting)).count()
    };
    eventually("every node votes", async || voting() >= nodes).await;
}

/// A TTL that is longer than any test.
pub(crate) const MINUTE: Duration = Duration::from_mins(1);

/// Returns a builder for tests that do not depend on timing. Requests do not time out, even on a
/// busy machine, and locks neither expire nor are renewed during the test.
pub(crate) fn patient(cluster: &Cluster) -> Builder {
    builder(cluster).ttl(MINUTE).time_limit(BOUND)
}

/// Connects to a node without quorlock. A busy machine can miss the default timeouts of redis-rs.
pub(crate) async fn plain_connection(url: &str) -> MultiplexedConnection {
    let client = redis::Client::open(url).expect("the URL is valid");
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(BOUND))
        .set_response_timeout(Some(BOUND));
    client.get_multiplexed_async_connection_with_config(&config).await.expect("the node replies")
}

/// The value that tests store in a key to simulate another client's lock.
pub(crate) const SOMEBODY: &str = "somebody else";

/// Returns every subset of `nodes` nodes as a bit mask, starting with the empty set. Consecutive
/// sets differ in exactly one node.
pub(crate) fn gray_code(nodes: usize) -> impl Iterator<Item = usize> {
    (0..1usize << nodes).map(|i| i ^ (i >> 1))
}

/// Returns whether `set` contains node `index`.
pub(crate) fn has(set: usize, index: usize) -> bool {
    set & (1 << index) != 0
}

/// Returns the library's default name for node `index`.
pub(crate) fn node_name(cluster: &Cluster, index: usize) -> String {
    let url = &cluster.urls()[index];
    let server = url.rsplit(['/', '@']).next().expect("the URL has a host");
    format!("{server}/0")
}

/// Sets `key` to [`SOMEBODY`] for a minute on the nodes in `set`, overwriting any existing value.
pub(crate) async fn occupy(cluster: &Cluster, set: usize, key: &str) {
    on_each(cluster, set, &["SET", key, SOMEBODY, "PX", "60000"]).await;
}

/// Deletes `key` on the nodes in `set`.
pub(crate) async fn delete(cluster: &Cluster, set: usize, key: &str) {
    on_each(cluster, set, &["DEL", key]).await;
}

/// Sends `command` to the nodes in `set`, bypassing any proxy.
async fn on_each(cluster: &Cluster, set: usize, command: &[&str]) {
    let nodes = cluster.nodes().iter().enumerate().filter(|(i, _)| has(set, *i));
    let sent = futures::future::join_all(nodes.map(|(_, node)| node.command(command))).await;
    sent.into_iter().for_each(|reply| drop(reply.expect("the command succeeds")));
}

/// Returns one character per node that shows who holds `key`:
///
/// - `-`: the key does not exist.
/// - `s`: the value is [`SOMEBODY`].
/// - `o`: the key has another value, so it belongs to one of our handles.
/// - `!`: the node is in `dead` and was not queried.
pub(crate) async fn owners(cluster: &Cluster, key: &str, dead: usize) -> String {
    let query = async |(index, node): (usize, &quorlock_testkit::Node)| {
        if has(dead, index) {
            return '!';
        }
        match node.get(key).await.expect("the node replies").as_deref() {
            None => '-',
            Some(SOMEBODY) => 's',
            Some(_) => 'o',
        }
    };
    futures::future::join_all(cluster.nodes().iter().enumerate().map(query))
        .await
        .into_iter()
        .collect()
}

/// Builds a string to compare with [`owners`], using `inside` for the nodes in `set` and `outside`
/// for the rest.
pub(crate) fn pattern(nodes: usize, set: usize, inside: char, outside: char) -> String {
    (0..nodes).map(|index| if has(set, index) { inside } else { outside }).collect()
}

/// Returns each node's reply to `PTTL key`, which is the remaining TTL in milliseconds.
pub(crate) async fn pttls(cluster: &Cluster, key: &str) -> Vec<i64> {
    let query = async |node: &quorlock_testkit::Node| match node
        .command(&["PTTL", key])
        .await
        .expect("the node replies")
    {
        redis::Value::Int(left) => left,
        other => panic!("unexpected reply to PTTL: {other:?}"),
    };
    futures::future::join_all(cluster.nodes().iter().map(query)).await
}

impl Events {
    /// Returns whether `node` is connected, according to its latest connection event.
    pub(crate) fn is_connected(&self, node: &str) -> bool {
        let about = |event: &Event| match event {
            Event::NodeConnected { node: it, .. } => (**it == *node).then_some(true),
            Event::NodeDown { error, .. } => (error.node() == node).then_some(false),
            _ => None,
        };
        self.all().iter().rev().find_map(about).unwrap_or(false)
    }

    /// Waits until the handle considers the nodes in `dead` disconnected and all other nodes
    /// connected.
    pub(crate) async fn until_only_down(&self, cluster: &Cluster, dead: usize) {
        let knows = |index| self.is_connected(&node_name(cluster, index)) != has(dead, index);
        eventually("the handle knows which nodes are up", async || (0..cluster.len()).all(knows))
            .await;
    }
}

/// Returns how long before the end of its validity a lock must report its loss. The formula
/// restates guarantee G5 independently of the library's code.
pub(crate) fn margin(ttl: Duration) -> Duration {
    Duration::from_millis(5).max(ttl / 100)
}
