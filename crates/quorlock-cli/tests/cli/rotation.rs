//! Tests that a running job rereads each password and TLS file when it reconnects.

use std::fs;
use std::io::{PipeWriter, pipe};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use quorlock_testkit::group::Group;
use quorlock_testkit::{Backend, Cluster};
use tokio::net::TcpListener;

use crate::environment::cli;
use crate::support::{Started, until};
use crate::thread_limit::without_threads;
use crate::tls_proxy::TlsProxy;

/// A run-once job, which cannot exit until it has reached the node to record its success.
struct Job {
    run: Started,
    input: PipeWriter,
}

impl Job {
    /// Starts the job. Each file in `files` is named after the variable that must refer to it.
    fn start(url: &str, files: &Path) -> Self {
        Self::start_with(&mut cli(), url, files)
    }

    fn start_with(command: &mut Command, url: &str, files: &Path) -> Self {
        let (reader, input) = pipe().unwrap();
        command.args([
            "run",
            "--ttl",
            "1m",
            "--once",
            "1",
            "a",
            "--",
            "sh",
            "-c",
            "echo held; cat",
        ]);
        command.env("QUORLOCK_NODES", url).stdin(reader);
        for file in fs::read_dir(files).unwrap().map(Result::unwrap) {
            command.env(file.file_name(), file.path());
        }
        let run = Started::new(command);
        assert_eq!(run.line(), "held");
        Self { run, input }
    }

    #[track_caller]
    fn assert_succeeds(mut self) {
        drop(self.input);
        assert!(self.run.wait().success());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_password_and_the_tls_files_are_reread() {
    let nodes = Cluster::builder(1).backend(Backend::Embedded).proxied().start().await.unwrap();
    let node = nodes.node(0).embedded().unwrap();
    let listener = Arc::new(TcpListener::bind("127.0.0.1:0").await.unwrap());
    let files = tempfile::tempdir().unwrap();
    let issue_credentials = |password: &str| {
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        for (variable, contents) in [
            ("QUORLOCK_PASSWORD_FILE", password.to_owned()),
            ("QUORLOCK_TLS_ROOTS", identity.cert.pem()),
            ("QUORLOCK_TLS_CERTIFICATE", identity.cert.pem()),
            ("QUORLOCK_TLS_KEY", identity.signing_key.serialize_pem()),
        ] {
            fs::write(files.path().join(variable), contents).unwrap();
        }
        node.set_password(Some(password));
        let proxy = TlsProxy::new(&identity.cert, &identity.signing_key, Some(&identity.cert));
        proxy.serve(Arc::clone(&listener), nodes.proxy(0).addr())
    };
    let old_proxy = issue_credentials("old");
    let url = format!("rediss://{}?quarantine=off", listener.local_addr().unwrap());
    let job = Job::start(&url, files.path());

    old_proxy.abort();
    old_proxy.await.unwrap_err();
    issue_credentials("new");
    let connections = node.accepted();
    nodes.proxy(0).reset();
    until("the job reconnects", || (node.accepted() > connections).then_some(()));
    job.assert_succeeds();
    assert!(node.keys().contains(&"quorlock:done:a 1".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_reconnects_with_its_first_password_if_no_thread_can_reread_the_file() {
    let nodes = Cluster::builder(1).backend(Backend::Embedded).proxied().start().await.unwrap();
    let node = nodes.node(0).embedded().unwrap();
    node.set_password(Some("secret"));
    let files = tempfile::tempdir().unwrap();
    fs::write(files.path().join("QUORLOCK_PASSWORD_FILE"), "secret\n").unwrap();
    let url = format!("{}?quarantine=off", nodes.urls()[0]);
    let job = Job::start_with(without_threads(&mut cli()), &url, files.path());

    let connections = node.accepted();
    nodes.proxy(0).reset();
    until("the job reconnects", || (node.accepted() > connections).then_some(()));
    job.assert_succeeds();
    assert!(node.keys().contains(&"quorlock:done:a 1".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sentinel_password_file_is_reread() {
    let Some(group) = Group::sentinel().start_or_skip().await.unwrap() else { return };
    let files = tempfile::tempdir().unwrap();
    let set_password = async |password: &str| {
        fs::write(files.path().join("QUORLOCK_SENTINEL_PASSWORD_FILE"), password).unwrap();
        let user = ["ACL", "SETUSER", "job", "reset", "on", &format!(">{password}"), "+@all"];
        for sentinel in group.sentinels() {
            sentinel.command(&user).await.unwrap();
            sentinel.command(&["CLIENT", "KILL", "USER", "job"]).await.unwrap();
        }
    };
    set_password("old").await;
    let url = format!("{}?quarantine=off&sentinel_username=job", group.url());
    let job = Job::start(&url, files.path());

    set_password("new").await;
    // After this time, the job has to ask the sentinels again.
    tokio::time::sleep(Duration::from_millis(1200)).await;
    job.assert_succeeds();
}
