//! Jobs that have succeeded: the record of a success, how it is written to all nodes, and how it is
//! found.
//!
//! One node that has the record of a success is enough, since only a success writes it. That there
//! is none takes a quorum of answers, and those of all other nodes that answer in time: the record
//! may have been forgotten by some.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::error::NodeError;
use crate::error::invalid_input::{InvalidInput, MAX_LABEL_BYTES};
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::{Access, NodeRequest, Packed, Reply, TRIED_FOR, Verb};
use crate::quorum::node::WakePolicy;
use crate::quorum::verdict::{NodeSet, Verdict};
use crate::quorum::{Ballot, Nodes};
use crate::resources::{Keys, RECORDS};
use crate::runtime::clock::saturating_add;

/// How long the nodes keep a record.
pub(crate) const KEPT_FOR: Duration = Duration::from_secs(35 * 24 * 60 * 60);

/// Stands before the program in a record. No label contains it.
const BEFORE_PROGRAM: char = '\t';

/// The success of a job for a label; see [`Redlock::successes`](crate::Redlock::successes).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Success {
    /// The label that the job has succeeded for.
    pub label: String,
    /// When the job ended, by the clock of its machine. `None` if the record does not say it:
    /// somebody has written it by hand.
    pub at: Option<SystemTime>,
    /// The [label](crate::Builder::label) of the client, or its [id](crate::Redlock::id) if it has
    /// none. `None` as for `at`.
    pub by: Option<String>,
    /// The [program](crate::Builder::program) of the client, if it has named one.
    pub program: Option<String>,
}

impl Success {
    /// Reads a record. Any text stands for a success, also one of a later format.
    pub(crate) fn read(label: String, record: &str) -> Self {
        let (run, program) = match record.split_once(BEFORE_PROGRAM) {
            Some((run, program)) => (run, Some(program.to_owned())),
            None => (record, None),
        };
        let mut fields = run.splitn(3, ' ').skip(1);
        let millis = fields.next().and_then(|millis| millis.parse().ok());
        let at = millis.and_then(|millis| UNIX_EPOCH.checked_add(Duration::from_millis(millis)));
        let by = at.and_then(|_| fields.next()).map(str::to_owned);
        Self { label, at, by, program }
    }
}

/// The record of a success: `1 MILLISECONDS CLIENT`, where 1 is the format, and the program behind
/// it if there is one.
pub(crate) fn record(at: SystemTime, by: &str, program: &str) -> Arc<String> {
    let millis = at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let mut record = format!("1 {millis} {by}");
    if !program.is_empty() {
        record.push(BEFORE_PROGRAM);
        record.push_str(program);
    }
    Arc::new(record)
}

/// The key of the record for `label`: that of the lock between a prefix and the label. Labels have
/// no blanks, so the last one divides.
///
/// # Errors
///
/// A label that cannot be used, or several names.
pub(crate) fn key_of(lock: &Keys, label: &str) -> Result<Keys, InvalidInput> {
    let is_dividing = |char: char| char.is_whitespace() || char.is_control();
    if !(1..=MAX_LABEL_BYTES).contains(&label.len()) || label.contains(is_dividing) {
        return Err(InvalidInput::SuccessLabel { label: label.to_owned() });
    }
    match lock.as_slice() {
        [key] => Ok(lock.beside(key.between(RECORDS, &format!(" {label}")))),
        keys => Err(InvalidInput::SeveralJobs { count: keys.len() }),
    }
}

/// Between two looks for a record that had no quorum at first.
const AGAIN: Duration = Duration::from_secs(1);

/// What the nodes have answered to a look.
struct Looked {
    /// The latest record.
    record: Option<Arc<String>>,
    with: NodeSet,
    without: NodeSet,
    /// Why nodes did not answer, if those that did are no quorum.
    failures: Option<Vec<NodeError>>,
}

impl Nodes {
    /// The record under `key`, if there is one. Nodes that have answered without it get it again.
    ///
    /// # Errors
    ///
    /// Why nodes did not answer, if none has the record and those that answered are no quorum.
    pub(crate) async fn success(
        self: &Arc<Self>,
        key: &Keys,
        time_limit: Duration,
    ) -> Result<Option<Arc<String>>, Vec<NodeError>> {
        let Looked { record, without, failures, .. } = self.look(key, time_limit).await;
        match (&record, failures) {
            (Some(record), _) => {
                let repair = self.about(Verb::Record, key, Some(Arc::clone(record)), time_limit);
                drop(self.ask(without, repair, WakePolicy::Each));
            }
            (None, Some(failures)) => return Err(failures),
            (None, None) => {}
        }
        Ok(record)
    }

    async fn look(self: &Arc<Self>, key: &Keys, time_limit: Duration) -> Looked {
        let end = saturating_add(self.clock.now(), time_limit);
        let mut ballot = Ballot::new(self);
        let (mut record, mut with, mut without) = (None, NodeSet::EMPTY, NodeSet::EMPTY);
        let request = self.about(Verb::Look, key, None, time_limit);
        let mut replies = self.ask(self.all(), request, WakePolicy::Each);
        replies
            .until(end, |index, reply| {
                let failure = match reply {
                    Reply::Found(Some(found)) => {
                        with = with.with(index);
                        // In the usual format, the latest.
                        record = record.take().max(Some(found));
                        None
                    }
                    Reply::Found(None) => {
                        without = without.with(index);
                        None
                    }
                    other => Some(other.into_failure()),
                };
                // Not only a quorum is waited for: the record may be on the others.
                let _ = ballot.record(index, failure);
                ControlFlow::Continue(())
            })
            .await;
        let failures = (ballot.close() != Verdict::Won).then(|| ballot.errors(self, end));
        Looked { record, with, without, failures }
    }

    /// Queues the record for every node before it waits, and returns when a quorum has confirmed
    /// it. Every node is sent it until it has confirmed it, also if the future is dropped.
    ///
    /// # Errors
    ///
    /// Why nodes have not confirmed it, if that takes longer than [`TRIED_FOR`]. `on_pending` gets
    /// the same after `time_limit`.
    pub(crate) async fn record(
        self: &Arc<Self>,
        key: &Keys,
        record: Arc<String>,
        time_limit: Duration,
        on_pending: impl FnOnce(&[NodeError]),
    ) -> Result<(), Vec<NodeError>> {
        let request = self.about(Verb::Record, key, Some(record), time_limit);
        let [end, last] = [time_limit, TRIED_FOR].map(|span| saturating_add(request.asked, span));
        let mut ballot = Ballot::new(self);
        let wake = WakePolicy::Decided { needed: self.quorum() };
        self.ask(self.all(), request, wake)
            .until(end, |index, reply| {
                let failure = (!reply.is_success()).then(|| reply.into_failure());
                ballot.record(index, failure)
            })
            .await;
        if ballot.close() == Verdict::Won {
            return Ok(());
        }
        let failures = ballot.errors(self, end);
        on_pending(&failures);
        while self.clock.now() < last {
            self.clock.sleep_until(saturating_add(self.clock.now(), AGAIN)).await;
            if self.look(key, time_limit).await.with.len() >= self.quorum() {
                return Ok(());
            }
        }
        Err(failures)
    }

    fn about(
        &self,
        verb: Verb,
        key: &Keys,
        record: Option<Arc<String>>,
        time_limit: Duration,
    ) -> NodeRequest {
        NodeRequest {
            verb,
            access: Access::Exclusive,
            keys: key.clone(),
            // A record belongs to no lock.
            lock_value: Arc::new(LockValue::new(uuid::Uuid::nil(), [0; 16])),
            ttl: KEPT_FOR,
            fence: None,
            record,
            time_limit,
            asked: self.clock.now(),
            packed: Packed::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use crate::error::NodeErrorKind;
    use crate::runtime::lock;
    use crate::scripted::{Plan, Scripted, after, nodes, spec};

    use super::*;

    const LIMIT: Duration = Duration::from_millis(50);

    fn found(record: &str) -> Reply {
        Reply::Found(Some(Arc::new(record.to_owned())))
    }

    fn key() -> Keys {
        key_of(&spec().keys, "2026-12").unwrap()
    }

    fn plan(scripted: &[Arc<Scripted>], verb: Verb, plans: impl IntoIterator<Item = Plan>) {
        scripted.iter().zip(plans).for_each(|(node, plan)| node.plan(verb, [plan]));
    }

    #[tokio::test(start_paused = true)]
    async fn one_node_that_has_the_record_is_enough_and_the_others_get_it_again() {
        let (nodes, scripted) = nodes(5);
        // It answers behind a quorum that has nothing, and two are silent.
        let nothing = after(1, Reply::Found(None));
        let looks = [nothing.clone(), nothing, after(40, found("1 7 a")), None, None];
        plan(&scripted, Verb::Look, looks);
        let record = nodes.success(&key(), LIMIT).await.unwrap();
        assert_eq!(record.unwrap().as_str(), "1 7 a");
        let repaired = |node: &Arc<Scripted>| {
            node.last().filter(|last| last.verb == Verb::Record).map(|last| last.lock_value())
        };
        let repaired: Vec<_> = scripted.iter().map(repaired).collect();
        let again = Some("1 7 a".to_owned());
        assert_eq!(repaired, [again.clone(), again, None, None, None]);
    }

    #[tokio::test(start_paused = true)]
    async fn that_there_is_no_record_takes_a_quorum_and_the_time_of_the_others() {
        let (nodes, scripted) = nodes(3);
        assert_eq!(nodes.success(&key(), LIMIT).await.unwrap(), None);
        let begun = nodes.clock.now();
        scripted[2].plan(Verb::Look, [None]);
        assert_eq!(nodes.success(&key(), LIMIT).await.unwrap(), None);
        assert!(nodes.clock.now() >= begun + LIMIT, "it is waited for");
        scripted[1].plan(Verb::Look, [after(1, Reply::Failed(NodeErrorKind::Refused.into()))]);
        let failures = nodes.success(&key(), LIMIT).await.unwrap_err();
        let kinds: Vec<_> = failures.iter().map(NodeError::kind).collect();
        assert_eq!(kinds, [NodeErrorKind::Refused, NodeErrorKind::NoAnswer]);
        assert!(scripted.iter().all(|node| !node.asked().contains(&Verb::Record)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_record_without_a_quorum_is_reported_and_waited_for() {
        let (nodes, scripted) = nodes(3);
        let down = || after(1, Reply::Failed(NodeErrorKind::Down.into()));
        plan(&scripted, Verb::Record, [after(1, Reply::Granted), down(), down()]);
        let record = || Arc::new("1 7 a".to_owned());
        let reported = Mutex::new(Vec::new());
        let report = |failures: &[NodeError]| *lock(&reported) = failures.to_vec();
        // The nodes get it in the background, which a look shows.
        let looks =
            |has_it| [found("1 7 a"), has_it, Reply::Found(None)].map(|reply| after(1, reply));
        plan(&scripted, Verb::Look, looks(found("1 7 a")));
        let begun = nodes.clock.now();
        nodes.record(&key(), record(), LIMIT, report).await.unwrap();
        assert!(nodes.clock.now() < begun + 2 * AGAIN);
        assert_eq!(lock(&reported).len(), 2);

        plan(&scripted, Verb::Look, looks(Reply::Found(None)));
        let begun = nodes.clock.now();
        assert_eq!(nodes.record(&key(), record(), LIMIT, |_| ()).await.unwrap_err().len(), 2);
        assert!(nodes.clock.now() >= begun + TRIED_FOR);
        let asked = scripted[1].asked();
        let records = asked.iter().filter(|verb| **verb == Verb::Record);
        assert_eq!(records.count(), 2, "the connection sends it again, and not this");
    }

    fn key_for(names: &[&str], label: &str) -> Result<String, InvalidInput> {
        let lock = Keys::parse(names.into(), "lock:").unwrap();
        key_of(&lock, label).map(|keys| keys.as_slice()[0].as_str().to_owned())
    }

    #[test]
    fn a_record_is_read_as_it_was_written() {
        let at = UNIX_EPOCH + Duration::from_millis(1_798_000_000_123);
        for (by, program) in [("web 2", "/nightly.sh"), ("web-2", "")] {
            let read = Success::read("a".to_owned(), &record(at, by, program));
            let program = (!program.is_empty()).then(|| program.to_owned());
            let by = Some(by.to_owned());
            assert_eq!(read, Success { label: "a".to_owned(), at: Some(at), by, program });
        }
        assert_eq!(*record(at, "web-2", ""), "1 1798000000123 web-2");
    }

    #[test]
    fn any_text_is_a_success() {
        let read = |record| Success::read("a".to_owned(), record);
        for record in ["", "done", "yes, by hand", "1 99999999999999999999 x"] {
            assert_eq!((read(record).at, read(record).by), (None, None), "{record}");
        }
        let later = read("2 1798000000123 web-2\tnightly.sh\tmore");
        assert_eq!((later.by.as_deref(), later.at.is_some()), (Some("web-2"), true));
    }

    #[test]
    fn the_key_has_the_lock_and_the_label() {
        assert_eq!(key_for(&["a b"], "2026-12").unwrap(), "quorlock:done:lock:a b 2026-12");
        let longest = "ü".repeat(MAX_LABEL_BYTES / 2);
        assert!(key_for(&["a"], &longest).is_ok());
        for label in ["", " ", "a b", "a\u{a0}b", "a\nb", "\0", &format!("{longest}x")] {
            assert_eq!(
                key_for(&["a"], label),
                Err(InvalidInput::SuccessLabel { label: label.to_owned() })
            );
        }
        assert_eq!(key_for(&["a", "b"], "2026"), Err(InvalidInput::SeveralJobs { count: 2 }));
    }
}
