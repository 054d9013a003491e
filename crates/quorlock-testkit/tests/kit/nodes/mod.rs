//! Tests clusters on every backend: their API, fault injection and cleanup. The embedded node's
//! commands and the proxy are tested separately.

mod cleanup;
mod cluster;
mod fallback;
mod fault;
mod open_files;

use std::time::Duration;

use quorlock_testkit::{Backend, Error, Node, poll, skip};
use redis::AsyncConnectionConfig;
use redis::aio::MultiplexedConnection;

type TestResult = Result<(), Box<dyn std::error::Error>>;

const TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait before concluding that a node is not replying.
const SILENCE: Duration = Duration::from_millis(300);

/// Returns the backend named by `QUORLOCK_BACKEND`, or otherwise all available backends. They include
/// containers only if the variable is `auto`. Prints a skip message for each unavailable backend.
async fn backends() -> Result<Vec<Backend>, Error> {
    let named = std::env::var("QUORLOCK_BACKEND").unwrap_or_default();
    if !matches!(named.as_str(), "" | "auto") {
        return Ok(vec![Backend::from_env().await?]);
    }
    let mut available = Vec::new();
    for backend in Backend::ALL {
        if backend == Backend::Containers && named.is_empty() {
            continue;
        }
        match backend.check().await {
            Ok(()) => available.push(backend),
            Err(error) => skip(error),
        }
    }
    Ok(available)
}

/// Opens a client connection that a test can keep across a fault.
async fn client(url: &str) -> redis::RedisResult<MultiplexedConnection> {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(TIMEOUT))
        .set_response_timeout(Some(TIMEOUT));
    redis::Client::open(url)?.get_multiplexed_async_connection_with_config(&config).await
}

/// Sends `PING` on a new connection, and allows for a busy machine. Connecting alone proves nothing,
/// because some firewalls accept connections to unused addresses.
async fn ping(url: &str) -> redis::RedisResult<()> {
    redis::Cmd::ping().exec_async(&mut client(url).await?).await
}

/// Returns `true` if [`ping`] succeeds within [`SILENCE`]. A healthy node can take longer, so use
/// this only to poll, or to show that a node is silent.
async fn responds(url: &str) -> bool {
    matches!(tokio::time::timeout(SILENCE, ping(url)).await, Ok(Ok(())))
}

async fn run_id(node: &Node) -> Result<String, Error> {
    field(node, "run_id").await
}

/// Returns a field from `INFO server`.
async fn field(node: &Node, name: &str) -> Result<String, Error> {
    let info = node.command(&["INFO", "server"]).await?;
    let info: String = redis::from_redis_value(info).expect("INFO should return a string");
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    Ok(value.expect("INFO should contain the field").to_owned())
}

/// Polls `condition` until it returns `true`, and panics if that takes longer than [`TIMEOUT`].
async fn until(what: &str, condition: impl AsyncFnMut() -> bool) {
    poll::eventually(TIMEOUT, what, condition).await;
}
