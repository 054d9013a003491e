//! Runs the roll calls in which a group's witnesses are asked for the primary.
//!
//! Roll calls run only on demand, so an idle handle sends nothing. A roll call asks all known
//! witnesses concurrently, then those that it learns of, and ends once a tenure is confirmed.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;

use crate::error::Failure;
use crate::redis_node::address::group::Endpoint;
use crate::redis_node::group::Group;
use crate::redis_node::group::contact::{Contact, ask};
use crate::redis_node::group::roll_call::{Answer, RollCall, Roster};
use crate::redis_node::group::tenure::Primary;
use crate::runtime::clock::sleep;

/// How long a roll call waits for a majority. This is less than the timeout of a connection
/// attempt, so that the attempt can report which witnesses did not answer.
const ROLL_CALL_TIMEOUT: Duration = Duration::from_millis(1500);

/// Runs `connection_task`, and alongside it the roll calls that its connections request.
pub(crate) async fn with_roll_calls(group: Arc<Group>, connection_task: impl Future<Output = ()>) {
    tokio::select! {
        biased;
        () = connection_task => {}
        never = run_roll_calls(&group) => match never {},
    }
}

async fn run_roll_calls(group: &Group) -> Infallible {
    let mut witnesses = Witnesses::new(group);
    let mut known = Roster::new();
    loop {
        tokio::select! {
            biased;
            // An answer that arrives after its roll call only frees its connection for the next
            // one.
            Some(asked) = witnesses.questions.next() => drop(witnesses.finish(asked)),
            () = group.roll_call_due() => {
                let began = group.clock.now();
                let mut roll_call = RollCall::new(&group.address.seeds, &known);
                let outcome = witnesses.run(&mut roll_call).await;
                if let Some(roster) = roll_call.into_roster() {
                    known = roster;
                }
                group.finish_roll_call(began, outcome);
            }
        }
    }
}

/// The result of a question, with the connection on which it was answered.
type Asked = (Endpoint, Result<(Contact, Answer), Failure>);

/// The connections to a group's witnesses. Each carries at most one question at a time.
struct Witnesses<'a> {
    group: &'a Group,
    idle: BTreeMap<Endpoint, Contact>,
    /// The addresses of the `questions`.
    busy: BTreeSet<Endpoint>,
    questions: FuturesUnordered<BoxFuture<'a, Asked>>,
    /// The ID of the witness at each seed whose latest question was answered.
    at_seeds: BTreeMap<Endpoint, String>,
}

impl<'a> Witnesses<'a> {
    fn new(group: &'a Group) -> Self {
        Self {
            group,
            idle: BTreeMap::new(),
            busy: BTreeSet::new(),
            questions: FuturesUnordered::new(),
            at_seeds: BTreeMap::new(),
        }
    }

    /// Asks the witnesses until a tenure is confirmed, all of them have replied, or time runs out.
    async fn run(&mut self, roll_call: &mut RollCall<'_>) -> Result<Primary, Failure> {
        let group = self.group;
        let mut timeout = std::pin::pin!(sleep(&*group.clock, ROLL_CALL_TIMEOUT));
        // An answer to the question of an earlier roll call may be older than this roll call, so it
        // must not count. Its witness is asked again when it arrives.
        let mut asked = BTreeSet::new();
        let addresses = loop {
            let addresses = roll_call.addresses(&self.at_seeds);
            if roll_call.confirmed().is_some() || addresses.iter().all(|it| roll_call.has_heard(it))
            {
                break addresses;
            }
            for endpoint in &addresses {
                if !self.busy.contains(endpoint) && asked.insert(endpoint.clone()) {
                    self.ask(endpoint.clone());
                }
            }
            let (endpoint, result) = tokio::select! {
                biased;
                Some(finished) = self.questions.next() => self.finish(finished),
                () = &mut timeout => break addresses,
            };
            if asked.contains(&endpoint) {
                roll_call.record(endpoint, result);
            }
        };
        self.idle.retain(|endpoint, _| addresses.contains(endpoint));
        if let Some(primary) = roll_call.confirmed() {
            return Ok(primary.clone());
        }
        let silence = if group.address.has_tls() && self.at_seeds.is_empty() {
            "no reply, possibly because it does not use TLS"
        } else {
            "no reply"
        };
        Err(roll_call.failure(&addresses, group.address.kind.witnesses(), silence))
    }

    fn ask(&mut self, endpoint: Endpoint) {
        let group = self.group;
        let contact = self.idle.remove(&endpoint);
        self.busy.insert(endpoint.clone());
        self.questions.push(Box::pin(async move {
            let result = ask(group, &endpoint, contact).await;
            (endpoint, result)
        }));
    }

    /// Keeps the connection of a finished question, and returns the result.
    fn finish(&mut self, (endpoint, result): Asked) -> (Endpoint, Result<Answer, Failure>) {
        self.busy.remove(&endpoint);
        self.at_seeds.remove(&endpoint);
        let (contact, answer) = match result {
            Ok(answered) => answered,
            Err(failure) => return (endpoint, Err(failure)),
        };
        self.idle.insert(endpoint.clone(), contact);
        if self.group.address.seeds.contains(&endpoint) {
            self.at_seeds.insert(endpoint.clone(), answer.id.clone());
        }
        (endpoint, Ok(answer))
    }
}
