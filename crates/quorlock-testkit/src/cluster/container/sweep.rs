//! Removes the containers and networks that dead runs have left in the engine.
//!
//! A later process removes the containers and networks of a run that has no live marker in two cases:
//!
//! - The run's process was on the same machine and in the same PID namespace, and has exited.
//! - The run was elsewhere, its labels show that it had a marker, and the engine can list the markers.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, timeout};

use super::engine::{COMMAND_TIMEOUT, run};
use super::marker::{self, MARKED_LABEL, MARKER_LABEL, RUN_LABEL};
use crate::cluster::reaper::{self, Liveness, Run};
use crate::error::Error;
use crate::proxy::wire::lock;

/// The minimum time between two sweeps of one process.
const INTERVAL: Duration = Duration::from_secs(30);
const MARKER_FORMAT: &str = "{{.Names}}|{{.Status}}|{{.RunningFor}}";

/// Cleans up after runs whose test process and reaper were both killed, unless this process has
/// done so recently. Removes nothing if the engine cannot list what it has.
pub(super) async fn sweep(own: &Run) {
    if !is_due() {
        return;
    }
    let inventory = match Inventory::list().await {
        Ok(inventory) => inventory,
        Err(error) => {
            eprintln!("quorlock-testkit: cannot look for the containers of dead runs: {error}");
            return;
        }
    };
    let mut removals = Vec::new();
    for id in &inventory.runs {
        match inventory.verdict(id, reaper::liveness(id), &own.id()) {
            Verdict::Keep => {}
            // The run's own reaper is usually still at work, so do not delay the test.
            Verdict::ProcessHasExited => reaper::remove_containers_in_background(id),
            // This process may be in a job too, whose end would interrupt a background removal.
            Verdict::MarkerHasGone => {
                removals.push(timeout(COMMAND_TIMEOUT, reaper::remove_containers(id)));
            }
        }
    }
    // Another run may be removing the same containers. The next sweep finds whatever remains.
    join_all(removals).await;
    for name in &inventory.stale_markers {
        // Without `--force`, the engine keeps a marker that has started after all.
        let _ = run(&["rm", "--volumes", name]).await;
    }
}

fn is_due() -> bool {
    static LAST: Mutex<Option<Instant>> = Mutex::new(None);
    let mut last = lock(&LAST);
    let is_due = last.is_none_or(|last| last.elapsed() >= INTERVAL);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Keep,
    ProcessHasExited,
    MarkerHasGone,
}

/// The runs that have something in the engine.
#[derive(Debug, Default)]
struct Inventory {
    runs: BTreeSet<String>,
    /// The runs that had a marker when they created a container or network.
    marked: BTreeSet<String>,
    /// The runs whose marker is starting or running.
    alive: BTreeSet<String>,
    /// The names of markers that the engine will not remove by itself: it has kept them after they
    /// exited, or their run was killed before they started.
    stale_markers: Vec<String>,
}

impl Inventory {
    async fn list() -> Result<Self, Error> {
        // Podman's templates have no `.Label` function.
        let (networks, containers) = tokio::try_join!(
            list(["network", "ls"], RUN_LABEL, "{{.Labels}}"),
            list(["ps", "--all"], RUN_LABEL, "{{.Labels}}"),
        )?;
        // A marker starts before anything that is marked. The markers must therefore be listed
        // last, or a run that starts in between would look dead.
        let markers = list(["ps", "--all"], MARKER_LABEL, MARKER_FORMAT).await?;
        Ok(Self::parse(&format!("{networks}\n{containers}"), &markers))
    }

    fn parse(labels: &str, markers: &str) -> Self {
        let mut inventory = Self {
            runs: values(labels, RUN_LABEL),
            marked: values(labels, MARKED_LABEL),
            ..Self::default()
        };
        for line in markers.lines() {
            let fields: Vec<_> = line.split('|').collect();
            let [name, status, age] = fields[..] else { continue };
            let Some(id) = marker::run_of(name) else { continue };
            let has_exited = status.starts_with("Exited");
            if !has_exited {
                inventory.alive.insert(id.to_owned());
            }
            // The age is in seconds for one minute, which is as long as a run waits for its marker.
            let is_overdue = !status.starts_with("Up") && !age.contains("second");
            if has_exited || is_overdue {
                inventory.stale_markers.push(name.to_owned());
            }
        }
        inventory
    }

    /// Decides whether the run `id` is dead, given what this machine knows about its process.
    fn verdict(&self, id: &str, process: Liveness, own_id: &str) -> Verdict {
        // The marker takes precedence, because two machines can have the same identifier.
        if self.alive.contains(id) {
            return Verdict::Keep;
        }
        // A list that lacks even this run's marker proves nothing about the other markers.
        let lists_markers = self.alive.contains(own_id);
        match process {
            Liveness::Exited => Verdict::ProcessHasExited,
            Liveness::Unknown if lists_markers && self.marked.contains(id) => {
                Verdict::MarkerHasGone
            }
            Liveness::Unknown | Liveness::Alive => Verdict::Keep,
        }
    }
}

async fn list(command: [&str; 2], label: &str, format: &str) -> Result<String, Error> {
    let filter = format!("label={label}");
    run(&[&command[..], &["--filter", &filter, "--format", format]].concat()).await
}

/// Returns the values of the label `key` in lists of labels, which Docker prints as `a=b,c=d` and
/// Podman as `map[a:b c:d]`.
fn values(labels: &str, key: &str) -> BTreeSet<String> {
    let labels = labels.split([',', ' ', '[', ']', '\n']);
    let pairs = labels.filter_map(|label| label.split_once(['=', ':']));
    pairs.filter(|(name, _)| *name == key).map(|(_, value)| value.to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "a-1-1";
    const OTHER: &str = "b-2-2";
    const UNMARKED: &str = "quorlock-testkit.run=b-2-2";
    const MARKED: &str = "quorlock-testkit.marked=b-2-2,quorlock-testkit.run=b-2-2";

    /// Returns an inventory with this run's marker, and with the other run's if it has a `status`.
    fn inventory(labels: &str, status: Option<&str>) -> Inventory {
        let mut markers = format!("quorlock-{OWN}-marker-0|Up 1 second|1 second ago\n");
        if let Some(status) = status {
            markers += &format!("quorlock-{OTHER}-marker-0|{status}");
        }
        Inventory::parse(labels, &markers)
    }

    #[test]
    fn a_run_is_dead_only_if_its_marker_or_its_process_shows_it() {
        use Liveness::{Alive, Exited, Unknown};
        use Verdict::{Keep, MarkerHasGone, ProcessHasExited};
        for (labels, marker, process, expected) in [
            (MARKED, None, Unknown, MarkerHasGone),
            (MARKED, Some("Exited (1) 1 second ago|2 hours ago"), Unknown, MarkerHasGone),
            (MARKED, None, Exited, ProcessHasExited),
            (MARKED, None, Alive, Keep),
            (MARKED, Some("Up 2 hours|2 hours ago"), Unknown, Keep),
            (MARKED, Some("Up 2 hours|2 hours ago"), Exited, Keep),
            (MARKED, Some("Created|1 second ago"), Unknown, Keep),
            (MARKED, Some("Paused|2 hours ago"), Unknown, Keep),
            (UNMARKED, None, Unknown, Keep),
            (UNMARKED, None, Alive, Keep),
            (UNMARKED, None, Exited, ProcessHasExited),
        ] {
            let verdict = inventory(labels, marker).verdict(OTHER, process, OWN);
            assert_eq!(verdict, expected, "{labels}, {marker:?}, {process:?}");
        }
    }

    #[test]
    fn a_list_without_the_own_marker_is_not_trusted() {
        for markers in ["", "an unknown format"] {
            let verdict = Inventory::parse(MARKED, markers).verdict(OTHER, Liveness::Unknown, OWN);
            assert_eq!(verdict, Verdict::Keep, "{markers}");
        }
    }

    #[test]
    fn a_marker_is_stale_if_it_has_exited_or_has_not_started_within_a_minute() {
        for (status, is_stale) in [
            ("Created|Less than a second ago", false),
            ("Created|59 seconds ago", false),
            ("Created|About a minute ago", true),
            ("Up 3 days|3 days ago", false),
            ("Exited (1) 1 second ago|2 seconds ago", true),
        ] {
            let stale = inventory(UNMARKED, Some(status)).stale_markers;
            assert_eq!(stale.len(), usize::from(is_stale), "{status}");
        }
    }

    #[test]
    fn labels_are_found_in_the_output_of_docker_and_podman() {
        let labels = "a=b c,quorlock-testkit.run=a-1-1,not.quorlock-testkit.run=c-3-3\n\
                      map[quorlock-testkit.marked:d-4-4 quorlock-testkit.run:b-2-2]";
        assert_eq!(Vec::from_iter(values(labels, RUN_LABEL)), [OWN, OTHER]);
    }
}
