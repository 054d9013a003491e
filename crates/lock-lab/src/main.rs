//! The `lock-lab` command-line program.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};
use lock_lab::hazard::{self, HAZARDS, Hazard};
use lock_lab::race::Race;
use lock_lab::recipe::{self, RECIPES, RecipeInfo};
use lock_lab::{html, matrix};

/// Run common Redis lock recipes on real servers and show which faults break them
///
/// lock-lab starts its own servers. Set QUORLOCK_BACKEND to auto, containers, processes or embedded
/// to choose how they run.
#[derive(Debug, Parser)]
struct Options {
    #[command(subcommand)]
    what: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// List the recipes and hazards
    List,
    /// Run every hazard against every recipe and print the results (takes up to a minute)
    Matrix {
        /// Also write an HTML report with the full log of each scenario to FILE
        #[arg(long, value_name = "FILE")]
        html: Option<PathBuf>,
    },
    /// Run one hazard against one recipe and print every command
    Show {
        /// The number or name of the recipe (see `list`)
        #[arg(value_parser = parse_recipe)]
        recipe: &'static RecipeInfo,
        /// The name of the hazard (see `list`)
        #[arg(value_parser = parse_hazard)]
        hazard: &'static Hazard,
    },
    /// Run clients that compete for one lock, and count how often holders overlap
    Race {
        /// The number or name of the recipe (see `list`)
        #[arg(value_parser = parse_recipe)]
        recipe: &'static RecipeInfo,
        /// Start this many clients
        #[arg(long, default_value_t = 8)]
        clients: usize,
        /// Run the race for this many seconds
        #[arg(long, default_value_t = 5.0)]
        seconds: f64,
        /// Hold the lock for this many milliseconds each time
        #[arg(long, default_value_t = 1)]
        hold_ms: u64,
        /// Set the lock's TTL, in seconds
        #[arg(long, default_value_t = 10)]
        ttl: u64,
    },
}

fn parse_recipe(word: &str) -> Result<&'static RecipeInfo, String> {
    recipe::named(word).ok_or_else(|| {
        "unknown recipe; run `lock-lab list` to see the numbers and names".to_owned()
    })
}

fn parse_hazard(word: &str) -> Result<&'static Hazard, String> {
    hazard::named(word)
        .ok_or_else(|| "unknown hazard; run `lock-lab list` to see the names".to_owned())
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Options::parse().what).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("lock-lab: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(task: Task) -> Result<(), Box<dyn std::error::Error>> {
    match task {
        Task::List => list(),
        Task::Matrix { html } => {
            let cells = matrix::run_all(None).await?;
            print!("{}", matrix::table(&cells));
            if let Some(path) = html {
                std::fs::write(&path, html::page(&cells))?;
                println!("\nwrote the HTML report to {}", path.display());
            }
        }
        Task::Show { recipe, hazard } => {
            let cell = matrix::run(recipe, hazard).await?;
            println!(
                "recipe {}: {}\nlesson: {}\nhazard: {}\n",
                recipe.number, recipe.title, recipe.lesson, hazard.title
            );
            cell.log.iter().for_each(|line| println!("{line}"));
            println!("\n{}", cell.verdict);
        }
        Task::Race { recipe, clients, seconds, hold_ms, ttl } => {
            let race = Race {
                clients,
                length: Duration::try_from_secs_f64(seconds)?,
                hold: Duration::from_millis(hold_ms),
                ttl: Duration::from_secs(ttl),
            };
            println!("recipe {}: {}", recipe.number, recipe.title);
            println!("{}", race.run(recipe).await?);
        }
    }
    Ok(())
}

fn list() {
    println!("Recipes:");
    for info in &RECIPES {
        println!("{:>4}  {:<16} {}", info.number, info.name, info.title);
    }
    println!("\nHazards:");
    for hazard in &HAZARDS {
        println!("      {:<18} {}", hazard.name, hazard.title);
    }
}
