//! Tests the calls of an overloaded handle on a Sentinel group.

use futures::future::join_all;
use quorlock::seam::overload_polls;
use tokio::time::sleep;

use super::scripted::{RECORD, World};
use crate::support::waiters::queue_entries;
use crate::support::{MINUTE, MS};

#[tokio::test(start_paused = true)]
async fn g1_polling_calls_wait_for_the_holder_through_a_failover() {
    let world = World::new(3);
    let holder = world.ready().await;
    let redlock = world.ready().await;
    let names: Vec<_> = (0..16).map(|number| format!("name{number}")).collect();
    let guard = holder.lock(names.clone()).await.unwrap();
    world.servers.iter().for_each(|server| server.slow(150 * MS));
    let spawn = |name: &String| tokio::spawn(redlock.lock(name).wait_for(5 * MINUTE).into_future());
    let calls: Vec<_> = names.iter().map(spawn).collect();
    sleep(5_000 * MS).await;
    assert!(overload_polls(&redlock) > 0);
    assert_eq!(queue_entries(&world.servers), 0);

    world.replicate(RECORD);
    names.iter().for_each(|name| world.replicate(name));
    world.servers[0].crash();
    world.name(0..3, 1, 1);
    sleep(MINUTE).await;
    assert!(guard.is_valid());
    assert!(!calls.iter().any(|call| call.is_finished()));

    drop(guard);
    for result in join_all(calls).await {
        drop(result.unwrap().unwrap());
    }
}
