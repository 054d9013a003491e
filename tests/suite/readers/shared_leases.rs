//! Tasks of one handle read with one lease, and let a waiting writer in. What many readers cost a
//! node.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use quorlock::{Error, InMemory, LostReason, ReadGuard, Redlock, Retry};
use quorlock_testkit::Backend;
use quorlock_testkit::embedded::{EmbeddedNode, Reply};
use tokio::sync::Barrier;
use tokio::task::JoinHandle;
use tokio::time::{Instant, advance, sleep, timeout};

use crate::support::MS;
use crate::support::{BOUND, MINUTE, TTL, builder, cluster, patient, pipes, redlock};
use crate::waiting::notifications::{commands, handle, waiting_as};

/// How many readers a node knows.
fn readers(node: &EmbeddedNode) -> usize {
    let value = node.run(&["GET", "r"]).text().map(str::to_owned).unwrap_or_default();
    // Each line begins with the moment until which it is that of a reader.
    let until = |line: &str| line.split(' ').next()?.parse::<u64>().ok();
    value.lines().skip(1).filter_map(until).filter(|until| *until > 0).count()
}

/// Tasks that read at the same time.
async fn crowd(handles: &[Redlock], size: usize) -> Vec<ReadGuard> {
    let all = (0..size).map(|task| handles[task % handles.len()].read("r").into_future());
    join_all(all).await.into_iter().map(|guard| guard.expect("nobody writes")).collect()
}

#[tokio::test(start_paused = true)]
async fn the_nodes_see_one_reader_of_a_handle_however_many_tasks_read() {
    let (nodes, net, _) = pipes(3);
    let handles = [(); 3].map(|()| handle(&nodes, &net));
    for redlock in &handles {
        drop(redlock.read("other").await.unwrap());
    }
    sleep(MS).await;
    let before = commands(&nodes);
    let mut guards = crowd(&handles, 600).await;
    assert!(commands(&nodes) - before <= 3 * 3 * 2, "{}", commands(&nodes) - before);
    assert!(nodes.iter().all(|node| readers(node) == 3), "{}", readers(&nodes[0]));
    let last = guards.split_off(597);
    for guard in guards {
        assert!(guard.release().await.unwrap().is_confirmed());
    }
    sleep(3 * TTL).await;
    assert!(last.iter().all(ReadGuard::is_valid), "the last ones keep the lock");
    assert!(handle(&nodes, &net).try_lock("r").await.unwrap().is_none());
    drop(last);
    sleep(MS).await;
    assert!(nodes.iter().all(|node| node.run(&["EXISTS", "r"]).int() == Some(0)));
}

#[tokio::test(start_paused = true)]
async fn each_guard_has_its_own_end_and_a_lost_lease_is_lost_for_all() {
    let (nodes, net, _) = pipes(3);
    let redlock = handle(&nodes, &net);
    let [one, two, three] = crowd(std::slice::from_ref(&redlock), 3).await.try_into().unwrap();
    let (lost, others) = (one.lost(), two.lost());
    drop(one);
    assert_eq!(timeout(MS, lost).await, Ok(LostReason::Released));
    assert!(timeout(TTL, others).await.is_err() && two.is_valid());
    let short = redlock.read("r").max_hold(100 * MS).await.unwrap();
    let single = redlock.read("r").without_auto_renew().ttl(TTL / 2).await.unwrap();
    assert_eq!(short.lost().await, LostReason::MaxHold);
    assert_eq!(single.lost().await, LostReason::Expired);
    assert!(two.is_valid() && three.is_valid());
    nodes.iter().for_each(|node| drop(node.run(&["DEL", "r"])));
    two.extend().await.unwrap_err();
    assert_eq!(three.lost().await, LostReason::MajorityGone);
    for guard in [two, three] {
        assert!(matches!(guard.release().await, Err(Error::Lost { .. })));
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_joins_no_lease_that_is_lost_while_others_still_have_it() {
    let (nodes, net, _) = pipes(3);
    let redlock = handle(&nodes, &net);
    drop(redlock.read("other").await.unwrap());
    let lost = redlock.read("r").await.unwrap();
    nodes.iter().for_each(|node| drop(node.run(&["DEL", "r"])));
    lost.extend().await.unwrap_err();
    let guard = redlock.read("r").await.unwrap();
    assert!(guard.is_valid() && !lost.is_valid());
}

/// The process stands still after one task has its guard, and before the other one looks.
#[tokio::test(start_paused = true)]
async fn an_attempt_of_two_tasks_is_too_late_for_the_one_that_looks_after_a_third_of_the_ttl() {
    let (nodes, net, _) = pipes(3);
    let redlock = handle(&nodes, &net);
    drop(redlock.read("other").await.unwrap());
    for span in [TTL * 4 / 10, 2 * TTL] {
        let mut late = redlock.read("r").wait_for(Duration::ZERO).into_future();
        assert!((&mut late).now_or_never().is_none());
        let _in_time = redlock.read("r").await.unwrap();
        advance(span).await;
        let late = late.await;
        assert!(matches!(late, Err(Error::TooLate { .. })), "{span:?}: {late:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn tasks_that_wait_for_a_writer_get_in_with_one_request_and_each_gives_up_in_time() {
    let (nodes, net, _) = pipes(3);
    let retry = Retry::between(MS, 20 * MS);
    let (redlock, writer) = (waiting_as(retry, &nodes, &net), handle(&nodes, &net));
    let writing = writer.lock("r").await.unwrap();
    let waiting: Vec<JoinHandle<_>> = (0..100u32)
        .map(|task| {
            let redlock = redlock.clone();
            tokio::spawn(async move {
                let (begun, limit) = (Instant::now(), if task % 2 == 0 { 50 * MS } else { TTL });
                (redlock.read("r").wait_for(limit).await, begun.elapsed())
            })
        })
        .collect();
    sleep(300 * MS).await;
    let before = commands(&nodes);
    drop(writing);
    for (task, waited) in waiting.into_iter().enumerate() {
        let (guard, took) = waited.await.unwrap();
        if task % 2 == 0 {
            assert!(matches!(guard, Err(Error::Held { .. })) && took <= 52 * MS, "{took:?}");
        } else {
            assert!(guard.is_ok() && took <= 303 * MS, "{took:?}");
        }
    }
    assert!(commands(&nodes) - before < 60, "{}", commands(&nodes) - before);
}

/// Reads for `span` in a new task every few milliseconds, forever.
fn stream(redlock: Redlock, span: Duration) -> JoinHandle<()> {
    tokio::spawn(async move {
        loop {
            let reading = redlock.read("r").run(sleep(span));
            drop(tokio::spawn(reading));
            sleep(span / 7).await;
        }
    })
}

/// Asks for a moment, does something else, asks again.
fn impatient(redlock: Redlock) -> JoinHandle<()> {
    tokio::spawn(async move {
        loop {
            drop(redlock.lock("r").wait_for(200 * MS).await);
            sleep(50 * MS).await;
        }
    })
}

#[tokio::test(start_paused = true)]
async fn a_writer_waits_for_two_reads_at_most_also_beside_one_that_gives_up() {
    for span in [50 * MS, 400 * MS, 3 * TTL / 2, 3 * TTL] {
        for others in [0, 1, 3] {
            let (nodes, net, _) = pipes(3);
            let mut tasks: Vec<_> = (0..3).map(|_| stream(handle(&nodes, &net), span)).collect();
            sleep(2 * span).await;
            // They ask as often as they do by default, and so for bars that end soon.
            let hasty = || waiting_as(Retry::DEFAULT, &nodes, &net);
            tasks.extend((0..others).map(|_| impatient(hasty())));
            sleep(70 * MS).await;
            let (writer, begun) = (handle(&nodes, &net), Instant::now());
            let writing = timeout(9 * span, writer.lock("r").into_future()).await;
            let waited = begun.elapsed();
            assert!(
                writing.is_ok() && waited <= 2 * span + 10 * MS,
                "{span:?}, {others}: {waited:?}"
            );
            tasks.iter().for_each(JoinHandle::abort);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_bar_ends_with_its_writer_also_if_the_handle_is_closed_at_once() {
    let (nodes, net, _) = pipes(3);
    let _reading = handle(&nodes, &net).read("r").await.unwrap();
    let bars =
        || nodes.iter().filter(|node| node.run(&["EXISTS", "quorlock:bar:r"]).int() == Some(1));
    for is_dropped in [false, true] {
        let writer = handle(&nodes, &net);
        let mut waiting = writer.lock("r").into_future();
        assert!(timeout(100 * MS, &mut waiting).await.is_err());
        assert_eq!(bars().count(), 3);
        if is_dropped {
            drop(waiting);
        }
        writer.close(TTL).await.unwrap();
        assert_eq!(bars().count(), 0, "the nodes have confirmed it");
    }
    // One that is not reached hears of it later.
    let writer = handle(&nodes, &net);
    assert!(timeout(100 * MS, writer.lock("r").into_future()).await.is_err());
    sleep(MS).await;
    assert_eq!(bars().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn writers_of_an_older_version_keep_readers_out_and_do_not_mind_our_bars() {
    let (nodes, net, _) = pipes(1);
    let (one, two) = (handle(&nodes, &net), handle(&nodes, &net));
    let _reading = one.read("r").await.unwrap();
    let Reply::Array(now) = nodes[0].run(&["TIME"]) else { panic!("TIME has two numbers") };
    let now = now[0].text().and_then(|seconds| seconds.parse::<u64>().ok()).unwrap() * 1000;
    nodes[0].run(&["SET", "quorlock:bar:r", &(now + 5_000).to_string(), "PX", "10000"]);
    assert!(two.try_read("r").await.unwrap().is_none());
    assert!(timeout(100 * MS, one.lock("r").into_future()).await.is_err());
    sleep(MS).await;
    assert!(two.try_read("r").await.unwrap().is_none(), "that bar is still there");
    let bar = nodes[0].run(&["GET", "quorlock:bar:r"]).text().unwrap().to_owned();
    assert!(bar.parse::<f64>().unwrap() > now as f64, "older versions read a number: {bar}");
}

#[tokio::test]
async fn the_cost_of_a_read_on_a_node_grows_at_most_linearly_with_the_number_of_readers() {
    let cluster = cluster(1).await;
    if cluster.backend() != Backend::Processes {
        return eprintln!("skipped: only servers count what a script costs");
    }
    let (node, staying) = (cluster.node(0), patient(&cluster).build().unwrap());
    let mut guards = Vec::new();
    let mut costs = Vec::new();
    for size in [20, 200] {
        while guards.len() < size {
            // Another TTL makes it a separate reader, as if it were in another process.
            let ttl = 2 * MINUTE + MS * guards.len() as u32;
            guards.push(staying.read("r").ttl(ttl).await.unwrap());
        }
        let mut each = Vec::new();
        for _ in 0..41 {
            node.command(&["CONFIG", "RESETSTAT"]).await.unwrap();
            staying.read("r").await.unwrap().release().await.unwrap();
            let stats = node.command(&["INFO", "commandstats"]).await.unwrap();
            let stats: String = redis::from_redis_value(stats).unwrap();
            let of_scripts = stats.lines().find(|line| line.starts_with("cmdstat_evalsha:"));
            let usec = of_scripts.unwrap().split("usec=").nth(1).unwrap().split(',').next();
            each.push(usec.unwrap().parse::<u64>().unwrap());
        }
        // The quickest, since a busy machine may stop the server in the middle of a script.
        costs.extend(each.into_iter().min());
    }
    assert!(costs[1] < 15 * costs[0], "ten times as many readers: {costs:?} us");
}

#[tokio::test]
async fn readers_keep_their_lock_on_nodes_without_free_memory() {
    let cluster = cluster(3).await;
    if cluster.backend() != Backend::Processes {
        return eprintln!("skipped: only servers have a limit for their memory");
    }
    let handles: Vec<_> = (0..12).map(|_| builder(&cluster).build().unwrap()).collect();
    let few = [handles[0].read("few").await.unwrap(), handles[1].read("few").await.unwrap()];
    let many = join_all(handles.iter().map(|it| it.read("many").into_future())).await;
    let mut many: Vec<_> = many.into_iter().map(Result::unwrap).collect();
    for node in cluster.nodes() {
        for setting in [["maxmemory-policy", "noeviction"], ["maxmemory", "1"]] {
            node.command(&["CONFIG", "SET", setting[0], setting[1]]).await.unwrap();
        }
    }
    let [one, two] = few;
    one.extend().await.unwrap();
    two.release().await.unwrap();
    one.extend().await.unwrap();
    many.pop().unwrap().release().await.unwrap();
    for guard in &many {
        guard.extend().await.unwrap();
    }
    assert!(handles[5].read("few").wait_for(MS).await.is_err(), "no new lock is granted");
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_on_several_threads_share_a_lease_and_leave_nothing() {
    let (nodes, net, _) = pipes(3);
    let (redlock, together) = (handle(&nodes, &net), Arc::new(Barrier::new(16)));
    let tasks = (0..16).map(|task| {
        let (redlock, together) = (redlock.clone(), Arc::clone(&together));
        tokio::spawn(async move {
            for round in 0..30 {
                together.wait().await;
                let reading = redlock.read("r").into_future();
                if (task + round) % 3 == 0 {
                    drop(timeout(Duration::from_micros(200), reading).await);
                } else {
                    assert!(reading.await.unwrap().is_valid());
                }
            }
        })
    });
    join_all(tasks).await.into_iter().for_each(Result::unwrap);
    redlock.close(TTL).await.unwrap();
    assert!(nodes.iter().all(|node| node.run(&["EXISTS", "r"]).int() == Some(0)));
}

/// What readers of one name do to others.
#[derive(Debug)]
struct Beside {
    is_any_lost: bool,
    /// How long a lock of another name takes.
    median: Duration,
    slowest: Duration,
    /// How many reads a task ends at most while a writer waits.
    reads_before_writer: usize,
}

impl Beside {
    /// Lets 2,000 tasks read on `readers`, longer than a lock lasts by itself.
    async fn measure(other: &Redlock, readers: &[Redlock; 3]) -> Self {
        let held = (0..100).map(|number| other.lock(format!("held:{number}")).into_future());
        let held: Vec<_> = join_all(held).await.into_iter().flatten().collect();
        let (span, counts) = (400 * MS, Arc::new([const { AtomicUsize::new(0) }; 2_000]));
        let reads = (0..counts.len()).map(|task| {
            let (redlock, counts) = (readers[task % 3].clone(), Arc::clone(&counts));
            tokio::spawn(async move {
                for _ in 0..6 {
                    drop(redlock.read("r").run(sleep(span)).await);
                    counts[task].fetch_add(1, Ordering::Relaxed);
                }
            })
        });
        let reads: Vec<_> = reads.collect();
        let now = || counts.iter().map(|count| count.load(Ordering::Relaxed));
        let (mut took, reads_before_writer) = tokio::join!(others(other), async {
            sleep(3 * span / 2).await;
            let before: Vec<_> = now().collect();
            let writing = readers[0].lock("r").await;
            let most = now().zip(before).map(|(now, before)| now - before).max();
            most.filter(|_| writing.is_ok()).unwrap_or(usize::MAX)
        });
        join_all(reads).await;
        took.sort();
        let is_any_lost = held.len() < 100 || !held.iter().all(quorlock::Guard::is_valid);
        Self { is_any_lost, median: took[50], slowest: took[99], reads_before_writer }
    }

    fn is_good(&self, usual: &Self) -> bool {
        let limit = (10 * usual.median).max(50 * MS);
        !self.is_any_lost && self.slowest <= limit && self.reads_before_writer <= 2
    }
}

/// Acquires locks of other names one after the other. Returns how long each took.
async fn others(redlock: &Redlock) -> Vec<Duration> {
    let mut took = Vec::new();
    for number in 0..100 {
        let begun = Instant::now();
        while redlock.lock(format!("other:{number}")).run(async {}).await.is_err() {}
        took.push(begun.elapsed());
    }
    took
}

/// The same readers on nodes of their own show what else slows this machine down: only where all is
/// well beside those, it counts against the library when it is not beside these. Prints the figures
/// of `docs/performance.md`.
#[tokio::test(flavor = "multi_thread")]
async fn two_thousand_readers_cost_no_lock_of_another_name_and_let_a_writer_in() {
    let cluster = cluster(3).await;
    let (readers, other, elsewhere) =
        ([(); 3].map(|()| redlock(&cluster)), redlock(&cluster), InMemory::new());
    let elsewhere = [(); 3].map(|()| elsewhere.redlock());
    let (begun, mut bad) = (Instant::now(), 0);
    while begun.elapsed() < 2 * BOUND {
        let usual = Beside::measure(&other, &elsewhere).await;
        let here = Beside::measure(&other, &readers).await;
        eprintln!("readers elsewhere: {usual:?}\nreaders here: {here:?}");
        if here.is_good(&usual) {
            return;
        }
        bad += usize::from(usual.is_good(&usual));
        assert!(bad < 4, "readers harm others: {here:?}");
    }
    eprintln!("skipped: this machine is too busy to tell");
}
