//! Follows the manual's procedures for saving, restoring and removing quorlock's data.

use std::fs;

use super::listings::{code, listing};
use super::production::{Client, EarlierRun};
use super::server::{APP_KEYS, Server, quorlock, text, wait_until};

#[test]
fn a_backup_restores_the_records_of_a_server_that_has_lost_its_data() {
    let Some(mut servers) = Server::several(1) else { return };
    let client = Client::of(&servers);
    let earlier = EarlierRun::record(&client, &servers);
    let backups = client.path().join("backups");
    fs::create_dir(&backups).unwrap();
    let step = |index| listing("maintenance.md", "Back up and restore", index).replace("/var/", "");
    let line = step(0);
    // cron's `PATH` lacks this directory, so the line has to name it.
    let (_, command) = line.split_once(" root /usr/local/bin/").unwrap();
    assert!(!command.replace("\\%", "").contains('%'), "cron ends a command at `%`");
    let back_up_on = |day| format!("date() {{ echo {day}; }}; {}", command.replace("\\%", "%"));
    client.run(&back_up_on("2026-12-23"));

    servers[0].lose_data();
    // The loss goes unnoticed until after the next backup.
    client.run("quorlock run --once today other -- true");
    client.run(&back_up_on("2026-12-24"));
    client.run(&step(1));

    earlier.assert_survives_restart(&client, &mut servers);
}

#[test]
fn a_backup_without_a_prefix_restores_the_jobs_of_a_cluster_with_one_shard() {
    let Some(server) = Server::cluster_member("") else { return };
    server.take_all_slots();
    wait_until("the cluster is up", || server.query::<()>(&["GET", "a"]).is_ok());
    let url = server.url() + "?quarantine=off";
    let run = |prefix: &str, args: &[&str]| {
        let mut command = quorlock(&url, args);
        command.env("QUORLOCK_PREFIX", prefix).env("QUORLOCK_TIME_LIMIT", "10s");
        let output = command.current_dir(server.path()).output().unwrap();
        assert!(output.status.success(), "{args:?}: {}", text(&output));
        String::from_utf8(output.stdout).unwrap()
    };
    let job = ["run", "--once", "1", "job", "--", "echo", "ran"];
    assert_eq!(run("{locks}:", &job), "ran\n");

    run("", &["export", "backup"]);
    server.run(&["FLUSHALL"]);
    run("", &["import", "backup"]);

    assert_eq!(run("{locks}:", &job), "");
    run("", &["locks"]);
}

#[test]
fn a_durable_server_that_is_reset_after_a_restore_does_not_grant_a_forgotten_lock() {
    let Some(server) = Server::production("appendfsync always") else { return };
    let mut servers = [server];
    // The lease and the quarantine must outlast the test, even on a slow host.
    let client = Client::of(&servers).with("DURABLE_NODES", "true").with("MAX_TTL", "10m");
    client.run("quorlock bootstrap --yes");
    servers[0].stop();
    let snapshot = servers[0].copy();
    servers[0].resume();
    client.run("quorlock hold --wait 30s --ttl 10m held");

    servers = [snapshot];
    servers[0].resume();
    assert!(servers[0].delete_membership_record());
    servers[0].run_line(code("servers.md", "Durable nodes", "CONFIG"));

    for _ in 0..2 {
        let output = client.shell("quorlock hold --wait 30s held").output().unwrap();
        assert!(text(&output).contains("in quarantine"), "{}", text(&output));
        assert_eq!(output.status.code(), Some(69));
        servers[0].restart();
    }
}

#[test]
fn removing_everything_spares_the_application_and_other_databases() {
    let Some(mut servers) = Server::several(1) else { return };
    servers[0].fill(&[]);
    servers[0].shell("redis-cli -n 4 SET application data");
    let client = Client::of(&servers);
    let earlier = EarlierRun::record(&client, &servers);
    for database in [0, 4] {
        let url = format!("{}/{database}?quarantine=off", servers[0].url());
        client.with("NODES", &url).run_job("earlier").unwrap();
    }

    let heading = "How do I remove everything that quorlock has stored?";
    let script = listing("maintenance.md", heading, 0);
    servers[0].shell(&script.replacen("redis-cli", "redis-cli -n 4", 1));

    earlier.assert_survives_restart(&client, &mut servers);
    assert_eq!(text(&servers[0].shell("redis-cli -n 4 --scan")), "application\n");
    assert_eq!(client.with("NODES", &servers[0].url()).run_job("earlier"), None);
    assert_eq!(servers[0].app_keys(), APP_KEYS);
}
