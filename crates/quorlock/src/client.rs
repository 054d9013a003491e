//! What the clones of a handle share: nodes, settings, the calls that wait, and the lease of its
//! readers.
//!
//! Tasks that read the same names share a lease, an attempt to get one, and the wait for the next
//! attempt, so the nodes see one reader, however many tasks read.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, Shared, WeakShared, join_all};
use tokio::runtime::Id;
use uuid::Uuid;

use crate::error::{Error, Failure, NodeError, NodeErrorKind};
use crate::guard::Guard;
use crate::hold::renewer::{AutoExtend, Renewer};
use crate::hold::{HeldLease, no_quorum};
use crate::holders::Holders;
use crate::node_status::NodeStatus;
use crate::quorum::Nodes;
use crate::quorum::completion::Success;
use crate::quorum::lock_value::Label;
use crate::quorum::node::{Acted, Mode, OnDataLoss};
use crate::quorum::spec::LockSpec;
use crate::resources::{Keys, Name, Resources};
use crate::runtime::clock::saturating_add;
use crate::runtime::{Closing, Entropy, lock, opaque_debug};
use crate::settings::Settings;
use crate::wait::handle_queue::Queues;
use crate::wait::timing::AverageRoundTrip;
use crate::wait::waiter_keys::WaiterKeys;

/// Two clients may bootstrap the same nodes at the same moment. The slower one finds the nodes in
/// use, and looks again after this.
const BOOTSTRAP_AGAIN: Duration = Duration::from_secs(1);

/// From this many sets of names on, those that nobody reads are removed.
const TIDY_FROM: usize = 64;

/// The state behind a [`Redlock`](crate::Redlock).
#[derive(Debug)]
pub(crate) struct Client {
    /// The first part of every lock's value, and the name of the connections.
    pub(crate) id: Uuid,
    pub(crate) label: Option<Label>,
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) entropy: Arc<Entropy>,
    pub(crate) renewer: Renewer,
    pub(crate) queues: Queues,
    pub(crate) waiter_keys: Arc<WaiterKeys>,
    pub(crate) reads: Reads,
    pub(crate) round_trip: AverageRoundTrip,
    pub(crate) closing: Closing,
}

impl Client {
    pub(crate) fn new(
        mut nodes: Nodes,
        settings: Settings,
        entropy: Arc<Entropy>,
        id: Uuid,
        label: Option<Label>,
    ) -> Self {
        let renewer = Renewer::new(Arc::clone(&nodes.clock), Arc::clone(&nodes.spawner));
        nodes.on_gap = Some(renewer.on_gap());
        let extend_all: OnDataLoss = Arc::new(renewer.on_data_loss());
        nodes.list.iter().for_each(|node| node.on_data_loss(Arc::clone(&extend_all)));
        Self {
            id,
            label,
            nodes: Arc::new(nodes),
            settings: Arc::new(settings),
            entropy,
            renewer,
            queues: Queues::default(),
            waiter_keys: Arc::default(),
            reads: Reads::default(),
            round_trip: AverageRoundTrip::default(),
            closing: Closing::default(),
        }
    }

    /// Refuses every call on a handle that is closed, or that belongs to the parent of a forked
    /// process.
    pub(crate) fn check_open(&self) -> Result<(), Error> {
        if self.closing.is_closed() {
            return Err(Error::Closed);
        }
        if self.nodes.coalescer.home().is_forked_child() { Err(Error::Forked) } else { Ok(()) }
    }

    /// Connects every node that can be reached, and lets those grant locks that can prove that they
    /// have forgotten none.
    pub(crate) async fn connect_all(&self) -> Result<(), Error> {
        self.check_open()?;
        self.connect_eligible(self.nodes.len()).await;
        Ok(())
    }

    /// Who holds locks, as the nodes report it within the time limit of a lock.
    pub(crate) async fn holders(&self, resources: Resources) -> Result<Holders, Error> {
        let spec = self.settings.spec(resources, None)?;
        self.check_open()?;
        self.nodes.connect(self.nodes.len()).await;
        self.holders_by(&spec, saturating_add(self.nodes.clock.now(), spec.time_limit)).await
    }

    /// Who holds the lock with these terms, as the nodes report it by `end`.
    pub(crate) async fn holders_by(&self, spec: &LockSpec, end: Instant) -> Result<Holders, Error> {
        let nodes = &self.nodes;
        let reports = nodes.holders(spec.keys.as_slice(), end).await;
        let mut reports = reports.map_err(|failures| no_quorum(nodes, spec, failures))?;
        let id = self.id.to_string();
        for holder in &mut reports.holders {
            // The nodes know the keys, and callers the names.
            holder.resource.drain(..self.settings.prefix.len());
            holder.is_this_handle = holder.client.as_ref() == Some(&id);
        }
        let resources = spec.keys.resources().clone();
        Ok(Holders::count(resources, reports, nodes.quorum(), nodes.len()))
    }

    /// The success of a job for `label`, whose record has this key.
    pub(crate) async fn success(
        &self,
        spec: &LockSpec,
        key: &Keys,
        label: &str,
    ) -> Result<Option<Success>, Error> {
        self.check_open()?;
        self.nodes.connect(self.nodes.len()).await;
        let found = self.nodes.success(key, spec.time_limit).await;
        let found = found.map_err(|failures| no_quorum(&self.nodes, spec, failures))?;
        Ok(found.map(|record| Success::read(label.to_owned(), &record)))
    }

    /// Ends the quarantine of new nodes: of all of them, or of none.
    pub(crate) async fn bootstrap(&self) -> Result<(), Error> {
        let is_in_use = |error: &NodeError| error.kind() == NodeErrorKind::InUse;
        self.connect_all().await?;
        match self.try_bootstrap().await {
            Err(Error::NotNew { failures }) if failures.iter().all(is_in_use) => {
                let clock = &self.nodes.clock;
                clock.sleep_until(saturating_add(clock.now(), BOOTSTRAP_AGAIN)).await;
                self.try_bootstrap().await
            }
            outcome => outcome,
        }
    }

    /// Whether all nodes are in quarantine, and can be bootstrapped.
    pub(crate) async fn can_bootstrap(&self) -> bool {
        let mut statuses = self.nodes.list.iter().map(|node| node.status());
        let may_be_new = statuses.all(|status| matches!(status, NodeStatus::Quarantined { .. }));
        if self.renewer.keeps_any() || !may_be_new {
            return false;
        }
        let (seen, failures) = self.bootstrap_each(Mode::DryRun).await;
        failures.is_empty() && seen.iter().all(|acted| *acted == Acted::Done)
    }

    async fn try_bootstrap(&self) -> Result<(), Error> {
        let (seen, mut failures) = self.bootstrap_each(Mode::DryRun).await;
        let done_before = seen.iter().filter(|acted| **acted == Acted::Unchanged).count();
        if done_before >= self.nodes.quorum() {
            return Ok(());
        }
        if self.renewer.keeps_any() {
            let in_use = || Failure::with_source(NodeErrorKind::InUse, "this handle holds a lock");
            let nodes = self.nodes.list.iter();
            failures = nodes.map(|node| NodeError::new(node.name(), in_use())).collect();
        }
        if done_before > 0 || !failures.is_empty() {
            return Err(Error::NotNew { failures });
        }
        let (done, failures) = self.bootstrap_each(Mode::Apply).await;
        if done.len() < self.nodes.quorum() {
            return Err(Error::NotNew { failures });
        }
        Ok(())
    }

    /// The outcome on each node that can be bootstrapped, and the errors of the others.
    async fn bootstrap_each(&self, mode: Mode) -> (Vec<Acted>, Vec<NodeError>) {
        let nodes = &self.nodes.list;
        let outcomes = join_all(nodes.iter().map(|node| node.bootstrap(mode))).await;
        let (mut acted, mut failures) = (Vec::new(), Vec::new());
        for (node, outcome) in nodes.iter().zip(outcomes) {
            match outcome {
                Ok(done) => acted.push(done),
                Err(failure) => failures.push(NodeError::new(node.name(), failure)),
            }
        }
        (acted, failures)
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        if self.nodes.coalescer.home().is_forked_child() {
            // A thread that only the parent has may have locked any mutex of these, and never
            // unlocks the copy of it.
            std::mem::forget(Arc::clone(&self.nodes));
            self.renewer.forget();
        }
    }
}

/// What tasks have in common that share a lease, beside the names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Common {
    pub(crate) ttl: Duration,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) auto_extend: AutoExtend,
    /// The lease is kept, and an attempt is made, as long as this runtime runs.
    pub(crate) runtime: Option<Id>,
}

/// An attempt that several tasks wait for. It is given up when all of them are.
pub(crate) type Attempt = Shared<Attempting>;

type Attempting = BoxFuture<'static, Result<Arc<Won>, Failed>>;

/// The lease that an attempt has won, until all tasks that wait for it have a guard.
pub(crate) struct Won(Mutex<Option<Guard>>);

impl Won {
    pub(crate) fn new(guard: Guard) -> Self {
        Self(Mutex::new(Some(guard)))
    }

    /// The guard, for the last task that waits.
    pub(crate) fn into_guard(self) -> Option<Guard> {
        self.0.into_inner().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn lease(&self) -> Option<Arc<HeldLease>> {
        lock(&self.0).as_ref().and_then(|guard| guard.lease().upgrade())
    }

    /// Releases the lease for tasks that have not asked for theirs by now.
    pub(crate) fn release(&self) {
        let guard = lock(&self.0).take();
        drop(guard);
    }
}

/// Why an attempt has failed, for each task that has waited for it.
#[derive(Clone, Debug)]
pub(crate) enum Failed {
    Denied { held_back: Option<Duration>, by: Option<usize> },
    NoQuorum(Vec<NodeError>),
    ForeignKey(Vec<NodeError>),
    TooLate { took: Duration },
}

/// What tasks with the same names and settings share.
pub(crate) struct SharedRead {
    common: Common,
    /// The last lease, and until when others may join it.
    pub(crate) lease: Option<(Weak<HeldLease>, Instant)>,
    /// The attempt that is under way, when it began, and when its time limit is over.
    pub(crate) attempt: Option<(WeakShared<Attempting>, Instant, Instant)>,
    /// The wait for the next attempt.
    pub(crate) wait: Option<WeakShared<BoxFuture<'static, ()>>>,
}

impl SharedRead {
    fn is_over(&self) -> bool {
        let has_lease = self.lease.as_ref().is_some_and(|(lease, _)| lease.strong_count() > 0);
        let has_attempt = self.attempt.as_ref().is_some_and(|(it, ..)| it.upgrade().is_some());
        !has_lease && !has_attempt && self.wait.as_ref().is_none_or(|it| it.upgrade().is_none())
    }
}

/// What the tasks of a handle read.
#[derive(Default)]
pub(crate) struct Reads(Mutex<ReadsByKeys>);

#[derive(Default)]
struct ReadsByKeys {
    reads: BTreeMap<Arc<[Name]>, Vec<SharedRead>>,
    /// How many were left when they were tidied last.
    tidied: usize,
}

impl Reads {
    /// Uses what is shared by those that read these keys with this in common.
    pub(crate) fn with<T>(
        &self,
        keys: &Keys,
        common: Common,
        f: impl FnOnce(&mut SharedRead) -> T,
    ) -> T {
        let mut all = lock(&self.0);
        if all.reads.len() >= TIDY_FROM.max(2 * all.tidied) {
            all.reads.retain(|_, of_keys| {
                of_keys.retain(|reading| !reading.is_over());
                !of_keys.is_empty()
            });
            all.tidied = all.reads.len();
        }
        let of_keys = all.reads.entry(keys.shared()).or_default();
        let index = of_keys.iter().position(|reading| reading.common == common);
        let index = index.unwrap_or_else(|| {
            of_keys.retain(|reading| !reading.is_over());
            of_keys.push(SharedRead { common, lease: None, attempt: None, wait: None });
            of_keys.len() - 1
        });
        f(&mut of_keys[index])
    }
}

opaque_debug!(Reads);
