//! Lists and counts the lock commands that the servers receive.
//!
//! quorlock manages its own connections, so its commands can be observed only on the servers.

use futures::StreamExt;
use futures::future::join_all;
use quorlock_testkit::Node;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use crate::Result;
use crate::actor::Actor;
use crate::recipe::Servers;
use crate::session::KEY;
use crate::stage::Stage;

/// Longer arguments, such as script hashes and lock values, are abbreviated in the log.
const MAX_ARGUMENT_LENGTH: usize = 14;
/// A unique string that marks the end of the monitored commands.
const END_MARKER: &str = "lock-lab: end of scenario";

/// The number of the fenced recipe, which acquires locks with a script.
const FENCED: u8 = 13;
/// The commands that quorlock uses for locks.
///
/// Servers also count the commands that a script runs. `set` comes first so that it can be skipped
/// for the fenced recipe, whose script would otherwise be counted twice.
const LOCK_COMMANDS: [&str; 5] = ["set", "eval", "evalsha", "delex", "delifeq"];

/// Records the commands that a server receives, using `MONITOR`, until it is dropped.
#[derive(Debug)]
pub(crate) struct Monitor {
    lines_rx: mpsc::UnboundedReceiver<String>,
    // The task that reads the `MONITOR` output. Embedded nodes keep their own log and need none.
    reader: Option<AbortHandle>,
}

impl Monitor {
    /// Starts monitoring `node`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Server`](crate::Error::Server) if the connection fails.
    pub(crate) async fn start(node: &Node) -> Result<Self> {
        let (sender, lines_rx) = mpsc::unbounded_channel();
        if node.embedded().is_some() {
            return Ok(Self { lines_rx, reader: None });
        }
        let monitor = redis::Client::open(node.url())?.get_async_monitor().await?;
        let reader = tokio::spawn(async move {
            let mut lines = Box::pin(monitor.into_on_message::<String>());
            while let Some(line) = lines.next().await {
                // The receiver is dropped when the scenario has finished.
                let _ = sender.send(line);
            }
        });
        Ok(Self { lines_rx, reader: Some(reader.abort_handle()) })
    }

    /// Returns the lock commands that the node has received so far, in abbreviated form.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Nodes`](crate::Error::Nodes) if the node cannot be reached.
    pub(crate) async fn commands(mut self, node: &Node) -> Result<Vec<String>> {
        if let Some(embedded) = node.embedded() {
            return Ok(embedded.log().iter().filter_map(|line| abbreviate(line)).collect());
        }
        // `MONITOR` reports commands in order, so all earlier commands arrive before this marker.
        node.command(&["ECHO", END_MARKER]).await?;
        let mut commands = Vec::new();
        while let Some(line) = self.lines_rx.recv().await {
            if line.contains(END_MARKER) {
                break;
            }
            commands.extend(abbreviate(&line));
        }
        Ok(commands)
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        if let Some(reader) = &self.reader {
            reader.abort();
        }
    }
}

/// Abbreviates a logged command, or returns `None` if it does not belong in the event log.
///
/// `line` is either a plain command or a line of `MONITOR` output, such as
/// `1339518083.107412 [0 127.0.0.1:60866] "SET" "lock" "..."`. Commands that do not name the lock's
/// key are omitted, as are `PTTL`, `EXISTS` and commands that a script runs.
fn abbreviate(line: &str) -> Option<String> {
    let words: Vec<_> = match line.split_once("] ") {
        Some((from, _)) if from.ends_with(" lua") => return None,
        Some((_, words)) => words.split("\" \"").map(|word| word.trim_matches('"')).collect(),
        None => line.split(' ').collect(),
    };
    let names_key = words.iter().skip(1).any(|word| *word == KEY);
    let is_probe = matches!(words[0], "PTTL" | "EXISTS");
    (names_key && !is_probe)
        .then(|| words.iter().map(|word| truncate(word)).collect::<Vec<_>>().join(" "))
}

fn truncate(word: &str) -> String {
    if word.chars().count() <= MAX_ARGUMENT_LENGTH {
        return word.to_owned();
    }
    word.chars().take(8).chain(['…']).collect()
}

/// Returns the number of lock commands sent so far.
///
/// For a single server, this counts the commands of `clients`. For five nodes, it uses the nodes'
/// statistics, which cover all clients.
pub(crate) async fn commands(
    stage: &Stage,
    clients: impl IntoIterator<Item = &Actor>,
) -> Result<u64> {
    if stage.info.servers != Servers::Five {
        return Ok(clients.into_iter().map(|client| client.session().sent()).sum());
    }
    let counts =
        join_all(stage.nodes().iter().map(|node| node_command_count(node, stage.info.number)))
            .await;
    counts.into_iter().sum()
}

/// Returns the number of lock commands that one of the five nodes has run.
pub(crate) async fn node_command_count(node: &Node, recipe: u8) -> Result<u64> {
    let which = if recipe == FENCED { &LOCK_COMMANDS[1..] } else { &LOCK_COMMANDS };
    if let Some(embedded) = node.embedded() {
        let log = embedded.log();
        let all = embedded.commands();
        // The log keeps only the most recent commands. Once it has overflowed, use the total, in
        // which connection setup is negligible by then.
        if all > u64::try_from(log.len()).unwrap_or(u64::MAX) {
            return Ok(all);
        }
        let lock_commands = log.iter().filter(|line| {
            let name = line.split(' ').next().unwrap_or_default();
            which.iter().any(|which| which.eq_ignore_ascii_case(name))
        });
        return Ok(u64::try_from(lock_commands.count()).unwrap_or(u64::MAX));
    }
    let reply = node.command(&["INFO", "commandstats"]).await?;
    let stats: String = redis::from_redis_value(reply).map_err(redis::RedisError::from)?;
    Ok(stats.lines().filter_map(|line| calls(line, which)).sum())
}

/// Parses the call count from a line such as `cmdstat_set:calls=3,usec=...`, if the command is
/// listed in `which`.
fn calls(line: &str, which: &[&str]) -> Option<u64> {
    let (name, rest) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
    which.contains(&name).then(|| rest.split(',').next()?.parse().ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_client_commands_on_the_lock_key_are_shown() {
        let shown = |line: &str| abbreviate(line);
        assert_eq!(
            shown("1.5 [0 127.0.0.1:6] \"SET\" \"lock\" \"0123456789abcdef\" \"NX\"").as_deref(),
            Some("SET lock 01234567… NX")
        );
        assert_eq!(shown("1.5 [0 lua] \"get\" \"lock\""), None);
        assert_eq!(shown("1.5 [0 127.0.0.1:6] \"GET\" \"quorlock:marker:\""), None);
        assert_eq!(shown("SET lock x PX 2000").as_deref(), Some("SET lock x PX 2000"));
    }
}
