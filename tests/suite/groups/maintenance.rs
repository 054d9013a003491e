//! Tests that the temporary states and the unusual addresses of a group cost no locks.

use quorlock::{Error, NodeErrorKind, NodeStatus};
use tokio::time::{Instant, sleep};

use super::scripted::{IDLE, PAUSE, RECORD, TTL, World, ready};
use super::witnesses::refusal;
use crate::support::{MINUTE, MS};

#[tokio::test(start_paused = true)]
async fn a_lock_is_renewed_if_the_sentinels_saw_the_promotion_before_the_failover() {
    let world = World::new(3);
    let redlock = world.ready().await;
    let guard = redlock.lock("a").await.unwrap();
    world.change(0..3, |it| it.replica_role = "master");
    sleep(IDLE).await;
    guard.extend().await.unwrap();
    world.replicate("a");
    world.replicate(RECORD);
    world.name(0..3, 1, 1);
    world.change(0..3, |it| it.run_id.clear());
    sleep(IDLE).await;
    drop(guard.extend().await);
    sleep(PAUSE + 100 * MS).await;
    guard.extend().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_seed_that_was_just_reset_or_has_not_joined_yet_is_waited_for() {
    for (has_primary, alone_for) in [(true, 5_000 * MS), (false, MINUTE)] {
        let world = World::new(3);
        world.change(0..1, |it| it.knows = 0..1);
        world.change(0..1, |it| it.run_id.retain(|_| has_primary));
        let redlock = world.builder().build().unwrap();
        let discovery = async {
            sleep(alone_for).await;
            world.change(0..1, |it| it.knows = 0..3);
        };
        let (guard, ()) = tokio::join!(redlock.lock("a").wait_for(2 * MINUTE), discovery);
        assert!(guard.is_ok(), "{guard:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_new_registration_of_the_group_is_a_temporary_failure() {
    let world = World::new(3);
    let redlock = world.ready().await;
    for round in 0..2 {
        sleep(IDLE).await;
        world.change(0..3, |it| it.sends = Some("-ERR No such master with that name\r\n".into()));
        assert_eq!(refusal(&redlock).await.0, NodeErrorKind::Unconfirmed, "round {round}");
        world.change(0..3, |it| it.sends = None);
        redlock.lock("b").wait_for(MINUTE).run(async {}).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn every_address_of_a_seed_is_a_seed() {
    for is_frozen in [false, true] {
        let world = World::new(3);
        world.put("10.0.0.2", 1, 0..3);
        world.change(0..1, |it| if is_frozen { it.delay = MINUTE } else { it.knows = 0..1 });
        let (redlock, started) = (world.builder().build().unwrap(), Instant::now());
        let status = redlock.connect().await.unwrap().remove(0).1;
        assert!(matches!(status, NodeStatus::Quarantined { .. }), "{status}");
        assert!(started.elapsed() < 150 * MS, "{:?}", started.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn the_primary_is_reached_at_any_address_that_the_majority_gives() {
    // The other address is unknown, silent, or that of another server.
    for other in ["unknown", "silent", "p1"] {
        let world = World::new(3);
        world.net.add("silent", world.servers[0].clone());
        world.net.partition("silent");
        world.change(0..1, |it| it.host = other.to_owned());
        world.change(2..3, |it| it.is_down = true);
        assert!(world.ready().await.has_quorum(), "{other}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_primary_is_named_in_the_error() {
    let world = World::new(3);
    world.net.partition("p0");
    let (_, message) = refusal(&world.builder().build().unwrap()).await;
    assert!(message.contains("primary p0:6379: no reply"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn without_the_quarantine_a_failover_costs_only_the_pause() {
    let world = World::new(3);
    let waiving = ready(world.builder_for("redis+sentinel://w0/main?quarantine=off")).await;
    world.name(0..3, 1, 1);
    let named = Instant::now();
    sleep(IDLE).await;
    drop(waiving.try_lock("a").await);
    sleep(100 * MS).await;
    let error = waiving.try_lock("a").await.unwrap_err();
    assert!(matches!(error, Error::Quarantined { ends_in, .. } if ends_in < PAUSE), "{error}");
    assert!(!waiving.has_quorum());
    let _guard = waiving.lock("a").await.unwrap();
    assert!((PAUSE..3_000 * MS).contains(&named.elapsed()), "{:?}", named.elapsed());

    let _strict = world.builder().build().unwrap().lock("b").wait_for(MINUTE).await.unwrap();
    assert!(named.elapsed() >= TTL + PAUSE, "{:?}", named.elapsed());
}
