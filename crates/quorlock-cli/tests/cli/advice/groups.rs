//! Follows the advice of `quorlock doctor` on real groups, and checks that each problem is then gone.

use std::net::SocketAddr;
use std::time::Duration;

use quorlock_testkit::group::{Group, GroupBuilder, Member, NAME, PREFIX, Side};
use serde_json::Value;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::server::{Server, finding, quorlock, report, text};

async fn start(group: GroupBuilder) -> Option<Group> {
    group.start_or_skip().await.unwrap()
}

/// A client of a group. It waives the quarantine, so that no test has to wait for it.
struct Client {
    url: String,
    ttl: &'static str,
}

impl Client {
    fn new(url: String) -> Self {
        Self { url: url + "?quarantine=off", ttl: "10s" }
    }

    fn command(&self, args: &[&str]) -> std::process::Command {
        let mut command = quorlock(&self.url, args);
        command.envs([("QUORLOCK_PREFIX", PREFIX), ("QUORLOCK_TTL", self.ttl)]);
        command
    }

    async fn doctor(&self) -> Value {
        let mut command = self.command(&[]);
        spawn_blocking(move || report(&mut command)).await.unwrap()
    }

    /// Runs `doctor` until its report does or does not have a finding for `rule`, and returns the
    /// fix. Witnesses need time to learn of a change.
    async fn await_finding(&self, rule: &str, is_expected: bool) -> String {
        let deadline = Instant::now() + Duration::from_mins(1);
        loop {
            let report = self.doctor().await;
            let fix = finding(&report, rule).and_then(|finding| finding["fix"].as_str());
            if fix.is_some() == is_expected {
                return fix.unwrap_or_default().to_owned();
            }
            assert!(Instant::now() < deadline, "{rule}, expected: {is_expected}: {report}");
            sleep(Duration::from_millis(500)).await;
        }
    }

    /// Runs a job, which must succeed, and returns what `quorlock` has printed.
    async fn run_job(&self, options: &[&str]) -> String {
        let mut command = self.command(&["run", "--wait-for-nodes", "60s"]);
        command.args(options).args(["a", "--", "/bin/sh", "-c", ":"]);
        let output = spawn_blocking(move || command.output().unwrap()).await.unwrap();
        assert!(output.status.success(), "{output:?}");
        text(&output)
    }
}

/// Runs the last line of `fix`, which must be a command, on each of `members`.
async fn follow<'a>(fix: &str, members: impl IntoIterator<Item = &'a Member>) {
    let command: Vec<_> = fix.lines().last().unwrap().split(' ').collect();
    for member in members {
        member.command(&command).await.unwrap();
    }
}

/// Starts a load balancer, and returns its Sentinel URL. It forwards the connection with the given
/// `index` to `exception`, and all others to `usual`.
async fn balancer(usual: SocketAddr, index: usize, exception: SocketAddr) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("redis+sentinel://{}/{NAME}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        let mut accepted = 0;
        while let Ok((mut client, _)) = listener.accept().await {
            let target = if accepted == index { exception } else { usual };
            accepted += 1;
            tokio::spawn(async move {
                let mut server = TcpStream::connect(target).await?;
                copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    url
}

#[tokio::test]
async fn a_job_waits_if_it_first_reaches_a_sentinel_that_monitors_a_placeholder() {
    let Some(new) = Server::sentinel(&format!("sentinel monitor {NAME} 0.0.0.0 $PORT 2")) else {
        return;
    };
    let Some(group) = start(Group::sentinel()).await else { return };
    let new_address = SocketAddr::from(([127, 0, 0, 1], new.port));
    let url = balancer(group.sentinels()[0].addr(), 0, new_address).await;
    Client::new(url).run_job(&["--once", "1"]).await;
}

#[tokio::test]
async fn a_dead_sentinel_behind_a_load_balancer_is_always_reported() {
    let Some(group) = start(Group::sentinel()).await else { return };
    let [running, _, dead] = group.sentinels() else { panic!("there are three sentinels") };
    Client::new(group.url()).run_job(&[]).await;
    dead.crash().await.unwrap();
    // `doctor` opens one connection for its locks, and another to compare the sentinels.
    for index in 0..2 {
        let client = Client::new(balancer(running.addr(), index, dead.addr()).await);
        let report = client.doctor().await;
        let is_reported = finding(&report, "witness-down").is_some();
        assert!(is_reported || report["granting"] == 0, "connection {index}: {report}");
    }
}

#[tokio::test]
async fn a_replica_that_is_down_is_reported_as_unchecked() {
    let Some(group) = start(Group::sentinel()).await else { return };
    let client = Client::new(group.url());
    client.await_finding("hidden", false).await;
    group.servers()[1].crash().await.unwrap();
    client.await_finding("hidden", true).await;
}

#[tokio::test]
async fn locks_resume_after_dead_sentinels_and_an_excessive_quorum_are_removed() {
    let Some(group) = start(Group::sentinel().sentinels(6)).await else { return };
    let (running, dead) = group.sentinels().split_at(3);
    let client = Client::new(group.url_with_seeds(running));
    for sentinel in dead {
        sentinel.crash().await.unwrap();
    }
    let fix = client.await_finding("witness-down", true).await;
    assert!(finding(&client.doctor().await, "sentinel-quorum").is_none());
    follow(&fix, running).await;
    client.await_finding("witness-down", false).await;

    // The quorum is still a majority of six.
    let fix = client.await_finding("sentinel-quorum", true).await;
    assert!(fix.ends_with("set the `quorum` of the group to 2 on every sentinel"), "{fix}");
    follow(&format!("SENTINEL SET {NAME} quorum 2"), running).await;
    client.await_finding("sentinel-quorum", false).await;
    client.run_job(&[]).await;
}

#[tokio::test]
async fn a_replica_that_only_the_sentinels_reach_and_a_short_ttl_are_reported() {
    let group = Group::sentinel().config("min-replicas-to-write 1").proxied();
    let Some(group) = start(group).await else { return };
    let client = Client::new(group.url());
    assert!(client.await_finding("min-replicas", true).await.contains("to 30s"));
    Client { ttl: "30s", ..Client::new(group.url()) }.await_finding("min-replicas", false).await;

    group.cut(&[Side::A.host()], &[group.servers()[1].host()]).unwrap();
    client.await_finding("replica-unreachable", true).await;
    group.heal();
    client.await_finding("replica-unreachable", false).await;
}

#[tokio::test]
async fn a_replica_that_rejects_the_login_is_reported() {
    let Some(group) = start(Group::sentinel().config("user other on >old ~* &* +@all")).await
    else {
        return;
    };
    let replica = &group.servers()[1];
    let client = Client::new(group.url().replace("//", "//other:new@"));
    for server in group.servers().iter().filter(|server| server.index() != replica.index()) {
        follow("ACL SETUSER other >new", [server]).await;
    }
    client.await_finding("replica-login", true).await;
    follow("ACL SETUSER other >new", [replica]).await;
    client.await_finding("replica-login", false).await;

    // A client without a password sends no login that the replica could reject.
    follow("CONFIG SET requirepass secret", [replica]).await;
    Client::new(group.url()).await_finding("replica-login", true).await;
}

#[tokio::test]
async fn a_restarted_replica_is_reported_until_the_sentinels_know_its_id() {
    let Some(group) = start(Group::sentinel()).await else { return };
    let client = Client::new(group.url());
    let replica = &group.servers()[1];
    // The sentinels poll every ten seconds, and may happen to do so right after a restart.
    let mut is_reported = false;
    for _ in 0..10 {
        replica.crash().await.unwrap();
        replica.restart().await.unwrap();
        sleep(Duration::from_millis(1_500)).await;
        is_reported = finding(&client.doctor().await, "replica-restarted").is_some();
        if is_reported {
            break;
        }
    }
    assert!(is_reported);
    client.await_finding("replica-restarted", false).await;
}

#[tokio::test]
async fn locks_outlast_another_shard_and_its_dead_member_after_the_advice() {
    let Some(group) = start(Group::cluster().shards(4).replicas(0)).await else { return };
    let (dead, running) = group.servers().split_last().unwrap();
    let client = Client::new(group.url_with_seeds(running));
    follow(&client.await_finding("full-coverage", true).await, group.servers()).await;
    client.await_finding("full-coverage", false).await;

    dead.crash().await.unwrap();
    follow(&client.await_finding("witness-down", true).await, running).await;
    client.await_finding("witness-down", false).await;
    client.run_job(&[]).await;
}

#[tokio::test]
async fn a_cluster_works_wherever_its_members_can_be_reached() {
    let Some(group) = start(Group::cluster().replicas(0)).await else { return };
    let (owner, others) = group.servers().split_first().unwrap();
    let client = Client::new(group.url_with_seeds(others));

    // Nothing listens at this host, which is not the cluster's preferred kind of address.
    follow("CONFIG SET cluster-announce-hostname 127.0.0.9", group.servers()).await;
    while !others[0]
        .query::<String>(&["CLUSTER", "NODES"])
        .await
        .unwrap()
        .lines()
        .all(|it| it.contains("127.0.0.9"))
    {
        sleep(Duration::from_millis(100)).await;
    }
    client.run_job(&[]).await;
    assert!(finding(&client.doctor().await, "announced").is_none());

    follow("CONFIG SET cluster-announce-port 1", [owner]).await;
    assert!(client.await_finding("unreachable", true).await.contains("`cluster-announce-port`"));
    follow(&format!("CONFIG SET cluster-announce-port {}", owner.addr().port()), [owner]).await;
    client.await_finding("unreachable", false).await;
    client.run_job(&[]).await;
}

#[tokio::test]
async fn cluster_members_are_reported_only_if_their_version_is_old() {
    let Some(group) = start(Group::cluster().replicas(0)).await else { return };
    let info: String = group.servers()[0].query(&["INFO", "server"]).await.unwrap();
    let is_old = info.contains("redis_version:7.0.");
    let is_known =
        is_old || ["redis_version:8.", "valkey_version:9."].iter().any(|it| info.contains(it));
    let client = Client::new(group.url());
    let is_reported = finding(&client.doctor().await, "old-members").is_some();
    assert!(is_reported == is_old || !is_known, "{info}");
    // With `quarantine=off`, the warning is printed only if somebody is watching.
    let output = client.run_job(&["--verbose"]).await;
    assert_eq!(output.contains("can undo a failover"), is_reported, "{output}");
}
