//! Mock nodes with scripted replies, and fixtures for unit tests that run with paused time.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;

use crate::lock::algorithm;
use crate::lock::algorithm::AcquireFailure;
use crate::lock::hold::Acquired;
use crate::observe::EventSink;
use crate::quorum::Nodes;
use crate::quorum::fencing::Fencing;
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::{Access, NodeRequest, Packed, Reply, Verb};
use crate::quorum::node::{Node, ReplyTo};
use crate::quorum::queue::{Claimant, QueueState};
use crate::quorum::spec::LockSpec;
use crate::quorum::validity::Validity;
use crate::resources::Keys;
use crate::runtime::clock::{Clock, Spawner, SystemClock, TokioSpawner};
use crate::runtime::event_loop::ConnectionTask;
use crate::runtime::lock;

/// A successful reply to a renewal, with enough TTL left that the node's clock is not suspected of
/// running fast.
pub(crate) const KEPT: Reply = Reply::Kept { found: Duration::from_secs(3_600) };

/// A scripted delay and reply, or `None` if the node never replies.
pub(crate) type Plan = Option<(Duration, Reply)>;

/// A mock node with a list of scripted replies for each verb. The last reply in a list repeats
/// indefinitely.
#[derive(Debug)]
pub(crate) struct Scripted {
    name: Arc<str>,
    pub(crate) plans: Mutex<Vec<(Verb, VecDeque<Plan>)>>,
    pub(crate) requests: Mutex<Vec<Arc<NodeRequest>>>,
    unanswered: Mutex<Vec<ReplyTo>>,
    /// The result of checking whether the node has kept its data; `None` if it does not reply.
    pub(crate) has_data: Mutex<Option<bool>>,
}

impl Scripted {
    pub(crate) fn asked(&self) -> Vec<Verb> {
        lock(&self.requests).iter().map(|request| request.verb).collect()
    }

    /// Returns the most recent request.
    pub(crate) fn last(&self) -> Option<Arc<NodeRequest>> {
        lock(&self.requests).last().cloned()
    }

    pub(crate) fn plan(&self, verb: Verb, plans: impl IntoIterator<Item = Plan>) {
        let mut all = lock(&self.plans);
        all.retain(|(planned, _)| *planned != verb);
        all.push((verb, plans.into_iter().collect()));
    }

    fn next(&self, verb: Verb) -> Plan {
        let mut all = lock(&self.plans);
        let plans = all.iter_mut().find(|(planned, _)| *planned == verb);
        match plans {
            Some((_, plans)) if plans.len() > 1 => plans.pop_front().flatten(),
            Some((_, plans)) => plans.front().cloned().flatten(),
            None => default(verb),
        }
    }
}

/// Returns the immediate reply of a healthy node that holds no other locks.
fn default(verb: Verb) -> Plan {
    let reply = match verb {
        Verb::ReadRecord => Reply::Found(None),
        Verb::Extend => KEPT,
        Verb::Enqueue { .. } => Reply::Queued(QueueState::ALONE),
        Verb::CheckPriority { .. } => Reply::Priority { claimant: Claimant::Nobody, spread_ms: 0 },
        verb if verb.is_release() => Reply::Released { deleted: 1, others: 0 },
        _ => Reply::Granted,
    };
    Some((Duration::ZERO, reply))
}

#[derive(Debug)]
struct Handle(Arc<Scripted>);

impl Node for Handle {
    fn name(&self) -> &Arc<str> {
        &self.0.name
    }

    fn ask(&self, to: ReplyTo) {
        let plan = self.0.next(to.request().verb);
        lock(&self.0.requests).push(Arc::new(to.request().clone()));
        match plan {
            Some((Duration::ZERO, reply)) => to.send(reply),
            Some((delay, reply)) => {
                let come = tokio::time::sleep(delay);
                TokioSpawner::default().spawn(Box::pin(async move {
                    come.await;
                    to.send(reply);
                }));
            }
            None => lock(&self.0.unanswered).push(to),
        }
    }

    fn has_kept_its_data(&self) -> BoxFuture<'static, bool> {
        match *lock(&self.0.has_data) {
            Some(has_data) => Box::pin(std::future::ready(has_data)),
            None => Box::pin(std::future::pending()),
        }
    }

    fn is_settled(&self) -> bool {
        true
    }

    fn connected(&self) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(true))
    }

    fn pending_releases(&self) -> usize {
        0
    }

    fn drained(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// Creates `count` healthy nodes, and returns them along with the mocks for scripting their
/// replies.
pub(crate) fn nodes(count: usize) -> (Arc<Nodes>, Vec<Arc<Scripted>>) {
    let scripted: Vec<_> = (0..count)
        .map(|i| {
            let name = format!("node-{i}").into();
            let (plans, requests, unanswered) = Default::default();
            let has_data = Mutex::new(Some(true));
            Arc::new(Scripted { name, plans, requests, unanswered, has_data })
        })
        .collect();
    let list = scripted.iter().map(|node| Box::new(Handle(Arc::clone(node))) as Box<dyn Node>);
    let clock = Arc::new(SystemClock);
    let spawner = Arc::new(TokioSpawner::default());
    let nodes =
        Nodes::new(list.collect(), clock, spawner, EventSink::default(), ConnectionTask::default());
    (Arc::new(nodes), scripted)
}

/// Returns the spec of a lock on `a` with a TTL of 1 s, a validity of 988 ms and a request timeout
/// of 50 ms.
pub(crate) fn spec() -> LockSpec {
    let validity = Validity::new(Duration::from_secs(1), 0.01).unwrap();
    let keys = Keys::parse("a".into(), "").unwrap();
    let time_limit = validity.default_time_limit();
    let access = Access::Exclusive;
    LockSpec {
        keys,
        access,
        validity,
        hold_at_least: Duration::ZERO,
        fencing: Fencing::Off,
        time_limit,
    }
}

/// Runs one acquisition round with the request timeout from `spec`.
pub(crate) async fn acquire(
    nodes: &Arc<Nodes>,
    spec: &LockSpec,
    lock_value: Arc<LockValue>,
    start: Instant,
) -> Result<Acquired, AcquireFailure> {
    algorithm::acquire(nodes, spec, spec.time_limit, None, lock_value, start).await
}

pub(crate) fn lock_value() -> Arc<LockValue> {
    Arc::new(LockValue::new(uuid::Uuid::nil(), [7; 16]))
}

/// Returns a node request for a lock on `a` with a TTL of 1 s.
pub(crate) fn request(verb: Verb) -> NodeRequest {
    NodeRequest {
        verb,
        access: Access::Exclusive,
        keys: Keys::parse("a".into(), "").unwrap(),
        lock_value: lock_value(),
        ttl: Duration::from_secs(1),
        fence: None,
        time_limit: Duration::from_millis(50),
        asked: SystemClock.now(),
        record: None,
        packed: Packed::default(),
    }
}

pub(crate) fn after(ms: u64, reply: Reply) -> Plan {
    Some((Duration::from_millis(ms), reply))
}
