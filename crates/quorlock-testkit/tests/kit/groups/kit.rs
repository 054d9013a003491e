//! Checks that groups start as configured, and that each fault has the effect that it documents.

use std::time::Duration;

use quorlock_testkit::group::{Certificates, Failover, Group, GroupBuilder, Member, PREFIX, Side};
use quorlock_testkit::{Backend, Error, scratch_folder, skip};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

use super::TestResult;

const TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait before concluding that a member is not replying.
const SILENCE: Duration = Duration::from_millis(300);

/// Sends inline commands from `side`, and returns the first line of the reply to the last one.
/// Replies to the other commands must have a single line.
async fn send(side: Side, member: &Member, commands: &[&str], limit: Duration) -> Option<String> {
    let exchange = async {
        let mut stream = BufReader::new(side.connect(member.addr()).await.ok()?);
        let mut line = String::new();
        for command in commands {
            stream.write_all(format!("{command}\r\n").as_bytes()).await.ok()?;
            line.clear();
            stream.read_line(&mut line).await.ok()?;
        }
        Some(line.trim_end().to_owned())
    };
    timeout(limit, exchange).await.ok().flatten()
}

fn key() -> String {
    format!("{PREFIX}key")
}

fn certificates() -> Result<Certificates, Box<dyn std::error::Error>> {
    let generated = rcgen::generate_simple_self_signed(["localhost".into(), "127.0.0.1".into()])?;
    let directory = scratch_folder()?;
    let (certificate, key) = (directory.join("node.crt"), directory.join("node.key"));
    std::fs::write(&certificate, generated.cert.pem())?;
    std::fs::write(&key, generated.signing_key.serialize_pem())?;
    Ok(Certificates { authority: certificate.clone(), certificate, key })
}

async fn a_partition_leaves_two_primaries(builder: GroupBuilder) -> TestResult {
    let Some(group) = builder.proxied().start_or_skip().await? else {
        return Ok(());
    };
    let old = group.primary().await?;
    group.isolate(&[old.host(), Side::B.host()])?;
    let new = group.successor_of(old).await?;

    assert_eq!([old.info("role").await?, new.info("role").await?], ["master", "master"]);
    for (side, near, far) in [(Side::A, new, old), (Side::B, old, new)] {
        assert_eq!(send(side, near, &["PING"], TIMEOUT).await.as_deref(), Some("+PONG"));
        assert_eq!(send(side, far, &["PING"], SILENCE).await, None);
    }
    group.heal();
    assert_eq!(send(Side::A, old, &["PING"], TIMEOUT).await.as_deref(), Some("+PONG"));
    Ok(())
}

#[tokio::test]
async fn a_partition_leaves_a_sentinel_group_with_two_primaries() -> TestResult {
    a_partition_leaves_two_primaries(Group::sentinel()).await
}

#[tokio::test]
async fn a_partition_leaves_a_cluster_with_two_primaries() -> TestResult {
    a_partition_leaves_two_primaries(Group::cluster()).await
}

#[tokio::test]
async fn a_group_of_containers_can_be_partitioned_paused_and_restarted() -> TestResult {
    if Backend::from_env().await? != Backend::Containers {
        skip("the backend is not containers");
        return Ok(());
    }
    a_partition_leaves_two_primaries(Group::sentinel().replicas(1).backend(Backend::Containers))
        .await?;
    let builder = Group::cluster().replicas(0).tls(certificates()?).backend(Backend::Containers);
    let Some(group) = builder.start_or_skip().await? else { return Ok(()) };
    let owner = group.primary().await?;
    let (id, run_id) = (owner.id().await?, owner.info("run_id").await?);
    owner.pause().await?;
    owner.crash().await?;
    owner.restart().await?;
    assert_eq!(group.settle().await?.id().await?, id);
    assert_ne!(owner.info("run_id").await?, run_id);
    Ok(())
}

#[tokio::test]
async fn a_sentinel_group_with_tls_and_logins_keeps_its_data_in_a_planned_failover() -> TestResult {
    let builder = Group::sentinel().tls(certificates()?).least_rights().hostnames();
    let Some(group) = builder.start_or_skip().await? else { return Ok(()) };
    assert!(group.url().starts_with("rediss+sentinel://quorlock:"), "{}", group.url());
    let old = group.primary().await?;
    old.command(&["SET", &key(), "kept"]).await?;

    let new = group.fail_over(Failover::Planned).await?;
    assert_ne!(new.index(), old.index());
    assert_eq!(new.query::<String>(&["GET", &key()]).await?, "kept");
    Ok(())
}

#[tokio::test]
async fn a_restricted_sentinel_requires_its_own_login() -> TestResult {
    let Some(group) = Group::sentinel().least_rights().start_or_skip().await? else {
        return Ok(());
    };
    let url = group.url();
    let (_, login) = url.split_once("?sentinel_username=").ok_or("the URL has no login")?;
    let login = format!("AUTH {}", login.replace("&sentinel_password=", " "));
    for (commands, expected) in [
        (["PING", "SENTINEL MYID"], "-NOAUTH"),
        ([&login, "SENTINEL MYID"], "$40"),
        ([&login, "SENTINEL FAILOVER locks"], "-NOPERM"),
    ] {
        let reply = send(Side::A, &group.sentinels()[0], &commands, TIMEOUT).await;
        assert!(reply.as_ref().is_some_and(|it| it.starts_with(expected)), "{reply:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_sentinel_remembers_a_failover_unless_it_loses_its_configuration() -> TestResult {
    let Some(group) = Group::sentinel().start_or_skip().await? else { return Ok(()) };
    let new = group.fail_over(Failover::Crash).await?;
    group.settle().await?;
    for sentinel in group.sentinels() {
        sentinel.crash().await?;
    }
    let sentinel = &group.sentinels()[0];
    sentinel.restart().await?;
    assert_eq!(group.view(sentinel).await?.map(|view| view.primary), Some(new.index()));
    sentinel.restart_without_state().await?;
    assert_eq!(group.view(sentinel).await?.map(|view| (view.primary, view.epoch)), Some((0, 0)));
    Ok(())
}

#[tokio::test]
async fn a_cluster_with_tls_and_logins_fails_over_in_every_way() -> TestResult {
    let builder = Group::cluster().tls(certificates()?).least_rights();
    let Some(group) = builder.start_or_skip().await? else { return Ok(()) };
    // In this order, no server stands for election twice.
    for how in [Failover::Takeover, Failover::Planned, Failover::Crash] {
        let old = group.settle().await?;
        let new = group.fail_over(how).await?;
        assert_ne!(new.index(), old.index(), "{how:?}");
        assert_eq!(new.info("role").await?, "master", "{how:?}");
        assert_eq!(old.is_running(), how != Failover::Crash);
    }
    Ok(())
}

#[tokio::test]
async fn a_migration_moves_the_slot_with_its_keys() -> TestResult {
    let builder = Group::cluster().replicas(0).least_rights().proxied();
    let Some(group) = builder.start_or_skip().await? else { return Ok(()) };
    let source = group.primary().await?;
    let target = group.other_shard(source).await?;
    source.command(&["SET", &key(), "moved"]).await?;

    group.migrate_slot(target).await?;
    assert_eq!(target.query::<String>(&["GET", &key()]).await?, "moved");
    group.settle().await?;
    match group.migrate_slot_atomically(source).await {
        Err(error @ Error::FaultUnavailable { .. }) => skip(error),
        result => {
            result?;
            assert_eq!(source.query::<String>(&["GET", &key()]).await?, "moved");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_paused_member_replies_only_after_it_is_resumed() -> TestResult {
    let builder = Group::sentinel().replicas(0).sentinels(1).ipv6();
    let Some(group) = builder.start_or_skip().await? else { return Ok(()) };
    assert!(group.url().starts_with("redis+sentinel://[::1]:"), "{}", group.url());
    let primary = group.primary().await?;
    primary.pause().await?;
    assert_eq!(send(Side::A, primary, &["PING"], SILENCE).await, None);
    primary.resume().await?;
    assert_eq!(send(Side::A, primary, &["PING"], TIMEOUT).await.as_deref(), Some("+PONG"));
    assert!(matches!(group.isolate(&[primary.host()]), Err(Error::FaultUnavailable { .. })));
    Ok(())
}

#[tokio::test]
async fn contradictory_settings_are_rejected() {
    for builder in [
        Group::sentinel().shards(2),
        Group::sentinel().sentinels(0),
        Group::sentinel().replicas(usize::MAX),
        Group::cluster().sentinels(3),
        Group::cluster().shards(0),
        Group::cluster().shards(51),
        Group::cluster().proxied().ipv6(),
        Group::cluster().backend(Backend::Containers).hostnames(),
    ] {
        let description = format!("{builder:?}");
        assert!(matches!(builder.start().await, Err(Error::InvalidGroup(_))), "{description}");
    }
}
