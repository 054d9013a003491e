//! What is known of the nodes: how their clients reach them, and what the servers say when they are
//! asked.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use futures::future::join_all;
use quorlock::tools::{MEMBERSHIP_KEY_PREFIX, key_patterns};
use quorlock::{NodeError, NodeErrorKind, NodeStatus, Redlock};
use tokio::time::timeout;

use crate::config::{Access, Cluster};
use crate::failure::{Failure, in_own_words, without_node};

/// Everything that the rules look at.
#[derive(Clone, Debug)]
pub(crate) struct Facts {
    pub(crate) nodes: Vec<Node>,
    /// Whether they can be bootstrapped.
    pub(crate) are_new: bool,
    /// The text in front of each name.
    pub(crate) prefix: String,
    pub(crate) has_durable_nodes: bool,
    /// How long an acquire waits for answers.
    pub(crate) time_limit: Duration,
}

impl Facts {
    /// How many nodes grant new locks.
    pub(crate) fn granting(&self) -> usize {
        self.nodes.iter().filter(|node| node.grants()).count()
    }

    pub(crate) fn quorum(&self) -> usize {
        self.nodes.len() / 2 + 1
    }

    pub(crate) fn has_quorum(&self) -> bool {
        self.granting() >= self.quorum()
    }
}

/// One node.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) access: Access,
    pub(crate) status: Status,
    /// `None` if the server could not be asked.
    pub(crate) server: Option<Server>,
}

impl Node {
    /// Whether the node grants new locks. A server may refuse writes although the library has found
    /// nothing against it.
    pub(crate) fn grants(&self) -> bool {
        matches!(self.status, Status::Grants) && self.refusal().is_none()
    }

    /// Whether the node is unreachable, or cannot be used as it is configured.
    pub(crate) fn is_refused(&self) -> bool {
        matches!(self.status, Status::Refused { .. })
    }

    /// What the server says to a write, if it refuses all of them.
    pub(crate) fn refusal(&self) -> Option<&str> {
        self.server.as_ref()?.refusal.as_deref()
    }
}

/// The status of a node, as the library has found it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    Grants,
    Quarantined {
        ends_in: Duration,
    },
    /// It cannot be reached, or cannot be a node as it is.
    Refused {
        kind: NodeErrorKind,
        said: String,
    },
}

impl Status {
    /// For how many seconds the node is still in quarantine, if it is.
    pub(crate) fn quarantine_secs(&self) -> Option<u64> {
        match self {
            Self::Quarantined { ends_in } => Some(ends_in.as_secs() + 1),
            _ => None,
        }
    }
}

impl From<&NodeStatus> for Status {
    fn from(standing: &NodeStatus) -> Self {
        let refused = |kind| Self::Refused { kind, said: in_own_words(&standing.to_string()) };
        match standing {
            NodeStatus::Voting => Self::Grants,
            NodeStatus::Quarantined { ends_in, .. } => Self::Quarantined { ends_in: *ends_in },
            NodeStatus::Down(error) | NodeStatus::Refused(error) => refused(error.kind()),
            _ => refused(NodeErrorKind::NoAnswer),
        }
    }
}

/// What a server says of itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct Server {
    /// The fields of `INFO`.
    pub(crate) info: BTreeMap<String, String>,
    /// Some settings of the server; empty if it does not show them to this user.
    pub(crate) config: BTreeMap<String, String>,
    /// How long it takes to answer.
    pub(crate) latency: Duration,
    pub(crate) clock: Option<ClockReading>,
    /// The rights that its user lacks, as `ACL SETUSER` takes them.
    pub(crate) missing_rights: Vec<String>,
    /// What it says to a write, if it refuses all of them.
    pub(crate) refusal: Option<String>,
    pub(crate) sample: KeySample,
    /// The commands that a proxy or a managed service did not pass on to the server.
    pub(crate) hidden: Vec<&'static str>,
}

/// Who owns a sample of the keys in the node's database. Both counts are zero if that is unknown.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KeySample {
    /// Keys in quorlock's namespace.
    pub(crate) own: u64,
    /// Keys that are neither in that namespace nor locks.
    pub(crate) foreign: u64,
}

impl Server {
    pub(crate) fn text(&self, field: &str) -> &str {
        self.info.get(field).map(String::as_str).unwrap_or_default()
    }

    /// Zero if there is no such field.
    pub(crate) fn number(&self, field: &str) -> u64 {
        self.text(field).parse().unwrap_or_default()
    }

    /// Sums `keys` or `expires` over the lines of `INFO` such as `db0:keys=5,expires=3,avg_ttl=0`.
    pub(crate) fn count(&self, name: &str) -> u64 {
        let databases = self.info.iter().filter(|(field, _)| field.starts_with("db"));
        let parts = databases.flat_map(|(_, line)| line.split(','));
        let values = parts.filter_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        values.filter_map(|value| value.parse().ok()).fold(0, u64::saturating_add)
    }

    pub(crate) fn is_cluster_member(&self) -> bool {
        self.text("cluster_enabled") == "1"
    }

    /// A setting of the server; `None` if the server does not show it.
    pub(crate) fn setting(&self, name: &str) -> Option<&str> {
        self.config.get(name).map(String::as_str)
    }

    /// The major and the minor version. Valkey counts on from Redis 7.2.
    pub(crate) fn version(&self) -> Option<(u32, u32)> {
        let mut parts = self.text("redis_version").split('.').map(str::parse);
        Some((parts.next()?.ok()?, parts.next()?.ok()?))
    }
}

/// The clock of a server, compared with that of this machine.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ClockReading {
    /// In seconds; negative if the server is behind.
    pub(crate) ahead: f64,
    /// By how much that may be wrong, in seconds: the answer was on its way for a time.
    pub(crate) uncertainty: f64,
}

/// How long a server may take to answer one group of questions.
const PATIENCE: Duration = Duration::from_secs(5);
/// The round trips that are measured, at most, and for how long.
const ROUND_TRIPS: usize = 5;
const MEASURE_FOR: Duration = Duration::from_secs(1);

/// The settings that only `CONFIG GET` shows.
const SETTINGS: [&str; 5] =
    ["timeout", "save", "appendonly", "appendfsync", "no-appendfsync-on-rewrite"];

/// Connects to the nodes, and looks at each of them.
///
/// # Errors
///
/// The handle cannot be used. A node that does not answer is a fact, not an error.
pub(crate) async fn examine(redlock: &Redlock, cluster: &Cluster) -> Result<Facts, Failure> {
    let prefix = cluster.key("");
    let standings = redlock.connect().await?;
    let record = format!("{MEMBERSHIP_KEY_PREFIX}{prefix}");
    let probe = |node| Probe { redlock, node, record: &record };
    let asked = standings.iter().map(|(node, _)| timeout(PATIENCE, ask(probe(node), &prefix)));
    let servers = join_all(asked).await;
    let nodes = standings.iter().zip(cluster.access()).zip(servers);
    let nodes = nodes.map(|(((name, standing), access), server)| {
        // A node may have gone silent since it was connected.
        let refused = |said| Status::Refused { kind: NodeErrorKind::NoAnswer, said };
        let (status, server) = match (Status::from(standing), server) {
            (status @ Status::Refused { .. }, server) => (status, server.ok().and_then(Result::ok)),
            (status, Ok(Ok(server))) => (status, Some(server)),
            (_, Ok(Err(error))) => (refused(without_node(&error)), None),
            (_, Err(_)) => (refused(format!("no answer within {PATIENCE:?}")), None),
        };
        Node { name: name.clone(), access, status, server }
    });
    let mut nodes: Vec<_> = nodes.collect();
    let are_new = redlock.can_bootstrap().await;
    // These questions come last, because a proxy may close the connection in response.
    let servers = standings
        .iter()
        .zip(&mut nodes)
        .filter_map(|((name, _), node)| Some(ask_without_keys(probe(name), node.server.as_mut()?)));
    join_all(servers).await;
    for node in nodes.iter_mut().filter(|node| node.is_refused()) {
        // A server that rejects the login, for example, has revealed nothing.
        node.server.take_if(|server| server.info.is_empty());
    }
    Ok(Facts {
        nodes,
        are_new,
        prefix,
        has_durable_nodes: cluster.has_durable_nodes,
        time_limit: redlock.time_limit(),
    })
}

/// Sends read-only commands to one node.
#[derive(Clone, Copy)]
struct Probe<'a> {
    redlock: &'a Redlock,
    node: &'a str,
    /// The key of the membership record.
    record: &'a str,
}

impl Probe<'_> {
    /// Runs a script with a key. Proxies route commands by key, and some, such as twemproxy, close
    /// the connection on a command that has none.
    async fn script(self, script: &str) -> Result<Vec<String>, NodeError> {
        self.redlock.raw_command(self.node, &["EVAL", script, "1", self.record]).await
    }

    /// Sends a command that has no key. Returns `None` if it fails, and adds it to `hidden` unless
    /// the user merely lacks the permission.
    async fn keyless(
        self,
        command: &[&'static str],
        hidden: &mut Vec<&'static str>,
    ) -> Option<Vec<String>> {
        match timeout(PATIENCE, self.redlock.raw_command(self.node, command)).await {
            Ok(Ok(reply)) => return Some(reply),
            Ok(Err(error)) if error.to_string().contains("NOPERM") => {}
            _ => hidden.extend(command.first()),
        }
        None
    }
}

/// Collects the facts that commands with a key can reveal. Changes nothing on the server.
///
/// # Errors
///
/// The node does not answer even the command that acquires a lock.
async fn ask(probe: Probe<'_>, prefix: &str) -> Result<Server, NodeError> {
    let Probe { redlock, node, .. } = probe;
    let mut server = Server::default();
    for (right, error) in refusals(redlock, node, prefix).await {
        let said = without_node(&error);
        match error.kind() {
            NodeErrorKind::Down | NodeErrorKind::Disconnected if right == "+set" => {
                return Err(error);
            }
            NodeErrorKind::Misconfigured if said.contains("to run the '") => {
                server.missing_rights.push(right.to_owned());
            }
            // Without the right to the key, or with no command that writes.
            NodeErrorKind::Misconfigured | NodeErrorKind::Refused if right == "+set" => {
                server.refusal = Some(said);
            }
            _ => {}
        }
    }
    if server.refusal.is_none() {
        let look = async |pattern: String| {
            let key = pattern.trim_matches(['~', '*']);
            let answer = redlock.raw_command(node, &["EXISTS", key]).await;
            answer.is_err_and(|error| is_for_keys(&error.to_string())).then_some(pattern)
        };
        // The first pattern is that of the locks themselves.
        let missing = join_all(key_patterns(prefix).into_iter().skip(1).map(look)).await;
        server.missing_rights.extend(missing.into_iter().flatten());
    }
    server.info = fields(&probe.script("return redis.call('INFO')").await.unwrap_or_default());
    server.measure(async || probe.script("return redis.call('TIME')").await.ok()).await;
    let sample = probe.script(include_str!("sample_keys.lua")).await.unwrap_or_default();
    if let [own, foreign] = &sample[..] {
        let count = |text: &str| text.parse().unwrap_or_default();
        server.sample = KeySample { own: count(own), foreign: count(foreign) };
    }
    Ok(server)
}

/// Adds the facts that scripts could not read. A failure here does not make the node unusable.
async fn ask_without_keys(probe: Probe<'_>, server: &mut Server) {
    let mut hidden = Vec::new();
    if server.info.is_empty() {
        server.info = fields(&probe.keyless(&["INFO"], &mut hidden).await.unwrap_or_default());
    }
    if server.clock.is_none() {
        server.measure(async || probe.keyless(&["TIME"], &mut hidden).await).await;
    }
    // Redis 6 counts every `CONFIG` as one that may hide a loss of data: after it, a quarantine
    // could take longer.
    if server.version().is_some_and(|version| version >= (7, 0)) {
        let command = [&["CONFIG", "GET"], &SETTINGS[..]].concat();
        server.config = pairs(probe.keyless(&command, &mut hidden).await.unwrap_or_default());
    }
    server.hidden = hidden;
}

/// Whether a server refuses a command because of its keys.
pub(crate) fn is_for_keys(said: &str) -> bool {
    ["access a key", "access one of the keys"].iter().any(|part| said.contains(part))
}

/// What a node refuses of that which every client needs, each with the right to it. The commands do
/// nothing, since their key does not exist. Each has a key, so that a proxy can route it.
pub(crate) async fn refusals(
    redlock: &Redlock,
    node: &str,
    prefix: &str,
) -> Vec<(&'static str, NodeError)> {
    let key = &*format!("{prefix}{}", redlock.id());
    let tries: [(_, &[&str]); 6] = [
        ("+set", &["SET", key, "", "XX", "PX", "1"]),
        ("+pexpire", &["PEXPIRE", key, "1"]),
        ("+pttl", &["PTTL", key]),
        ("+del", &["DEL", key]),
        ("+exists", &["EXISTS", key]),
        ("+eval", &["EVAL", "return 1", "1", key]),
    ];
    let answers =
        join_all(tries.iter().map(|(_, command)| redlock.raw_command(node, command))).await;
    let answers = tries.iter().zip(answers);
    answers.filter_map(|((right, _), answer)| Some((*right, answer.err()?))).collect()
}

impl Server {
    /// Measures the server's latency, and its clock's offset from the local clock. `time` returns
    /// the reply to `TIME`; the measurement stops at its first failure.
    async fn measure(&mut self, mut time: impl AsyncFnMut() -> Option<Vec<String>>) {
        let begin = Instant::now();
        let mut round_trips = Vec::new();
        while round_trips.len() < ROUND_TRIPS && begin.elapsed() < MEASURE_FOR {
            let (here, sent) = (SystemTime::now(), Instant::now());
            let Some(time) = time().await else { break };
            let round_trip = sent.elapsed();
            round_trips.push(round_trip);
            let uncertainty = round_trip.as_secs_f64() / 2.0;
            let is_better = self.clock.is_none_or(|best| uncertainty < best.uncertainty);
            if let (Some(there), true) = (seconds(&time), is_better) {
                let here = here.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
                let ahead = there - (here.as_secs_f64() + uncertainty);
                self.clock = Some(ClockReading { ahead, uncertainty });
            }
        }
        round_trips.sort_unstable();
        self.latency = round_trips.get(round_trips.len() / 2).copied().unwrap_or_default();
    }
}

/// The answer of `TIME`: seconds and microseconds.
fn seconds(time: &[String]) -> Option<f64> {
    let [seconds, micros] = time else { return None };
    Some(seconds.parse::<f64>().ok()? + micros.parse::<f64>().ok()? / 1e6)
}

/// The fields of `INFO`.
fn fields(info: &[String]) -> BTreeMap<String, String> {
    let fields = info.iter().flat_map(|text| text.lines()).filter_map(|line| line.split_once(':'));
    fields.map(|(name, value)| (name.to_owned(), value.trim().to_owned())).collect()
}

fn pairs(texts: Vec<String>) -> BTreeMap<String, String> {
    let mut texts = texts.into_iter();
    std::iter::from_fn(|| texts.next().zip(texts.next())).collect()
}
