//! Models the finite capacity of a server, which all of its connections share.

use std::sync::LazyLock;
use std::time::Duration;

use quorlock::seam::scripts;
use tokio::time::Instant;

use super::reply::Args;

/// How many commands cost a real server as much as the short script of a plain lock's poll.
const POLL_COST: u32 = 4;

/// The time that a node's commands take. By default, they take none.
///
/// The node still executes each command when it arrives, which gives the same order as a real
/// server's backlog. Only its replies and notifications wait until the server would have been done.
#[derive(Debug, Default)]
pub(crate) struct Capacity {
    pub(super) per_command: Duration,
    pub(super) per_script: Duration,
    busy_until: Option<Instant>,
}

impl Capacity {
    /// Adds the time of a command that arrives at `now` to the backlog.
    pub(super) fn spend(&mut self, args: &Args, now: Instant) {
        let is_script = args[0].to_ascii_lowercase().starts_with(b"eval");
        let cost = match is_script {
            true if is_plain_poll(args) => self.per_command * POLL_COST,
            true => self.per_script,
            false => self.per_command,
        };
        self.busy_until = Some(now + self.backlog(now) + cost);
    }

    /// Returns how long the server needs for the commands that it has received.
    pub(super) fn backlog(&self, now: Instant) -> Duration {
        self.busy_until.map_or(Duration::ZERO, |end| end.saturating_duration_since(now))
    }

    /// Discards the backlog of a server that has exited.
    pub(super) fn clear(&mut self) {
        self.busy_until = None;
    }
}

/// Returns whether a script call is an overloaded handle's attempt at an exclusive lock without fencing.
fn is_plain_poll(args: &Args) -> bool {
    static HASH: LazyLock<String> =
        LazyLock::new(|| sha1_smol::Sha1::from(scripts::ACQUIRE).digest().to_string());
    let is_acquire = args.get(1).is_some_and(|hash| hash == HASH.as_bytes());
    // The expected membership record precedes the last argument, and only a poll leaves it empty.
    is_acquire && args.iter().nth_back(1).is_some_and(Vec::is_empty)
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::embedded::EmbeddedNode;

    const MS: Duration = Duration::from_millis(1);
    const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
    const SCRIPT: &[u8] = b"*3\r\n$4\r\nEVAL\r\n$8\r\nreturn 1\r\n$1\r\n0\r\n";

    /// Sends `command` on a new connection, and returns how long its reply takes.
    async fn time(node: &EmbeddedNode, command: &[u8]) -> Duration {
        let began = Instant::now();
        let mut connection = node.connect().unwrap();
        connection.write_all(command).await.unwrap();
        connection.read_u8().await.unwrap();
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn connections_share_the_capacity_and_scripts_take_longer() {
        let node = EmbeddedNode::pipe("node");
        node.limit_capacity(2 * MS, 10 * MS);
        let times = join_all([PING, SCRIPT, PING].map(|command| time(&node, command))).await;
        assert_eq!(times, [2 * MS, 12 * MS, 14 * MS]);
        tokio::time::sleep(100 * MS).await;
        assert_eq!(time(&node, PING).await, 2 * MS, "idle time is not saved for later");
    }
}
