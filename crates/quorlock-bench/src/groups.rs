//! Compares a Sentinel group or a cluster as the only node with a primary that is used directly.

use std::path::Path;
use std::time::Instant;

use futures::future::try_join_all;
use quorlock_testkit::group::{Group, Member, PREFIX, Topology};

use crate::Outcome;
use crate::child::{ChildProcess, Measured};
use crate::contender::libraries::builder;
use crate::load::{Job, Load};
use crate::servers::{cpu, sum};
use crate::stage::{DONE, READY};
use crate::stats::{Figures, note, ratio};

/// The prefix for direct access, which needs its own membership record. It is as long as [`PREFIX`].
const DIRECT_PREFIX: &str = "{plain}:";
const DIRECT: usize = 0;
const GROUP: usize = 1;
/// The order of the runs. It is symmetric, so that a steady change in the host's speed cancels out.
const ORDER: [usize; 4] = [DIRECT, GROUP, GROUP, DIRECT];
const RUNS_PER_SIDE: u32 = ORDER.len() as u32 / 2;
/// The names of the figures that [`counters`] provides, in the same order.
const WITNESS_FIGURES: [&str; 3] =
    ["witness_commands_per_s", "witness_bytes_per_s", "witness_cpu_us_per_s"];

/// Runs `job` through a new group and directly, each for a total of the job's window.
pub(crate) async fn measure(topology: Topology, program: &Path, job: &Job) -> Measured {
    let group = Group::builder(topology).start().await?;
    let primary = group.primary().await?;
    let replicas = group.replicas_of(primary).await;
    // A cluster member refuses `redis://`, so a standalone primary with as many replicas stands in.
    let stand_in = match topology {
        Topology::Sentinel => None,
        Topology::Cluster => Some(Group::sentinel().replicas(replicas.len()).start().await?),
    };
    let direct = stand_in.as_ref().unwrap_or(&group);
    let jobs = [
        with_node(job, direct.url_of(direct.primary().await?), DIRECT_PREFIX),
        with_node(job, group.url(), PREFIX),
    ];
    try_join_all(jobs.iter().map(wait_out_quarantine)).await?;
    // On a member that stores the locks, their traffic would hide the cost of being a witness.
    let stores_no_locks = |member: &&Member| *member != primary && !replicas.contains(member);
    let witnesses: Vec<_> = group.witnesses().iter().filter(stores_no_locks).collect();
    let (mut means, mut noted) = ([Figures::new(), Figures::new()], None);
    for side in ORDER {
        let (figures, why) = run(program, &jobs[side], &witnesses).await?;
        for (name, value) in figures {
            *means[side].entry(name).or_default() += value / f64::from(RUNS_PER_SIDE);
        }
        noted = noted.or(why);
    }
    Ok((compare(&means[GROUP], &means[DIRECT], &job.load), noted))
}

/// Returns the job for a single run with `url` as the only node.
fn with_node(job: &Job, url: String, prefix: &str) -> Job {
    let mut job = job.clone();
    job.settings.urls = vec![url];
    job.settings.prefix = prefix.to_owned();
    job.warm_up /= RUNS_PER_SIDE;
    job.window /= RUNS_PER_SIDE;
    job
}

/// Waits until the job's node grants locks. A group cannot be bootstrapped.
async fn wait_out_quarantine(job: &Job) -> Outcome {
    builder(&job.settings).build()?.lock("first").await?.release().await?;
    Ok(())
}

/// Runs `job` once, and adds the mean load on one of `witnesses` to its figures.
async fn run(program: &Path, job: &Job, witnesses: &[&Member]) -> Measured {
    let mut child = ChildProcess::start(program, job)?;
    child.line(READY).await?;
    let (begin, before) = (Instant::now(), counters(witnesses).await?);
    child.resume().await?;
    child.line(DONE).await?;
    let (elapsed, after) = (begin.elapsed(), counters(witnesses).await?);
    child.resume().await?;
    let (mut figures, noted) = child.result().await?;
    let witness_seconds = elapsed.as_secs_f64() * witnesses.len() as f64;
    for (index, name) in WITNESS_FIGURES.into_iter().enumerate() {
        note(&mut figures, name, (after[index] - before[index]) / witness_seconds);
    }
    Ok((figures, noted))
}

/// Returns the commands, bytes and microseconds of CPU time of all `witnesses` since they started.
async fn counters(witnesses: &[&Member]) -> Outcome<[f64; 3]> {
    let infos = witnesses.iter().map(|witness| witness.query::<String>(&["INFO"]));
    let info = try_join_all(infos).await?.join("\n");
    Ok([
        sum(&info, &["total_commands_processed"]),
        sum(&info, &["total_net_input_bytes", "total_net_output_bytes"]),
        cpu(&info) * 1e6,
    ])
}

/// Combines the mean figures of both sides into the figures that are reported.
fn compare(group: &Figures, direct: &Figures, load: &Load) -> Figures {
    let mut figures = Figures::new();
    let failures = (group["failures"] + direct["failures"]) * f64::from(RUNS_PER_SIDE);
    note(&mut figures, "failures", failures);
    if let Load::Paced { handles } = load {
        // Direct clients ask no witness, so their runs show the group's background load.
        for name in WITNESS_FIGURES {
            note(&mut figures, name, (group[name] - direct[name]) / *handles as f64);
        }
    } else {
        let (group, direct) = (group["cycles_per_s"], direct["cycles_per_s"]);
        note(&mut figures, "cycles_per_s", group);
        note(&mut figures, "direct_cycles_per_s", direct);
        figures.extend(ratio(group, direct).map(|ratio| ("group_to_direct".to_owned(), ratio)));
    }
    figures
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn direct_runs_are_the_reference_for_throughput_and_for_witness_load() {
        let side = |values: [f64; 5]| -> Figures {
            let names = ["failures", "cycles_per_s"].into_iter().chain(WITNESS_FIGURES);
            names.map(str::to_owned).zip(values).collect()
        };
        let group = side([0.5, 90.0, 104.0, 50_400.0, 3_000.0]);
        let direct = side([1.0, 100.0, 4.0, 400.0, 2_000.0]);
        let busy = compare(&group, &direct, &Load::Cycles { tasks: 64, resources: 1 });
        assert_eq!((busy["group_to_direct"], busy["failures"]), (0.9, 3.0));
        let paced = compare(&group, &direct, &Load::Paced { handles: 10 });
        assert_eq!(WITNESS_FIGURES.map(|name| paced[name]), [10.0, 5_000.0, 100.0]);
    }
}
