//! Sets up embedded servers that evict keys.

use std::sync::Arc;
use std::time::Duration;

use quorlock::seam::MEMBERSHIP_KEY_PREFIX;
use quorlock::{Builder, Error, Redlock};
use quorlock_testkit::command_proxy::{Action, intercept};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use tokio::time::sleep;

use crate::support::MINUTE;

pub(super) const SECOND: Duration = Duration::from_secs(1);
/// The quarantine that starts with a set of copies.
pub(super) const QUARANTINE: Duration = Duration::from_secs(150);
pub(super) const KEY: &str = "quorlock:queue::evictions";
pub(super) const COPIES: &str = "quorlock:queue::copies";

/// How an acquire learns the server's count of evicted keys.
#[derive(Clone, Copy, Debug)]
pub(super) enum Path {
    /// The client tracks the membership record, and sends `INFO` after the acquire.
    Tracking,
    /// The acquire's script calls `INFO`.
    InScript,
    /// Scripts may not call `INFO`, so the client sends it after the script.
    AfterScript,
    /// The client could track the record, but a proxy forwards `INFO` only within scripts.
    NoDirectInfo,
}

pub(super) const PATHS: [Path; 4] =
    [Path::Tracking, Path::InScript, Path::AfterScript, Path::NoDirectInfo];

/// Bootstrapped servers with a cloud's default policy, whose clients have the default settings.
pub(super) struct Caches(pub(super) Vec<EmbeddedNode>);

impl Caches {
    pub(super) fn new(count: usize) -> Self {
        Self::with_max_ttl(count, MINUTE)
    }

    /// Returns servers whose clients must set this `max_ttl`.
    pub(super) fn with_max_ttl(count: usize, max_ttl: Duration) -> Self {
        let nodes: Vec<_> = (0..count).map(|it| EmbeddedNode::pipe(format!("n{it}"))).collect();
        EmbeddedNode::bootstrap(&nodes, max_ttl);
        for node in &nodes {
            node.set_max_memory(1 << 30);
            node.set_eviction_policy("volatile-lru");
        }
        Self(nodes)
    }

    pub(super) fn builder(&self, query: &str) -> Builder {
        let urls = self.0.iter().map(|node| node.url() + query);
        Redlock::builder(urls).connector(Arc::new(PipeNet::new(self.0.clone())))
    }

    pub(super) fn client(&self) -> Redlock {
        self.builder("").build().expect("the settings are valid")
    }

    pub(super) async fn connected(&self, path: Path) -> Redlock {
        let rule = move |words: &[String]| match (path, &*words[0]) {
            (Path::AfterScript, "EVALSHA") if is_check_without_info(words) => {
                Action::reject("ERR command is not allowed from script")
            }
            (Path::NoDirectInfo, "INFO") => Action::reject("ERR unknown command"),
            _ => Action::Forward,
        };
        let query = if matches!(path, Path::InScript) { "?protocol=resp2" } else { "" };
        let net = PipeNet::new(self.0.clone());
        let redlock = self
            .builder(query)
            .connector(intercept(&net, rule))
            .build()
            .expect("the settings are valid");
        redlock.connect().await.expect("the handle is open");
        redlock
    }
}

/// Returns whether a script call is a node check whose arguments lack the output of `INFO`.
fn is_check_without_info(words: &[String]) -> bool {
    words[3] == MEMBERSHIP_KEY_PREFIX && !words.iter().any(|it| it.contains("run_id:"))
}

/// Evicts a key that has nothing to do with locks.
pub(super) fn evict_other_key(node: &EmbeddedNode) {
    node.run(&["SET", "page", "", "EX", "100"]);
    assert_eq!(node.evict(|key| key == "page"), ["page"]);
}

pub(super) async fn assert_evicting(redlock: &Redlock) {
    let error = redlock.try_lock("free").await.expect_err("the node is in quarantine");
    assert!(matches!(error, Error::Quarantined { .. }), "{error}");
    assert!(error.to_string().contains("has evicted keys"), "{error}");
}

/// Returns a server whose quarantine after its first eviction has ended.
pub(super) async fn cache_with_copies() -> Caches {
    let caches = Caches::new(1);
    evict_other_key(&caches.0[0]);
    assert_evicting(&caches.client()).await;
    sleep(QUARANTINE).await;
    caches
}
