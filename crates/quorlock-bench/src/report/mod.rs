//! Reports the results as a table and as JSON.

mod summary;
mod table;

use serde::Serialize;
use serde_json::json;

use self::summary::Summary;
use crate::Outcome;
use crate::contender::Name;
use crate::host::RunResult;
use crate::options::Options;
use crate::plan::Plan;
use crate::stage::BUILD;
use crate::stats::Figures;
use crate::workload::Case;

/// The result of one contender for one case in one round.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Record {
    workload: &'static str,
    case: String,
    contender: Name,
    round: usize,
    figures: Option<Figures>,
    failed: Option<String>,
}

impl Record {
    pub(crate) fn new(case: &Case, contender: Name, round: usize, outcome: RunResult) -> Self {
        let (figures, failed) = match outcome {
            Ok((figures, noted)) => (Some(figures), noted),
            Err(why) => (None, Some(why)),
        };
        Self { workload: case.workload, case: case.name.clone(), contender, round, figures, failed }
    }
}

/// Writes the JSON file, if one is requested, for the first `rounds` rounds, and returns the text table.
pub(crate) fn write(
    options: &Options,
    plan: &Plan,
    rounds: usize,
    records: &[Record],
) -> Outcome<String> {
    let machine = Machine::detect(options, plan, rounds);
    let rows = summary::of(&plan.cases, records);
    if let Some(file) = &options.json {
        let all = json!({ "machine": machine, "summary": rows, "records": records });
        std::fs::write(file, serde_json::to_string_pretty(&all)?)?;
    }
    Ok(table::table(&machine, &rows))
}

/// Groups consecutive rows by case.
fn by_case(rows: &[Summary]) -> impl Iterator<Item = &[Summary]> {
    rows.chunk_by(|one, other| (one.workload, &one.case) == (other.workload, &other.case))
}

/// The host and the settings with which the results were measured.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Machine {
    pub(crate) cores: usize,
    pub(crate) processor: String,
    /// The one-minute load average at the end of the run, including other programs.
    pub(crate) load: String,
    pub(crate) build: &'static str,
    pub(crate) nodes: String,
    pub(crate) rounds: usize,
    pub(crate) quick: bool,
    /// What ran as each rival and as the baseline.
    pub(crate) notes: Vec<String>,
}

impl Machine {
    /// Reads the host's details after `rounds` rounds have finished.
    pub(crate) fn detect(options: &Options, plan: &Plan, rounds: usize) -> Self {
        let unknown = || "unknown".to_owned();
        let read = |file| std::fs::read_to_string(file).unwrap_or_default();
        let processor = read("/proc/cpuinfo");
        let processor = processor.lines().find_map(|line| line.strip_prefix("model name"));
        Self {
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            processor: processor
                .map_or_else(unknown, |name| name.trim_start_matches([' ', '\t', ':']).to_owned()),
            load: read("/proc/loadavg").split(' ').next().unwrap_or_default().to_owned(),
            build: BUILD,
            nodes: std::env::var("QUORLOCK_BACKEND").unwrap_or_else(|_| "auto".to_owned()),
            rounds,
            quick: options.quick,
            notes: plan.notes.clone(),
        }
    }

    pub(crate) fn sentence(&self) -> String {
        let Self { cores, processor, load, build, nodes, rounds, quick, notes: _ } = self;
        let scale = if *quick { "quick" } else { "full" };
        let rounds = match rounds {
            1 => "1 round".to_owned(),
            more => format!("{more} rounds"),
        };
        format!(
            "{scale}, {rounds}, {build} build; five nodes, three for `network`, one for `single` and `handover`, or as the case is named ({nodes}); {cores} cores ({processor}), load {load} at the end"
        )
    }
}
