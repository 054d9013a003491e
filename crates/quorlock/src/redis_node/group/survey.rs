//! Asks every witness of a group for its view, so that `quorlock doctor` can compare them.
//!
//! Unlike a round, a survey waits for all witnesses, and tries every address of each.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;

use crate::error::Failure;
use crate::redis_node::NodeCore;
use crate::redis_node::group::Group;
use crate::redis_node::group::contact::ask;
use crate::redis_node::group::round::{Answer, Roster, Round};
use crate::redis_node::group::term::Primary;
use crate::redis_node::protocol::address::group::Endpoint;

/// What the witnesses of a group say.
#[derive(Clone, Debug, Default)]
pub struct GroupSurvey {
    /// The number of witnesses that the answers list.
    pub count: usize,
    /// The number of witnesses that must name the same primary.
    pub needed: usize,
    /// The address of the confirmed primary.
    pub primary: Option<String>,
    /// The result for each address that was asked.
    pub witnesses: Vec<WitnessSurvey>,
}

/// The result of asking at one address.
#[derive(Clone, Debug)]
pub struct WitnessSurvey {
    /// The address, as `host:port`.
    pub address: String,
    /// Whether the address is in the URL.
    pub is_seed: bool,
    /// The ID of the witness that the answers list at this address.
    pub listed_as: Option<String>,
    /// The answer, or the reason why there is none.
    pub answer: Result<WitnessView, Failure>,
}

/// The answer of one witness.
#[derive(Clone, Debug, Default)]
pub struct WitnessView {
    /// The witness's own ID.
    pub id: String,
    /// The IDs of all witnesses that it knows, including itself.
    pub knows: BTreeSet<String>,
    /// The ID and epoch of the primary that it names.
    pub term: Option<(String, u64)>,
    /// The address of that primary.
    pub primary: Option<String>,
    /// A sentinel's `quorum`, or zero for a cluster member.
    pub quorum: usize,
    /// A sentinel's `down-after-milliseconds`.
    pub detection: Option<Duration>,
    /// Whether a cluster member is migrating the slot of the locks.
    pub is_migrating: bool,
    /// The time that an answer takes on an open connection.
    pub latency: Duration,
}

pub(crate) async fn survey(node: &NodeCore, group: &Group) -> GroupSurvey {
    let (seeds, known) = (&group.address.seeds, Roster::new());
    let (mut round, mut results) = (Round::new(seeds, &known), Vec::new());
    loop {
        let mut unheard = round.addresses(&BTreeMap::new());
        unheard.retain(|endpoint| !round.has_heard(endpoint));
        if unheard.is_empty() {
            break;
        }
        let timed = join_all(unheard.iter().map(|endpoint| ask_twice(node, group, endpoint))).await;
        for (endpoint, result) in unheard.into_iter().zip(timed) {
            round.record(endpoint.clone(), result.clone().map(|(answer, _)| answer));
            results.push((endpoint, result));
        }
    }
    let witness = |(endpoint, result): (Endpoint, Result<_, Failure>)| WitnessSurvey {
        address: endpoint.to_string(),
        is_seed: seeds.contains(&endpoint),
        listed_as: round
            .listed()
            .iter()
            .find(|(_, at)| at.contains(&endpoint))
            .map(|it| it.0.clone()),
        answer: result.map(view),
    };
    GroupSurvey {
        count: round.listed().len(),
        needed: round.needed(),
        primary: round.confirmed().map(|primary| primary.endpoint.to_string()),
        witnesses: results.into_iter().map(witness).collect(),
    }
}

/// Returns a witness's second answer and how long it took, which excludes connecting.
async fn ask_twice(
    node: &NodeCore,
    group: &Group,
    endpoint: &Endpoint,
) -> Result<(Answer, Duration), Failure> {
    let (contact, _) = ask(node, group, endpoint, None).await?;
    let asked = node.clock.now();
    let (_, answer) = ask(node, group, endpoint, Some(contact)).await?;
    Ok((answer, node.clock.now().saturating_duration_since(asked)))
}

fn view((answer, latency): (Answer, Duration)) -> WitnessView {
    let Answer { id, roster, quorum, primary, remarks } = answer;
    let describe = |Primary { term, endpoint }| ((term.id, term.epoch), endpoint.to_string());
    let (term, primary) = primary.map(describe).unzip();
    let (detection, is_migrating) = (remarks.detection, remarks.is_migrating);
    let knows = roster.into_keys().collect();
    WitnessView { id, knows, term, primary, quorum, detection, is_migrating, latency }
}
