//! Tests that every file the CLI reads or writes can be a named pipe, `<(...)` or `/dev/stdin`.

use std::process::Command;

use quorlock::seam::DEFAULT_MAX_TTL;
use quorlock_testkit::{Backend, Cluster};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::environment::isolated;
use crate::support::{AS_PID_1, Started, is_supported, text, until};
use crate::tls_proxy::TlsProxy;

/// Defines `q`, which runs `quorlock` with a timeout, and `serve FILE`, which writes FILE to the
/// named pipe `fifo` exactly once.
const PRELUDE: &str = r#"
    q() { timeout -k 1 60 "$QUORLOCK" "$@"; }
    serve() { timeout 60 sh -c 'cat "$0" >fifo' "$1" >/dev/null 2>&1 & }
    rm -f fifo; mkfifo fifo
"#;

/// Three embedded nodes, and a directory to run scripts in.
struct Host {
    nodes: Cluster,
    urls: Vec<String>,
    directory: TempDir,
}

impl Host {
    async fn new() -> Self {
        let nodes = Cluster::builder(3).backend(Backend::Embedded).start().await.unwrap();
        nodes.bootstrap("", DEFAULT_MAX_TTL).await.unwrap();
        Self { urls: nodes.urls(), nodes, directory: tempfile::tempdir().unwrap() }
    }

    /// Makes the nodes require a password, and writes it to the file `password`.
    fn require_password(&self) {
        self.write("password", "hunter2\n");
        for node in self.nodes.nodes() {
            node.embedded().unwrap().set_password(Some("hunter2"));
        }
    }

    /// Puts a proxy that requires mutual TLS in front of each node. Both sides use the self-signed
    /// certificate in `cert.pem`, whose key is in `key.pem`.
    async fn require_tls(&mut self) {
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        self.write("cert.pem", &identity.cert.pem());
        self.write("key.pem", &identity.signing_key.serialize_pem());
        let proxy = TlsProxy::new(&identity.cert, &identity.signing_key, Some(&identity.cert));
        for (node, url) in self.nodes.nodes().iter().zip(&mut self.urls) {
            *url = format!("rediss://{}", proxy.in_front_of(node.addr()).await);
        }
    }

    fn write(&self, name: &str, contents: &str) {
        std::fs::write(self.directory.path().join(name), contents).unwrap();
    }

    fn bash(&self, script: &str) -> Command {
        let mut command = isolated("bash");
        command.args(["-c", &format!("{PRELUDE}{script}")]).current_dir(&self.directory);
        let names = self.nodes.urls().join("/0,").replace("redis://", "") + "/0";
        command.env("QUORLOCK_NODES", self.urls.join(",")).env("QUORLOCK_NODE_NAMES", names);
        command.env("QUORLOCK", env!("CARGO_BIN_EXE_quorlock"));
        command.env("QUORLOCK_TTL", "60s").env("QUORLOCK_TIME_LIMIT", "5s");
        command
    }

    #[track_caller]
    fn assert_prints(&self, script: &str, expected: &str) {
        assert_eq!(text(&self.bash(script).output().unwrap()), expected, "{script}");
    }
}

/// A script whose nested commands get their settings from the outermost `quorlock`.
const NESTED: &str = r#"q run a -- "$QUORLOCK" run b -- sh -c '"$QUORLOCK" --nodes $QUORLOCK_NODES run c -- echo ran'"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_password_file_is_read_once_for_all_connections_and_processes() {
    let host = Host::new().await;
    host.require_password();
    for source in [
        "serve password; QUORLOCK_PASSWORD_FILE=fifo",
        "QUORLOCK_PASSWORD_FILE=<(cat password)",
        "cat password | QUORLOCK_PASSWORD_FILE=/dev/stdin",
        "<password QUORLOCK_PASSWORD_FILE=/dev/stdin",
    ] {
        host.assert_prints(&format!("{source} {NESTED}"), "ran\n");
        host.assert_prints(&format!("{source} q status | grep -c ': voting'"), "3\n");
    }
    let empty = "quorlock: QUORLOCK_PASSWORD_FILE: /dev/stdin is empty: either nothing was written \
        to it, or it was already read\n";
    host.assert_prints("true | QUORLOCK_PASSWORD_FILE=/dev/stdin q status", empty);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configuration_file_is_read_once_and_may_use_relative_paths() {
    let host = Host::new().await;
    host.require_password();
    host.write("config", "password_file = 'password'");
    for source in [
        "serve config; QUORLOCK_CONFIG=fifo",
        "QUORLOCK_CONFIG=<(cat config)",
        "cat config | QUORLOCK_CONFIG=/dev/stdin",
    ] {
        host.assert_prints(&format!("{source} {NESTED}"), "ran\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_files_are_read_once_for_all_connections_and_processes() {
    let mut host = Host::new().await;
    host.require_tls().await;
    // Comments make the bundle larger than a socket's buffer, and are cheaper to parse than
    // certificates.
    let script = format!(
        "cat cert.pem key.pem >both.pem; serve both.pem
         printf '#%0999d\\n' $(seq 500) | cat - cert.pem |
         QUORLOCK_TLS_ROOTS=/dev/stdin QUORLOCK_TLS_CERTIFICATE=fifo QUORLOCK_TLS_KEY=fifo {NESTED}"
    );
    host.assert_prints(&script, "ran\n");
    let script = "QUORLOCK_TLS_ROOTS=<(cat cert.pem) QUORLOCK_TLS_CERTIFICATE=cert.pem \
        QUORLOCK_TLS_KEY=<(cat key.pem) q status | grep -c ': voting'";
    host.assert_prints(script, "3\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_files_and_pipes_may_start_with_a_byte_order_mark() {
    let mut host = Host::new().await;
    host.require_tls().await;
    let mark = "for name in cert key; do printf '\u{feff}' | cat - $name.pem >$name; done";
    for sources in [
        "QUORLOCK_TLS_ROOTS=cert QUORLOCK_TLS_CERTIFICATE=cert QUORLOCK_TLS_KEY=key",
        "QUORLOCK_TLS_ROOTS=<(cat cert) QUORLOCK_TLS_CERTIFICATE=<(cat cert) QUORLOCK_TLS_KEY=<(cat key)",
    ] {
        host.assert_prints(&format!("{mark}; {sources} q run a -- echo ran"), "ran\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tls_failure_is_reported_first() {
    let mut host = Host::new().await;
    host.require_tls().await;
    let stranger = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    host.write("stranger.pem", &stranger.cert.pem());
    for (settings, cause) in [
        ("QUORLOCK_TLS_ROOTS=<(cat stranger.pem)", "the TLS handshake failed"),
        ("QUORLOCK_TLS_ROOTS=cert.pem", "the TLS handshake failed"),
        ("QUORLOCK_TLS_ROOTS=<(echo junk)", "the TLS certificates cannot be loaded"),
        ("QUORLOCK_TLS_ROOTS=missing.pem", "the TLS certificates cannot be loaded"),
        ("QUORLOCK_NODES=${QUORLOCK_NODES//rediss/redis}", "the URL scheme may not match"),
    ] {
        let error = text(&host.bash(&format!("{settings} q status a")).output().unwrap());
        assert!(error.starts_with(&format!("quorlock: {cause}")), "{settings}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_can_be_passed_through_pipes() {
    let script = "
        timeout 60 cat fifo >first & q hold --lease fifo a; wait
        serve first; q extend --lease fifo >second
        q extend --lease <(cat second) >third
        q extend --lease /dev/fd/7 7<third
        q release --lease /dev/fd/7 7<third
        q hold -n --lease >(q release) a; wait $!
        q status a; [ -p fifo ] && [ -f third ] && echo kept";
    Host::new().await.assert_prints(script, "`a`: held by nobody\nkept\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_interrupts_every_wait_for_a_pipe_even_as_pid_1() {
    let mut host = Host::new().await;
    host.require_tls().await;
    let can_be_pid_1 = is_supported(&format!("{AS_PID_1} true"));
    let launchers = [""].into_iter().chain(can_be_pid_1.then_some(AS_PID_1));
    let cases = [
        ("QUORLOCK_CONFIG=fifo", "status"),
        ("QUORLOCK_PASSWORD_FILE=fifo", "run a -- true"),
        ("QUORLOCK_TLS_ROOTS=fifo", "doctor"),
        ("", "hold --lease fifo a"),
        ("", "extend --lease fifo"),
        ("", "release <>fifo"),
    ];
    for (launcher, (variable, args)) in launchers.flat_map(|it| cases.map(|case| (it, case))) {
        // Under Kubernetes, `quorlock` prints what it is waiting for.
        let script = format!("{variable} exec {launcher} \"$QUORLOCK\" {args} 2>&1");
        let mut waiting = Started::new(host.bash(&script).env("KUBERNETES_SERVICE_HOST", "set"));
        let line = waiting.line();
        assert!(line.starts_with("quorlock: waiting for another process"), "{script}: {line}");
        let process = waiting.process();
        (if launcher.is_empty() { process } else { process.child() }).signal(Signal::TERM);
        assert!(!until(&script, || waiting.ended()).success(), "{script}");
    }
}
