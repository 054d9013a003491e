//! Asks every witness of a group for its view, so that `quorlock doctor` can compare them.
//!
//! Unlike a roll call, a survey waits for all witnesses, and tries every address of each.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;

use crate::error::Failure;
use crate::redis_node::address::group::{Endpoint, MAX_WITNESSES};
use crate::redis_node::group::contact::{ask, is_failed_login, reach};
use crate::redis_node::group::roll_call::{Answer, RollCall, Roster};
use crate::redis_node::group::{Group, seeds};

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
    /// The replicas that the sentinels can reach but this client cannot, with the reason.
    pub unreachable_replicas: Vec<(String, Failure)>,
    /// The replicas that reject this client's login, with the reason.
    pub rejecting_replicas: Vec<(String, Failure)>,
    /// The replicas that some sentinel lists with another ID than their current one.
    pub misidentified_replicas: Vec<String>,
    /// The replicas that no sentinel can reach, or whose ID this client may not read.
    pub unchecked_replicas: BTreeSet<String>,
}

/// The result of asking at one address.
#[derive(Clone, Debug)]
pub struct WitnessSurvey {
    /// The address, as `host:port`.
    pub address: String,
    /// Whether the address, or a name for it, is in the URL.
    pub is_seed: bool,
    /// Whether another witness lists the address.
    pub is_announced: bool,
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
    pub tenure: Option<(String, u64)>,
    /// The address of that primary.
    pub primary: Option<String>,
    /// A sentinel's `quorum`, or zero for a cluster member.
    pub quorum: usize,
    /// A sentinel's `down-after-milliseconds`.
    pub detection: Option<Duration>,
    /// Whether a cluster member is migrating the slot of the locks.
    pub is_migrating: bool,
    /// The number of a cluster's other shards that have no working replica.
    pub unreplicated_shards: usize,
    /// A cluster member's version, if that version can return to an earlier owner of a slot.
    pub old_version: Option<String>,
    /// Whether a cluster member has refused to report its version.
    pub hides_version: bool,
    /// The time that an answer takes on an open connection.
    pub latency: Duration,
}

pub(crate) async fn survey(group: &Group) -> GroupSurvey {
    let known = Roster::new();
    let mut roll_call = RollCall::new(&group.address.seeds, &known);
    roll_call.add_seeds(seeds::look_up(group).await);
    let mut results = Vec::new();
    loop {
        let mut unheard = roll_call.addresses(&BTreeMap::new());
        unheard.retain(|endpoint| !roll_call.has_heard(endpoint));
        if unheard.is_empty() {
            break;
        }
        let timed = join_all(unheard.iter().map(|endpoint| ask_twice(group, endpoint))).await;
        for (endpoint, result) in unheard.into_iter().zip(timed) {
            roll_call.record(endpoint.clone(), result.clone().map(|(answer, _)| answer));
            results.push((endpoint, result));
        }
    }
    results.retain(|(endpoint, _)| roll_call.is_relevant(endpoint));
    let answers = || results.iter().filter_map(|(_, result)| Some(&result.as_ref().ok()?.0));
    let announced: BTreeSet<Endpoint> = answers().flat_map(announced_by).cloned().collect();
    let replicas: Vec<_> = answers().flat_map(|answer| &answer.remarks.replicas).cloned().collect();
    let unchecked_replicas = answers()
        .flat_map(|answer| &answer.remarks.down_replicas)
        .filter(|down| replicas.iter().all(|(up, _)| up != *down))
        .map(Endpoint::to_string)
        .collect();
    let mut witnesses = Vec::new();
    for (endpoint, result) in results {
        let listed = roll_call.listed().iter().find(|(_, addresses)| addresses.contains(&endpoint));
        witnesses.push(WitnessSurvey {
            address: endpoint.to_string(),
            is_seed: roll_call.is_seed(&endpoint),
            is_announced: announced.contains(&endpoint),
            listed_as: listed.map(|(id, _)| id.clone()),
            answer: result.map(|(answer, latency)| view(answer, latency)),
        });
    }
    let mut survey = GroupSurvey {
        count: roll_call.listed().len(),
        needed: roll_call.needed(),
        primary: roll_call.confirmed().map(|primary| primary.endpoint.to_string()),
        witnesses,
        unchecked_replicas,
        ..GroupSurvey::default()
    };
    check_replicas(group, &replicas, &mut survey).await;
    survey
}

/// Returns the addresses that `answer` lists for other witnesses.
fn announced_by(answer: &Answer) -> impl Iterator<Item = &Endpoint> {
    let others = answer.roster.iter().filter(|(id, _)| **id != answer.id);
    others.flat_map(|(_, endpoints)| endpoints)
}

/// Contacts the replicas that the sentinels have `listed`, and adds their problems to `survey`.
async fn check_replicas(group: &Group, listed: &[(Endpoint, String)], survey: &mut GroupSurvey) {
    let servers: BTreeSet<&Endpoint> = listed.iter().map(|(server, _)| server).collect();
    let replies = servers.iter().take(MAX_WITNESSES).map(|server| reach(group, server));
    for (server, reply) in servers.iter().zip(join_all(replies).await) {
        let has_other_id =
            |actual: &str| listed.iter().any(|(at, id)| at == *server && id != actual);
        match reply {
            Ok(Some(id)) if has_other_id(&id) => {
                survey.misidentified_replicas.push(server.to_string())
            }
            Ok(Some(_)) => {}
            Ok(None) => {
                survey.unchecked_replicas.insert(server.to_string());
            }
            Err(failure) if is_failed_login(&failure) => {
                survey.rejecting_replicas.push((server.to_string(), failure))
            }
            Err(failure) => survey.unreachable_replicas.push((server.to_string(), failure)),
        }
    }
}

/// Returns a witness's second answer and how long it took, which excludes connecting.
async fn ask_twice(group: &Group, endpoint: &Endpoint) -> Result<(Answer, Duration), Failure> {
    let (contact, _) = ask(group, endpoint, None).await?;
    let asked = group.clock.now();
    let (_, answer) = ask(group, endpoint, Some(contact)).await?;
    Ok((answer, group.clock.now().saturating_duration_since(asked)))
}

fn view(answer: Answer, latency: Duration) -> WitnessView {
    WitnessView {
        id: answer.id,
        knows: answer.roster.into_keys().collect(),
        primary: answer.primary.as_ref().map(|primary| primary.endpoint.to_string()),
        tenure: answer.primary.map(|primary| (primary.tenure.id, primary.tenure.epoch)),
        quorum: answer.quorum,
        detection: answer.remarks.detection,
        is_migrating: answer.remarks.is_migrating,
        unreplicated_shards: answer.remarks.unreplicated_shards,
        old_version: answer.remarks.old_version,
        hides_version: answer.remarks.hides_version,
        latency,
    }
}
