//! Checks a variant and says what came out, with the shortest way to a broken promise.

use std::fmt;
use std::time::{Duration, Instant};

use stateright::{Checker, HasDiscoveries, Model};

use crate::action::{self, Action, At, Client};
use crate::model::Quorlock;
use crate::node::{Acquire, Extend, Node};
use crate::state::State;
use crate::variants::{Expected, Variant};

/// What came out of a check.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// How many different states were reached.
    pub states: usize,
    /// After how many steps the last of them.
    pub depth: usize,
    /// How long the processors worked for it, where the system tells; else how long it took.
    pub took: Duration,
    /// The most memory that the process had meanwhile, in MiB, where the system tells.
    pub memory: Option<u64>,
    /// The promise that was broken, with the steps to it: no others are shorter.
    pub broken: Option<(&'static str, Vec<String>)>,
    /// What should have been reached, and was not.
    pub unreached: Vec<&'static str>,
}

impl Outcome {
    /// Whether it is what the variant is there to show.
    pub fn is_as(&self, expected: Expected) -> bool {
        match (expected, &self.broken) {
            (Expected::Holds, None) => self.unreached.is_empty(),
            (Expected::Breaks(promise), Some((broken, _))) => promise == *broken,
            _ => false,
        }
    }
}

/// Looks at every state, or as far as the first broken promise.
pub fn check(variant: &Variant) -> Outcome {
    reset_peak();
    let (start, before) = (Instant::now(), worked());
    let model = variant.model();
    let checker = search(model, None);
    let mut found = broken_of(&checker, model);
    // A search stops a little behind the first: look again for a shorter one.
    while let Some((_, steps)) = &found {
        let shorter = search(model, Some(steps.len() + 1));
        match broken_of(&shorter, model) {
            None => break,
            better => found = better,
        }
    }
    let missed = |name: &&'static str| checker.discovery(name).is_none();
    let unreached = match found {
        Some(_) => Vec::new(),
        None => witnesses(&model).into_iter().filter(missed).collect(),
    };
    let worked = worked().zip(before).map(|(now, before)| now.saturating_sub(before));
    Outcome {
        states: checker.unique_state_count(),
        depth: checker.max_depth(),
        took: worked.unwrap_or_else(|| start.elapsed()),
        memory: peak(),
        broken: found,
        unreached,
    }
}

fn search(model: Quorlock, depth: Option<usize>) -> impl Checker<Quorlock> {
    let builder = model.checker().finish_when(HasDiscoveries::AnyFailures);
    // One thread, so that it is breadth first to the state, and the same every time.
    match depth {
        Some(depth) => builder.target_max_depth(depth).spawn_bfs().join(),
        None => builder.spawn_bfs().join(),
    }
}

fn witnesses(model: &Quorlock) -> Vec<&'static str> {
    let all = model.properties().into_iter();
    all.filter(|property| !property.expectation.discovery_is_failure())
        .map(|property| property.name)
        .collect()
}

fn broken_of(
    checker: &impl Checker<Quorlock>,
    model: Quorlock,
) -> Option<(&'static str, Vec<String>)> {
    let promises = model.properties().into_iter();
    promises
        .filter(|property| property.expectation.discovery_is_failure())
        .find_map(|property| Some((property.name, checker.discovery(property.name)?)))
        .map(|(name, path)| (name, lines(&path.into_vec())))
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { states, depth, took, .. } = self;
        write!(f, "{states} states, depth {depth}, {:.1} s", took.as_secs_f64())?;
        if let Some(memory) = self.memory {
            write!(f, ", {memory} MiB")?;
        }
        for name in &self.unreached {
            write!(f, "\n  never reached: {name}")?;
        }
        let Some((name, lines)) = &self.broken else { return write!(f, ": holds") };
        write!(f, ": broken after {} steps: {name}", lines.len())?;
        lines.iter().try_for_each(|line| write!(f, "\n    {line}"))
    }
}

/// A path through the states as text: one line per step, with what came of it.
fn lines(path: &[(State, Option<Action>)]) -> Vec<String> {
    path.windows(2)
        .filter_map(|pair| {
            let (_, action) = pair[0];
            action.map(|action| format!("{action}{}", result(action, &pair[1].0)))
        })
        .collect()
}

fn result(action: Action, after: &State) -> String {
    match action {
        Action::Win { attempt, .. } if after.attempts[attempt].highest > 0 => {
            format!(": wants token {}", after.attempts[attempt].highest)
        }
        Action::At { attempt, node, what } => at(what, attempt, &after.nodes[node]),
        Action::Client { attempt, what: Client::HandOut } => {
            format!(": {}", after.attempts[attempt].token)
        }
        Action::Operator { node, .. } | Action::Join { node, .. } => marker(&after.nodes[node]),
        _ => String::new(),
    }
}

fn at(what: At, attempt: usize, node: &Node) -> String {
    let asked = node.asked[attempt];
    match what {
        At::Acquire => match asked.acquire {
            Acquire::Granted(counter) if counter > 0 => format!(": granted, {counter}"),
            Acquire::Granted(_) => ": granted".to_owned(),
            _ => format!(": granted too late, {}", node.counter),
        },
        At::Certify => format!(": counter is {}", node.counter),
        At::Extend if asked.extend == Extend::Missing => ": missing".to_owned(),
        At::Extend if asked.repair > 0 => ": missing, reported late".to_owned(),
        At::Extend => ": kept".to_owned(),
        _ => String::new(),
    }
}

fn marker(node: &Node) -> String {
    let Some(marker) = node.marker else { return String::new() };
    let current = action::membership(usize::from(marker.current));
    let next = marker.next.map(|next| action::membership(usize::from(next)));
    format!(": current {current}, next {}", next.unwrap_or_else(|| "none".to_owned()))
}

/// The peak of memory starts again from what there is now. Where the system has no such thing,
/// nothing happens.
fn reset_peak() {
    let _ = std::fs::write("/proc/self/clear_refs", "5");
}

/// The most memory that the process had since then, in MiB.
fn peak() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find(|line| line.starts_with("VmHWM:"))?;
    let kib: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
    Some(kib / 1024)
}

/// The time that the processors have worked for this process: on a busy machine much less than what
/// has passed.
fn worked() -> Option<Duration> {
    const TICKS_PER_SECOND: u64 = 100;
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // Behind the name, which may hold anything: the 14th and 15th of all.
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks = fields.split_whitespace().skip(11).take(2).map(str::parse::<u64>);
    let ticks: u64 = ticks.sum::<Result<_, _>>().ok()?;
    Some(Duration::from_millis(ticks * (1000 / TICKS_PER_SECOND)))
}
