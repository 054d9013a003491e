//! Tests on every available backend that each fault takes effect when injected and stops when
//! healed.

use std::time::Duration;

use futures::FutureExt;
use quorlock_testkit::embedded::ClockJump;
use quorlock_testkit::proxy::Direction;
use quorlock_testkit::{Backend, Cluster, Error, Fault, skip};

use super::{SILENCE, TestResult, backends, client, run_id, until};

async fn ping(cluster: &Cluster, index: usize) -> redis::RedisResult<()> {
    super::ping(&cluster.urls()[index]).await
}

async fn responds(cluster: &Cluster, index: usize) -> bool {
    super::responds(&cluster.urls()[index]).await
}

/// Returns the faults that make node 1 unresponsive.
fn silencing() -> [Fault; 6] {
    [
        Fault::Pause(1),
        Fault::Crash(1),
        Fault::Partition(1),
        Fault::PartitionOneway(1, Direction::Requests),
        Fault::PartitionOneway(1, Direction::Replies),
        Fault::Hold(1),
    ]
}

#[tokio::test]
async fn a_canceled_restart_neither_leaks_a_server_nor_breaks_the_next_one() -> TestResult {
    // Only the restart of a process can be canceled between its launch and its first reply.
    for backend in backends().await?.into_iter().filter(|it| *it == Backend::Processes) {
        let cluster = Cluster::builder(1).backend(backend).start().await?;
        let node = cluster.node(0);
        for restarts_again in [true, false] {
            node.crash().await?;
            assert!(node.restart().now_or_never().is_none());
            until("the abandoned server replies", async || responds(&cluster, 0).await).await;
            if restarts_again {
                node.restart().await?;
                ping(&cluster, 0).await?;
            }
            node.crash().await?;
            assert!(!responds(&cluster, 0).await, "{restarts_again}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_silencing_fault_silences_one_node_until_it_is_healed() -> TestResult {
    for backend in backends().await? {
        let cluster = Cluster::builder(2).backend(backend).proxied().start().await?;
        for fault in silencing() {
            assert!(fault.available(&cluster), "{fault}");
            until("both nodes reply", async || {
                responds(&cluster, 0).await && responds(&cluster, 1).await
            })
            .await;

            fault.inject(&cluster).await?;
            assert!(!responds(&cluster, 1).await, "{backend}: {fault} had no effect");
            assert_eq!(ping(&cluster, 0).await, Ok(()), "{backend}: {fault} affected another node");

            fault.heal(&cluster).await?;
            until("the node replies again", async || responds(&cluster, 1).await).await;
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_container_can_be_partitioned_without_a_proxy_or_a_restart() -> TestResult {
    let backend = Backend::from_env().await?;
    let cluster = Cluster::builder(2).backend(backend).start().await?;
    let fault = Fault::Partition(1);
    if !fault.available(&cluster) {
        skip(format!("the {backend} backend needs a proxy for partitions"));
        return Ok(());
    }
    let before = run_id(cluster.node(1)).await?;
    let mut connection = client(&cluster.urls()[1]).await?;
    fault.inject(&cluster).await?;
    fault.inject(&cluster).await?;
    assert!(!responds(&cluster, 1).await);
    let request = redis::Cmd::ping();
    let pinging = request.exec_async(&mut connection);
    assert!(!matches!(tokio::time::timeout(SILENCE, pinging).await, Ok(Ok(()))));

    fault.heal(&cluster).await?;
    ping(&cluster, 1).await?;
    assert_eq!(run_id(cluster.node(1)).await?, before);
    Ok(())
}

#[tokio::test]
async fn a_node_is_available_immediately_after_a_bounce_wipe_or_script_flush() -> TestResult {
    for backend in backends().await? {
        let cluster = Cluster::builder(2).backend(backend).start().await?;
        for fault in [Fault::Bounce(0), Fault::Wipe(0), Fault::FlushScripts(0)] {
            let node = cluster.node(0);
            node.command(&["SET", "k", "v"]).await?;
            fault.inject(&cluster).await?;
            assert!(node.is_alive().await, "{backend}: {fault}");
            assert_eq!(
                node.keys().await?.is_empty(),
                fault != Fault::FlushScripts(0),
                "{backend}: {fault}"
            );
            fault.heal(&cluster).await?;
            assert!(node.is_alive().await, "{backend}: {fault}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_slow_link_delays_replies_until_it_is_healed() -> TestResult {
    let delay = Duration::from_millis(150);
    for backend in backends().await? {
        let cluster = Cluster::builder(1).backend(backend).proxied().start().await?;
        let mut connection = client(&cluster.urls()[0]).await?;
        let fault = Fault::Slow(0, delay);
        fault.inject(&cluster).await?;
        let ping = redis::Cmd::ping();
        let early = tokio::time::timeout(delay, ping.exec_async(&mut connection)).await;
        assert!(early.is_err(), "{backend}: the reply was not delayed");
        fault.heal(&cluster).await?;
        until("the node replies promptly", async || {
            matches!(
                tokio::time::timeout(delay, ping.exec_async(&mut connection)).await,
                Ok(Ok(()))
            )
        })
        .await;
    }
    Ok(())
}

#[tokio::test]
async fn a_clock_jump_expires_keys_and_healing_reverses_the_jump() -> TestResult {
    for backend in backends().await? {
        let cluster = Cluster::builder(1).backend(backend).start().await?;
        let fault = Fault::JumpClock(0, ClockJump::Forward, Duration::from_mins(1));
        if !fault.available(&cluster) {
            skip(format!("the {backend} backend uses the host's clock"));
            continue;
        }
        let node = cluster.node(0);
        node.command(&["SET", "k", "v", "PX", "30000"]).await?;
        fault.inject(&cluster).await?;
        assert_eq!(node.get("k").await?, None);
        node.command(&["SET", "k", "v", "PX", "30000"]).await?;
        fault.heal(&cluster).await?;
        let left: i64 = redis::from_redis_value(node.command(&["PTTL", "k"]).await?)?;
        assert!(left > 60_000, "{left} ms");
    }
    Ok(())
}

#[tokio::test]
async fn an_unavailable_fault_is_an_error_and_changes_nothing() -> TestResult {
    for backend in backends().await? {
        let cluster = Cluster::builder(1).backend(backend).start().await?;
        let impossible = [
            Fault::Hold(0),
            Fault::Slow(0, SILENCE),
            Fault::PartitionOneway(0, Direction::Replies),
            Fault::Pause(1),
        ];
        for fault in impossible {
            assert!(!fault.available(&cluster), "{backend}: {fault}");
            let refused = fault.inject(&cluster).await;
            assert!(
                matches!(refused, Err(Error::FaultUnavailable { .. })),
                "{backend}: {refused:?}"
            );
        }
        ping(&cluster, 0).await?;
    }
    Ok(())
}

#[test]
fn a_fault_displays_its_kind_and_node() {
    assert_eq!(Fault::Pause(3).to_string(), "pause node-3");
    assert_eq!(
        Fault::PartitionOneway(0, Direction::Replies).to_string(),
        "partition_oneway node-0 (Replies)"
    );
    assert_eq!(Fault::Slow(2, SILENCE).to_string(), "slow node-2 by 300ms");
}
