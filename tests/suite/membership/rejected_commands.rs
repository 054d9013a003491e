//! Tests a cache that rejects one of the commands that its copies need, and the end of the copies.

use quorlock::NodeStatus;
use quorlock_testkit::embedded::Reply;
use tokio::time::sleep;

use super::caches::{COPIES, Caches, KEY, SECOND, cache_with_copies, evict_other_key};

/// Returns the status that a new client finds, which must not be `Voting`.
async fn refusal(caches: &Caches) -> String {
    let (_, status) = caches.client().connect().await.expect("the handle is open").remove(0);
    assert!(matches!(status, NodeStatus::Refused(_) | NodeStatus::Down(_)), "{status}");
    status.to_string()
}

#[tokio::test(start_paused = true)]
async fn g1_a_user_that_cannot_keep_copies_is_told_what_to_grant() {
    for (error, expected) in [
        ("ERR The user executing the script can't run this command", "grant +zadd"),
        ("ERR The user executing the script can't access a key", "grant ~quorlock:queue:*"),
    ] {
        let caches = Caches::new(1);
        caches.0[0].override_reply("zrank", Reply::Error(error.into()));
        let status = refusal(&caches).await;
        assert!(status.contains(expected), "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn g1_the_copies_of_locks_do_not_begin_unless_the_record_tells_idle_clients() {
    let caches = Caches::new(1);
    caches.0[0].set_used_memory(1 << 30);
    caches.0[0].override_reply("set", Reply::Error("ERR no writes".into()));
    assert!(refusal(&caches).await.contains("no writes"));
    assert_eq!(caches.0[0].run(&["EXISTS", COPIES]), Reply::Int(0));
}

#[tokio::test(start_paused = true)]
async fn g1_a_node_whose_eviction_cannot_be_recorded_is_refused() {
    let caches = cache_with_copies().await;
    evict_other_key(&caches.0[0]);
    caches.0[0].override_reply("set", Reply::Error("ERR no writes".into()));
    assert!(refusal(&caches).await.contains("no writes"));
}

#[tokio::test(start_paused = true)]
async fn a_job_succeeds_although_the_copy_of_its_record_is_rejected() {
    let caches = Caches::new(1);
    let redlock = caches.client();
    redlock.connect().await.unwrap();
    caches.0[0].override_reply("zadd", Reply::Error("ERR no writes".into()));
    let outcome = redlock.lock("a").run_job("1", async { Ok::<(), ()>(()) }).await.unwrap();
    assert_eq!(outcome.into_result(), Ok(Some(())));
    assert!(caches.0[0].keys().contains(&"quorlock:done:a 1".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_learns_that_another_has_ended_the_copies() {
    let caches = cache_with_copies().await;
    let node = &caches.0[0];
    evict_other_key(node);
    node.set_eviction_policy("noeviction");
    caches.client().connect().await.unwrap();
    // The copies end a minute after that eviction, and this client's check lasts for 30 seconds.
    sleep(45 * SECOND).await;
    let idle = caches.client();
    idle.connect().await.unwrap();
    sleep(16 * SECOND).await;
    caches.client().connect().await.unwrap();
    assert!(node.run(&["GET", KEY]).text().is_some_and(|entry| !entry.starts_with('0')));
    sleep(SECOND).await;

    let before = node.log().len();
    let _guard = idle.try_lock("a").await.unwrap();
    let sent = node.log().split_off(before);
    assert!(!sent.iter().any(|command| command.starts_with("EVAL")), "{sent:?}");
}
