//! Makes a brand-new node grant locks at once, without a quarantine: for `Redlock::bootstrap`.
//!
//! Only the caller knows that the nodes are new. What can be seen of it is checked here: the node
//! was no node before, holds no key with an expiry (without a prefix, the key of a lock may have
//! any name), and no other client is connected that may hold a lock.

use std::time::Duration;

use redis::Value;

use crate::error::{Failure, NodeErrorKind};
use crate::quorum::node::{Acted, CONNECT_LIMIT, Mode};
use crate::redis_node::eligibility::check_now;
use crate::redis_node::inquiry::{Others, clients_that_may_hold, number};
use crate::redis_node::login::{Connection, Handshake, read, words};
use crate::redis_node::pipeline::NodePipeline;
use crate::redis_node::protocol::command;
use crate::redis_node::protocol::reply::{failure, is_forbidden_in_scripts};
use crate::redis_node::quarantine::{Checker, text};
use crate::redis_node::{Link, NodeCore};
use crate::runtime::lock;

/// The clients of a server that has restarted are connected again after this time: they try at
/// least once a second.
const CLIENTS_RETURN: Duration = Duration::from_secs(4);

const FORGOT: &str = "it was a node before it restarted or lost its data";

// `NodeErrorKind::InUse` is displayed as "in use", followed by one of these in parentheses.
const CLIENTS_HIDDEN: &str = "possibly: quorlock cannot see through the proxy or managed service, \
    or lacks the permission for `CLIENT LIST`, so other clients may hold locks";
const KEYS_HIDDEN: &str = "possibly: quorlock cannot see through this managed service, which \
    forbids `INFO` in scripts, so the server may hold locks";

/// Makes the node grant locks, if it is brand-new, and checks it after that.
pub(crate) async fn bootstrap(node: &NodeCore, mode: Mode) -> Result<Acted, Failure> {
    let (Connection { pipeline, handshake, .. }, has_forgotten) = {
        let state = lock(&node.state);
        match &state.link {
            Link::Up(session) => (session.connection.clone(), state.has_ever_forgotten),
            Link::Down(failure) => return Err(failure.clone()),
            Link::Idle | Link::Connecting => return Err(NodeErrorKind::Down.into()),
        }
    };
    let Some(checker) = &node.checker else { return Ok(Acted::Unchanged) };
    let acted = async {
        if checker.bootstrap(&pipeline, Mode::DryRun).await? == Acted::Unchanged {
            check_now(node, None).await;
            return Ok(Acted::Unchanged);
        }
        if has_forgotten {
            return Err(in_use(FORGOT));
        }
        if handshake == Handshake::Minimal {
            // Connections have no names here, and asking about them would close this one.
            return Err(in_use(CLIENTS_HIDDEN));
        }
        node.sleep(CLIENTS_RETURN.saturating_sub(uptime(&pipeline).await)).await;
        refuse_other_clients(&pipeline, &node.client_name).await?;
        let acted = checker.bootstrap(&pipeline, mode).await;
        check_now(node, None).await;
        acted
    };
    tokio::select! {
        biased;
        acted = acted => acted,
        () = node.sleep(CLIENTS_RETURN + CONNECT_LIMIT) => Err(NodeErrorKind::NoAnswer.into()),
    }
}

fn in_use(why: impl Into<String>) -> Failure {
    Failure::with_source(NodeErrorKind::InUse, why.into())
}

/// How long the server process has run; zero if it does not say.
async fn uptime(pipeline: &NodePipeline) -> Duration {
    let info: Option<String> = read(&pipeline.ask(words(&["INFO", "server"])).await);
    let seconds = info.and_then(|info| number(&info, "uptime_in_seconds:"));
    Duration::from_secs(seconds.unwrap_or_default())
}

/// Fails if another client is connected that may hold a lock, or if the server does not say.
async fn refuse_other_clients(pipeline: &NodePipeline, client_name: &str) -> Result<(), Failure> {
    match clients_that_may_hold(pipeline, client_name).await {
        Others::None => Ok(()),
        Others::Connected => {
            Err(in_use("another quorlock client is connected, and may hold a lock"))
        }
        Others::Unknown => Err(in_use(CLIENTS_HIDDEN)),
    }
}

impl Checker {
    /// Runs the script that makes the node grant locks if none of its keys can be a lock.
    async fn bootstrap(&self, pipeline: &NodePipeline, mode: Mode) -> Result<Acted, Failure> {
        let answer = pipeline.ask(command::bootstrap(mode, &self.assertion, self.db)).await;
        if answer.as_ref().is_err_and(is_forbidden_in_scripts) {
            return Err(in_use(KEYS_HIDDEN));
        }
        let answer = answer.map_err(failure)?;
        let Value::Array(parts) = &answer else { return Err(NodeErrorKind::Unclear.into()) };
        match parts.first().and_then(text).as_deref() {
            Some("new") => Ok(Acted::Done),
            Some("known") => Ok(Acted::Unchanged),
            Some("forgot") => Err(in_use(FORGOT)),
            Some("used") => Err(in_use(match parts.get(1) {
                Some(Value::Int(keys)) => format!("{keys} keys with an expiry"),
                _ => String::new(),
            })),
            Some("mismatch") => {
                let record = parts.get(1).and_then(text).unwrap_or_default();
                let why = self.assertion.mismatch(&record, None);
                Err(Failure::with_source(NodeErrorKind::ConfigMismatch, why))
            }
            _ => Err(NodeErrorKind::Unclear.into()),
        }
    }
}
