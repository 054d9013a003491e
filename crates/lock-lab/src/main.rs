//! The command `lock-lab`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};
use lock_lab::hazard::{self, HAZARDS, Hazard};
use lock_lab::race::Race;
use lock_lab::recipe::{self, About, RECIPES};
use lock_lab::{html, matrix};

/// Plays common recipes for a Redis lock on real servers, and shows what breaks each
///
/// It starts its own servers. QUORLOCK_BACKEND=auto|containers|processes|embedded chooses their
/// kind.
#[derive(Debug, Parser)]
struct Options {
    #[command(subcommand)]
    what: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Lists the recipes and the hazards
    List,
    /// Plays every hazard on every recipe, and prints a table; takes up to a minute
    Matrix {
        /// Also write a page to this file, with every command of each cell
        #[arg(long, value_name = "FILE")]
        html: Option<PathBuf>,
    },
    /// Plays one hazard on one recipe, and prints every command
    Show {
        /// Number or name of a recipe (see `list`)
        #[arg(value_parser = recipe_of)]
        recipe: &'static About,
        /// Name of a hazard (see `list`)
        #[arg(value_parser = hazard_of)]
        hazard: &'static Hazard,
    },
    /// Lets clients compete for one lock, and counts how often two hold it at once
    Race {
        /// Number or name of a recipe (see `list`)
        #[arg(value_parser = recipe_of)]
        recipe: &'static About,
        /// Number of clients
        #[arg(long, default_value_t = 8)]
        clients: usize,
        /// Duration, in seconds
        #[arg(long, default_value_t = 5.0)]
        seconds: f64,
        /// How long each holder works, in milliseconds
        #[arg(long, default_value_t = 1)]
        hold_ms: u64,
        /// TTL of the lock, in seconds
        #[arg(long, default_value_t = 10)]
        ttl: u64,
    },
}

fn recipe_of(word: &str) -> Result<&'static About, String> {
    recipe::named(word)
        .ok_or_else(|| "no recipe has that number or name: `lock-lab list`".to_owned())
}

fn hazard_of(word: &str) -> Result<&'static Hazard, String> {
    hazard::named(word).ok_or_else(|| "no hazard has that name: `lock-lab list`".to_owned())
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
            let cells = matrix::play_all().await?;
            print!("{}", matrix::table(&cells));
            if let Some(path) = html {
                std::fs::write(&path, html::page(&cells))?;
                println!("\n{} has every command of each cell", path.display());
            }
        }
        Task::Show { recipe, hazard } => {
            let cell = matrix::play(recipe, hazard).await?;
            println!(
                "recipe {}: {}\nlesson: {}\nhazard: {}\n",
                recipe.number, recipe.title, recipe.lesson, hazard.title
            );
            cell.story.iter().for_each(|line| println!("{line}"));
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
    println!("recipes");
    for about in &RECIPES {
        println!("{:>4}  {:<16} {}", about.number, about.name, about.title);
    }
    println!("\nhazards");
    for hazard in &HAZARDS {
        println!("      {:<18} {}", hazard.name, hazard.title);
    }
}
