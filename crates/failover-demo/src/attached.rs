//! Controls an existing server that was passed with `--nodes`.
//!
//! The demo only reads from such a server, deletes its own keys, and briefly freezes the server
//! with `CLIENT PAUSE`, which expires automatically. Servers on other hosts are never frozen.

use std::{
    net::Ipv4Addr,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use quorlock::seam::connections;
use redis::{
    Client, ConnectionAddr, IntoConnectionInfo, ProtocolVersion, aio::MultiplexedConnection,
};

use crate::{Error, Result};

/// The timeout for each command, which starts when any pause of the node has ended.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// A node that the demo did not start.
#[derive(Debug)]
pub(crate) struct Attached {
    client: Client,
    /// When the last pause that the demo requested ends.
    paused_until: Mutex<Instant>,
}

impl Attached {
    /// Parses the URLs in `urls`, and checks that every node replies.
    pub(crate) async fn all(urls: &[String]) -> Result<Vec<Self>> {
        let connections = connections(urls).map_err(|e| format!("--nodes: {e}"))?;
        let mut nodes = Vec::new();
        for (number, (server, login)) in connections.into_iter().enumerate() {
            let login = login.set_protocol(ProtocolVersion::RESP2);
            let client = Client::open(server.into_connection_info()?.set_redis_settings(login))?;
            let node = Self::new(client);
            node.wait_until_responsive()
                .await
                .map_err(|e| format!("node {number} is not responding: {e}"))?;
            nodes.push(node);
        }
        Ok(nodes)
    }

    /// Returns the host and port, or the path of the Unix socket.
    pub(crate) fn address(&self) -> String {
        self.client.get_connection_info().addr().to_string()
    }

    /// Returns the port, or `None` for a Unix socket.
    pub(crate) fn port(&self) -> Option<u16> {
        match self.client.get_connection_info().addr() {
            ConnectionAddr::Tcp(_, port) | ConnectionAddr::TcpTls { port, .. } => Some(*port),
            _ => None,
        }
    }

    /// Returns the reason why this node must not be frozen, if there is one.
    pub(crate) fn reason_not_to_freeze(&self) -> Option<String> {
        let elsewhere = match self.client.get_connection_info().addr() {
            ConnectionAddr::Tcp(host, _) | ConnectionAddr::TcpTls { host, .. } => {
                let address = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
                let here =
                    address.map_or(host == "localhost", |ip| ip.to_canonical().is_loopback());
                (!here).then_some(host)
            }
            _ => None,
        };
        elsewhere.map(|host| {
            format!(
                "{host} is a remote host, and the demo only freezes nodes on {}",
                Ipv4Addr::LOCALHOST
            )
        })
    }

    /// Stops the node from replying to any client for `how_long`.
    pub(crate) async fn freeze(&self, how_long: Duration) -> Result<()> {
        let mut pause = redis::cmd("CLIENT");
        pause.arg("PAUSE").arg(how_long.as_millis().to_string()).arg("ALL");
        // Record the pause first, because it takes effect even if this future is dropped. The node
        // starts it only after any earlier pause.
        let start = Instant::now() + self.pause_left();
        *self.paused_until() = start + how_long;
        self.query(&pause).await.inspect_err(|_| *self.paused_until() = start)
    }

    /// Returns the time until the node replies again after a freeze.
    pub(crate) fn pause_left(&self) -> Duration {
        self.paused_until().saturating_duration_since(Instant::now())
    }

    /// Waits until the node replies, for example after a freeze.
    pub(crate) async fn wait_until_responsive(&self) -> Result<()> {
        self.query::<String>(&redis::cmd("PING")).await.map(drop)
    }

    /// Returns the value of a key.
    pub(crate) async fn value(&self, key: &str) -> Result<Option<String>> {
        self.query(redis::cmd("GET").arg(key)).await
    }

    /// Deletes every key whose name contains `text`, and returns how many there were.
    pub(crate) async fn delete_keys_containing(&self, text: &str) -> Result<usize> {
        let keys: Vec<String> = self.query(redis::cmd("KEYS").arg(format!("*{text}*"))).await?;
        if keys.is_empty() {
            return Ok(0);
        }
        self.query(redis::cmd("DEL").arg(keys)).await
    }

    /// Returns the keys that start with `prefix`.
    pub(crate) async fn keys(&self, prefix: &str) -> Result<Vec<String>> {
        self.query(redis::cmd("KEYS").arg(format!("{prefix}*"))).await
    }

    fn new(client: Client) -> Self {
        Self { client, paused_until: Mutex::new(Instant::now()) }
    }

    fn paused_until(&self) -> MutexGuard<'_, Instant> {
        self.paused_until.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn query<T: redis::FromRedisValue>(&self, command: &redis::Cmd) -> Result<T> {
        let reply = async {
            let mut connection: MultiplexedConnection = self.connect().await?;
            Ok::<T, Error>(command.query_async(&mut connection).await?)
        };
        let limit = self.pause_left() + REPLY_TIMEOUT;
        tokio::time::timeout(limit, reply)
            .await
            .map_err(|_| format!("no reply within {} s", limit.as_secs()))?
    }

    async fn connect(&self) -> Result<MultiplexedConnection> {
        // The `redis` crate's default timeouts are shorter than a freeze, and `query` has its own.
        let config = redis::AsyncConnectionConfig::new()
            .set_connection_timeout(None)
            .set_response_timeout(None);
        Ok(self.client.get_multiplexed_async_connection_with_config(&config).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn why_not(url: &str) -> Option<String> {
        let client = Client::open(url).expect("the URL should be valid");
        Attached::new(client).reason_not_to_freeze()
    }

    #[test]
    fn only_nodes_on_this_machine_are_frozen() {
        for here in ["redis://127.0.0.1:7001", "redis://localhost", "redis://[::1]:7001"] {
            assert_eq!(why_not(here), None, "{here}");
        }
        for elsewhere in ["redis://192.0.2.1", "redis://redis.example"] {
            assert!(why_not(elsewhere).is_some(), "{elsewhere}");
        }
    }
}
