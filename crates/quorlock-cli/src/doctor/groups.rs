//! Defines the rules about a Sentinel group or a cluster, which compare the answers of its
//! witnesses: the sentinels or the cluster members.

use std::collections::BTreeSet;
use std::time::Duration;

use quorlock::NodeErrorKind;
use quorlock::seam::{GroupSurvey, WitnessSurvey, WitnessView};

use crate::doctor::facts::{Facts, Node};
use crate::doctor::findings::{Problem, Severity};

/// The number of witnesses above which asking them all is a noticeable load.
const MANY_WITNESSES: usize = 16;
/// The time that a failover needs after the failure has been detected, including reconnecting and
/// the pause before the new primary is used.
const FAILOVER_TIME: Duration = Duration::from_secs(5);

/// Returns the answers that the node's witnesses gave, with the address of each.
fn views(survey: &GroupSurvey) -> impl Iterator<Item = (&str, &WitnessView)> + Clone {
    survey.witnesses.iter().filter_map(|it| Some((&*it.address, it.answer.as_ref().ok()?)))
}

/// Returns whether the witness that is listed at this address has answered, at any address.
fn has_answered(survey: &GroupSurvey, witness: &WitnessSurvey) -> bool {
    views(survey).any(|(_, view)| witness.listed_as.as_ref() == Some(&view.id))
}

fn is_misconfigured(witness: &WitnessSurvey) -> bool {
    witness.answer.as_ref().is_err_and(|failure| failure.kind() == NodeErrorKind::Misconfigured)
}

/// Adds the addresses and failures of `witnesses` to `problem`, or returns `None` if there are none.
fn listing<'a>(
    problem: Problem,
    witnesses: impl Iterator<Item = &'a WitnessSurvey>,
) -> Option<Problem> {
    let describe = |witness: &WitnessSurvey| match &witness.answer {
        Ok(_) => format!("{}: has another ID", witness.address),
        Err(failure) => format!("{}: {failure}", witness.address),
    };
    let lines: Vec<_> = witnesses.map(describe).collect();
    (!lines.is_empty()).then(|| problem.with_detail(lines.join("; ")))
}

/// Returns the problem of a group that is unusable because of its witnesses. `message` is the
/// library's explanation.
pub(crate) fn unconfirmed(message: &str) -> Problem {
    let why = "A primary is used only while a majority of the sentinels or cluster members names \
               it. A short gap is normal during a failover.";
    let fix = "run `quorlock doctor` again, then check these servers and the URL\n\
               (docs/deployment.md)";
    Problem::new("unconfirmed", Severity::Error, "has no confirmed primary", why, fix)
        .with_detail(message.to_owned())
}

pub(crate) fn mixed_seeds(node: &Node, _: &Facts) -> Option<Problem> {
    let survey = node.survey.as_ref()?;
    let is_seed =
        |address: &str| survey.witnesses.iter().any(|it| it.is_seed && it.address == address);
    let seeds = views(survey).filter(|(address, _)| is_seed(address));
    // New sentinels know nothing of each other yet, but they name the same primary.
    let are_unrelated =
        |a: &WitnessView, b: &WitnessView| a.knows.is_disjoint(&b.knows) && a.tenure != b.tenure;
    let (one, other) = seeds.clone().find_map(|(one, view)| {
        Some((one, seeds.clone().find(|(_, other)| are_unrelated(view, other))?.0))
    })?;
    let what = "has hosts of different groups in its URL";
    let why = "A client may use either group, so two clients could hold the same lock.";
    let fix = "in the `nodes` setting, list only the hosts of one group";
    let problem = Problem::new("seeds", Severity::Error, what, why, fix);
    Some(problem.with_detail(format!("{one} and {other}")))
}

pub(crate) fn misconfigured_witnesses(node: &Node, _: &Facts) -> Option<Problem> {
    // If there is no primary, the node's own error already lists them.
    let survey = node.survey.as_ref().filter(|survey| survey.primary.is_some())?;
    let what = "has sentinels or members that reject the client";
    let why = "They cannot confirm the primary, so the group tolerates fewer failures.";
    let fix = "give the user the same password and permissions on each of them\n\
               (docs/deployment.md)";
    let problem = Problem::new("witness-rights", Severity::Error, what, why, fix);
    listing(problem, survey.witnesses.iter().filter(|it| is_misconfigured(it)))
}

pub(crate) fn wrong_announcements(node: &Node, _: &Facts) -> Option<Problem> {
    let survey = node.survey.as_ref()?;
    let what = "has sentinels or members that announce an unusable address";
    let why = "They answer at an address in the URL, but not at the one that they announce.";
    let fix = "set `sentinel announce-ip` or `cluster-announce-ip` to an address\n\
               that clients can reach, and that the TLS certificate covers";
    let is_wrong = |it: &&WitnessSurvey| it.answer.is_err() && has_answered(survey, it);
    let problem = Problem::new("announced", Severity::Error, what, why, fix);
    listing(problem, survey.witnesses.iter().filter(is_wrong))
}

pub(crate) fn dead_witnesses(node: &Node, _: &Facts) -> Option<Problem> {
    let survey = node.survey.as_ref().filter(|survey| survey.primary.is_some())?;
    let what = "has sentinels or members that do not answer";
    let why = "They still count toward the total, so the group tolerates fewer failures.";
    let fix = "start them, or remove them once they are stopped for good\n\
               (docs/deployment.md, \"Rules for operators\")";
    let problem = Problem::new("witness-down", Severity::Warning, what, why, fix);
    let is_dead = |it: &&WitnessSurvey| {
        let is_expected = it.answer.is_err() || it.listed_as.is_some();
        is_expected && !has_answered(survey, it) && !is_misconfigured(it)
    };
    let with_address: BTreeSet<_> = survey.witnesses.iter().flat_map(|it| &it.listed_as).collect();
    let without_address = survey.count.saturating_sub(with_address.len());
    listing(problem.clone(), survey.witnesses.iter().filter(is_dead)).or_else(|| {
        (without_address > 0)
            .then(|| problem.with_detail(format!("{without_address} without an address")))
    })
}

pub(crate) fn disagreement(node: &Node, _: &Facts) -> Option<Problem> {
    let survey = node.survey.as_ref().filter(|survey| survey.primary.is_some())?;
    let (first, expected) = views(survey).next()?;
    let (second, view) = views(survey).find(|(_, view)| view.tenure != expected.tenure)?;
    let names = |view: &WitnessView| match (&view.primary, &view.tenure) {
        (Some(primary), Some((_, epoch))) => format!("{primary} in epoch {epoch}"),
        _ => "no primary".to_owned(),
    };
    let what = "has sentinels or members that disagree about the primary";
    let why = "This is normal during a failover. Otherwise, some of them are cut off, or have lost \
               their state.";
    let fix = "run `quorlock doctor` again, then check their logs";
    let detail = format!("{first} names {}, and {second} names {}", names(expected), names(view));
    Some(Problem::new("disagreement", Severity::Warning, what, why, fix).with_detail(detail))
}

pub(crate) fn many_witnesses(node: &Node, _: &Facts) -> Option<Problem> {
    let count = node.survey.as_ref().map(|it| it.count).filter(|count| *count > MANY_WITNESSES)?;
    let why = "Every busy client asks each of them twice per second, and a group with more than 64 \
               grants no locks.";
    let fix = "keep the locks in a smaller group (docs/deployment.md)";
    let problem =
        Problem::new("witnesses", Severity::Warning, "has many sentinels or members", why, fix);
    Some(problem.with_detail(count.to_string()))
}

pub(crate) fn low_quorum(node: &Node, _: &Facts) -> Option<Problem> {
    let survey = node.survey.as_ref()?;
    let majority = survey.count / 2 + 1;
    let quorum =
        views(survey).map(|(_, view)| view.quorum).find(|it| (1..majority).contains(it))?;
    let what = "has a Sentinel `quorum` below the majority";
    let why = "Sentinels that are reset during a partition could then confirm an old primary.";
    let fix = format!("set the `quorum` of the group to {majority} on every sentinel");
    let problem = Problem::new("sentinel-quorum", Severity::Warning, what, why, fix);
    Some(problem.with_detail(format!("{quorum} of {}", survey.count)))
}

pub(crate) fn slow_witnesses(node: &Node, facts: &Facts) -> Option<Problem> {
    let survey = node.survey.as_ref()?;
    let mut fastest: Vec<_> = views(survey).map(|(_, view)| (view.latency, &view.id)).collect();
    fastest.sort_unstable();
    let mut seen = BTreeSet::new();
    fastest.retain(|(_, id)| seen.insert(*id));
    let (latency, _) = fastest.get(survey.needed.checked_sub(1)?)?;
    (*latency > facts.request_timeout / 2).then(|| {
        let what = "has sentinels or members that answer slowly";
        let why = format!(
            "After an idle second, a request fails unless a majority of them answers within the \
             request timeout of {:?}.",
            facts.request_timeout
        );
        let fix = "raise `time_limit` (at most a third of `ttl`)";
        Problem::new("witness-slow", Severity::Warning, what, why, fix)
            .with_detail(format!("{}ms for a majority", latency.as_millis()))
    })
}

pub(crate) fn migration(node: &Node, _: &Facts) -> Option<Problem> {
    let why = "No new lock is granted until the migration has finished. If it is abandoned, a lock \
               whose key has already moved can be granted a second time.";
    let fix = "finish the migration (docs/deployment.md, \"Rules for operators\")";
    let what = "is migrating the slot of the locks";
    let is_migrating = views(node.survey.as_ref()?).any(|(_, view)| view.is_migrating);
    is_migrating.then(|| Problem::new("migration", Severity::Warning, what, why, fix))
}

/// Reports a TTL that a failover outlasts, unless the other nodes can renew the lock meanwhile.
pub(crate) fn short_ttl(node: &Node, facts: &Facts) -> Option<Problem> {
    let survey = node.survey.as_ref().filter(|_| facts.quorum() == facts.nodes.len())?;
    let node_timeout = || {
        let server = node.server.as_ref().filter(|server| server.is_cluster_member())?;
        server.setting("cluster-node-timeout")?.parse().ok().map(Duration::from_millis)
    };
    let detection = views(survey).filter_map(|(_, it)| it.detection).max().or_else(node_timeout)?;
    let needed = detection.saturating_add(FAILOVER_TIME).saturating_mul(3);
    (facts.ttl < needed).then(|| {
        let what = "takes too long to fail over for held locks to survive";
        let why = "If the primary crashes, commands that hold a lock may be terminated. Locks \
                   remain exclusive.";
        let fix = format!(
            "shorten `down-after-milliseconds` or `cluster-node-timeout`,\n\
             or set `ttl` and `max_ttl` to {needed:?}, which lengthens the quarantine"
        );
        Problem::new("failover-ttl", Severity::Warning, what, why, fix).with_detail(format!(
            "a crash is detected after {detection:?}, and `ttl` is {:?}",
            facts.ttl
        ))
    })
}
