//! Counts the answers of a group's witnesses in one roll call.
//!
//! The hosts in the URL are only *seeds*. Each answer lists all witnesses, and the majority is
//! taken of every ID that the roll call's answers list. Answers are counted by the witness's ID, so
//! a witness with two addresses has one vote. Votes are counted by tenure, however they spell the
//! primary's address, because every connection checks the server's ID.
//!
//! A witness's old address may now belong to another group. Once a roll call has succeeded, an
//! answer therefore counts only if its ID was listed in that roll call, or by another answer that
//! counts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::error::{Cause, Detail, Failure, NodeErrorKind};
use crate::quorum::verdict::quorum;
use crate::redis_node::address::group::{Endpoint, MAX_WITNESSES};
use crate::redis_node::group::tenure::{Primary, Tenure};

/// The minimum number of witnesses. With two, the survivor of a crash is not a majority.
pub const MIN_WITNESSES: usize = 3;
/// The maximum length of an ID. Redis and Valkey use 40 characters.
const MAX_ID_BYTES: usize = 64;
/// The maximum number of addresses at which one witness or primary is tried. This bounds the
/// connections that answers can cause.
const MAX_ADDRESSES: usize = 4;
/// How many different answers an error describes, and how many addresses it lists for each.
const MAX_SHOWN: usize = 4;

/// The ID of each witness, with the addresses at which it may be reached.
pub(crate) type Roster = BTreeMap<String, BTreeSet<Endpoint>>;

/// The answer of one witness.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    /// The witness's own ID.
    pub(crate) id: String,
    /// All witnesses that it knows, including itself.
    pub(crate) roster: Roster,
    /// The number of votes that the group's configuration requires, even if a majority is fewer.
    pub(crate) quorum: usize,
    /// The primary, or `None` if the witness cannot identify one.
    pub(crate) primary: Option<Primary>,
    /// What a sentinel names, even if it lacks the primary's ID.
    pub(crate) nominee: Option<Nominee>,
    pub(crate) remarks: Remarks,
}

/// The server that a sentinel names as the primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Nominee {
    pub(crate) endpoint: Endpoint,
    pub(crate) id: Option<String>,
    pub(crate) epoch: u64,
}

/// The parts of an answer that only matter for diagnosis.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Remarks {
    /// How long a sentinel waits before it considers the primary to be down.
    pub(crate) detection: Option<Duration>,
    /// The replicas that a sentinel can reach, and so might promote, with the ID that it lists.
    pub(crate) replicas: Vec<(Endpoint, String)>,
    /// The replicas that a sentinel lists, but cannot reach.
    pub(crate) down_replicas: Vec<Endpoint>,
    /// Whether a cluster member is moving the keys of the slot to or from another member.
    pub(crate) is_migrating: bool,
    /// The number of a cluster's other shards that have no working replica.
    pub(crate) unreplicated_shards: usize,
    /// A cluster member's version, if that version can return to an earlier owner of a slot.
    pub(crate) old_version: Option<String>,
    /// Whether a cluster member has refused to report its version.
    pub(crate) hides_version: bool,
}

/// Returns `text` if it is a plausible ID, which is safe to store and to show in messages.
pub(crate) fn read_id(text: &str) -> Option<String> {
    let is_valid = (1..=MAX_ID_BYTES).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    is_valid.then(|| text.to_owned())
}

/// One roll call in progress.
pub(crate) struct RollCall<'a> {
    seeds: &'a [Endpoint],
    /// The addresses behind the seeds' names, once they have been looked up.
    further_seeds: BTreeSet<Endpoint>,
    /// The witnesses according to the last successful roll call. It is empty if there has been
    /// none.
    known: &'a Roster,
    /// The witnesses that the counted answers list.
    listed: Roster,
    quorum: usize,
    /// The vote of each counted witness, by its ID.
    votes: BTreeMap<String, Option<Primary>>,
    /// The answers that do not count unless another answer lists their IDs.
    strangers: Vec<(Endpoint, Answer)>,
    /// The ID of the witness at each address that has replied, or the failure.
    heard: BTreeMap<Endpoint, Result<String, Failure>>,
}

impl<'a> RollCall<'a> {
    pub(crate) fn new(seeds: &'a [Endpoint], known: &'a Roster) -> Self {
        Self {
            seeds,
            further_seeds: BTreeSet::new(),
            known,
            listed: Roster::new(),
            quorum: 0,
            votes: BTreeMap::new(),
            strangers: Vec::new(),
            heard: BTreeMap::new(),
        }
    }

    /// Returns the addresses to ask, as far as they are known yet. `answered_at` has the ID that
    /// last answered at each address. One working address per witness is enough.
    pub(crate) fn addresses(&self, answered_at: &BTreeMap<Endpoint, String>) -> BTreeSet<Endpoint> {
        let mut addresses: BTreeSet<_> =
            self.seeds.iter().chain(&self.further_seeds).cloned().collect();
        let mut reached: BTreeSet<_> =
            addresses.iter().filter_map(|seed| answered_at.get(seed)).collect();
        let listed = self.listed.iter().filter(|_| self.listed.len() <= MAX_WITNESSES);
        let witnesses = self.known.iter().chain(listed);
        for (id, endpoints) in witnesses.clone() {
            let working = endpoints.iter().find(|at| answered_at.get(at) == Some(id));
            if let Some(endpoint) = working
                && reached.insert(id)
            {
                addresses.insert(endpoint.clone());
            }
        }
        let others = witnesses.filter(|(id, _)| !reached.contains(id));
        addresses.extend(others.flat_map(|(_, endpoints)| endpoints).cloned());
        addresses
    }

    /// Adds the addresses behind the names of the seeds.
    pub(crate) fn add_seeds(&mut self, addresses: Vec<Endpoint>) {
        self.further_seeds.extend(addresses);
    }

    pub(crate) fn is_seed(&self, endpoint: &Endpoint) -> bool {
        self.seeds.contains(endpoint) || self.further_seeds.contains(endpoint)
    }

    /// Returns whether the result at `endpoint` is worth reporting. A name often has addresses at
    /// which nothing listens, such as its IPv6 address.
    pub(crate) fn is_relevant(&self, endpoint: &Endpoint) -> bool {
        !self.further_seeds.contains(endpoint)
            || self.seeds.contains(endpoint)
            || self.heard.get(endpoint).is_some_and(Result::is_ok)
            || self.known.values().chain(self.listed.values()).any(|it| it.contains(endpoint))
    }

    pub(crate) fn listed(&self) -> &Roster {
        &self.listed
    }

    pub(crate) fn has_heard(&self, endpoint: &Endpoint) -> bool {
        self.heard.contains_key(endpoint)
    }

    /// Returns whether more than half of the relevant `addresses` have yet to reply.
    pub(crate) fn awaits_most_of(&self, addresses: &BTreeSet<Endpoint>) -> bool {
        let relevant = || addresses.iter().filter(|it| self.is_relevant(it));
        relevant().filter(|it| !self.has_heard(it)).count() * 2 > relevant().count()
    }

    /// Records the result of a question that was sent during this roll call.
    pub(crate) fn record(&mut self, endpoint: Endpoint, result: Result<Answer, Failure>) {
        let id = result.as_ref().map(|answer| answer.id.clone()).map_err(Failure::clone);
        self.heard.insert(endpoint.clone(), id);
        if let Ok(answer) = result {
            self.strangers.push((endpoint, answer));
        }
        while let Some(index) = self.strangers.iter().position(|(at, it)| self.counts(at, &it.id)) {
            let (_, answer) = self.strangers.swap_remove(index);
            for (id, endpoints) in answer.roster {
                let listed = self.listed.entry(id).or_default();
                let room = MAX_ADDRESSES.saturating_sub(listed.len());
                listed.extend(endpoints.into_iter().take(room));
            }
            self.quorum = self.quorum.max(answer.quorum);
            self.votes.insert(answer.id, answer.primary);
        }
    }

    fn counts(&self, endpoint: &Endpoint, id: &str) -> bool {
        self.known.contains_key(id)
            || self.listed.contains_key(id)
            || (self.known.is_empty() && self.is_seed(endpoint))
    }

    /// Returns the number of witnesses that must name the same tenure.
    pub(crate) fn needed(&self) -> usize {
        self.quorum.max(quorum(self.listed.len()))
    }

    /// Returns the tenure that enough witnesses have named, if there is one.
    pub(crate) fn confirmed_tenure(&self) -> Option<&Tenure> {
        if !(MIN_WITNESSES..=MAX_WITNESSES).contains(&self.listed.len()) {
            return None;
        }
        let named = || self.votes.values().flatten().map(|primary| &primary.tenure);
        named().find(|one| named().filter(|other| other == one).count() >= self.needed())
    }

    /// Returns the primary of the confirmed tenure. The most common address comes first.
    pub(crate) fn confirmed(&self) -> Option<Primary> {
        let tenure = self.confirmed_tenure()?;
        let votes = || self.votes.values().flatten().filter(|vote| vote.tenure == *tenure);
        let mut preferred: Vec<_> = votes().map(|vote| &vote.endpoint).collect();
        preferred.sort_by_key(|it| Reverse(votes().filter(|vote| vote.endpoint == **it).count()));
        let all = preferred.into_iter().chain(votes().flat_map(|vote| &vote.alternatives));
        let mut seen = BTreeSet::new();
        let mut distinct = all.filter(|it| seen.insert(*it)).take(MAX_ADDRESSES).cloned();
        let endpoint = distinct.next()?;
        Some(Primary { tenure: tenure.clone(), endpoint, alternatives: distinct.collect() })
    }

    /// Returns whether no answer identifies a primary.
    pub(crate) fn names_no_primary(&self) -> bool {
        self.votes.values().all(Option::is_none)
    }

    /// Returns whether all answers that identify a primary agree, and some witnesses have not
    /// answered. Those witnesses may have been stopped for good.
    pub(crate) fn lacks_only_absent_witnesses(&self) -> bool {
        let tenures: BTreeSet<_> = self.votes.values().flatten().map(|it| &it.tenure).collect();
        let has_valid_size = (MIN_WITNESSES..=MAX_WITNESSES).contains(&self.listed.len());
        tenures.len() == 1 && self.votes.len() < self.listed.len() && has_valid_size
    }

    /// Returns the roster for the next roll call, or `None` if it is unchanged.
    ///
    /// If only strangers answer at the seeds, all witnesses may have been replaced. The next roll
    /// call then starts from the seeds, as it would for a new handle.
    pub(crate) fn into_roster(self) -> Option<Roster> {
        if self.confirmed_tenure().is_some() {
            return Some(self.listed);
        }
        let has_new_seed = self.strangers.iter().any(|(at, _)| self.is_seed(at));
        (self.votes.is_empty() && has_new_seed).then(Roster::new)
    }

    /// Explains why the roll call has not confirmed a tenure. `asked` are the addresses that it has
    /// asked, `noun` is the plural for the witnesses, and `silence` describes a missing reply.
    pub(crate) fn failure(&self, asked: &BTreeSet<Endpoint>, noun: &str, silence: &str) -> Failure {
        let asked =
            &asked.iter().filter(|at| self.is_relevant(at)).cloned().collect::<BTreeSet<_>>();
        let results = || asked.iter().map(|endpoint| self.heard.get(endpoint));
        let count = self.listed.len();
        let have_all_answered = results().all(|result| matches!(result, Some(Ok(_))));
        if count > MAX_WITNESSES || ((1..MIN_WITNESSES).contains(&count) && have_all_answered) {
            let why = format!(
                "a group needs {MIN_WITNESSES} to {MAX_WITNESSES} {noun}, but this one has {count}"
            );
            let cause = (count < MIN_WITNESSES).then_some(Cause::TooFewWitnesses);
            return Failure::with_source(NodeErrorKind::Misconfigured, Detail { text: why, cause });
        }
        let failures: Vec<&Failure> =
            results().flatten().filter_map(|result| result.as_ref().err()).collect();
        let misconfigured = failures.iter().filter(|why| why.kind().is_config_problem()).count();
        let kind = if misconfigured * 2 > asked.len() {
            NodeErrorKind::Misconfigured
        } else {
            NodeErrorKind::Unconfirmed
        };
        let summary = match count {
            0 => format!("none of its {noun} gave a usable answer"),
            1..MIN_WITNESSES => format!("at least {MIN_WITNESSES} {noun} must be known"),
            _ => format!("{} of its {count} {noun} must name the same primary", self.needed()),
        };
        let text = format!("{summary}: {}", self.describe(asked, silence));
        let cause = failures.iter().filter_map(|failure| failure.cause()).min();
        Failure::with_source(kind, Detail { text, cause })
    }

    /// Lists what each address has answered, combining equal answers.
    fn describe(&self, asked: &BTreeSet<Endpoint>, silence: &str) -> String {
        let mut by_answer: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for endpoint in asked {
            let answer = match self.heard.get(endpoint) {
                None => silence.to_owned(),
                Some(Err(failure)) => failure.reason(),
                Some(Ok(id)) => match self.votes.get(id) {
                    None => "belongs to another group".to_owned(),
                    Some(None) => "cannot identify the primary".to_owned(),
                    Some(Some(Primary { tenure, endpoint, .. })) => {
                        format!("names {endpoint} (ID {:.8}, epoch {})", tenure.id, tenure.epoch)
                    }
                },
            };
            by_answer.entry(answer).or_default().push(endpoint.to_string());
        }
        let line = |(answer, at): (String, _)| format!("{}: {answer}", abridged(at, ", "));
        abridged(by_answer.into_iter().map(line).collect(), "; ")
    }
}

/// Joins the first [`MAX_SHOWN`] items, and counts the rest.
pub(crate) fn abridged(mut items: Vec<String>, separator: &str) -> String {
    if let hidden @ 1.. = items.len().saturating_sub(MAX_SHOWN) {
        items.truncate(MAX_SHOWN);
        items.push(format!("and {hidden} more"));
    }
    items.join(separator)
}

#[cfg(test)]
mod tests;
