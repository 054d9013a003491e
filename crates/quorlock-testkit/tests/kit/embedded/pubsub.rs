//! Tests `SUBSCRIBE` and `PUBLISH`.

use std::time::Duration;

use quorlock_testkit::embedded::{EmbeddedNode, Reply};
use tokio::time::{Instant, sleep};

use super::differential::RealServer;
use super::tracking::{Pair, switch_to_resp3};
use crate::raw::Raw;

#[tokio::test]
async fn published_messages_match_a_real_server() {
    let Some(server) = RealServer::start().await else { return };
    let mut pair = Pair::new(&server, &[3, 3, 2]).await;
    for (sender, command) in [
        (2, "PUBLISH a nobody"),
        (0, "SUBSCRIBE a"),
        (0, "SUBSCRIBE a"),
        (0, "SUBSCRIBE b"),
        (1, "SUBSCRIBE a"),
        (0, "SET k v"),
        (0, "PING"),
        (2, "PUBLISH a both"),
        (1, "PUBLISH b one"),
        (2, "EVAL return{redis.call('PUBLISH','b',1),redis.call('PUBLISH','a',2)} 0"),
        (2, "EVAL return(redis.call('SUBSCRIBE','a')) 0"),
        (2, "PUBLISH a"),
    ] {
        pair.compare(sender, &command.split(' ').collect::<Vec<_>>()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn messages_are_delayed_like_replies_and_stop_when_the_connection_closes() {
    const MESSAGE: &str = ">3\r\n$7\r\nmessage\r\n$1\r\na\r\n$1\r\nm\r\n";
    const DELAY: Duration = Duration::from_millis(30);
    let node = EmbeddedNode::pipe("node");
    let mut client = Raw(node.connect().unwrap());
    switch_to_resp3(&mut client).await;
    client.ask("SUBSCRIBE a", ">3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1\r\n").await;
    client.ask("PUBLISH a m", &format!(":1\r\n{MESSAGE}")).await;
    node.slow(DELAY);
    let begin = Instant::now();
    assert_eq!(node.run(&["PUBLISH", "a", "m"]), Reply::Int(1));
    client.expect(MESSAGE).await;
    assert_eq!(begin.elapsed(), DELAY);
    drop(client);
    sleep(DELAY).await;
    assert_eq!(node.run(&["PUBLISH", "a", "m"]), Reply::Int(0));
}
