//! Runs every hazard against every recipe and tabulates the results.

use futures::future::try_join_all;
use futures::stream::{self, StreamExt};
use quorlock_testkit::{Backend, Cluster};

use crate::hazard::{HAZARDS, Hazard};
use crate::log::{Entry, Verdict};
use crate::monitor::Monitor;
use crate::recipe::{RECIPES, RecipeInfo, Servers};
use crate::stage::Stage;
use crate::{Error, Result};

/// The maximum number of concurrent scenarios. Scenarios spend most of their time waiting.
const MAX_CONCURRENT: usize = 12;

/// The result of running one hazard against one recipe.
#[derive(Debug, Clone)]
pub struct Cell {
    /// The recipe that was tested.
    pub recipe: &'static RecipeInfo,
    /// The hazard that it was tested against.
    pub hazard: &'static Hazard,
    /// The outcome of the scenario.
    pub verdict: Verdict,
    /// The events of the scenario, in order.
    pub log: Vec<Entry>,
    /// The backend that ran the servers, or `None` if the scenario was skipped without starting
    /// any.
    pub backend: Option<Backend>,
}

/// Runs one hazard against one recipe.
///
/// # Errors
///
/// Returns an error if the scenario cannot be run. If the recipe fails under the hazard, the cell's
/// verdict reports that instead.
pub async fn run(recipe: &'static RecipeInfo, hazard: &'static Hazard) -> Result<Cell> {
    run_on(None, recipe, hazard).await
}

async fn run_on(
    backend: Option<Backend>,
    recipe: &'static RecipeInfo,
    hazard: &'static Hazard,
) -> Result<Cell> {
    let cell = |verdict, log, backend| Cell { recipe, hazard, verdict, log, backend };
    if let Some(skip_reason) = (hazard.skip_reason)(recipe) {
        return Ok(cell(Verdict::NotApplicable(skip_reason.to_owned()), Vec::new(), None));
    }
    let mut needs = (hazard.needs)(recipe);
    needs.backend = needs.backend.or(backend);
    let stage = Stage::set(recipe, needs).await?;
    // Single-server clients log their own commands, so only quorlock's nodes need a monitor.
    let logs_own_commands = stage.info.servers != Servers::Five;
    let watched = if logs_own_commands { &[] } else { stage.nodes() };
    let monitors = try_join_all(watched.iter().map(Monitor::start)).await?;
    let verdict = (hazard.run)(&stage).await?;
    stage.until_clients_exit().await?;
    for (node, monitor) in watched.iter().zip(monitors) {
        let commands = monitor.commands(node).await?;
        let what = if commands.is_empty() { "nothing" } else { "these commands" };
        stage.log.note(format!("{} received {what}", node.name()));
        commands.iter().for_each(|command| stage.log.note(format!("  > {command}")));
    }
    let cell = cell(verdict, stage.log.lines(), Some(stage.backend()));
    // Removing containers can block for seconds, in which the keys of other scenarios would expire.
    let stopped = tokio::task::spawn_blocking(|| drop(stage)).await;
    stopped.map_err(|error| Error::Scene(format!("cannot stop the servers: {error}")))?;
    Ok(cell)
}

/// Runs every scenario, and returns the cells ordered by recipe and then by hazard.
///
/// Scenarios that work on any backend use `backend`, or otherwise `QUORLOCK_BACKEND`.
///
/// # Errors
///
/// Returns the first error in that order if any scenario cannot be run.
pub async fn run_all(backend: Option<Backend>) -> Result<Vec<Cell>> {
    let all = RECIPES.iter().flat_map(|info| HAZARDS.iter().map(move |hazard| (info, hazard)));
    let scenarios = all
        .enumerate()
        .map(|(index, (info, hazard))| async move { (index, run_on(backend, info, hazard).await) });
    let concurrency = MAX_CONCURRENT.min(Cluster::concurrency_limit());
    // Use `buffer_unordered` so that a slow scenario does not keep later ones from starting.
    let mut results: Vec<_> = stream::iter(scenarios).buffer_unordered(concurrency).collect().await;
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, cell)| cell).collect()
}

/// Returns the cell for `recipe` and `hazard`, if `cells` contains one.
pub(crate) fn find<'a>(
    cells: &'a [Cell],
    recipe: &RecipeInfo,
    hazard: &Hazard,
) -> Option<&'a Cell> {
    cells.iter().find(|it| it.recipe.number == recipe.number && it.hazard.name == hazard.name)
}

/// Formats the results as a plain-text table with a row for each hazard and a column for each
/// recipe.
pub fn table(cells: &[Cell]) -> String {
    const WIDTH: usize = 10;
    let mut text = format!("{:<18}", "");
    for recipe in &RECIPES {
        text += &format!(" {:>WIDTH$}", recipe.number);
    }
    text.push('\n');
    for hazard in &HAZARDS {
        text += &format!("{:<18}", hazard.name);
        for recipe in &RECIPES {
            let word = find(cells, recipe, hazard).map(|cell| cell.verdict.word());
            text += &format!(" {:>WIDTH$}", word.unwrap_or_default());
        }
        text.push('\n');
    }
    text
}
