//! Records how long each kind of call waits, for each wait timeout and sequence of obstacles.

use std::fmt::Write;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use expect_test::expect;
use futures::FutureExt;
use quorlock::{Builder, Error, JobOutcome, Redlock};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use tokio::time::{Instant, sleep};

use self::Obstacle::{Held, Outage, Quarantine};
use crate::support::embedded::PausedClock;
use crate::support::{MINUTE, MS};

/// Each obstacle lasts for a minute.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Obstacle {
    Held,
    Outage,
    Quarantine,
}

/// Returns whether the call has got its lock. It is `false` if the call has skipped its work.
async fn call(kind: &str, redlock: &Redlock) -> Result<bool, Error> {
    let work = async { Ok::<(), ()>(()) };
    let has_run = |outcome| matches!(outcome, JobOutcome::Succeeded(()));
    match kind {
        "lock" => redlock.lock("a").await.map(|_| true),
        "try_lock" => redlock.try_lock("a").await.map(|_| true),
        "lock.run_job" => redlock.lock("a").run_job("1", work).await.map(has_run),
        "try_lock.run_job" => redlock.try_lock("a").run_job("1", work).await.map(has_run),
        _ => {
            // The nodes' clock starts at 22:13 UTC.
            let mut job = redlock.lock("a").schedule("22:00 UTC")?;
            while job.next().await.is_err() {}
            Ok(true)
        }
    }
}

async fn obstruct(node: &EmbeddedNode, obstacles: &[Obstacle]) {
    if obstacles.contains(&Held) {
        node.run(&["SET", "a", "other", "EX", &(60 * obstacles.len()).to_string()]);
    }
    for obstacle in obstacles {
        match obstacle {
            Held => {}
            Outage => node.pause(),
            Quarantine => _ = node.run(&["DEL", "quorlock:marker:"]),
        }
        sleep(MINUTE).await;
        node.resume();
    }
    std::future::pending().await
}

/// Returns the outcome of a call, and when it has occurred.
async fn outcome(kind: &str, wait_for: Option<Duration>, obstacles: &[Obstacle]) -> String {
    let node = EmbeddedNode::pipe("n");
    EmbeddedNode::bootstrap(std::slice::from_ref(&node), MINUTE);
    let clock = PausedClock(Instant::now(), UNIX_EPOCH + Duration::from_secs(1_700_000_000));
    let builder = Redlock::builder([node.url()]).connector(Arc::new(PipeNet::new([node.clone()])));
    let builder = wait_for.into_iter().fold(builder.clock(Arc::new(clock)), Builder::wait_for);
    let redlock = builder.build().expect("the settings are valid");
    redlock.connect().await.expect("the handle is open");
    let started = Instant::now();
    let result = tokio::select! {
        biased;
        () = obstruct(&node, obstacles) => unreachable!(),
        result = sleep(10 * MS).then(|()| call(kind, &redlock)) => result,
    };
    let what = match result {
        Ok(true) => return format!("runs {}m", started.elapsed().as_secs() / 60),
        Ok(false) => "skips",
        Err(Error::Held { .. }) => "Held",
        Err(Error::NoQuorum { .. }) => "NoQuorum",
        Err(Error::Quarantined { .. }) => "Quarantined",
        Err(error) => panic!("{error}"),
    };
    // Round to five seconds, because the last pause is random.
    format!("{what} {}s", (started.elapsed().as_secs() + 2) / 5 * 5)
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(full_scale), ignore = "needs QUORLOCK_SCALE=full")]
async fn each_call_waits_as_the_table_says() {
    let sequences: [&[Obstacle]; 7] = [
        &[Held],
        &[Outage],
        &[Quarantine],
        &[Held, Outage],
        &[Outage, Held],
        &[Quarantine, Held],
        &[Held, Quarantine],
    ];
    let mut table = String::new();
    let mut add = |call: String, cells: Vec<String>| {
        let cells: String = cells.iter().map(|cell| format!(" {cell:18}")).collect();
        writeln!(table, "{call:22}{}", cells.trim_end()).unwrap();
    };
    add("call and wait_for".to_owned(), sequences.map(|it| format!("{it:?}")).into());
    for kind in ["lock", "try_lock", "lock.run_job", "try_lock.run_job", "schedule"] {
        for seconds in [None, Some(20), Some(300)] {
            let mut cells = Vec::new();
            for obstacles in sequences {
                cells.push(outcome(kind, seconds.map(Duration::from_secs), obstacles).await);
            }
            add(seconds.map_or_else(|| kind.to_owned(), |it| format!("{kind} {it}s")), cells);
        }
    }
    expect![[r#"
        call and wait_for      [Held]             [Outage]           [Quarantine]       [Held, Outage]     [Outage, Held]     [Quarantine, Held] [Held, Quarantine]
        lock                   runs 1m            NoQuorum 10s       Quarantined 0s     NoQuorum 70s       NoQuorum 10s       Quarantined 0s     Quarantined 60s
        lock 20s               Held 20s           NoQuorum 20s       Quarantined 0s     Held 20s           NoQuorum 20s       Quarantined 0s     Held 20s
        lock 300s              runs 1m            runs 1m            runs 1m            runs 2m            runs 2m            runs 2m            runs 2m
        try_lock               Held 0s            NoQuorum 0s        Quarantined 0s     Held 0s            NoQuorum 0s        Quarantined 0s     Held 0s
        try_lock 20s           Held 0s            NoQuorum 0s        Quarantined 0s     Held 0s            NoQuorum 0s        Quarantined 0s     Held 0s
        try_lock 300s          Held 0s            NoQuorum 0s        Quarantined 0s     Held 0s            NoQuorum 0s        Quarantined 0s     Held 0s
        lock.run_job           runs 1m            NoQuorum 10s       runs 1m            NoQuorum 70s       NoQuorum 10s       runs 2m            runs 2m
        lock.run_job 20s       Held 20s           NoQuorum 20s       Quarantined 0s     Held 20s           NoQuorum 20s       Quarantined 0s     Held 20s
        lock.run_job 300s      runs 1m            runs 1m            runs 1m            runs 2m            runs 2m            runs 2m            runs 2m
        try_lock.run_job       skips 0s           NoQuorum 0s        runs 1m            skips 0s           NoQuorum 0s        skips 60s          skips 0s
        try_lock.run_job 20s   skips 0s           NoQuorum 0s        Quarantined 0s     skips 0s           NoQuorum 0s        Quarantined 0s     skips 0s
        try_lock.run_job 300s  skips 0s           NoQuorum 0s        runs 1m            skips 0s           NoQuorum 0s        skips 60s          skips 0s
        schedule               runs 1m            runs 1m            runs 1m            runs 2m            runs 2m            runs 2m            runs 2m
        schedule 20s           runs 1m            runs 1m            runs 1m            runs 2m            runs 2m            runs 2m            runs 2m
        schedule 300s          runs 1m            runs 1m            runs 1m            runs 2m            runs 2m            runs 2m            runs 2m
    "#]].assert_eq(&table);
}
