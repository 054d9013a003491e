//! What is known of the nodes: how their clients reach them, and what the servers say when they are
//! asked.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use futures::future::join_all;
use quorlock::tools::key_patterns;
use quorlock::{NodeError, NodeErrorKind, Redlock, Standing};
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

impl From<&Standing> for Status {
    fn from(standing: &Standing) -> Self {
        let refused = |kind| Self::Refused { kind, said: in_own_words(&standing.to_string()) };
        match standing {
            Standing::Voting => Self::Grants,
            Standing::Quarantined { ends_in, .. } => Self::Quarantined { ends_in: *ends_in },
            Standing::Down(error) | Standing::Refused(error) => refused(error.kind()),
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
}

impl Server {
    pub(crate) fn text(&self, field: &str) -> &str {
        self.info.get(field).map(String::as_str).unwrap_or_default()
    }

    /// Zero if there is no such field.
    pub(crate) fn number(&self, field: &str) -> u64 {
        self.text(field).parse().unwrap_or_default()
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

/// How long a server may take for everything that it is asked.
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
    let looks = standings.iter().map(|(node, _)| timeout(PATIENCE, ask(redlock, node, &prefix)));
    let servers = join_all(looks).await;
    let nodes = standings.into_iter().zip(cluster.access()).zip(servers);
    let nodes = nodes.map(|(((name, standing), access), server)| {
        // A node may have gone silent since it was connected.
        let refused = |said| Status::Refused { kind: NodeErrorKind::NoAnswer, said };
        let (status, server) = match (Status::from(&standing), server) {
            (status @ Status::Refused { .. }, server) => (status, server.ok().and_then(Result::ok)),
            (status, Ok(Ok(server))) => (status, Some(server)),
            (_, Ok(Err(error))) => (refused(without_node(&error)), None),
            (_, Err(_)) => (refused(format!("no answer within {PATIENCE:?}")), None),
        };
        Node { name, access, status, server }
    });
    Ok(Facts {
        nodes: nodes.collect(),
        are_new: redlock.is_new().await,
        prefix,
        has_durable_nodes: cluster.has_durable_nodes,
        time_limit: redlock.time_limit(),
    })
}

/// Asks a server what the rules want to know. Changes nothing on it.
async fn ask(redlock: &Redlock, node: &str, prefix: &str) -> Result<Server, NodeError> {
    let info = fields(&redlock.inquire(node, &["INFO"]).await?);
    let (latency, clock) = measure(redlock, node).await?;
    let mut server = Server { info, latency, clock, ..Server::default() };
    // Redis 6 counts every `CONFIG` as one that may hide a loss of data: after it, a quarantine
    // could take longer.
    if server.version().is_some_and(|version| version >= (7, 0)) {
        let command = [&["CONFIG", "GET"], &SETTINGS[..]].concat();
        server.config = pairs(redlock.inquire(node, &command).await.unwrap_or_default());
    }
    for (right, error) in refusals(redlock, node, prefix).await {
        let said = without_node(&error);
        match error.kind() {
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
            let answer = redlock.inquire(node, &["EXISTS", key]).await;
            answer.is_err_and(|error| is_for_keys(&error.to_string())).then_some(pattern)
        };
        // The first pattern is that of the locks themselves.
        let missing = join_all(key_patterns(prefix).into_iter().skip(1).map(look)).await;
        server.missing_rights.extend(missing.into_iter().flatten());
    }
    Ok(server)
}

/// Whether a server refuses a command because of its keys.
pub(crate) fn is_for_keys(said: &str) -> bool {
    ["access a key", "access one of the keys"].iter().any(|part| said.contains(part))
}

/// What a node refuses of that which every client needs, each with the right to it. The commands do
/// nothing, since their key does not exist.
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
        ("+eval", &["EVAL", "return 1", "0"]),
    ];
    let answers = join_all(tries.iter().map(|(_, command)| redlock.inquire(node, command))).await;
    let answers = tries.iter().zip(answers);
    answers.filter_map(|((right, _), answer)| Some((*right, answer.err()?))).collect()
}

/// Measures how long the server takes to answer, and how far its clock is from that of this
/// machine.
async fn measure(
    redlock: &Redlock,
    node: &str,
) -> Result<(Duration, Option<ClockReading>), NodeError> {
    let begin = Instant::now();
    let (mut round_trips, mut best) = (Vec::new(), None::<ClockReading>);
    while round_trips.len() < ROUND_TRIPS && begin.elapsed() < MEASURE_FOR {
        let (here, sent) = (SystemTime::now(), Instant::now());
        let time = redlock.inquire(node, &["TIME"]).await?;
        let round_trip = sent.elapsed();
        round_trips.push(round_trip);
        let uncertainty = round_trip.as_secs_f64() / 2.0;
        let is_better = best.is_none_or(|best| uncertainty < best.uncertainty);
        if let (Some(there), true) = (seconds(&time), is_better) {
            let here = here.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            let ahead = there - (here.as_secs_f64() + uncertainty);
            best = Some(ClockReading { ahead, uncertainty });
        }
    }
    round_trips.sort_unstable();
    Ok((round_trips.get(round_trips.len() / 2).copied().unwrap_or_default(), best))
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
