//! A load that holds many locks together.
//!
//! It measures their memory, and compares the cost of automatic and manual renewal.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use futures::{StreamExt, stream};
use quorlock::{Event, Guard, Observer};
use tokio::time::sleep;

use super::Job;
use crate::Outcome;
use crate::contender::Name;
use crate::contender::libraries::builder;
use crate::stage::{self, ParentLink};
use crate::stats::{Figures, note};

/// The number of concurrent acquisitions, renewals or releases.
const CONCURRENCY: usize = 64;
/// How often each lock is renewed manually. A single pass would be too short to measure.
const MANUAL_PASSES: usize = 3;

#[derive(Debug, Default)]
struct Extends(AtomicU64);

impl Observer for Extends {
    fn observe(&self, event: &Event) {
        if matches!(event, Event::Extended { .. }) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

pub(crate) async fn run(job: &Job, locks: usize, stage: &mut ParentLink) -> Outcome<Figures> {
    if job.contender != Name::Quorlock {
        return Err("only quorlock's renewals can be measured".into());
    }
    let extends = Arc::new(Extends::default());
    let redlock = builder(&job.settings).observer(Arc::clone(&extends)).build()?;
    // Warm up, so that buffers and tables reach their working size before the measurement.
    let lock = |name: String| redlock.lock(name).into_future();
    let names = |what: &'static str| (0..locks).map(move |lock| format!("{what}:{lock:06}"));
    let mut warm =
        stream::iter(names("warm").take(CONCURRENCY * 10)).map(lock).buffer_unordered(CONCURRENCY);
    while let Some(guard) = warm.next().await {
        guard?.release().await?;
    }
    drop(warm);

    let mut figures = Figures::new();
    let mut guards: Vec<Guard> = Vec::with_capacity(locks);
    let before = stage::resident_bytes()?;
    let mut taking = stream::iter(names("held")).map(lock).buffer_unordered(CONCURRENCY);
    while let Some(guard) = taking.next().await {
        guards.push(guard?);
    }
    drop(taking);
    let more = stage::resident_bytes()?.saturating_sub(before);
    note(&mut figures, "locks", locks as f64);
    note(&mut figures, "bytes_per_lock", more as f64 / locks as f64);
    stage.ready().await?;
    automatic(job, &extends, &mut figures).await?;
    stage.done().await?;
    manual(&guards, &mut figures).await?;
    let released = stream::iter(guards).map(Guard::release).buffer_unordered(CONCURRENCY);
    let failed = released.filter(|released| std::future::ready(released.is_err())).count().await;
    note(&mut figures, "failures", failed as f64);
    Ok(figures)
}

/// Measures automatic renewal for the duration of the window.
async fn automatic(job: &Job, extends: &Extends, figures: &mut Figures) -> Outcome {
    let (cpu, already) = (stage::cpu()?, extends.0.load(Ordering::Relaxed));
    let begin = Instant::now();
    sleep(job.window).await;
    let (took, cpu) = (begin.elapsed().as_secs_f64(), (stage::cpu()? - cpu).as_secs_f64());
    let automatic = (extends.0.load(Ordering::Relaxed) - already) as f64;
    note(figures, "client_cpu_s", cpu);
    // The parent process divides the servers' command count by this figure.
    note(figures, "cycles", automatic);
    note(figures, "extends_per_s", automatic / took);
    if automatic > 0.0 {
        note(figures, "cpu_per_keeper_extend_us", cpu / automatic * 1e6);
    }
    Ok(())
}

/// Measures the CPU time of a manual renewal.
async fn manual(guards: &[Guard], figures: &mut Figures) -> Outcome {
    let cpu = stage::cpu()?;
    for _ in 0..MANUAL_PASSES {
        let mut extending = stream::iter(guards).map(Guard::extend).buffer_unordered(CONCURRENCY);
        while let Some(extended) = extending.next().await {
            extended?;
        }
    }
    let each = (stage::cpu()? - cpu).as_secs_f64() / (guards.len() * MANUAL_PASSES) as f64;
    note(figures, "cpu_per_hand_extend_us", each * 1e6);
    Ok(())
}
