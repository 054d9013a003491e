//! What is wrong with the nodes, as the doctor shows it to people and to programs.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::{IsTerminal, Result, Write, stdout};
use std::mem::take;

use clap::builder::styling::{AnsiColor, Style};
use serde::Serialize;
use serde_json::{Value, json};

use crate::doctor::facts::{Facts, Node};
use crate::print::{plain, print_json};

type Text = Cow<'static, str>;

/// How bad a finding is. The worst comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Weight {
    /// Locks cannot be acquired, or two clients could hold the same one.
    Error,
    /// Locks work today, and will not if nothing is done.
    Warning,
    /// Good to know.
    Note,
}

/// What is wrong with one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Problem {
    /// The name of the rule, for programs that read the findings.
    pub(crate) rule: &'static str,
    pub(crate) weight: Weight,
    /// What is wrong, in the words that follow the name of a node.
    pub(crate) what: Text,
    /// What is special about this node. May be empty.
    #[serde(skip)]
    pub(crate) detail: Text,
    /// Why it matters to a lock.
    pub(crate) why: Text,
    /// What mends it. A command for the server has a line of its own, so that it can be copied.
    pub(crate) fix: Text,
}

impl Problem {
    pub(crate) fn new(
        rule: &'static str,
        weight: Weight,
        what: impl Into<Text>,
        why: impl Into<Text>,
        fix: impl Into<Text>,
    ) -> Self {
        let (what, why, fix) = (what.into(), why.into(), fix.into());
        Self { rule, weight, what, detail: "".into(), why, fix }
    }

    pub(crate) fn with_detail(self, detail: impl Into<Text>) -> Self {
        Self { detail: detail.into(), ..self }
    }
}

/// A node that has the problem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Concerned {
    pub(crate) node: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(crate) detail: Text,
}

/// One problem, and the nodes that have it.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Finding {
    #[serde(flatten)]
    pub(crate) problem: Problem,
    pub(crate) nodes: Vec<Concerned>,
}

/// Makes one finding of what several nodes have in common, and puts the worst first.
pub(crate) fn findings(problems: impl IntoIterator<Item = (String, Problem)>) -> Vec<Finding> {
    let mut findings: Vec<Finding> = Vec::new();
    for (node, mut problem) in problems {
        let concerned = Concerned { node, detail: take(&mut problem.detail) };
        match findings.iter_mut().find(|finding| finding.problem == problem) {
            Some(finding) => finding.nodes.push(concerned),
            None => findings.push(Finding { problem, nodes: vec![concerned] }),
        }
    }
    findings.sort_by_key(|finding| finding.problem.weight);
    findings
}

const WIDTH: usize = 80;
const MARGIN: &str = "  ";

/// Prints what is wrong, the worst first, and whether locks can be acquired. All is well in one
/// line.
///
/// # Errors
///
/// Standard output is closed, or the disk is full.
pub(crate) fn show_text(facts: &Facts, findings: &[Finding], places: &Places) -> Result<()> {
    let refuses_colours = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let has_colours = stdout().is_terminal() && !refuses_colours;
    let settings = wrapped(&plain(&settings(places)), "").join("\n");
    let report = report(facts, findings, has_colours);
    stdout().write_all(format!("{report}{settings}\n").as_bytes())
}

/// The settings that are no defaults, each with its place.
type Places = [(&'static str, String)];

/// Says where each setting comes from.
fn settings(places: &Places) -> String {
    let each = places.iter().map(|(name, place)| format!("`{name}` from {place}"));
    format!("Settings: {}; all others are defaults.", each.collect::<Vec<_>>().join(", "))
}

fn report(facts: &Facts, findings: &[Finding], has_colours: bool) -> String {
    let mut lines = Vec::new();
    for finding in findings {
        lines.extend(paragraph(finding, facts.nodes.len(), has_colours));
        lines.push(String::new());
    }
    if findings.iter().any(|finding| finding.problem.fix.contains(" SET")) {
        lines.extend(wrapped(LASTS, ""));
        lines.push(String::new());
    }
    lines.push(summary(facts) + "\n");
    lines.join("\n")
}

const LASTS: &str =
    "A restart undoes CONFIG SET and ACL SETUSER, unless CONFIG REWRITE or ACL SAVE follows.";

/// A line for each node, why it matters, and what mends it.
fn paragraph(finding: &Finding, of: usize, has_colours: bool) -> Vec<String> {
    let Finding { problem: Problem { weight, what, why, fix, .. }, nodes } = finding;
    let (label, colour) = match weight {
        Weight::Error => ("error", AnsiColor::Red),
        Weight::Warning => ("warning", AnsiColor::Yellow),
        Weight::Note => ("note", AnsiColor::Cyan),
    };
    let style = if has_colours { colour.on_default().bold() } else { Style::new() };
    let mut lines = Vec::new();
    let mut add = |node: &str, detail: &str| {
        let head = plain(&format!("{node} {what}"));
        let detail = plain(detail);
        let is_short = label.len() + head.len() + detail.len() + ": ()".len() < WIDTH;
        match (detail.is_empty(), is_short) {
            (true, _) => lines.push(format!("{style}{label}{style:#}: {head}")),
            (_, true) => lines.push(format!("{style}{label}{style:#}: {head} ({detail})")),
            _ => {
                lines.push(format!("{style}{label}{style:#}: {head}:"));
                lines.extend(wrapped(&detail, MARGIN));
            }
        }
    };
    let is_common = nodes.iter().all(|node| node.detail == nodes[0].detail);
    if is_common && nodes.len() == of && of > 1 {
        add("each node", &nodes[0].detail);
    } else {
        nodes.iter().for_each(|node| add(&node.node, &node.detail));
    }
    lines.extend(wrapped(&plain(why), MARGIN));
    // Not wrapped: commands are copied.
    for (index, line) in fix.lines().enumerate() {
        let label = match (index, is_for_redis(fix)) {
            (0, true) => "fix, in redis-cli:",
            (0, false) => "fix:",
            (_, true) => "                  ",
            (_, false) => "    ",
        };
        lines.push(format!("{MARGIN}{label} {}", plain(line)));
    }
    lines
}

/// Whether a fix consists of commands for the server: these begin with a word in capitals.
fn is_for_redis(fix: &str) -> bool {
    fix.split(' ')
        .next()
        .is_some_and(|word| word.len() > 1 && word.chars().all(|it| it.is_ascii_uppercase()))
}

/// Breaks a text into lines between its words.
fn wrapped(text: &str, margin: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        let is_short = |line: &&mut String| line.chars().count() + word.chars().count() < WIDTH;
        match lines.last_mut().filter(is_short) {
            Some(line) => line.extend([" ", word]),
            None => lines.push(format!("{margin}{word}")),
        }
    }
    lines
}

/// Whether locks can be acquired.
fn summary(facts: &Facts) -> String {
    let (granting, all, quorum) = (facts.granting(), facts.nodes.len(), facts.quorum());
    match granting {
        _ if granting < quorum => {
            format!(
                "No client gets a lock: it would need {quorum} of the {all} nodes, and gets {granting}."
            )
        }
        1 if all == 1 => "The node grants locks.".to_owned(),
        _ if granting == all => format!("All {all} nodes grant locks."),
        _ => match granting - quorum {
            0 => format!("{granting} of {all} nodes grant locks: no other one may fail."),
            spare => format!("{granting} of {all} nodes grant locks: {spare} more may fail."),
        },
    }
}

/// Prints one object with everything that is known.
///
/// # Errors
///
/// Standard output is closed, or the disk is full.
pub(crate) fn show_json(facts: &Facts, findings: &[Finding], places: &Places) -> Result<()> {
    let places: BTreeMap<_, _> = places.iter().map(|(name, place)| (name, place)).collect();
    let object = json!({
        "granting": facts.granting(),
        "quorum": facts.quorum(),
        "nodes": facts.nodes.iter().map(node).collect::<Vec<_>>(),
        "findings": findings,
        "settings": places,
    });
    print_json(&object)
}

fn node(node: &Node) -> Value {
    let server = node.server.as_ref();
    let measured = server.filter(|server| server.clock.is_some());
    let millis = |seconds: f64| (seconds * 1e6).round() / 1e3;
    json!({
        "node": node.name,
        "grants": node.grants(),
        "quarantine_s": node.status.quarantine_secs(),
        "version": server.and_then(|server| server.info.get("redis_version")),
        "latency_ms": measured.map(|server| millis(server.latency.as_secs_f64())),
        "clock_ahead_ms": server.and_then(|server| server.clock).map(|clock| millis(clock.ahead)),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorlock::tools::parse_addresses;

    use super::*;
    use crate::config::Access;
    use crate::doctor::facts::{Server, Status};
    use crate::doctor::rules::judge;

    fn report_of(detail: &str) -> String {
        let node = |name: &str| Node {
            name: name.to_owned(),
            access: Access {
                address: parse_addresses(&[format!("unix:///{name}")]).unwrap().remove(0),
                user: "app".to_owned(),
                has_password: false,
            },
            status: Status::Grants,
            server: Some(Server::default()),
        };
        let mut nodes = ["a", "b", "c"].map(node);
        for node in &mut nodes[..2] {
            let info = [("maxmemory", "1"), ("maxmemory_policy", detail)];
            let info = info.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            node.server = Some(Server { info, ..Server::default() });
        }
        let (prefix, time_limit) = (String::new(), Duration::from_secs(1));
        let facts = Facts {
            nodes: nodes.into(),
            are_new: false,
            prefix,
            has_durable_nodes: false,
            time_limit,
        };
        report(&facts, &judge(&facts), false)
    }

    #[test]
    fn a_finding_names_each_node_and_says_once_why_and_what_to_do() {
        let expected = "\
error: a may evict locks (lru)
error: b may evict locks (lru)
  It deletes locks to make room, and another client gets them. Other
  applications may use this server. With `noeviction`, a full cache rejects all
  writes.
  fix: only on a dedicated lock server:
       - CONFIG SET maxmemory-policy noeviction
       otherwise, move the locks to dedicated servers (docs/maintenance.md)

A restart undoes CONFIG SET and ACL SETUSER, unless CONFIG REWRITE or ACL SAVE
follows.

All 3 nodes grant locks.
";
        assert_eq!(report_of("lru"), expected);
    }

    #[test]
    fn what_servers_say_is_harmless_and_fits_a_terminal() {
        let report = report_of(&"\x1b[2J long ".repeat(20));
        assert!(report.contains(r"\u{1b}[2J") && !report.contains('\x1b'), "{report}");
        assert!(report.lines().all(|line| line.chars().count() <= WIDTH), "{report}");
    }
}
