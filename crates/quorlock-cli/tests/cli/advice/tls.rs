//! Follows the manual and the advice in errors on servers that accept only TLS.

use std::fs;
use std::path::Path;

use quorlock_testkit::{manual_page, skip};
use tempfile::TempDir;

use super::moves::{cli, listings};
use super::server::{Server, installed, text};
use crate::environment::isolated;

/// Returns a directory for certificates, or reports a skip if they cannot be created.
fn certificate_directory() -> Option<TempDir> {
    let version = isolated("openssl").arg("version").output();
    if !version.is_ok_and(|output| text(&output).starts_with("OpenSSL 3")) {
        skip("this test needs OpenSSL 3");
        return None;
    }
    Some(tempfile::tempdir().unwrap())
}

#[track_caller]
fn shell(directory: &Path, script: &str) -> String {
    let mut shell = isolated("sh");
    shell.env("DOCS", concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs"));
    let output = shell.args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {}", text(&output));
    text(&output)
}

/// Starts a server with `node.crt`, `node.key` and `ca.crt` from `directory`, and returns its URL.
fn tls_server(directory: &Path, config: &str) -> Option<(Server, String)> {
    let plain = Server::start("")?;
    if plain.query::<Vec<String>>(&["CONFIG", "GET", "tls-port"]).unwrap().is_empty() {
        skip("this server was built without TLS");
        return None;
    }
    let [certificate, key, ca] = ["node.crt", "node.key", "ca.crt"].map(|it| directory.join(it));
    let server = Server::start(&format!(
        "port 0\ntls-port $PORT\ntls-cert-file {certificate:?}\ntls-key-file {key:?}\n\
         tls-ca-cert-file {ca:?}\n{config}"
    ))?;
    let url = server.url().replace("redis:", "rediss:");
    Some((server, url))
}

#[test]
fn the_move_to_three_servers_works_with_the_certificates_and_users_of_tls_nodes() {
    let Some(files) = certificate_directory() else { return };
    let files = files.path();
    if installed(["redis-cli"]).is_none() {
        return skip("the procedure needs the server's redis-cli");
    }
    shell(files, "\"$DOCS/tls-nodes\" 127.0.0.1");
    let config = format!("aclfile {:?}", files.join("users.acl"));
    let servers = [(); 3].map(|()| tls_server(&files.join("127.0.0.1"), &config));
    let [Some((old_server, a)), Some((_b, b)), Some((_c, c))] = servers else { return };
    let quorlock = |urls: &str, args: &str| {
        let mut command = cli(urls, &args.split(' ').collect::<Vec<_>>());
        command.current_dir(files).envs([
            ("QUORLOCK_USERNAME", "quorlock"),
            ("QUORLOCK_PASSWORD_FILE", "quorlock.password"),
            ("QUORLOCK_TLS_ROOTS", "ca.crt"),
            ("QUORLOCK_TLS_CERTIFICATE", "client.crt"),
            ("QUORLOCK_TLS_KEY", "client.key"),
        ]);
        text(&command.output().unwrap())
    };
    let page = manual_page("maintenance.md");
    let options = page.split('`').find(|code| code.starts_with("--tls ")).unwrap();
    let client = format!("REDISCLI_AUTH=$(cat admin.password) redis-cli {options}");
    let mut script = listings(page, "Move from one server to three").replace("redis-cli", &client);
    for (host, url) in [("redis-a", &a), ("redis-b", &b), ("redis-c", &c)] {
        script = script.replace(&format!("{host}:6379"), url.trim_start_matches("rediss://"));
    }
    let (trial, _) = script.trim_end().rsplit_once('\n').unwrap();
    let job =
        |run_id: u8| format!("run --wait-for-nodes 30s --fenced --once {run_id} job -- echo ran");

    assert_eq!(quorlock(&a, &job(1)), "ran\n");
    assert!(shell(files, trial).contains("copied"));
    assert_eq!(quorlock(&a, &job(2)), "ran\n");
    let all = format!("{a},{b},{c}");
    assert!(quorlock(&all, "status").contains("Change the list of nodes"));
    assert!(shell(files, &script).contains("copied"));

    let counter = |url| shell(files, &format!("{client} -u {url} GET quorlock:fence:job"));
    let counters = [&a, &b, &c].map(|url| counter(url).trim().parse::<u64>().unwrap());
    assert_eq!(counters, [counters[0]; 3]);
    drop(old_server);
    assert_eq!([1, 2, 3].map(|run_id| quorlock(&all, &job(run_id))), ["", "", "ran\n"]);
    assert_eq!(quorlock(&all, "history --json job").lines().count(), 3);
}

#[test]
fn a_certificate_that_rustls_rejects_works_once_it_is_reissued_as_advised() {
    let Some(files) = certificate_directory() else { return };
    let files = files.path();
    shell(
        files,
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.crt -subj /CN=a",
    );
    fs::copy(files.join("ca.key"), files.join("node.key")).unwrap();
    fs::write(files.join("nameless.ext"), "basicConstraints=CA:FALSE").unwrap();
    let quorlock = |url: &str, args: &str| {
        let mut command = cli(url, &args.split(' ').collect::<Vec<_>>());
        text(&command.env("QUORLOCK_TLS_ROOTS", files.join("ca.crt")).output().unwrap())
    };
    let sign = "openssl req -new -key node.key -subj /CN=127.0.0.1 | \
                openssl x509 -req -CA ca.crt -CAkey ca.key -out node.crt";
    for recipe in ["cp ca.crt node.crt", sign, &format!("{sign} -extfile nameless.ext")] {
        shell(files, recipe);
        let Some((_server, url)) = tls_server(files, "tls-auth-clients no") else { return };
        for args in ["status", "doctor"] {
            let message = quorlock(&url, args);
            assert_eq!(message.matches("`CA:FALSE`").count(), 1, "{recipe}: {message}");
            assert!(!message.contains("skip_verify"), "{recipe}: {message}");
        }
    }
    let reissue = listings(manual_page("servers.md"), "Use your own certificates");
    shell(files, &reissue.replace("DNS:redis-a", "IP:127.0.0.1"));
    let (_server, url) = tls_server(files, "tls-auth-clients no").unwrap();
    assert_eq!(quorlock(&url, "run job -- echo ran"), "ran\n");
}
