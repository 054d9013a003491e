//! Tests that no key remains (guarantee G4) when a connection is replaced while commands are still
//! in flight.
//!
//! Commands that arrive late on the old connection must be harmless. Most tests use a TTL of one
//! hour, so that expiry cannot hide a missing release.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use quorlock::seam::{Abort, Connector, Server, Wire};
use quorlock::{Event, Guard, Redlock};
use quorlock_testkit::proxy::{Proxy, Relay};
use quorlock_testkit::simulation::Dice;
use quorlock_testkit::{Backend, Cluster, Node, skip};
use tokio::net::TcpStream;

use crate::support::{
    BOUND, Events, TTL, builder_for, cluster, connected, eventually, node_name, plaintext_cluster,
    proxied,
};

const HOUR: Duration = Duration::from_hours(1);
const LIMIT: Duration = Duration::from_millis(100);
/// The request timeout in tests with many handles, which share one thread with their proxies. With a
/// shorter one, a busy machine makes them abandon healthy connections, and reconnecting adds load.
const CROWD_LIMIT: Duration = Duration::from_secs(1);
/// The number of handles in a test. Each one repeats the scenario with its own connections and
/// timing.
const HANDLES: usize = 10;
/// While it replaces its connections, a handle behind proxies needs 28 open files. With a limit of
/// 256, four handles leave enough of them for the other tests that are running.
const HANDLES_WITH_FEW_FILES: usize = 4;

/// A handle, and the locks that it acquires before and during a fault.
struct Client {
    redlock: Redlock,
    events: Events,
    /// The index of the first event that was recorded after the fault began.
    first_fault_event: usize,
    before: Option<Guard>,
    during: Option<Guard>,
}

impl Client {
    async fn new(builder: quorlock::Builder) -> Self {
        let (redlock, events) = connected(builder.ttl(HOUR), 5).await;
        Self { redlock, events, first_fault_event: 0, before: None, during: None }
    }

    /// Returns `true` if the handle has abandoned its connection to the node since the fault began.
    fn has_abandoned(&self, name: &str) -> bool {
        let down =
            |event: &Event| matches!(event, Event::NodeDown { error, .. } if error.node() == name);
        self.events.all()[self.first_fault_event..].iter().any(down)
    }

    /// Acquires the lock that is held when the fault begins.
    async fn prepare(&mut self, number: usize) {
        let guard = self.redlock.lock(format!("before {number}")).await;
        self.before = Some(guard.expect("the lock should be acquired"));
        self.first_fault_event = self.events.all().len();
    }

    /// Sends a request to every node. `number` selects the operation, and whether it is canceled or
    /// completed.
    async fn act(&mut self, number: usize) {
        let resource = format!("during {number}");
        match number % 6 {
            0 => drop(self.redlock.try_lock(resource).into_future().now_or_never()),
            1 => drop(self.redlock.try_lock([&*resource, "second"]).into_future().now_or_never()),
            2 => drop(self.redlock.lock(resource).await),
            3 => drop(
                self.before.take().expect("the lock should have been acquired").release().await,
            ),
            4 => {
                let guard = self.before.take().expect("the lock should have been acquired");
                drop(guard.extend().now_or_never());
            }
            _ => {
                let guard = self.redlock.lock(resource).await;
                self.during = Some(guard.expect("the three healthy nodes should grant the lock"));
            }
        }
    }

    fn drop_guards(&mut self) {
        drop(self.before.take());
        drop(self.during.take());
    }
}

async fn clients(builder: impl Fn() -> quorlock::Builder) -> Vec<Client> {
    let handles = if Cluster::concurrency_limit() > 1 { HANDLES } else { HANDLES_WITH_FEW_FILES };
    let mut clients = Vec::new();
    // Connect one at a time, because all handles warm up with the same lock.
    for _ in 0..handles {
        clients.push(Client::new(builder().time_limit(CROWD_LIMIT)).await);
    }
    for (number, client) in clients.iter_mut().enumerate() {
        client.prepare(number).await;
    }
    clients
}

fn drop_half_of_the_guards(clients: &mut [Client]) {
    let half = clients.len() / 2;
    clients[half..].iter_mut().for_each(Client::drop_guards);
}

/// Waits until every handle has abandoned its connections to the named nodes.
async fn until_abandoned(clients: &[Client], names: &[String]) {
    let abandoned = |client: &Client| names.iter().all(|name| client.has_abandoned(name));
    eventually("the connections are abandoned", async || clients.iter().all(abandoned)).await;
}

/// Waits until every handle is connected to the named nodes.
async fn until_reconnected(clients: &[Client], names: &[String]) {
    let back = |client: &Client| names.iter().all(|name| client.events.is_connected(name));
    eventually("the connections are replaced", async || clients.iter().all(back)).await;
}

/// Returns `true` if the node lists a quorlock connection.
async fn has_clients(node: &Node) -> bool {
    let list = node.command(&["CLIENT", "LIST"]).await.expect("the node should reply");
    let list: String = redis::from_redis_value(list).expect("the reply should be a string");
    list.contains("name=quorlock:")
}

/// Closes all handles and asserts that no key remains. It first waits until the nodes have no
/// quorlock connections, so that no more commands can arrive.
async fn assert_clean(clients: Vec<Client>, cluster: &Cluster) {
    for client in clients {
        let left = |event: &Event| matches!(event, Event::OldConnectionLeft { .. });
        assert_eq!(client.events.count(left), 0, "every old connection should have been killed");
        client.redlock.close(BOUND).await.expect("every release should be confirmed");
    }
    for node in cluster.nodes() {
        eventually("every connection is closed", async || !has_clients(node).await).await;
        let keys = node.keys().await.expect("the node should reply");
        assert!(keys.is_empty(), "{} still has {keys:?}", node.name());
    }
}

/// Injects a fault on the links to two nodes, and repairs the links once every handle has abandoned
/// those connections. Then asserts that no key remains.
async fn run_with_faults(faults: [fn(&Relay); 2]) {
    let cluster = proxied(5).await;
    let names = [0, 1].map(|i| node_name(&cluster, i));
    let mut clients = clients(|| builder_for(cluster.urls())).await;
    faults.iter().enumerate().for_each(|(i, inject)| inject(cluster.proxy(i)));
    for (number, client) in clients.iter_mut().enumerate() {
        client.act(number).await;
    }
    until_abandoned(&clients, &names).await;
    // Drop some guards while the nodes are unreachable, and the rest after they are back.
    drop_half_of_the_guards(&mut clients);
    (0..2).for_each(|i| cluster.proxy(i).repair());
    until_reconnected(&clients, &names).await;
    clients.iter_mut().for_each(Client::drop_guards);
    assert_clean(clients, &cluster).await;
}

#[tokio::test]
async fn g4_a_link_that_buffers_or_drops_all_traffic_leaves_no_key() {
    run_with_faults([|relay| relay.hold(), |relay| relay.partition()]).await;
}

#[tokio::test]
async fn g4_a_link_that_drops_traffic_in_one_direction_leaves_no_key() {
    run_with_faults([|relay| relay.drop_requests(), |relay| relay.drop_replies()]).await;
}

#[tokio::test]
async fn g4_a_connection_reset_leaves_no_key() {
    let refuse = |relay: &Relay| {
        relay.refuse();
        relay.reset();
    };
    let silence = |relay: &Relay| {
        relay.accept_then_silence();
        relay.reset();
    };
    run_with_faults([refuse, silence]).await;
}

/// When a stopped server resumes, it executes the commands in its socket buffers, even if the
/// client has closed those connections.
#[tokio::test]
async fn g4_nodes_that_are_paused_for_a_second_are_left_with_no_key() {
    let cluster = cluster(5).await;
    let names = [0, 1].map(|i| node_name(&cluster, i));
    let mut clients = clients(|| builder_for(cluster.urls())).await;
    for i in 0..2 {
        cluster.node(i).pause().await.unwrap();
    }
    let a_second = tokio::time::sleep(Duration::from_secs(1));
    for (number, client) in clients.iter_mut().enumerate() {
        client.act(number).await;
    }
    until_abandoned(&clients, &names).await;
    drop_half_of_the_guards(&mut clients);
    a_second.await;
    for i in 0..2 {
        cluster.node(i).resume().await.unwrap();
    }
    until_reconnected(&clients, &names).await;
    clients.iter_mut().for_each(Client::drop_guards);
    assert_clean(clients, &cluster).await;
}

/// Routes the first connection to `node` through a proxy, and makes all other connections directly.
#[derive(Debug)]
struct Detour {
    proxy: SocketAddr,
    node: SocketAddr,
    taken: Mutex<BTreeSet<SocketAddr>>,
}

impl Connector for Detour {
    fn connect(
        &self,
        server: Server,
        _abort: Abort,
    ) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        let Server::Tcp { host, port } = server else {
            unreachable!("the test uses only TCP nodes")
        };
        let direct = SocketAddr::new(host.parse().expect("the host should be an IP address"), port);
        let mut taken = self.taken.lock().unwrap_or_else(PoisonError::into_inner);
        let is_first = direct == self.node && taken.insert(direct);
        let to = if is_first { self.proxy } else { direct };
        Box::pin(async move { Ok(Box::new(TcpStream::connect(to).await?) as Box<dyn Wire>) })
    }
}

/// This simulates TCP retransmission after a partition. The commands on the old connection arrive
/// long after the new connection has delivered the release.
#[tokio::test]
async fn g4_an_acquire_that_arrives_after_its_release_on_a_newer_connection_leaves_no_key() {
    let cluster = plaintext_cluster(5).await;
    let node = cluster.node(0).addr();
    let proxy = Proxy::start(node).await.unwrap();
    let detour = || Detour { proxy: proxy.addr(), node, taken: Mutex::default() };
    let mut clients = clients(|| builder_for(cluster.urls()).connector(Arc::new(detour()))).await;
    let names = [node_name(&cluster, 0)];
    proxy.hold();
    for (number, client) in clients.iter_mut().enumerate() {
        client.act(number).await;
    }
    until_abandoned(&clients, &names).await;
    drop_half_of_the_guards(&mut clients);
    until_reconnected(&clients, &names).await;
    clients.iter_mut().for_each(Client::drop_guards);
    for client in &clients {
        client.redlock.close(BOUND).await.unwrap();
    }
    assert!(
        proxy.unanswered() > clients.len() as u64,
        "the proxy buffered too few requests for a meaningful test"
    );
    proxy.release();
    assert_clean(clients, &cluster).await;
}

/// If the old connection cannot be killed, the release is sent again after delayed commands have
/// had time to arrive, and before their key would expire.
#[tokio::test]
async fn g4_without_client_kill_permission_a_late_acquire_is_released_again() {
    let cluster = plaintext_cluster(5).await;
    if cluster.backend() == Backend::Embedded {
        return skip("embedded nodes do not support ACL users");
    }
    for node in cluster.nodes() {
        // Redis 6.2 cannot deny a subcommand, so deny `CLIENT` and allow the subcommands that are
        // needed.
        let permissions = ["+@all", "-client", "+client|setname", "+client|id"];
        let user =
            [&["ACL", "SETUSER", "limited", "on", ">secret", "~*"], &permissions[..]].concat();
        node.command(&user).await.unwrap();
        node.command(&["CONFIG", "RESETSTAT"]).await.unwrap();
    }
    let node = cluster.node(0).addr();
    let proxy = Proxy::start(node).await.unwrap();
    let detour = Detour { proxy: proxy.addr(), node, taken: Mutex::default() };
    let urls = cluster.nodes().iter().map(|node| format!("redis://limited:secret@{}", node.addr()));
    let builder = builder_for(urls).connector(Arc::new(detour)).ttl(TTL).time_limit(LIMIT);
    let (redlock, events) = connected(builder, 5).await;
    proxy.hold();
    let guard = redlock.lock("a").await.unwrap();
    let left = |event: &Event| matches!(event, Event::OldConnectionLeft { .. });
    eventually("the connection is replaced", async || events.count(left) == 1).await;
    drop(guard);
    tokio::time::sleep(TTL / 2).await;
    proxy.release();
    let node = cluster.node(0);
    eventually("the delayed request sets the key", async || node.get("a").await.unwrap().is_some())
        .await;
    eventually("the key is gone", async || node.get("a").await.unwrap().is_none()).await;
    let expired = node.command(&["INFO", "stats"]).await.unwrap();
    let expired: String = redis::from_redis_value(expired).unwrap();
    assert!(
        expired.contains("expired_keys:0\r"),
        "the key expired instead of being released: {expired}"
    );
    redlock.close(BOUND).await.unwrap();
}

/// Closes the `hang_ups` connections that follow the first one, like a proxy whose server is
/// briefly unavailable.
#[derive(Debug)]
struct FlakyConnector {
    proxy: SocketAddr,
    hang_ups: usize,
    connections: AtomicUsize,
}

impl Connector for FlakyConnector {
    fn connect(&self, _: Server, _: Abort) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        let hangs_up =
            (1..=self.hang_ups).contains(&self.connections.fetch_add(1, Ordering::SeqCst));
        let proxy = self.proxy;
        Box::pin(async move {
            Ok(if hangs_up {
                Box::new(tokio::io::duplex(1).0) as Box<dyn Wire>
            } else {
                Box::new(TcpStream::connect(proxy).await?)
            })
        })
    }
}

/// With a simpler handshake, the client would get no change notifications, or could not kill the
/// old connection.
#[tokio::test]
async fn a_brief_hang_up_does_not_downgrade_the_handshake() {
    for hang_ups in [1, 2] {
        let cluster = plaintext_cluster(1).await;
        let proxy = Proxy::start(cluster.node(0).addr()).await.unwrap();
        let connections = AtomicUsize::new(0);
        let connector = Arc::new(FlakyConnector { proxy: proxy.addr(), hang_ups, connections });
        let builder = builder_for(cluster.urls())
            .connector(Arc::<FlakyConnector>::clone(&connector))
            .ttl(HOUR);
        let (redlock, events) = connected(builder, 1).await;
        let guard = redlock.lock("a").await.unwrap();
        proxy.reset();
        let is_up = |event: &Event| matches!(event, Event::NodeConnected { .. });
        eventually("the connection is replaced", async || events.count(is_up) == 2).await;
        // Three connections succeed: the first, one with a simpler handshake, and one that retries
        // the original handshake.
        assert_eq!(connector.connections.load(Ordering::SeqCst), hang_ups + 3);
        let left = |event: &Event| matches!(event, Event::OldConnectionLeft { .. });
        assert_eq!(events.count(left), 0);
        guard.release().await.unwrap();
        redlock.close(BOUND).await.expect("every release should be confirmed");
    }
}

const FAULTS: [fn(&Relay); 7] = [
    Relay::hold,
    Relay::partition,
    Relay::drop_requests,
    Relay::drop_replies,
    Relay::reset,
    Relay::refuse,
    Relay::accept_then_silence,
];

/// Acquires, extends and releases a lock, and cancels that sequence after a random timeout.
async fn work(redlock: &Redlock, number: usize, dice: &Mutex<Dice>) {
    let work = async {
        let guard = redlock.lock(format!("of worker {number}")).await?;
        guard.extend().await?;
        guard.release().await
    };
    let limit = dice.lock().unwrap_or_else(PoisonError::into_inner).duration_below(2 * LIMIT);
    drop(tokio::time::timeout(limit, work).await);
}

#[tokio::test]
async fn g4_a_random_series_of_network_faults_leaves_no_key() {
    let cluster = proxied(5).await;
    let seed = quorlock_testkit::seed();
    eprintln!("seed {seed}");
    let dice = Mutex::new(Dice::new(seed, "suite"));
    let draw = |end| dice.lock().unwrap_or_else(PoisonError::into_inner).below(end);
    let client = Client::new(builder_for(cluster.urls()).time_limit(LIMIT)).await;
    let inject_faults = async {
        for _ in 0..12 {
            let targets = [draw(5), draw(5)];
            for i in targets {
                FAULTS[draw(FAULTS.len())](cluster.proxy(i));
            }
            tokio::time::sleep(Duration::from_millis(50 + draw(300) as u64)).await;
            targets.iter().for_each(|i| cluster.proxy(*i).repair());
        }
    };
    let workers = join_all((0..4).map(async |number| {
        loop {
            work(&client.redlock, number, &dice).await;
        }
    }));
    tokio::select! {
        () = inject_faults => {}
        _ = workers => {}
    }
    assert_clean(vec![client], &cluster).await;
}
