//! Runs a plain lock and quorlock on the same real Sentinel group, through the same partition.
//!
//! Each lock has two clients. The partition cuts off the primary, one of the three sentinels and
//! client A. The other sentinels then promote the replica, which client B uses.

use std::time::Duration;

use quorlock_testkit::{
    Backend, HostClock,
    group::{
        Group, Side,
        competition::{Competition, Locker, Span, overlaps},
    },
    history::{History, Recorder},
    picture::{Beside, Note},
};
use tokio::time::{sleep, timeout};

use crate::{
    Result,
    comparison::{Comparison, Counts, SERVERS, Summary, lasting, two_holders},
    demo::LEDGER,
    options::TTL,
};

const HEADING: &str = "What if I use Redis Sentinel?";
const TITLE: &str = "For comparison: a plain SET NX lock and quorlock on the same Sentinel group\n\
    A partition leaves the A clients with the old primary, while the sentinels promote the replica \
    for the B clients.";
const LOCKERS: [Locker; 2] = [Locker::Plain, Locker::Quorlock];

/// How long the clients keep running after each change, so that its effect is visible.
const LINGER: Duration = Duration::from_secs(2);
/// How long a client may take to get its lock, even on a busy host.
const GRANT_WITHIN: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the comparison. `backend` is the backend of the demo's nodes, or the reason why that backend
/// has no replicas. An error only marks the comparison as skipped.
pub(crate) async fn play(
    backend: std::result::Result<Backend, String>,
    clock: HostClock,
) -> Comparison {
    let played = async { partition(backend?, clock).await }.await;
    played.unwrap_or_else(|error| Comparison::skipped("Sentinel", HEADING, error.to_string()))
}

async fn partition(backend: Backend, clock: HostClock) -> Result<Comparison> {
    let group = Group::sentinel().replicas(1).backend(backend).proxied().start().await?;
    let [plain, quorlock] = LOCKERS.map(|locker| Competition::new(&group, locker, TTL, clock));
    let competitions = [plain?, quorlock?];
    competitions.iter().for_each(|competition| competition.keep(LEDGER, Side::A));
    until_held(&competitions, Side::A).await?;
    sleep(LINGER).await;

    let (old, cut_off) = (group.primary().await?, clock.now());
    group.isolate(&[old.host(), group.sentinels()[0].host(), Side::A.host()])?;
    group.successor_of(old).await?;
    let promoted = clock.now();
    until_held(&competitions, Side::B).await?;
    sleep(LINGER).await;

    group.heal();
    let healed = clock.now();
    sleep(2 * LINGER).await;
    let notes = vec![
        lasting("unreachable: two of the three sentinels lost the primary", cut_off, healed),
        lasting("promoted: the replica served clients", promoted, clock.now()),
    ];
    Ok(compare(competitions.map(|competition| competition.spans()), notes))
}

/// Waits until the clients on `side` hold their locks.
async fn until_held(competitions: &[Competition], side: Side) -> Result<()> {
    let holds = |it: &Competition| it.spans().iter().any(|span| span.side == side && span.is_held);
    let waiting = async {
        while !competitions.iter().all(holds) {
            sleep(POLL_INTERVAL).await;
        }
    };
    let late = |_| format!("a client did not get its lock within {GRANT_WITHIN:?}").into();
    timeout(GRANT_WITHIN, waiting).await.map_err(late)
}

/// Describes the spans of each of the [`LOCKERS`].
fn compare(spans: [Vec<Span>; 2], mut notes: Vec<Note>) -> Comparison {
    let (mut history, mut workers) = (History::new(), Vec::new());
    for (locker, spans) in LOCKERS.into_iter().zip(&spans) {
        let names = Side::ALL.map(|side| format!("{locker} {side:?}"));
        let mut recorders = names.clone().map(Recorder::new);
        for Span { side, from, until, .. } in spans {
            let recorder = &mut recorders[*side as usize];
            history.push(recorder.acquire(LEDGER, *from).granted(*from, *until, None));
            history.push(recorder.release(recorder.attempt(), *until).done(*until));
        }
        notes.extend(overlaps(spans).into_iter().map(|[first, second]| {
            two_holders([&names[0], &names[1]], second.from, first.until.min(second.until))
        }));
        workers.extend(names);
    }
    let [plain, quorlock] =
        spans.each_ref().map(|it| Counts { turns: it.len(), two_holders: overlaps(it).len() });
    let holders = |it: Counts| {
        if it.two_holders > 0 { "two holders at once" } else { "one holder at a time" }
    };
    let seen = format!(
        "On a Sentinel group, a partition separated one client and the primary from the other client \
         and the replica, which the sentinels promoted. The plain SET NX lock had {}. On the same \
         servers, quorlock had {}.",
        holders(plain),
        holders(quorlock),
    );
    let Counts { turns, two_holders } = plain;
    let quorlock = Some(quorlock);
    let summary = Summary { heading: HEADING, turns, two_holders, quorlock, seen, skipped: None };
    let nodes = SERVERS.map(str::to_owned).to_vec();
    Comparison {
        summary,
        history,
        notes,
        lanes: Some(Beside { title: TITLE.to_owned(), workers, nodes }),
    }
}
