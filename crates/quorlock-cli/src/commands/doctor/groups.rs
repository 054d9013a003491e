//! Defines the rules about a Sentinel group or a cluster, which compare the answers of its
//! witnesses: the sentinels or the cluster members.
//!
//! A witness that does not answer, or that the others have forgotten, may be running on the other
//! side of a partition. A fix that changes who forms a majority must therefore first require that
//! such witnesses have stopped for good.

use std::collections::BTreeSet;
use std::time::Duration;

use quorlock::NodeErrorKind;
use quorlock::seam::cli::{GroupSurvey, MIN_WITNESSES, WitnessSurvey, WitnessView, majority};

use crate::commands::doctor::facts::{Facts, Node};
use crate::commands::doctor::findings::{Problem, Severity};

/// The number of witnesses above which asking them all is a noticeable load.
const MANY_WITNESSES: usize = 16;
/// The TTL that outlasts the synchronization of a replica, or a reset of the sentinels.
pub(crate) const MAINTENANCE_TTL: Duration = Duration::from_secs(30);

/// Returns the answers that the node's witnesses gave, with the address of each.
pub(crate) fn views(survey: &GroupSurvey) -> impl Iterator<Item = (&str, &WitnessView)> + Clone {
    survey.witnesses.iter().filter_map(|it| Some((&*it.address, it.answer.as_ref().ok()?)))
}

/// Returns whether the witness that is listed at this address has answered, at any address.
fn has_answered(survey: &GroupSurvey, witness: &WitnessSurvey) -> bool {
    views(survey).any(|(_, view)| witness.listed_as.as_ref() == Some(&view.id))
}

/// Returns the number of witnesses that have answered, at any address.
fn running(survey: &GroupSurvey) -> usize {
    views(survey).map(|(_, view)| &view.id).collect::<BTreeSet<_>>().len()
}

/// Returns the node's survey, unless the node's own error already explains why it found no primary.
///
/// The survey has its own connections, which a load balancer can send to other witnesses. It can
/// therefore fail although the node works.
fn unreported_survey(node: &Node) -> Option<&GroupSurvey> {
    node.survey.as_ref().filter(|survey| survey.primary.is_some() || !node.is_unusable())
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
    let fix = "run `quorlock doctor` again, then check the network, DNS, these servers\n\
               and the URL (docs/sentinel-and-cluster.md)";
    Problem::new("unconfirmed", Severity::Error, "has no confirmed primary", why, fix)
        .with_detail(message.to_owned())
}

/// Reports a working node whose witnesses have all answered the survey, but confirmed no primary.
/// Other rules report the witnesses that have not answered.
pub(crate) fn inconclusive_survey(node: &Node, _: &Facts) -> Option<Problem> {
    let survey = unreported_survey(node).filter(|survey| survey.primary.is_none())?;
    let have_all_answered = survey.witnesses.iter().all(|witness| witness.answer.is_ok());
    have_all_answered.then(|| {
        let detail = format!(
            "on a second connection, which found {} of its sentinels or members",
            survey.count
        );
        Problem { severity: Severity::Warning, ..unconfirmed(&detail) }
    })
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
    let fix = "if they should be one group, check the network between them\n\
               otherwise, list only the hosts of one group, the same in every client";
    let problem = Problem::new("seeds", Severity::Error, what, why, fix);
    Some(problem.with_detail(format!("{one} and {other}")))
}

pub(crate) fn misconfigured_witnesses(node: &Node, _: &Facts) -> Option<Problem> {
    let survey = unreported_survey(node)?;
    let what = "has sentinels or members that reject the client";
    let why = "They cannot confirm the primary, so the group tolerates fewer failures.";
    let fix = "give the user the same password and permissions on each of them\n\
               (docs/sentinel-and-cluster.md)";
    let problem = Problem::new("witness-rights", Severity::Error, what, why, fix);
    listing(problem, survey.witnesses.iter().filter(|it| is_misconfigured(it)))
}

pub(crate) fn wrong_announcements(node: &Node, _: &Facts) -> Option<Problem> {
    let survey = node.survey.as_ref()?;
    let what = "has sentinels or members that announce an unusable address";
    let why = "They answer at an address in the URL, but not at the one that they announce.";
    let fix = "set `sentinel announce-ip` or `cluster-announce-ip` to an address\n\
               that clients can reach, and that the TLS certificate covers";
    // A member with both a host name and an IP address needs to be reachable at only one.
    let has_working_announcement = |witness: &WitnessSurvey| {
        let mut announced = survey.witnesses.iter().filter(|it| it.is_announced);
        announced.any(|it| it.listed_as == witness.listed_as && it.answer.is_ok())
    };
    let is_wrong = |it: &&WitnessSurvey| {
        it.answer.is_err() && has_answered(survey, it) && !has_working_announcement(it)
    };
    let problem = Problem::new("announced", Severity::Error, what, why, fix);
    listing(problem, survey.witnesses.iter().filter(is_wrong))
}

pub(crate) fn dead_witnesses(node: &Node, _: &Facts) -> Option<Problem> {
    let has_primary = unreported_survey(node).is_some();
    // If no witness answers on any connection, the node's own error already says so.
    let survey = node.survey.as_ref().filter(|survey| has_primary || running(survey) > 0)?;
    let is_dead = |it: &&WitnessSurvey| {
        let is_expected = it.answer.is_err() || it.listed_as.is_some();
        is_expected && !has_answered(survey, it) && !is_misconfigured(it)
    };
    let dead: Vec<_> = survey.witnesses.iter().filter(is_dead).collect();
    let what = "has sentinels or members that do not answer";
    let mut why =
        "They still count toward the total, so the group tolerates fewer failures. If they are \
         only cut off, replacing or removing them can give a lock to two clients."
            .to_owned();
    let group = node.access.address.sentinel_group();
    if group.is_some() {
        why += &format!(" A reset can end held locks whose TTL is below {MAINTENANCE_TTL:?}.");
    }
    let fix = removal_advice(group, running(survey), &dead);
    let severity = if has_primary { Severity::Warning } else { Severity::Error };
    let problem = Problem::new("witness-down", severity, what, why, fix);
    let with_address: BTreeSet<_> = survey.witnesses.iter().flat_map(|it| &it.listed_as).collect();
    let without_address = survey.count.saturating_sub(with_address.len());
    listing(problem.clone(), dead.into_iter()).or_else(|| {
        (without_address > 0)
            .then(|| problem.with_detail(format!("{without_address} without an address")))
    })
}

/// Explains how to get rid of the `dead` witnesses. `group` is the name of a Sentinel group, or `None`
/// for a cluster.
fn removal_advice(group: Option<&str>, running: usize, dead: &[&WitnessSurvey]) -> String {
    let command = if group.is_some() { "SENTINEL RESET" } else { "CLUSTER FORGET" };
    if running == 0 {
        return "check the network, and every sentinel or member behind this address\n\
                then run `quorlock doctor` again, because none of them was checked"
            .to_owned();
    }
    let condition = "check the network and DNS, and start any that have stopped;\n\
                     only if all of them have stopped for good, and the others can all\n\
                     reach each other,";
    if running < MIN_WITNESSES {
        return format!(
            "{condition} add new ones until {MIN_WITNESSES} are running;\n\
             do not use `{command}` before then, because too few would remain"
        );
    }
    if let Some(group) = group {
        return format!("{condition} run this on each running one, 30s apart:\n{command} {group}");
    }
    let ids: BTreeSet<_> = dead.iter().filter_map(|witness| witness.listed_as.as_ref()).collect();
    let commands: Vec<_> = ids.into_iter().map(|id| format!("\n{command} {id}")).collect();
    format!(
        "{condition} remove them on each running member. First read\n\
         \"Rules for operators\" in docs/sentinel-and-cluster.md if they own\n\
         or import slots{}",
        commands.concat()
    )
}

pub(crate) fn old_members(node: &Node, _: &Facts) -> Option<Problem> {
    let versions = views(node.survey.as_ref()?)
        .filter_map(|(address, view)| Some(format!("{address}: {}", view.old_version.as_ref()?)));
    let versions: Vec<_> = versions.collect();
    let what = "has members that can return to an earlier primary";
    let why = "In these versions, two failovers during a partition can give a lock to two clients.";
    let fix = "upgrade every member to at least Redis 7.2.11 or Valkey 8";
    let problem = Problem::new("old-members", Severity::Error, what, why, fix);
    (!versions.is_empty()).then(|| problem.with_detail(versions.join("; ")))
}

pub(crate) fn disagreement(node: &Node, _: &Facts) -> Option<Problem> {
    let survey = unreported_survey(node)?;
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
    let fix = "keep the locks in a smaller group (docs/sentinel-and-cluster.md)";
    let problem =
        Problem::new("witnesses", Severity::Warning, "has many sentinels or members", why, fix);
    Some(problem.with_detail(count.to_string()))
}

pub(crate) fn low_quorum(node: &Node, _: &Facts) -> Option<Problem> {
    // A majority that counts dead sentinels could be more than the others can ever reach.
    let survey = node.survey.as_ref().filter(|survey| running(survey) >= survey.count)?;
    let majority = majority(survey.count);
    let quorum =
        views(survey).map(|(_, view)| view.quorum).find(|it| (1..majority).contains(it))?;
    let what = "has a Sentinel `quorum` below the majority";
    let why = "Sentinels that are reset during a partition could then confirm an old primary.";
    let fix = format!("set the `quorum` of the group to {majority} on every sentinel");
    let problem = Problem::new("sentinel-quorum", Severity::Warning, what, why, fix);
    Some(problem.with_detail(format!("{quorum} of {}", survey.count)))
}

pub(crate) fn high_quorum(node: &Node, _: &Facts) -> Option<Problem> {
    let survey = node.survey.as_ref().filter(|survey| survey.count >= MIN_WITNESSES)?;
    let quorum = views(survey).map(|(_, view)| view.quorum).find(|it| *it > survey.count)?;
    let what = "has a Sentinel `quorum` above the number of sentinels";
    let why = "No primary can be confirmed, and Sentinel cannot fail over for any application.";
    let majority = majority(survey.count);
    let fix = if majority <= running(survey) {
        format!(
            "check the network, and start any sentinels that are missing;\n\
             only if all of those have stopped for good,\n\
             set the `quorum` of the group to {majority} on every sentinel"
        )
    } else {
        "first follow the fix for the sentinels that do not answer".to_owned()
    };
    let problem = Problem::new("sentinel-quorum", Severity::Error, what, why, fix);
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
        let fix = "raise `time_limit`, to at most a third of\n\
                   the shortest `ttl` of any client (A6 in docs/guarantees.md)";
        Problem::new("witness-slow", Severity::Warning, what, why, fix)
            .with_detail(format!("{}ms for a majority", latency.as_millis()))
    })
}

pub(crate) fn migration(node: &Node, _: &Facts) -> Option<Problem> {
    let why = "No new lock is granted until the migration has finished. If it is abandoned, or \
               its target is removed with CLUSTER FORGET, a lock whose key has already moved can \
               be granted a second time.";
    let fix = "finish the migration; for the risks of abandoning it, see\n\
               \"Rules for operators\" in docs/sentinel-and-cluster.md";
    let what = "is migrating the slot of the locks";
    let is_migrating = views(node.survey.as_ref()?).any(|(_, view)| view.is_migrating);
    is_migrating.then(|| Problem::new("migration", Severity::Warning, what, why, fix))
}
