//! Checks a variant and reports the result, including the shortest counterexample.

use std::fmt;
use std::hash::Hash;
use std::time::{Duration, Instant};

use stateright::{Checker, HasDiscoveries, Model};

use crate::action::{self, Action, Client, Message};
use crate::node::{Acquire, Extend, Node};
use crate::state::State;
use crate::variants::{Expected, Variant};

/// The result of checking a variant.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The number of distinct states that were visited.
    pub states: usize,
    /// The maximum depth that the search reached.
    pub depth: usize,
    /// The CPU time used, or the elapsed time if the system does not report CPU time.
    pub took: Duration,
    /// The process's peak memory use during the check, in MiB, if the system reports it.
    pub memory: Option<u64>,
    /// The violated property, if any, and the steps of a shortest counterexample.
    pub violation: Option<(&'static str, Vec<String>)>,
    /// The witnesses that the search never reached. A witness is a situation that must be reachable
    /// for the check to be meaningful.
    pub unreached: Vec<&'static str>,
}

impl Outcome {
    /// Returns whether this outcome is the expected one.
    pub fn matches(&self, expected: Expected) -> bool {
        match (expected, &self.violation) {
            (Expected::Holds, None) => self.unreached.is_empty(),
            (Expected::Violates(property), Some((violation, _))) => property == *violation,
            _ => false,
        }
    }
}

/// Explores the states of `variant` until a property is violated or no state is left.
pub fn check(variant: &Variant) -> Outcome {
    explore(variant.model(), lines)
}

/// A function that formats a counterexample.
pub type Describe<M> = fn(&[(<M as Model>::State, Option<<M as Model>::Action>)]) -> Vec<String>;

/// Explores the states of `model` until a property is violated or no state is left.
pub fn explore<M>(model: M, describe: Describe<M>) -> Outcome
where
    M: Model + Copy + Send + Sync + 'static,
    M::State: Clone + Hash + PartialEq + Send + Sync,
    M::Action: Clone + PartialEq,
{
    reset_peak_memory();
    let (start, before) = (Instant::now(), cpu_time());
    let search = |depth: Option<usize>| {
        let builder = model.checker().finish_when(HasDiscoveries::AnyFailures);
        // Use a single thread, so that the search is strictly breadth-first and deterministic.
        match depth {
            Some(depth) => builder.target_max_depth(depth).spawn_bfs().join(),
            None => builder.spawn_bfs().join(),
        }
    };
    let checker = search(None);
    let mut found = counterexample(&checker, describe);
    // The search runs slightly past the first violation, so its counterexample may not be the
    // shortest. Repeat it with a depth limit until it finds no shorter one.
    while let Some((_, steps)) = &found {
        let shorter = search(Some(steps.len() + 1));
        match counterexample(&shorter, describe) {
            None => break,
            better => found = better,
        }
    }
    let missed = |name: &&'static str| checker.discovery(name).is_none();
    let unreached = match found {
        Some(_) => Vec::new(),
        None => witnesses(&model).into_iter().filter(missed).collect(),
    };
    let cpu_time = cpu_time().zip(before).map(|(now, before)| now.saturating_sub(before));
    Outcome {
        states: checker.unique_state_count(),
        depth: checker.max_depth(),
        took: cpu_time.unwrap_or_else(|| start.elapsed()),
        memory: peak_memory(),
        violation: found,
        unreached,
    }
}

fn witnesses(model: &impl Model) -> Vec<&'static str> {
    let all = model.properties().into_iter();
    all.filter(|property| !property.expectation.discovery_is_failure())
        .map(|property| property.name)
        .collect()
}

fn counterexample<M: Model>(
    checker: &impl Checker<M>,
    describe: Describe<M>,
) -> Option<(&'static str, Vec<String>)>
where
    M::State: Clone + PartialEq,
    M::Action: Clone + PartialEq,
{
    let safety_properties = checker.model().properties().into_iter();
    safety_properties
        .filter(|property| property.expectation.discovery_is_failure())
        .find_map(|property| Some((property.name, checker.discovery(property.name)?)))
        .map(|(name, path)| (name, describe(&path.into_vec())))
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { states, depth, took, .. } = self;
        write!(f, "{states} states, depth {depth}, {:.1} s", took.as_secs_f64())?;
        if let Some(memory) = self.memory {
            write!(f, ", {memory} MiB")?;
        }
        for name in &self.unreached {
            write!(f, "\n  never reached a state in which {name}")?;
        }
        let Some((name, lines)) = &self.violation else { return write!(f, ": holds") };
        write!(f, ": violated after {} steps: {name}", lines.len())?;
        lines.iter().try_for_each(|line| write!(f, "\n    {line}"))
    }
}

/// Formats a path through the state space with one line for each step and its effect.
fn lines(path: &[(State, Option<Action>)]) -> Vec<String> {
    path.windows(2)
        .filter_map(|pair| {
            let (_, action) = pair[0];
            action.map(|action| format!("{action}{}", describe_effect(action, &pair[1].0)))
        })
        .collect()
}

fn describe_effect(action: Action, after: &State) -> String {
    match action {
        Action::Win { attempt, .. } if after.attempts[attempt].highest > 0 => {
            format!(": candidate token is {}", after.attempts[attempt].highest)
        }
        Action::Deliver { attempt, node, what } => {
            describe_delivery(what, attempt, &after.nodes[node])
        }
        Action::Client { attempt, what: Client::Acquired } => {
            // Only fenced attempts have a candidate token. Others use 1 as a placeholder.
            let attempt = after.attempts[attempt];
            if attempt.highest > 0 {
                format!(" with token {}", attempt.token)
            } else {
                String::new()
            }
        }
        Action::Operator { node, .. } | Action::Join { node, .. } => {
            describe_record(&after.nodes[node])
        }
        _ => String::new(),
    }
}

fn describe_delivery(what: Message, attempt: usize, node: &Node) -> String {
    let exchange = node.exchanges[attempt];
    match what {
        Message::Acquire => match exchange.acquire {
            Acquire::Granted(counter) if counter > 0 => format!(": granted, counter is {counter}"),
            Acquire::Granted(_) => ": granted".to_owned(),
            _ => format!(": key is set, but the grant does not count; counter is {}", node.counter),
        },
        Message::Certify => format!(": counter is {}", node.counter),
        Message::Extend if exchange.extend == Extend::Missing => ": key is missing".to_owned(),
        Message::Extend if exchange.repair > 0 && !node.holds(attempt) => {
            ": key is missing, reported after the round succeeded".to_owned()
        }
        Message::Extend => ": key is extended".to_owned(),
        _ => String::new(),
    }
}

fn describe_record(node: &Node) -> String {
    let Some(record) = node.record else { return String::new() };
    let current = action::membership(usize::from(record.current));
    let next = record.next.map(|next| action::membership(usize::from(next)));
    format!(": current {current}, next {}", next.unwrap_or_else(|| "none".to_owned()))
}

/// Resets the process's peak memory use to its current use. Does nothing if the system does not
/// support this.
fn reset_peak_memory() {
    let _ = std::fs::write("/proc/self/clear_refs", "5");
}

/// Returns the process's peak memory use since the last reset, in MiB.
fn peak_memory() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find(|line| line.starts_with("VmHWM:"))?;
    let kib: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
    Some(kib / 1024)
}

/// Returns the CPU time that this process has used. On a busy host, this is much less than the
/// elapsed time.
fn cpu_time() -> Option<Duration> {
    const TICKS_PER_SECOND: u64 = 100;
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // Read fields 14 and 15, `utime` and `stime`. Count from the end of the process name, which may
    // contain any character.
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks = fields.split_whitespace().skip(11).take(2).map(str::parse::<u64>);
    let ticks: u64 = ticks.sum::<Result<_, _>>().ok()?;
    Some(Duration::from_millis(ticks * (1000 / TICKS_PER_SECOND)))
}
