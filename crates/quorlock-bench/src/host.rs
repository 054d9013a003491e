//! Runs one benchmark case with one contender.
//!
//! This module starts the nodes and the measured process, injects the case's faults, and reads the
//! servers' statistics before and after the measurement.

use std::path::Path;
use std::time::{Duration, Instant};

use quorlock_testkit::{Backend, Cluster, Error as KitError, Node};
use tokio::time::{sleep, timeout};

use crate::child::{ChildProcess, Measured};
use crate::contender::{Name, Settings};
use crate::load::{Job, Load, ideal};
use crate::rivals::{Rival, RivalServers};
use crate::servers::{ServerStats, commandstats, limit_memory};
use crate::stage::{DONE, READY, one_line};
use crate::stats::{Figures, note, ratio};
use crate::workload::{Case, Fault};
use crate::{Outcome, groups, network, quota};

/// The time that a working contender may need in addition to its warm-up and measurement window.
const TIME_MARGIN: Duration = Duration::from_secs(20);
/// How long to wait for requests that are still in flight when the measurement ends.
const DRAIN_TIME: Duration = Duration::from_millis(50);
/// How often a restarted node is polled to see whether it receives lock requests again.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The number of `SET` commands that proves that a node receives lock requests. Connecting alone
/// can cause one or two.
const MIN_SETS: u64 = 5;

/// The figures of one run along with any non-fatal error, or the reason why the run failed.
pub(crate) type RunResult = Result<(Figures, Option<String>), String>;

pub(crate) async fn run_case(case: &Case, contender: Name, baseline: Option<&Path>) -> RunResult {
    let limit = TIME_MARGIN + 2 * (case.warm_up + case.window);
    match timeout(limit, measure_case(case, contender, baseline)).await {
        Ok(Ok(result)) => Ok(result),
        Ok(Err(error)) => Err(match error.downcast_ref() {
            Some(KitError::BackendUnavailable { reason, .. }) if case.may_be_skipped() => {
                format!("skipped: {reason}")
            }
            _ => format!("failed: {}", one_line(&error.to_string())),
        }),
        // The timeout drops the future, which kills the child process and stops the nodes.
        Err(_) => Err(format!("> {} s", limit.as_secs())),
    }
}

async fn measure_case(case: &Case, contender: Name, baseline: Option<&Path>) -> Measured {
    let (program, contender) = match baseline.zip(contender.in_baseline()) {
        Some((program, contender)) => (program.to_owned(), contender),
        None => (std::env::current_exe()?, contender),
    };
    if let Some(topology) = case.group {
        return groups::measure(topology, &program, &job(case, contender, Vec::new())).await;
    }
    let (mut figures, noted) = match Rival::of(contender) {
        Some(rival) => measure_rival(case, &program, contender, rival).await?,
        None => measure_on_redis(case, &program, contender).await?,
    };
    derive(&mut figures, case);
    Ok((figures, noted))
}

async fn measure_on_redis(case: &Case, program: &Path, contender: Name) -> Measured {
    let cluster = start(case).await?;
    cluster.bootstrap("", case.max_ttl).await?;
    for node in cluster.nodes() {
        limit_memory(node, case.memory).await?;
    }
    let mut child = ChildProcess::start(program, &job(case, contender, cluster.urls()))?;
    child.line(READY).await?;
    let nodes = healthy_nodes(case, &cluster);
    let before = ServerStats::at(&nodes).await?;
    inject(case.fault, &cluster).await?;
    child.resume().await?;
    let (network_figures, recovery, ()) = tokio::try_join!(
        until_done(&mut child, case),
        restart_node(case, &cluster),
        end_stall(case.fault, &cluster)
    )?;
    sleep(DRAIN_TIME).await;
    let after = ServerStats::at(&nodes).await?;
    child.resume().await?;
    let (mut figures, noted) = child.result().await?;
    figures.extend(network_figures);
    recovery.add_figures(&mut figures, case.max_ttl);
    let renews = matches!(case.load, Load::Held { .. });
    let lacks_tracking = contender == Name::Quorlock
        && matches!(&case.load, Load::Single(load) if load.url_query.contains("resp2"));
    let scripts_run_set =
        renews || lacks_tracking || contender.acquires_by_script(case.resources());
    note(&mut figures, "commands", after.sent_since(&before, scripts_run_set) as f64);
    note(&mut figures, "executed", after.executed_since(&before) as f64);
    note(&mut figures, "server_cpu_s", after.cpu_since(&before));
    Ok((figures, noted))
}

/// Measures a rival. The only fault in its cases is one frozen server.
async fn measure_rival(case: &Case, program: &Path, contender: Name, rival: Rival) -> Measured {
    let freezes = case.fault != Fault::None;
    let servers = RivalServers::start(rival, case.nodes, case.clients()).await?;
    let port = servers.port(freezes);
    let proxy = if case.round_trip.is_zero() {
        None
    } else {
        Some(network::delay_port(port, case.round_trip).await?)
    };
    let port = proxy.as_ref().map_or(port, |proxy| proxy.addr().port());
    let job = job(case, contender, vec![rival.url(port)]);
    let mut child = ChildProcess::start(program, &job)?;
    child.line(READY).await?;
    let before = servers.cpu();
    if freezes {
        servers.freeze().await?;
    }
    child.resume().await?;
    let network_figures = until_done(&mut child, case).await?;
    let cpu = servers.cpu() - before;
    child.resume().await?;
    let (mut figures, noted) = child.result().await?;
    figures.extend(network_figures);
    note(&mut figures, "server_cpu_s", cpu);
    Ok((figures, noted))
}

/// Waits for the end of the measurement. If clients contend over a delayed network, this measures
/// its round trip in the meantime, and returns that figure.
async fn until_done(child: &mut ChildProcess, case: &Case) -> Outcome<Figures> {
    let mut figures = Figures::new();
    if matches!(case.load, Load::Contended(_)) && !case.round_trip.is_zero() {
        let round_trip = network::measure_round_trip(case.round_trip, case.window).await?;
        note(&mut figures, "round_trip_us", round_trip.as_secs_f64() * 1e6);
    }
    child.line(DONE).await?;
    Ok(figures)
}

fn job(case: &Case, contender: Name, urls: Vec<String>) -> Job {
    let settings = Settings {
        urls,
        prefix: String::new(),
        ttl: case.ttl,
        max_ttl: case.max_ttl,
        has_fault: case.fault != Fault::None,
        default_retry: case.default_retry,
    };
    Job {
        contender,
        settings,
        load: case.load.clone(),
        warm_up: case.warm_up,
        window: case.window,
        echo: !case.round_trip.is_zero(),
    }
}

async fn start(case: &Case) -> Outcome<Cluster> {
    let builder = Cluster::builder(case.nodes).unpooled();
    if let Some(cores) = case.cpu_quota {
        let cluster = builder.backend(Backend::Containers).start().await?;
        for node in cluster.nodes() {
            quota::apply(node, cores).await?;
        }
        return Ok(cluster);
    }
    if case.round_trip.is_zero() {
        return Ok(builder.start().await?);
    }
    let cluster = builder.proxied().start().await?;
    network::delay_nodes(&cluster, case.round_trip, case.slow_node);
    Ok(cluster)
}

/// Returns how many nodes are affected by the fault. These are always the last nodes.
fn faulty_nodes(fault: Fault) -> usize {
    match fault {
        Fault::None => 0,
        Fault::Frozen(count) | Fault::Stalled(count, _) | Fault::Dead(count) => count,
        Fault::Restarted => 1,
    }
}

fn healthy_nodes<'a>(case: &Case, cluster: &'a Cluster) -> Vec<&'a Node> {
    cluster.nodes().iter().take(cluster.len() - faulty_nodes(case.fault)).collect()
}

async fn inject(fault: Fault, cluster: &Cluster) -> Outcome {
    for node in cluster.nodes().iter().skip(cluster.len() - faulty_nodes(fault)) {
        match fault {
            Fault::Frozen(_) | Fault::Stalled(..) => node.pause().await?,
            Fault::Dead(_) => node.crash().await?,
            Fault::None | Fault::Restarted => {}
        }
    }
    Ok(())
}

/// Resumes the stalled nodes at the end of the outage, if the case has any.
async fn end_stall(fault: Fault, cluster: &Cluster) -> Outcome {
    if let Fault::Stalled(count, outage) = fault {
        sleep(outage).await;
        for node in cluster.nodes().iter().skip(cluster.len() - count) {
            node.resume().await?;
        }
    }
    Ok(())
}

/// The timeline of a restarted node's recovery.
#[derive(Clone, Copy, Debug, Default)]
struct Recovery {
    /// The time from the start of the measurement until the node was running again.
    back: Option<Duration>,
    /// The time from the restart until the node received lock requests again.
    requested: Option<Duration>,
}

impl Recovery {
    fn add_figures(self, figures: &mut Figures, max_ttl: Duration) {
        if let Some(requested) = self.requested {
            note(figures, "asked_again_s", requested.as_secs_f64());
        }
        // For quorlock, record how long after the end of its quarantine the node voted again. The
        // two processes started their clocks within a millisecond of each other.
        if let (Some(back), Some(votes)) = (self.back, figures.get("votes_s").copied()) {
            let may_vote = (back + max_ttl).as_secs_f64();
            note(figures, "votes_late_s", votes - may_vote);
        }
    }
}

/// Restarts a node during the measurement, if the case calls for it, and times its recovery.
async fn restart_node(case: &Case, cluster: &Cluster) -> Outcome<Recovery> {
    let begin = Instant::now();
    let mut recovery = Recovery::default();
    if case.fault != Fault::Restarted {
        return Ok(recovery);
    }
    let node = cluster.node(cluster.len() - 1);
    sleep(case.window / 8).await;
    node.crash().await?;
    sleep(case.window / 8).await;
    node.restart().await?;
    let (back, left) = (Instant::now(), case.window * 5 / 8);
    recovery.back = Some(begin.elapsed());
    while back.elapsed() < left {
        let info: String = redis::from_redis_value(node.command(&["INFO", "commandstats"]).await?)?;
        if commandstats(&info).get("set").is_some_and(|sets| *sets >= MIN_SETS) {
            recovery.requested = Some(back.elapsed());
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(recovery)
}

/// Adds the figures that are computed from other figures.
fn derive(figures: &mut Figures, case: &Case) {
    // A load that can finish early reports how long it has run.
    let window = figures.get("window_s").copied().unwrap_or(case.window.as_secs_f64());
    for (name, total) in [
        ("client_cpu_share", "client_cpu_s"),
        ("server_cpu_share", "server_cpu_s"),
        ("commands_per_s", "commands"),
    ] {
        if let Some(total) = figures.get(total).copied() {
            note(figures, name, total / window);
        }
    }
    let mut divide = |name, dividend, divisor, factor: f64| {
        if let (Some(&dividend), Some(&divisor)) = (figures.get(dividend), figures.get(divisor))
            && let Some(quotient) = ratio(dividend, divisor)
        {
            note(figures, name, quotient * factor);
        }
    };
    divide("client_cpu_per_10k_s", "client_cpu_s", "cycles", 1e4);
    divide("server_cpu_per_10k_s", "server_cpu_s", "cycles", 1e4);
    divide("commands_per_cycle", "commands", "cycles", 1.0);
    divide("acquire_to_echo", "acquire_p50_us", "echo_p50_us", 1.0);
    if let Load::Contended(competition) = &case.load {
        divide("commands_per_hand_over", "commands", "cycles", 1.0);
        divide("executed_per_hand_over", "executed", "cycles", 1.0);
        divide("p99_to_fifo", "wait_p99_us", "fifo_wait_us", 1.0);
        ideal::add_figures(figures, competition);
    }
    // This is infinite if a client had no turn. The child process cannot report it, because JSON
    // has no infinity.
    if let (Some(&most), Some(&fewest)) = (figures.get("luckiest"), figures.get("unluckiest")) {
        note(figures, "most_to_fewest", most / fewest);
    }
    // A round without a recovery must count toward the median too.
    if matches!(case.load, Load::Arrivals(_)) && !figures.contains_key("recovery_s") {
        note(figures, "recovery_s", f64::INFINITY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::{Contention, Scale, all};

    #[test]
    fn fairness_ratios_show_a_starved_client_and_missing_counts_stay_missing() {
        let cases = all(Scale { quick: true }, &Contention::default());
        let case = cases.iter().find(|case| case.workload == "contended").unwrap();
        let names = ["cycles", "luckiest", "unluckiest", "wait_p99_us", "fifo_wait_us"];
        let mut figures: Figures =
            names.map(str::to_owned).into_iter().zip([9.0, 9.0, 0.0, 30.0, 20.0]).collect();
        derive(&mut figures, case);
        assert_eq!((figures["p99_to_fifo"], figures["most_to_fewest"]), (1.5, f64::INFINITY));
        assert!(!figures.contains_key("commands_per_hand_over"));
        note(&mut figures, "commands", 270.0);
        derive(&mut figures, case);
        assert_eq!(figures["commands_per_hand_over"], 30.0);
    }
}
