//! Controls an existing server that was passed with `--nodes`.
//!
//! The demo only reads from such a server, deletes its own keys, and briefly freezes the server
//! with `CLIENT PAUSE`, which expires automatically. Servers on other hosts are never frozen.

use std::{net::Ipv4Addr, time::Duration};

use quorlock::seam::connections;
use redis::{
    Client, ConnectionAddr, IntoConnectionInfo, ProtocolVersion, aio::MultiplexedConnection,
};

use crate::{Error, Result};

/// The timeout for each command.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// A node that the demo did not start.
#[derive(Debug)]
pub(crate) struct Attached {
    client: Client,
}

impl Attached {
    /// Parses the URLs in `urls`, and checks that every node replies.
    pub(crate) async fn all(urls: &[String]) -> Result<Vec<Self>> {
        let connections = connections(urls).map_err(|e| format!("--nodes: {e}"))?;
        let mut nodes = Vec::new();
        for (number, (server, login)) in connections.into_iter().enumerate() {
            let login = login.set_protocol(ProtocolVersion::RESP2);
            let client = Client::open(server.into_connection_info()?.set_redis_settings(login))?;
            let node = Self { client };
            node.wait_until_responsive()
                .await
                .map_err(|e| format!("node {number} is not responding: {e}"))?;
            nodes.push(node);
        }
        Ok(nodes)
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
        self.query(&pause).await
    }

    /// Waits until the node replies, for example after a freeze.
    pub(crate) async fn wait_until_responsive(&self) -> Result<()> {
        self.query::<String>(&redis::cmd("PING")).await.map(drop)
    }

    /// Returns the value of a key.
    pub(crate) async fn value(&self, key: &str) -> Result<Option<String>> {
        self.query(redis::cmd("GET").arg(key)).await
    }

    /// Deletes one of the demo's keys, and returns whether it existed.
    pub(crate) async fn delete(&self, key: &str) -> Result<bool> {
        self.query(redis::cmd("DEL").arg(key)).await
    }

    /// Returns the keys that start with `prefix`.
    pub(crate) async fn keys(&self, prefix: &str) -> Result<Vec<String>> {
        self.query(redis::cmd("KEYS").arg(format!("{prefix}*"))).await
    }

    async fn query<T: redis::FromRedisValue>(&self, command: &redis::Cmd) -> Result<T> {
        let reply = async {
            let mut connection: MultiplexedConnection = self.connect().await?;
            Ok::<T, Error>(command.query_async(&mut connection).await?)
        };
        tokio::time::timeout(REPLY_TIMEOUT, reply)
            .await
            .map_err(|_| format!("no reply within {REPLY_TIMEOUT:?}"))?
    }

    async fn connect(&self) -> Result<MultiplexedConnection> {
        // The `redis` crate's default timeouts are shorter than a freeze.
        let config = redis::AsyncConnectionConfig::new()
            .set_connection_timeout(Some(REPLY_TIMEOUT))
            .set_response_timeout(Some(REPLY_TIMEOUT));
        Ok(self.client.get_multiplexed_async_connection_with_config(&config).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn why_not(url: &str) -> Option<String> {
        let client = Client::open(url).expect("the URL should be valid");
        Attached { client }.reason_not_to_freeze()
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
