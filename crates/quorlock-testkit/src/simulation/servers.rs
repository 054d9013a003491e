//! Draws the kind of server that each node is, and sets a node up accordingly.

use std::time::Duration;

use clap::ValueEnum;

use super::copies;
use super::fault::Kind;
use super::plan::{Dice, Plan};
use crate::embedded::EmbeddedNode;

/// The memory limit, which is small enough for the lowest limit on the copies of records.
const MAX_MEMORY: u64 = 64 << 20;

/// The settings of one node's server when the simulation starts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Server {
    pub(super) policy: Policy,
    pub(super) fullness: Fullness,
    pub(super) tracking: Tracking,
    pub(super) info_in_scripts: InfoInScripts,
    pub(super) persistence: Persistence,
}

/// What a server does when its memory is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Policy {
    /// The server has no memory limit.
    Unlimited,
    NoEviction,
    Volatile,
    AllKeys,
    /// The server may evict any key, and does not report its policy.
    Hidden,
}

/// Whether a server has been full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Fullness {
    /// The server has never evicted a key.
    Spare,
    /// The server is three quarters full, and no client has noticed that yet.
    NearlyFull,
    /// The server has evicted a key, and no client has noticed that yet.
    JustFull,
    /// Clients have kept copies since the server's first eviction, and its quarantine has ended.
    LongFull,
}

/// Whether a server can notify its clients of changed keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Tracking {
    Allowed,
    Refused,
    Resp2Only,
}

/// Whether scripts may call `INFO`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum InfoInScripts {
    Allowed,
    Forbidden,
}

/// What a server may lose in a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Persistence {
    /// The kind of crash decides whether the server keeps all, some or none of its data.
    Lossy,
    /// The server keeps all of its data or none, and the clients use `durable_nodes`.
    Durable,
}

/// The state of a node when the first client connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeStart {
    /// The node grants locks immediately.
    Bootstrapped,
    /// The node has never been used for locks, and its server has this uptime.
    Unused(Duration),
}

impl Policy {
    /// Draws the policy of a server that has a memory limit.
    pub(super) fn draw(dice: &mut Dice) -> Self {
        match dice.below(8) {
            0 => Self::NoEviction,
            1 => Self::Hidden,
            2 | 3 => Self::AllKeys,
            _ => Self::Volatile,
        }
    }

    pub(super) fn may_evict(self) -> bool {
        !matches!(self, Self::Unlimited | Self::NoEviction)
    }

    pub(super) fn apply(self, node: &EmbeddedNode) {
        node.set_max_memory(if self == Self::Unlimited { 0 } else { MAX_MEMORY });
        node.set_eviction_policy(match self {
            Self::Unlimited | Self::NoEviction => "noeviction",
            Self::Volatile => "volatile-lru",
            Self::AllKeys => "allkeys-lru",
            Self::Hidden => "",
        });
    }
}

impl Fullness {
    fn draw(dice: &mut Dice) -> Self {
        match dice.below(8) {
            0 => Self::JustFull,
            1 => Self::Spare,
            2 | 3 => Self::NearlyFull,
            _ => Self::LongFull,
        }
    }

    pub(super) fn used_memory(self) -> u64 {
        match self {
            Self::Spare => 0,
            Self::NearlyFull => MAX_MEMORY / 4 * 3,
            Self::JustFull | Self::LongFull => MAX_MEMORY,
        }
    }
}

impl Server {
    pub(super) fn apply(self, node: &EmbeddedNode) {
        node.set_used_memory(self.fullness.used_memory());
        if matches!(self.fullness, Fullness::JustFull | Fullness::LongFull) {
            // The server may have had another policy at the time.
            Policy::Volatile.apply(node);
            evict_with_a_page(node, |_| false);
        }
        if self.fullness == Fullness::LongFull {
            copies::begin_long_ago(node);
        }
        self.policy.apply(node);
        match self.tracking {
            Tracking::Allowed => {}
            Tracking::Refused => node.refuse_tracking(),
            Tracking::Resp2Only => node.know_resp2_only(),
        }
        if self.info_in_scripts == InfoInScripts::Forbidden {
            node.forbid_info_in_scripts();
        }
    }
}

impl Plan {
    pub(super) fn persistence(&self) -> Persistence {
        let is_durable = self.dice("persistence").chance(0.3) && !self.has(Kind::CrashRolledBack);
        if is_durable { Persistence::Durable } else { Persistence::Lossy }
    }

    /// Returns the server of each node. Each setting is drawn independently of the others.
    pub(super) fn servers(&self) -> Vec<Server> {
        let mut tracking_dice = self.dice("telling");
        let server = |node| {
            let mut server = Server {
                policy: Policy::Unlimited,
                fullness: Fullness::Spare,
                tracking: match tracking_dice.below(10) {
                    0 => Tracking::Refused,
                    1 => Tracking::Resp2Only,
                    _ => Tracking::Allowed,
                },
                info_in_scripts: InfoInScripts::Allowed,
                persistence: self.persistence(),
            };
            if self.has_memory_limit() {
                server.policy = Policy::draw(&mut self.dice_of_setting("policy", node));
                server.fullness = Fullness::draw(&mut self.dice_of_setting("fullness", node));
            }
            if self.dice_of_setting("info in scripts", node).chance(0.1) {
                server.info_in_scripts = InfoInScripts::Forbidden;
            }
            server
        };
        (0..self.nodes).map(server).collect()
    }

    /// Returns the initial state of each node.
    ///
    /// In about half of all simulations, no node is bootstrapped. In most of those, every server's
    /// uptime already exceeds `max_ttl`.
    pub(super) fn node_starts(&self) -> Vec<NodeStart> {
        let mut dice = self.dice("beginning");
        let (is_unused, is_mixed) = (dice.chance(0.5), dice.chance(0.25));
        // After a quarantine, the readers would all arrive together instead of gradually.
        let is_unused = is_unused && !self.is_crowded();
        // A server that has copies has been used before.
        let has_copies = self.servers().iter().any(|it| it.fullness == Fullness::LongFull);
        let is_unused = is_unused && !has_copies;
        let mut age = || {
            let ages = self.max_ttl() + Duration::from_secs(3);
            ages.mul_f64(if is_mixed { dice.within(0.0, 2.0) } else { dice.within(1.0, 9.0) })
        };
        let node = |_| if is_unused { NodeStart::Unused(age()) } else { NodeStart::Bootstrapped };
        (0..self.nodes).map(node).collect()
    }

    /// Returns the stream for one setting of `node`. In most seeds, all nodes get the same stream.
    fn dice_of_setting(&self, setting: &str, node: usize) -> Dice {
        let is_mixed = self.dice(&format!("mixed {setting}")).chance(0.25);
        self.dice(&format!("{setting} of n{}", if is_mixed { node } else { 0 }))
    }
}

/// Makes `node` evict one of the application's keys, and the keys that `choose` selects. Returns all of
/// them, which are none if the node cannot evict.
pub(super) fn evict_with_a_page(
    node: &EmbeddedNode,
    mut choose: impl FnMut(&str) -> bool,
) -> Vec<String> {
    const PAGE: &str = "page";
    if !node.may_evict() || !node.is_running() {
        return Vec::new();
    }
    node.run(&["SET", PAGE, "", "EX", "100"]);
    node.evict(|key| key == PAGE || choose(key))
}
