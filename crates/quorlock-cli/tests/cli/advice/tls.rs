//! Follows the manual and the advice in errors on servers that accept only TLS.

use std::fs;
use std::path::Path;

use quorlock_testkit::{free_loopback, skip};
use tempfile::TempDir;

use super::listings::{code, listing, with_options};
use super::moves::cli;
use super::production::{Client, EarlierRun};
use super::server::{ADMIN_PASSWORD, Server, client_program, text, wait_until};
use crate::environment::isolated;

const GENERATE: &str = "\"$DOCS/tls-nodes\" 127.0.0.1";
/// The options with which `redis-cli` uses the files from `tls-nodes`.
const ADMIN: &str = "--tls --cacert ca.crt --cert client.crt --key client.key --user admin";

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

/// Reports a skip and returns `None` unless `server` supports TLS.
fn require_tls(server: &Server) -> Option<()> {
    if server.query::<Vec<String>>(&["CONFIG", "GET", "tls-port"]).unwrap().is_empty() {
        skip("this server was built without TLS");
        return None;
    }
    Some(())
}

/// Starts a server with `node.crt`, `node.key` and `ca.crt` from `directory`, and returns its URL.
fn tls_server(directory: &Path, config: &str) -> Option<(Server, String)> {
    require_tls(&Server::start("")?)?;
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
    let Some(_) = client_program() else { return };
    shell(files, GENERATE);
    let config = format!("appendonly yes\naclfile {:?}", files.join("users.acl"));
    let servers = [(); 3].map(|()| tls_server(&files.join("127.0.0.1"), &config));
    let [Some((old_server, a)), Some((mut second, b)), Some((mut third, c))] = servers else {
        return;
    };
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
    let client = with_options("REDISCLI_AUTH=$(cat admin.password) redis-cli", ADMIN);
    let step =
        |start| code("maintenance.md", "Stop all clients", start).trim_start_matches("quorlock ");
    let job =
        |run_id: u8| format!("run --wait-for-nodes 30s --fenced --once {run_id} job -- echo ran");

    assert_eq!(quorlock(&a, &job(1)), "ran\n");
    assert_eq!(quorlock(&a, &job(2)), "ran\n");
    let all = format!("{a},{b},{c}");
    assert!(quorlock(&all, "status").contains("Change the list of nodes"));
    assert_eq!(quorlock(&a, step("quorlock export")), "");
    shell(files, &format!("{client} -u {a} DEL quorlock:marker:"));
    assert_eq!(quorlock(&all, step("quorlock import")), "");

    let counter = |url| shell(files, &format!("{client} -u {url} GET quorlock:fence:job"));
    let counters = [&a, &b, &c].map(|url| counter(url).trim().parse::<u64>().unwrap());
    assert_eq!(counters, [counters[0]; 3]);
    drop(old_server);
    second.restart();
    third.restart();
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
    let reissue = listing("servers.md", "Use your own certificates", 0);
    shell(files, &reissue.replace("DNS:redis-a", "IP:127.0.0.1"));
    let (_server, url) = tls_server(files, "tls-auth-clients no").unwrap();
    assert_eq!(quorlock(&url, "run job -- echo ran"), "ran\n");
}

#[test]
fn a_switch_to_tls_and_a_renewal_of_the_certificates_survive_a_restart() {
    let Some(files) = certificate_directory() else { return };
    let files = files.path();
    let Some(mut servers) = Server::several(3) else { return };
    let Some(()) = require_tls(&servers[0]) else { return };
    let plain = Client::of(&servers);
    let earlier = EarlierRun::record(&plain, &servers);
    let path = |name: &str| files.join(name).display().to_string();
    let certificate = path("127.0.0.1/node.crt");
    shell(files, GENERATE);

    let mut addresses = Vec::new();
    for server in &servers {
        server.run(&["CONFIG", "SET", "tls-cert-file", &certificate]);
        server.run(&["CONFIG", "SET", "tls-key-file", &path("127.0.0.1/node.key")]);
        server.run(&["CONFIG", "SET", "tls-ca-cert-file", &path("ca.crt")]);
        server.run_line("CONFIG SET tls-auth-clients yes");
        let mut port = String::new();
        wait_until("the server opens a TLS port", || {
            port = free_loopback().unwrap().port().to_string();
            server.query::<()>(&["CONFIG", "SET", "tls-port", &port]).is_ok()
        });
        server.run_line("CONFIG REWRITE");
        addresses.push(format!("127.0.0.1:{port}"));
    }
    let urls: Vec<_> = addresses.iter().map(|address| format!("rediss://{address}/3")).collect();
    let client = plain
        .with("NODES", &urls.join(","))
        .with("NODE_NAMES", &plain.await_votes())
        .with("TLS_ROOTS", &path("ca.crt"))
        .with("TLS_CERTIFICATE", &path("client.crt"))
        .with("TLS_KEY", &path("client.key"));
    client.await_votes();

    shell(files, GENERATE);
    let renewed = shell(files, "openssl x509 -noout -serial -in 127.0.0.1/node.crt");
    for address in &addresses {
        let send = |command: &str| {
            let options = format!("{ADMIN} -u rediss://{address}");
            let script = format!("REDISCLI_AUTH={ADMIN_PASSWORD} redis-cli {command}");
            assert_eq!(shell(files, &with_options(&script, &options)), "OK\n", "{command}");
        };
        for start in ["CONFIG SET port", "CONFIG REWRITE"] {
            send(code("servers.md", "From plain connections to TLS", start));
        }
        let connect = format!("openssl s_client -connect {address} 2>/dev/null");
        let served = || shell(files, &format!("{connect} | openssl x509 -noout -serial"));
        assert_ne!(served(), renewed);
        send(&format!(
            "{} {certificate:?}",
            code("servers.md", "Renew certificates", "CONFIG SET")
        ));
        assert_eq!(served(), renewed);
    }

    earlier.assert_survives_restart(&client, &mut servers);
    plain.assert_refused();
}
