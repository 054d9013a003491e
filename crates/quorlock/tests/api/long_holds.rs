//! Checks a lock's age, and the events about long holds and waits.

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorlock::{Builder, Error, Event, InMemory, Observer, Redlock};
use tokio::time::{sleep, timeout};

const MINUTE: Duration = Duration::from_mins(1);

#[derive(Default)]
struct Log(Mutex<Vec<String>>);

impl Observer for Log {
    fn observe(&self, event: &Event) {
        let line = match event {
            Event::HeldLong { resources, held_for, is_first, .. } => {
                format!(
                    "{} {}m {is_first}",
                    resources.names().collect::<String>(),
                    held_for.as_secs() / 60
                )
            }
            Event::Waiting { .. } => "waiting".to_owned(),
            Event::Waited { waited, .. } => format!("waited {}s", waited.as_secs_f64().round()),
            _ => return,
        };
        self.0.lock().expect("no test panics here").push(line);
    }
}

fn observed(builder: Builder) -> Result<(Redlock, impl Fn() -> Vec<String>), Error> {
    let log = Arc::<Log>::default();
    let redlock = builder.observer(Arc::clone(&log)).build()?;
    Ok((redlock, move || std::mem::take(&mut *log.0.lock().expect("no test panics here"))))
}

async fn minutes(memory: &InMemory, name: &str) -> Result<u64, Error> {
    let since = memory.redlock().holders(name).await?.by_quorum[0].since.expect("it has a time");
    Ok(memory.wall_clock().duration_since(since).expect("it is in the past").as_secs() / 60)
}

#[tokio::test(start_paused = true)]
async fn only_an_unbounded_lock_is_reported_once_a_minute() -> Result<(), Error> {
    let (redlock, events) = observed(InMemory::new().builder())?;
    let stuck = redlock.lock("stuck").await?;
    let _bounded = redlock.lock("bounded").max_hold(60 * MINUTE).await?;
    let _forever = redlock.lock("forever").max_hold(Duration::MAX).await?;
    redlock.lock("cooldown").hold_at_least(60 * MINUTE).await?.release().await?;
    let _ = timeout(MINUTE * 15 / 2, redlock.lead("leader", |_| pending::<()>())).await;
    drop(stuck);
    sleep(5 * MINUTE).await;
    assert_eq!(events(), ["stuck 5m true", "stuck 6m false", "stuck 7m false"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn every_wait_ends_exactly_once() -> Result<(), Error> {
    let (redlock, events) = observed(InMemory::new().builder())?;
    let guard = redlock.lock("a").await?;
    assert!(redlock.try_lock("a").await.is_err());
    assert!(events().is_empty());
    assert!(redlock.lock("a").wait_for(Duration::from_secs(2)).await.is_err());
    assert!(timeout(Duration::from_secs(3), redlock.lock("a").into_future()).await.is_err());
    let release = async {
        sleep(Duration::from_secs(4)).await;
        drop(guard);
    };
    drop(tokio::join!(redlock.lock("a").into_future(), release).0?);
    assert_eq!(events(), ["waiting", "waited 2s", "waiting", "waited 3s", "waiting", "waited 4s"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_age_excludes_the_wait_and_survives_a_transfer() -> Result<(), Error> {
    let memory = InMemory::new();
    let (redlock, events) = observed(memory.builder())?;
    let guard = redlock.lock("a").await?;
    let release = async {
        sleep(3 * MINUTE).await;
        drop(guard);
    };
    let next = tokio::join!(redlock.lock("a").into_future(), release).0?;
    assert_eq!(minutes(&memory, "a").await?, 0);
    sleep(4 * MINUTE).await;
    let _resumed = redlock.resume_lease(&next.into_lease()?).await?;
    sleep(4 * MINUTE).await;
    assert_eq!(minutes(&memory, "a").await?, 8);
    assert!(!events().iter().any(|it| it.starts_with("a ")), "the event counts from the transfer");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_downgrade_keeps_the_age_but_restarts_the_five_minutes() -> Result<(), Error> {
    let memory = InMemory::new();
    let (redlock, events) = observed(memory.builder())?;
    let guard = redlock.lock("a").await?;
    sleep(4 * MINUTE).await;
    let _reader = guard.downgrade().await?;
    sleep(MINUTE * 11 / 2).await;
    assert_eq!(minutes(&memory, "a").await?, 9);
    assert_eq!(events(), ["a 5m true"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_leader_a_long_job_and_a_busy_lock_are_not_reported() -> Result<(), Error> {
    let (redlock, events) = observed(InMemory::new().builder())?;
    let work = async || {
        sleep(7 * MINUTE).await;
        Ok::<_, Error>(())
    };
    let leader = redlock.lock("leader").lead_until(sleep(7 * MINUTE), |_| work(), drop);
    let job = redlock.lock("job").run_job("1", work());
    let take_turns = async || {
        for _ in 0..7 {
            redlock.lock("busy").run(sleep(MINUTE / 2)).await?;
        }
        Ok::<_, Error>(())
    };
    let ((), job, first, second) = tokio::join!(leader, job, take_turns(), take_turns());
    drop((job?, first?, second?));
    #[cfg(feature = "schedule")]
    {
        let job = redlock.lock("scheduled").schedule("*/10 * * * *")?;
        let runs = Mutex::new(0);
        let work = async |_| {
            *runs.lock().expect("no test panics here") += 1;
            work().await
        };
        job.run_until(sleep(11 * MINUTE), work, |error| panic!("{error}")).await;
        assert_ne!(runs.into_inner().expect("no test panics here"), 0);
    }
    let events = events();
    assert!(events.iter().all(|event| event.starts_with("wait")), "{events:?}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_long_ttl_is_reported_with_each_renewal() -> Result<(), Error> {
    let builder = InMemory::new().builder().max_ttl(20 * MINUTE).ttl(20 * MINUTE);
    let (redlock, events) = observed(builder)?;
    let _guard = redlock.lock("a").await?;
    sleep(15 * MINUTE).await;
    // Renewals are about seven minutes apart, which is longer than the window of the manual's alert.
    let events = events();
    let [first, second] = &events[..] else { panic!("{events:?}") };
    assert!(first.ends_with("true") && second.ends_with("false"), "{events:?}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn closing_the_handle_ends_every_wait() -> Result<(), Error> {
    let memory = InMemory::new();
    let _holder = memory.redlock().lock("a").await?;
    let (redlock, events) = observed(memory.builder())?;
    let close = async {
        sleep(Duration::from_secs(2)).await;
        redlock.close(MINUTE).await
    };
    let (writer, reader, closed) =
        tokio::join!(redlock.lock("a").into_future(), redlock.read("a").into_future(), close);
    assert!(matches!((writer, reader, closed), (Err(Error::Closed), Err(Error::Closed), Ok(()))));
    assert_eq!(events(), ["waiting", "waiting", "waited 2s", "waited 2s"]);
    Ok(())
}
