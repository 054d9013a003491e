//! Builds the supervisor's handle, with the observers that turn its events into messages.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once, OnceLock};

use quorlock::seam::cli::{EvictionPolicy, join_failures};
use quorlock::{Builder, Error, Event, NodeError, Observer, Redlock};
use tokio::sync::watch;

use crate::commands::run::RunArgs;
use crate::config::{Config, set_some};
use crate::failure::with_login_advice;
use crate::job::program::program_of;
use crate::output::print::{is_stderr_watched, say};

/// An observer that tracks the library's most recent lock event.
#[derive(Clone, Default)]
pub(crate) struct EventWatcher {
    /// The failures, if too few nodes granted or renewed the lock. An empty list means that they replied
    /// too late.
    latest: watch::Sender<Option<Vec<NodeError>>>,
    /// Why too few nodes have stored the completion record.
    record_failures: Arc<OnceLock<Vec<NodeError>>>,
}

impl EventWatcher {
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Vec<NodeError>>> {
        self.latest.subscribe()
    }

    /// Describes why the most recent acquisition or renewal failed, as a suffix that starts with
    /// punctuation. Returns `None` if it did not fail.
    pub(crate) fn failure_reason(&self) -> Option<String> {
        Some(match self.latest.borrow().as_deref()? {
            [] => "; the nodes replied too late".to_owned(),
            failures => list_failures(failures),
        })
    }

    /// Like [`failure_reason`](Self::failure_reason), but for writing the completion record.
    pub(crate) fn record_failure_reason(&self) -> Option<String> {
        self.record_failures.get().map(|failures| list_failures(failures))
    }
}

fn list_failures(failures: &[NodeError]) -> String {
    with_login_advice(format!(". Failures: {}", join_failures(failures)), failures)
}

impl Observer for EventWatcher {
    fn observe(&self, event: &Event) {
        let event = match event {
            Event::Denied { .. } | Event::Acquired { .. } | Event::Extended { .. } => None,
            Event::AcquireFailed { failures, .. } | Event::ExtendFailed { failures, .. } => {
                Some(failures.clone())
            }
            Event::SuccessPending { failures, .. } => {
                self.record_failures.get_or_init(|| failures.clone());
                return;
            }
            _ => return,
        };
        self.latest.send_replace(event);
    }
}

/// Builds a handle that is configured from `args` and reports to `events`.
pub(crate) fn handle(
    config: &Config,
    args: &RunArgs,
    events: EventWatcher,
) -> Result<Redlock, Error> {
    let is_quiet = config.waives_quarantine() && !args.options.verbose && !is_stderr_watched();
    let eviction = (!config.ignores_eviction()).then(Once::new);
    let warnings = Warnings { is_quiet, eviction, old_members: Once::new() };
    let observers = (config.observer(), (warnings, (SecondHolderWarning::default(), events)));
    let builder = config.builder().program(program_of(&args.command)).observer(observers);
    set_some(builder, args.options.ttl, Builder::ttl).build()
}

/// An observer that warns about servers that can stop or repeat a job. It prints each warning once,
/// for the first node that has the problem.
struct Warnings {
    /// Whether `quarantine=off` has accepted a second holder, and cron would email the warnings.
    is_quiet: bool,
    /// `None` if the URLs have accepted evictions.
    eviction: Option<Once>,
    old_members: Once,
}

impl Observer for Warnings {
    fn observe(&self, event: &Event) {
        match event {
            _ if self.is_quiet => {}
            Event::NodeMayEvict { node, policy, .. }
                if EvictionPolicy::named(policy).may_evict_copies() =>
            {
                let Some(once) = &self.eviction else { return };
                once.call_once(|| {
                    say(format_args!(
                        "{node} may evict keys when its memory is full (policy `{policy}`). It can \
                         then lose the records of completed jobs; see \
                         \"What happens if the server evicts keys?\" in docs/deployment.md"
                    ));
                });
            }
            Event::OldClusterMember { node, version, .. } => self.old_members.call_once(|| {
                say(format_args!(
                    "{node} has members that run {version}, which can undo a failover, so the \
                     command could run twice; see `quorlock doctor`"
                ));
            }),
            _ => {}
        }
    }
}

/// An observer that warns if the release finds another client holding the lock. An earlier loss
/// terminates the command, and has its own message.
#[derive(Default)]
struct SecondHolderWarning {
    is_released: AtomicBool,
}

impl Observer for SecondHolderWarning {
    fn observe(&self, event: &Event) {
        match event {
            // A job can acquire and release its lock more than once before the command starts.
            Event::Acquired { .. } => self.is_released.store(false, Ordering::Relaxed),
            Event::Released { .. } => self.is_released.store(true, Ordering::Relaxed),
            Event::Lost { resources, .. } if self.is_released.load(Ordering::Relaxed) => {
                say(format_args!(
                    "{resources}: the release found another client holding the lock, so that client \
                     may have run at the same time. The lock's key was deleted, evicted or \
                     overwritten; run `quorlock doctor` to check the nodes"
                ));
            }
            _ => {}
        }
    }
}
