//! Tests a service that shares the CLI's configuration through `Builder::from_env`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::time::Duration;

use quorlock::seam::cli::config::load;
use quorlock_testkit::group::{Certificates, Group};
use quorlock_testkit::{Backend, Cluster};
use tempfile::TempDir;
use tokio::task::spawn_blocking;

use crate::environment::cli;
use crate::support::{BARE, Nodes, text};
use crate::tls_proxy::TlsProxy;

/// Returns a directory with a certificate that servers and clients both present and trust.
fn certificates() -> (TempDir, TlsProxy) {
    let files = tempfile::tempdir().unwrap();
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    fs::write(files.path().join("tls.crt"), identity.cert.pem()).unwrap();
    fs::write(files.path().join("tls.key"), identity.signing_key.serialize_pem()).unwrap();
    (files, TlsProxy::new(&identity.cert, &identity.signing_key, Some(&identity.cert)))
}

/// `require_password` must change the password of the user `user`, and close its connections.
async fn check_rotation(url: &str, files: &Path, user: &str, require_password: impl AsyncFn(&str)) {
    let config = files.join("quorlock.toml");
    let settings = format!(
        "nodes = '{url}?quarantine=off'\nprefix = 'app:'\nttl = '1m'\nusername = '{user}'\n\
         password_file = 'password'\ntls_roots = 'ca.crt'\ntls_certificate = 'tls.crt'\n\
         tls_key = 'tls.key'"
    );
    fs::write(&config, settings).unwrap();
    let rotate = async |password| {
        fs::write(files.join("password"), password).unwrap();
        require_password(password).await;
    };
    let run = async || {
        let mut run = cli();
        run.args(["run", "--no-wait", "a", "--", "true"]).env("QUORLOCK_CONFIG", &config);
        spawn_blocking(move || run.output().unwrap()).await.unwrap()
    };
    rotate("old").await;
    let values = load(&[("QUORLOCK_CONFIG".to_owned(), config.clone().into())].into()).unwrap();
    let service = values.builder().build().unwrap();
    let guard = service.lock("a").await.unwrap();

    rotate("new").await;
    // This needs a new connection, and therefore the new password.
    drop(service.lock("b").wait_for(Duration::from_secs(30)).await.unwrap());
    guard.extend().await.unwrap();
    assert_eq!(run().await.status.code(), Some(75));
    guard.release().await.unwrap();
    let output = run().await;
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_with_mutual_tls_keeps_its_lock_while_the_password_is_rotated() {
    let nodes = Cluster::builder(1).backend(Backend::Embedded).proxied().start().await.unwrap();
    let (files, proxy) = certificates();
    fs::copy(files.path().join("tls.crt"), files.path().join("ca.crt")).unwrap();
    let url = format!("rediss://{}", proxy.in_front_of(nodes.proxy(0).addr()).await);
    let require_password = async |password: &str| {
        nodes.node(0).embedded().unwrap().set_password(Some(password));
        nodes.proxy(0).reset();
    };
    check_rotation(&url, files.path(), "default", require_password).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_on_a_sentinel_group_keeps_its_lock_while_the_password_is_rotated() {
    let (files, _) = certificates();
    let [certificate, key] = ["tls.crt", "tls.key"].map(|name| files.path().join(name));
    fs::copy(&certificate, files.path().join("ca.crt")).unwrap();
    let tls = Certificates { authority: certificate.clone(), certificate, key };
    let group = Group::sentinel().tls(tls).config("tls-auth-clients yes");
    let Some(group) = group.start_or_skip().await.unwrap() else { return };
    let require_password = async |password: &str| {
        let password = format!(">{password}");
        for member in group.members() {
            let user = ["ACL", "SETUSER", "app", "reset", "on", &password, "+@all", "&*", "~*"];
            member.command(&user).await.unwrap();
            member.command(&["CLIENT", "KILL", "USER", "app"]).await.unwrap();
        }
    };
    check_rotation(&group.url(), files.path(), "app", require_password).await;
}

/// Returns what `Builder::from_env` returns in the command of `quorlock run`.
fn in_command(mut run: std::process::Command) -> Result<String, String> {
    let output = run.args(["a", "--", "env"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let printed = text(&output);
    let variables = printed.lines().filter_map(|line| line.split_once('='));
    let variables: BTreeMap<String, OsString> =
        variables.map(|(name, value)| (name.into(), value.into())).collect();
    load(&variables).map(|values| format!("{:?}", values.builder()))
}

#[test]
fn a_command_has_the_settings_of_quorlock_run_or_is_refused() {
    let nodes = Nodes::with(1, "app:");
    let files = tempfile::tempdir().unwrap();
    let config = files.path().join("quorlock.toml");
    fs::write(&config, "prefix = 'app:'").unwrap();
    let config = config.to_str().unwrap();
    let run = |args: &[&str]| {
        let mut command = nodes.run(args.iter().copied());
        command.env("QUORLOCK_CONFIG", config);
        command
    };
    let assert_refused = |run| assert!(in_command(run).unwrap_err().contains("QUORLOCK_WITHHELD"));
    let nested = ["outer", "--", "quorlock", "run"];
    for args in [&[][..], &nested] {
        assert!(in_command(run(args)).unwrap().contains(r#"prefix: "app:""#));
        assert_refused(run(&[&["--config", config], args].concat()));
        assert_refused(run(&[&["--nodes", &nodes.urls()], args].concat()));
    }

    // As under `sudo`, the inner command has only the settings that it inherits from the outer one.
    let bare = format!(r#"exec {BARE} "$0" run "$@""#);
    assert_refused(run(&["outer", "--", "sh", "-c", &bare, env!("CARGO_BIN_EXE_quorlock")]));

    nodes.require_password("secret");
    let password_file = files.path().join("password");
    fs::write(&password_file, "secret").unwrap();
    let mut with_file = run(&[]);
    with_file.env("QUORLOCK_PASSWORD_FILE", password_file);
    in_command(with_file).unwrap();
    let mut with_variable = run(&[]);
    with_variable.env("QUORLOCK_PASSWORD", "secret");
    assert_refused(with_variable);
}
