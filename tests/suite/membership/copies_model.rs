//! Compares a server that evicts keys all the time with one that loses none.

use quorlock::seam::guard_of;
use quorlock::{Error, Guard, JobOutcome, Redlock};
use quorlock_testkit::embedded::Reply;
use quorlock_testkit::simulation::Dice;
use quorlock_testkit::{scaled, seed};
use tokio::time::sleep;

use super::caches::{COPIES, Caches, SECOND, cache_with_copies};
use crate::support::{MINUTE, MS};

/// Names that resemble each other, or the members of the set of copies.
const NAMES: [&str; 9] = ["a", "a ", "a b", "a\0", "a\u{1}", "é", "1:a", "1:a x", "quorlock"];

#[derive(Clone, Debug)]
enum Step {
    Lock(Vec<String>),
    Fence(Vec<String>),
    Read(Vec<String>),
    Inspect(Vec<String>),
    Job(String),
    Extend(usize),
    Downgrade(usize),
    Release(usize),
    Die(usize),
}

fn choose_step(dice: &mut Dice, held: usize) -> Step {
    let mut names =
        Vec::from_iter((0..=dice.below(2)).map(|_| NAMES[dice.below(NAMES.len())].to_owned()));
    names.sort();
    names.dedup();
    if dice.below(30) == 0 {
        names.extend((names.len()..64).map(|number| number.to_string()));
    }
    let guard = dice.below(held.max(1));
    match dice.below(if held == 0 { 7 } else { 15 }) {
        0 | 1 => Step::Lock(names),
        2 => Step::Fence(names),
        3 | 4 => Step::Read(names),
        5 => Step::Inspect(names),
        6 => Step::Job(dice.below(30).to_string()),
        7 | 8 => Step::Extend(guard),
        9 => Step::Downgrade(guard),
        10 => Step::Die(guard),
        _ => Step::Release(guard),
    }
}

struct Client {
    redlock: Redlock,
    /// Each guard, and whether it can be downgraded.
    held: Vec<(Guard, bool)>,
}

impl Client {
    /// Returns a number that describes the step's result.
    async fn take(&mut self, step: Step) -> Result<usize, Error> {
        let Self { redlock, held } = self;
        match step {
            Step::Lock(names) => {
                held.push((redlock.try_lock(names).without_auto_renew().await?, true))
            }
            Step::Fence(names) => {
                redlock.try_lock(names).fenced().await?.release().await.map(drop)?
            }
            Step::Read(names) => {
                held.push((guard_of(redlock.try_read(names).without_auto_renew().await?), false));
            }
            Step::Inspect(names) => return Ok(redlock.holders(names).await?.by_quorum.len()),
            Step::Job(run_id) => {
                let outcome =
                    redlock.try_lock("job").run_job(run_id, async { Ok::<_, ()>(()) }).await?;
                return Ok(matches!(outcome, JobOutcome::Succeeded(())).into());
            }
            Step::Extend(index) => held[index].0.extend().await?,
            Step::Downgrade(index) if held[index].1 => {
                let reader = held.remove(index).0.downgrade().await?;
                held.push((guard_of(reader), false));
            }
            Step::Die(index) if held[index].1 => drop(held.remove(index).0.into_lease()?),
            Step::Release(index) | Step::Downgrade(index) | Step::Die(index) => {
                held.remove(index).0.release().await?;
            }
        }
        Ok(held.len())
    }
}

#[tokio::test(start_paused = true)]
async fn g1_every_call_has_the_same_result_as_on_a_server_that_loses_no_keys() {
    let (evicting, intact) = (cache_with_copies().await, Caches::new(1));
    intact.0[0].set_eviction_policy("noeviction");
    let mut clients =
        [&evicting, &intact].map(|it| Client { redlock: it.client(), held: Vec::new() });
    let mut dice = Dice::new(seed(), "copies");
    let (mut granted, mut denied) = (0, 0);
    for number in 0..scaled(400, 5_000) {
        // Steps without a pause give their copies the same score.
        if dice.chance(0.3) {
            sleep(700 * MS).await;
        }
        evicting.0[0].evict(|_| dice.below(4) > 0);
        let step = choose_step(&mut dice, clients[0].held.len());
        let mut results = Vec::new();
        for client in &mut clients {
            let result = client.take(step.clone()).await;
            results.push(result.map_err(|error| std::mem::discriminant(&error)));
        }
        assert_eq!(results[0], results[1], "step {number}: {step:?}");
        if matches!(step, Step::Lock(_) | Step::Read(_)) {
            *if results[0].is_ok() { &mut granted } else { &mut denied } += 1;
        }
    }
    assert!(granted > 0 && denied > 0, "{granted} grants and {denied} denials");

    // Only the start of the copies and the records of jobs outlast the locks.
    clients[0].held.clear();
    sleep(MINUTE + SECOND).await;
    for _ in 0..scaled(100, 500) {
        clients[0].redlock.try_lock("last").await.unwrap().release().await.unwrap();
    }
    let left = evicting.0[0].run(&["ZRANGE", COPIES, "0", "100000000000", "BYSCORE"]);
    assert_eq!(left, Reply::Array(Vec::new()));
}
