//! Tests the procedures in `docs/servers.md` on a server that holds data and has a replica.

use std::fs;
use std::path::Path;
use std::process::Command;

use quorlock_testkit::{manual_page, skip};

use super::server::{APP_KEYS, Server, client_program, finding, query, quorlock, report, text};

const TLS_NODES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/tls-nodes");

/// Applies the first code block after `heading` to `server`. A shell script is run, and any other
/// block is appended to the configuration file. Returns `None` if the script cannot be run because
/// no command-line client is installed.
fn follow(heading: &str, server: &Server) -> Option<()> {
    let (_, section) = manual_page("servers.md")
        .split_once(&format!("\n{heading}\n"))
        .expect("the heading exists");
    let (language, block) = section.split("```").nth(1).unwrap().split_once('\n').unwrap();
    if language != "sh" {
        server.configure(block);
        return Some(());
    }
    client_program()?;
    let output = server.shell(&format!("set -e\n{block}"));
    assert!(output.status.success() && !text(&output).contains("ERR"), "{}", text(&output));
    Some(())
}

#[test]
fn the_first_settings_in_the_manual_keep_existing_data() {
    // Slow down the rewrite of the append-only file, so that the procedure has to wait for it.
    let Some(mut server) = Server::start("rdb-key-save-delay 10000") else { return };
    server.fill(&[]);
    server.run(&["SAVE"]);
    let replica = server.replica();
    let limits = |server: &Server| {
        ["save", "maxmemory"]
            .map(|name| server.query::<[String; 2]>(&["CONFIG", "GET", name]).unwrap())
    };
    let before = limits(&server);

    let Some(()) = follow("## Persistence", &server) else { return };
    assert!(server.has_info("aof_rewrite_in_progress:0"), "the procedure waits for the rewrite");
    server.restart();

    server.assert_unharmed(&replica);
    assert!(server.has_info("aof_enabled:1"));
    assert_eq!(limits(&server), before);
}

#[test]
fn a_job_is_not_repeated_after_a_restart_once_the_advice_on_persistence_is_followed() {
    let Some(mut server) = Server::start("save \"\"") else { return };
    let url = server.url() + "?quarantine=off";
    let advice = || finding(&report(&mut quorlock(&url, &[])), "persistence").cloned();
    let args = ["run", "--once", "today", "job", "--", "/bin/sh", "-c", "echo ran"];
    let run = || text(&quorlock(&url, &args).output().unwrap());
    assert_eq!(advice(), None, "there are no completion records yet");
    assert_eq!(run(), "ran\n");

    let section = "A server that already holds data";
    assert!(advice().unwrap()["fix"].as_str().unwrap().contains(section));
    let Some(()) = follow(&format!("### {section}"), &server) else { return };
    server.restart();
    assert_eq!((advice(), run()), (None, String::new()));
}

#[test]
fn creating_the_user_leaves_the_application_alone_and_survives_a_restart() {
    let Some(mut server) = Server::start("save 3600 1") else { return };
    server.fill(&[]);
    let replica = server.replica();
    fs::write(server.path().join("quorlock.password"), "secret\n").unwrap();

    let Some(()) = follow("## ACL permissions", &server) else { return };
    server.restart();

    server.assert_unharmed(&replica);
    let url = server.url().replace("//", "//quorlock:secret@");
    let mut run =
        quorlock(&url, &["run", "--wait-for-nodes", "30s", "job", "--", "/bin/sh", "-c", ":"]);
    let output = run.envs([("QUORLOCK_MAX_TTL", "3s"), ("QUORLOCK_TTL", "3s")]).output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
}

fn tls_nodes(directory: &Path) -> std::process::Output {
    Command::new(TLS_NODES).arg("127.0.0.1").current_dir(directory).output().unwrap()
}

/// Redis 7.0 and Valkey 9.1 replay transactions with the default user's permissions.
#[test]
fn the_users_from_tls_nodes_let_a_server_replay_its_append_only_file() {
    let version = Command::new("openssl").arg("version").output();
    if !version.is_ok_and(|output| text(&output).starts_with("OpenSSL 3")) {
        return skip("tls-nodes needs OpenSSL 3");
    }
    let files = tempfile::tempdir().unwrap();
    let output = tls_nodes(files.path());
    assert!(output.status.success(), "{}", text(&output));
    let users = files.path().join("users.acl");
    let config = format!("aclfile {}\nappendonly yes\nsave \"\"", users.display());
    let Some(mut server) = Server::start(&config) else { return };
    let password = fs::read_to_string(files.path().join("admin.password")).unwrap();
    let admin = server.url().replace("//", &format!("//admin:{}@", password.trim()));
    let script = format!("for i = 1, {APP_KEYS} do redis.call('SET', i, '') end");
    query::<()>(&admin, &["EVAL", &script, "0"]).unwrap();

    server.restart();

    assert_eq!(query::<usize>(&admin, &["DBSIZE"]).unwrap(), APP_KEYS);
    assert!(server.query::<()>(&["DBSIZE"]).is_err(), "the default user is disabled");
}

#[test]
fn tls_nodes_does_not_overwrite_another_configuration() {
    for name in ["redis.conf", "users.acl"] {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(name);
        fs::write(&file, "mine").unwrap();
        let output = tls_nodes(directory.path());
        assert_eq!(fs::read_to_string(&file).unwrap(), "mine");
        assert!(text(&output).contains("empty directory"), "{}", text(&output));
    }
}
