//! The world of the clients: embedded nodes, which run real commands and scripts, and in-memory
//! connections to them.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorlock::seam::MEMBERSHIP_KEY_PREFIX;
use quorlock::{Builder, Redlock};
use tokio::time::{Instant, sleep};

use super::fault::Kind;
use super::plan::{Dice, NodeStart, Plan};
use super::route::{Disturbance, Route, later};
use crate::embedded::{EmbeddedNode, PipeNet};
use crate::proxy::wire::lock;
use crate::proxy::{Direction, Relay};

/// How fast the clock of a node may run: the default drift of the library, without the milliseconds
/// for rounding.
pub(super) const MOST_GAIN: f64 = 1.01;
const MS: Duration = Duration::from_millis(1);
/// How long to wait at least for a request that can be delayed.
const LULL: Duration = Duration::from_millis(300);
/// How long a message takes at most after the end of all faults.
const ALL_ARRIVED: Duration = Duration::from_secs(1);
/// Only simulations with shorter TTLs have nodes that refuse to close old connections. There the
/// library repeats a release after a whole TTL, and with longer ones its tasks would outlive the
/// simulation.
const SOON: Duration = Duration::from_secs(10);
/// What the library keeps beside the lock keys begins with this.
const OWN: &str = "quorlock:";
/// The value of a lock key that readers share begins with the nil UUID. Then comes a line for each,
/// with the moment until which it reads and its token.
const READERS: &str = "00000000-0000-0000-0000-000000000000";
/// Errors of servers that are up, but cannot change keys.
const ERRORS: [&str; 6] = [
    "OOM command not allowed when used memory > 'maxmemory'.",
    "READONLY You can't write against a read only replica.",
    "LOADING Redis is loading the dataset in memory",
    "MISCONF Redis is configured to save RDB snapshots, but it's currently unable to persist to disk. Commands that may \
     modify the data set are disabled.",
    "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.",
    "NOPERM this user has no permissions to access one of the keys used as arguments",
];

/// A lock key on a node at this moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Key {
    pub(super) key: String,
    pub(super) token: Arc<str>,
    /// The time to live, by the clock of the node.
    pub(super) left: Duration,
}

impl Key {
    /// What a node has under one key: an element for its holder, or for each of its readers.
    fn all(key: &str, value: &str, left: Duration) -> Vec<Self> {
        let key = |token: &str, left| Self { key: key.to_owned(), token: token.into(), left };
        let Some(readers) = value.strip_prefix(READERS) else { return vec![key(value, left)] };
        let readers: Vec<(u64, &str)> = readers.lines().filter_map(reader_of).collect();
        // The key lasts as long as the last reader.
        let last = readers.iter().map(|(until, _)| *until).max().unwrap_or_default();
        let left_of = |until| left.saturating_sub(Duration::from_millis(last - until));
        let readers = readers.iter().map(|(until, token)| key(token, left_of(*until)));
        readers.filter(|reader| !reader.left.is_zero()).collect()
    }
}

fn reader_of(line: &str) -> Option<(u64, &str)> {
    let (until, token) = line.split_once(' ')?;
    Some((until.parse().ok()?, token))
}

/// What a node still has after a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Memory {
    Empty,
    Intact,
    /// Everything but this many of the last changes.
    RolledBack(usize),
}

/// All nodes, and the connections of all clients to them. Nodes and clients have numbers from 0.
/// Every fault has taken effect when its method returns.
pub(super) struct World {
    pub(super) nodes: Vec<EmbeddedNode>,
    /// One network for each client, with all nodes.
    nets: Vec<PipeNet>,
    /// By client and then by node.
    pub(super) routes: Vec<Vec<Route>>,
    /// Whether each client uses RESP2, in which nodes cannot notify it of lost keys.
    speak_resp2: Vec<bool>,
    /// Whether each node refuses to close old connections (`CLIENT KILL`).
    refuses: Vec<bool>,
    /// The error of each node while it is failing.
    errors: Vec<&'static str>,
    dice: Mutex<Dice>,
    /// Keys that a crash or the return of a server has brought back.
    excused: Mutex<BTreeSet<(usize, String, Arc<str>)>>,
    max_ttl: Duration,
    ways_to_forget: Mutex<Dice>,
}

impl World {
    /// Starts the nodes. Must be called inside a runtime whose time is paused.
    pub(super) fn start(plan: &Plan) -> Self {
        let mut dice = plan.dice("wire");
        let nodes: Vec<_> =
            (0..plan.nodes).map(|node| EmbeddedNode::pipe(format!("n{node}"))).collect();
        nodes.iter().for_each(EmbeddedNode::watch_foreign_changes);
        for (node, beginning) in nodes.iter().zip(plan.node_starts()) {
            if let NodeStart::Unused(age) = beginning {
                node.bounce().expect("a node without a port needs none");
                node.has_run_for(age);
            }
        }
        if plan.node_starts().contains(&NodeStart::Bootstrapped) {
            EmbeddedNode::bootstrap(&nodes, plan.max_ttl());
        }
        if plan.has(Kind::CrashRolledBack) {
            nodes.iter().for_each(EmbeddedNode::remember_changes);
        }
        let may_refuse = plan.ttls().iter().all(|ttl| *ttl <= SOON) && dice.chance(0.4);
        let share = if may_refuse { 0.7 } else { 0.0 };
        for node in &nodes {
            if let Some(name) = dice.pick(&[None, None, Some("delex"), Some("delifeq")]).flatten() {
                node.add_native_delete(name);
            }
        }
        let refuses: Vec<bool> = nodes.iter().map(|_| dice.chance(share)).collect();
        for (node, refuses) in nodes.iter().zip(&refuses) {
            node.refuse_kill(*refuses);
        }
        // Some nodes cannot notify clients of lost keys. There the library's scripts compare the
        // membership record.
        let mut telling = plan.dice("telling");
        for node in &nodes {
            match telling.below(10) {
                0 => node.refuse_tracking(),
                1 => node.know_resp2_only(),
                _ => {}
            }
        }
        let speak_resp2 = (0..plan.clients).map(|_| telling.chance(0.2)).collect();
        let errors = nodes.iter().filter_map(|_| dice.pick(&ERRORS)).collect();
        let nets: Vec<_> = (0..plan.clients).map(|_| PipeNet::new(nodes.iter().cloned())).collect();
        let slowest = dice.below(4) as u64;
        let mut route = |net: &PipeNet, node: &EmbeddedNode| {
            Route::new(net.relay(&node.name()), dice.millis(0, slowest))
        };
        let routes =
            nets.iter().map(|net| nodes.iter().map(|node| route(net, node)).collect()).collect();
        Self {
            nodes,
            nets,
            routes,
            speak_resp2,
            refuses,
            errors,
            dice: Mutex::new(dice),
            excused: Mutex::default(),
            max_ttl: plan.max_ttl(),
            ways_to_forget: Mutex::new(plan.dice("ways to forget")),
        }
    }

    /// Delays everything that is sent on the present connections. Mostly it arrives when the client
    /// has replaced them, because it has given them up or they are broken.
    fn delay_open_links(&self, route: &Route, length: Duration) -> bool {
        let struck = route.relay().delay_open_links();
        let (deliver, hang_up, breaks) = {
            let dice = &mut *lock(&self.dice);
            (dice.millis(200, 8_000), dice.millis(0, 20), dice.chance(0.7))
        };
        let relay = route.relay().clone();
        later(deliver, move || relay.deliver());
        if breaks {
            let relay = route.relay().clone();
            drop(tokio::spawn(async move {
                let (sent, end) = (relay.requests(), Instant::now() + length.max(LULL));
                while relay.requests() == sent && Instant::now() < end {
                    sleep(MS).await;
                }
                sleep(hang_up).await;
                relay.hang_up();
            }));
        }
        struck
    }

    /// The builder for the `Redlock` of this client, with all nodes.
    pub(super) fn builder(&self, client: usize) -> Builder {
        let protocol = if self.speak_resp2[client] { "/?protocol=resp2" } else { "" };
        let urls = self.nodes.iter().map(|node| format!("{}{protocol}", node.url()));
        Redlock::builder(urls).connector(Arc::new(self.nets[client].clone()))
    }

    /// Closes the connections, as the operating system does with those of a killed process. What
    /// the client has sent arrives at once, late or never.
    pub(super) fn client_died(&self, client: usize) {
        for route in &self.routes[client] {
            let (is_lost, is_late, length) = {
                let dice = &mut *lock(&self.dice);
                (dice.chance(0.5), dice.chance(0.5), dice.millis(1, 4_000))
            };
            if is_lost {
                route.relay().reset();
                continue;
            }
            if is_late && route.relay().delay_open_links() {
                let relay = route.relay().clone();
                later(length, move || relay.deliver());
            }
            route.relay().hang_up();
        }
    }

    /// Returns whether the node was up.
    pub(super) fn crash(&self, node: usize, memory: Memory) -> bool {
        let embedded = &self.nodes[node];
        if !embedded.is_up() {
            return false;
        }
        match memory {
            Memory::Empty => embedded.crash(),
            Memory::Intact => embedded.crash_intact(),
            Memory::RolledBack(changes) => {
                let back = embedded.crash_rolled_back(changes).into_iter();
                let back = back.flat_map(|(key, value)| Key::all(&key, &value, Duration::MAX));
                lock(&self.excused).extend(back.map(|key| (node, key.key, key.token)));
            }
        }
        true
    }

    pub(super) fn restart(&self, node: usize) {
        self.nodes[node].restart().expect("a node without a port needs none");
    }

    /// Deletes all keys without a restart, in one of several ways. The library has to notice each
    /// by another sign.
    pub(super) fn wipe(&self, node: usize) {
        let node = &self.nodes[node];
        match lock(&self.ways_to_forget).below(4) {
            0 => node.wipe(),
            1 => node.wipe_uncounted(),
            2 => node.wipe_by_promotion(),
            _ => {
                node.wipe();
                node.reset_counts();
            }
        }
    }

    /// The name of the node leads to its other server from now on, which is a new one the first
    /// time. Returns whether the node was running.
    pub(super) fn change_server(&self, node: usize) -> bool {
        let embedded = &self.nodes[node];
        let struck = embedded.is_running();
        if struck {
            embedded.change_server(self.nets.len());
            let back = self.keys(node).into_iter().map(|key| (node, key.key, key.token));
            lock(&self.excused).extend(back);
        }
        struck
    }

    /// From now on no key expires, except on a node that refuses to close old connections: there a
    /// late request may leave a key that only expires.
    pub(super) fn stop_clock(&self, node: usize) {
        restart_quarantine(&self.nodes[node], self.max_ttl);
        if !self.refuses[node] {
            self.nodes[node].set_clock_rate(0.0);
        }
    }

    /// How long the node still refuses new locks, by its own clock, because it may have forgotten
    /// old ones.
    pub(super) fn quarantined_for(&self, node: usize) -> Duration {
        quarantined_for(&self.nodes[node], self.max_ttl)
    }

    /// Makes the node answer every command on keys with an error, without running it.
    pub(super) fn fail(&self, node: usize) {
        self.nodes[node].fail_with(Some(self.errors[node].to_owned()));
    }

    /// Closes the connection at both ends, or only at that of the client: then what the client has
    /// sent still arrives. Returns whether there was one.
    pub(super) fn disconnect(&self, client: usize, node: usize) -> bool {
        let relay = self.routes[client][node].relay();
        let connected = relay.connections() > 0;
        if lock(&self.dice).chance(0.5) {
            relay.reset();
        } else {
            relay.hang_up();
        }
        connected
    }

    /// Delays or loses messages between a client and a node for a while. Returns whether that was
    /// possible.
    pub(super) fn disturb(&self, kind: Kind, client: usize, node: usize, length: Duration) -> bool {
        let route = &self.routes[client][node];
        if route.relay().connections() == 0 {
            return false;
        }
        let disturbance = match kind {
            Kind::Delay => Disturbance::Delay(lock(&self.dice).millis(5, 800)),
            Kind::LostRequest => Disturbance::Loss(Direction::Requests),
            Kind::LostReply => Disturbance::Loss(Direction::Replies),
            Kind::LateArrival => return self.delay_open_links(route, length),
            _ => return false,
        };
        later(length, route.begin(disturbance));
        true
    }

    /// From now on no message is lost or late. Nodes close old connections again, and then break
    /// all connections: so the library repeats pending releases at once, and not after a whole TTL.
    pub(super) fn calm(&self) {
        self.routes.iter().flatten().for_each(Route::clear_up);
        for (node, embedded) in self.nodes.iter().enumerate() {
            let embedded = embedded.clone();
            let relays = self.routes.iter().map(|routes| routes[node].relay().clone());
            let relays: Vec<_> = relays.collect();
            later(ALL_ARRIVED, move || {
                if embedded.refuse_kill(false) {
                    relays.iter().for_each(Relay::reset);
                }
            });
        }
    }

    /// The lock keys on a node that have not expired, also if the node is down.
    pub(super) fn keys(&self, node: usize) -> Vec<Key> {
        let texts = self.nodes[node].texts().into_iter();
        let locks = texts.filter(|(key, ..)| !key.starts_with(OWN));
        locks.flat_map(|(key, value, left)| Key::all(&key, &value, left)).collect()
    }

    /// Keys that a client changed or deleted although their value was not in its command.
    pub(super) fn foreign_changes(&self, node: usize) -> impl Iterator<Item = String> {
        let touched = self.nodes[node].foreign_changes().into_iter();
        touched.filter(|key| !key.starts_with(OWN))
    }

    /// Whether this key may be there although its lock was released: a crash or another server has
    /// brought it back.
    pub(super) fn is_excused(&self, node: usize, key: &Key) -> bool {
        lock(&self.excused).contains(&(node, key.key.clone(), Arc::clone(&key.token)))
    }

    /// Whether a crash has ever restored an older state of this key.
    pub(super) fn is_rolled_back(&self, node: usize, key: &str) -> bool {
        lock(&self.excused).iter().any(|(of, excused, _)| *of == node && excused == key)
    }
}

/// Lets closed connections pile up on some nodes, so that the next client that connects rewrites
/// the membership record while others are using it.
pub(super) fn leak_tracking_entries(nodes: &[EmbeddedNode], plan: &Plan) {
    let mut dice = plan.dice("stale tracking");
    for node in nodes {
        let (node, connections) = (node.clone(), dice.below(32));
        later(dice.millis(0, 3_000), move || {
            node.add_stale_tracking(MEMBERSHIP_KEY_PREFIX, connections)
        });
    }
}

/// How long the node still refuses new locks, by its membership record and the rules of the
/// library's scripts. Until a client has joined it, that is `max_ttl`.
fn quarantined_for(node: &EmbeddedNode, max_ttl: Duration) -> Duration {
    let record = node.run(&["GET", MEMBERSHIP_KEY_PREFIX]);
    if record.text().is_some_and(|record| node.has_outdated(record)) {
        return max_ttl;
    }
    let mut words = record.text().unwrap_or_default().split(' ').skip(1);
    let (run, since) = (words.next(), words.next());
    match since.and_then(|since| since.parse::<i64>().ok()) {
        Some(since) if run.is_some_and(|run| run.starts_with(&node.run_id())) => {
            let known_for = u64::try_from(node.now_ms() - since).unwrap_or_default();
            max_ttl.saturating_sub(Duration::from_millis(known_for))
        }
        _ => max_ttl,
    }
}

/// Restarts the quarantine of a node, if it has one. The clock of the node stands still, so a
/// quarantine that is nearly over would make every client send requests again and again.
fn restart_quarantine(node: &EmbeddedNode, max_ttl: Duration) {
    if quarantined_for(node, max_ttl).is_zero() {
        return;
    }
    let (record, now) = (node.run(&["GET", MEMBERSHIP_KEY_PREFIX]), node.now_ms().to_string());
    let mut words: Vec<&str> = record.text().unwrap_or_default().split(' ').collect();
    if let Some(since) = words.get_mut(2) {
        *since = &now;
        node.run(&["SET", MEMBERSHIP_KEY_PREFIX, &words.join(" ")]);
    }
}

#[cfg(test)]
mod tests {
    use super::super::process::{Process, WallClock};
    use super::*;
    use crate::embedded::ClockJump;

    /// An old connection that could not be closed may deliver its requests late, also after several
    /// newer connections.
    #[tokio::test(start_paused = true)]
    async fn a_release_is_repeated_after_a_ttl_if_an_old_connection_could_not_be_closed() {
        const TTL: Duration = Duration::from_secs(60);
        let (node, process) = (EmbeddedNode::pipe("n"), Process::new(WallClock::right()));
        let net = PipeNet::new([node.clone()]);
        let builder = Redlock::builder([node.url()]).connector(Arc::new(net.clone()));
        let builder = builder.spawner(Arc::new(process.clone())).without_quarantine();
        let redlock = builder.ttl(TTL).build().unwrap();
        redlock.try_lock("a").await.unwrap().expect("it is free").release().await.unwrap();
        sleep(MS).await;
        let idle = process.live();

        let guard = redlock.try_lock("a").await.unwrap().expect("it is free");
        node.refuse_kill(true);
        net.relay("n").hang_up();
        sleep(TTL / 10).await;
        drop(guard);
        sleep(TTL / 10).await;
        let is_release = |line: &&String| line.starts_with("EVALSHA ");
        let releases = || node.log().iter().filter(is_release).count() - 1;
        assert_eq!(releases(), 1);
        node.refuse_kill(false);
        net.relay("n").reset();
        sleep(TTL / 10).await;
        assert_eq!(process.live(), idle, "what waits takes no task");
        assert_eq!(releases(), 2, "the next one begins with it, since it is pending");
        sleep(TTL).await;
        assert_eq!(releases(), 3, "once more, when nothing can come any more");
        sleep(10 * TTL).await;
        assert_eq!(releases(), 3, "paid, and no more to do");
        assert_eq!(process.live(), idle);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_refuses_locks_unless_it_was_bootstrapped_and_after_each_restart() {
        let (node, max_ttl) = (EmbeddedNode::pipe("n"), Duration::from_secs(1));
        assert_eq!(quarantined_for(&node, max_ttl), max_ttl);
        EmbeddedNode::bootstrap(std::slice::from_ref(&node), max_ttl);
        assert_eq!(quarantined_for(&node, max_ttl), Duration::ZERO);
        node.crash_intact();
        assert_eq!(quarantined_for(&node, max_ttl), Duration::ZERO, "it is down");
        node.restart().unwrap();
        assert_eq!(quarantined_for(&node, max_ttl), max_ttl);
        let since = node.now_ms();
        node.run(&["SET", MEMBERSHIP_KEY_PREFIX, &format!("1 {} {since} 1000 n -", node.run_id())]);
        node.jump_clock(max_ttl / 4, ClockJump::Forward);
        assert_eq!(quarantined_for(&node, max_ttl), max_ttl * 3 / 4);
    }
}
