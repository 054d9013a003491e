//! What others do in other databases of the nodes' servers: a server tells of it as of ours.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use quorlock_testkit::Cluster;
use redis::aio::MultiplexedConnection;
use redis::{Cmd, Value};
use tokio::time::sleep;

use crate::support::{cluster, connected, patient};

/// A connection to the database after ours, on each node.
async fn next_databases(cluster: &Cluster) -> Vec<MultiplexedConnection> {
    let connect = cluster.nodes().iter().map(async |node| {
        let client = redis::Client::open(node.url())?;
        let mut connection = client.get_multiplexed_async_connection().await?;
        redis::cmd("SELECT").arg(1).exec_async(&mut connection).await?;
        redis::RedisResult::Ok(connection)
    });
    try_join_all(connect).await.expect("the nodes are up")
}

async fn on_all(databases: &[MultiplexedConnection], command: &Cmd) {
    let done = databases.iter().map(async |database| {
        command.exec_async(&mut database.clone()).await.expect("the node does it");
    });
    join_all(done).await;
}

#[tokio::test]
async fn what_happens_to_other_databases_costs_no_lock() {
    let cluster = cluster(5).await;
    let Value::Array(markers) = cluster.node(0).command(&["KEYS", "quorlock:*"]).await.unwrap()
    else {
        panic!("a list");
    };
    let [Value::BulkString(marker)] = &markers[..] else { panic!("the marker: {markers:?}") };
    let (redlock, _) = connected(patient(&cluster), 5).await;
    let databases = next_databases(&cluster).await;
    let set = redis::cmd("SET").arg(marker).arg("theirs").clone();
    for command in [redis::cmd("FLUSHDB"), set] {
        let again_and_again = async {
            loop {
                on_all(&databases, &command).await;
                sleep(Duration::from_millis(3)).await;
            }
        };
        let locks = async {
            for round in 0..300 {
                let taken = redlock.try_lock("a").await;
                let taken = taken.unwrap_or_else(|error| panic!("{round}: {error}"));
                taken.expect("nobody else is there").release().await.unwrap();
            }
        };
        tokio::select! {
            biased;
            () = locks => {}
            () = again_and_again => {}
        }
    }
}
