//! What a test can do to an embedded node: its faults, and the settings that clients notice.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use quorlock::seam::MEMBERSHIP_KEY_PREFIX;

use super::EmbeddedNode;
use super::clock::ClockJump;
use super::event_loop::admitter;
use super::info::{Mode, Role};
use super::keyspace::{Changes, DATABASES, Entry, Keyspace};
use super::reply::{Reply, lossy};
use super::server::{Server, State};
use super::session::Session;

/// Faults. Each has taken effect when the method returns.
impl EmbeddedNode {
    /// Freezes the node, as SIGSTOP does with a server: it accepts connections and receives
    /// commands, but runs none until [`resume`](Self::resume).
    pub fn pause(&self) {
        self.with(|server| {
            if server.state == State::Running {
                server.state = State::Frozen;
            }
        });
    }

    /// Ends a [`pause`](Self::pause): the node runs everything that has arrived, in the order of
    /// arrival. As on a real server, this includes commands of clients that have disconnected, but
    /// not of connections that were killed.
    pub fn resume(&self) {
        self.with(|server| {
            if server.state == State::Frozen {
                server.thaw();
            }
        });
    }

    /// Ends the process: connections are reset, new ones are refused, and all data is lost.
    pub fn crash(&self) {
        self.with(|server| {
            server.die();
            server.keyspace = Keyspace::default();
            server.forget_changes();
        });
    }

    /// Ends the process without loss of data, as with a server that writes to disk before every
    /// reply.
    pub fn crash_intact(&self) {
        self.with(Server::die);
    }

    /// From now on keeps the last changes for [`crash_rolled_back`](Self::crash_rolled_back). This
    /// costs a copy of all keys for each command.
    pub(crate) fn remember_changes(&self) {
        self.with(|server| server.changes = Some(Changes::default()));
    }

    /// From now on records what [`foreign_changes`](Self::foreign_changes) returns.
    pub(crate) fn watch_foreign_changes(&self) {
        self.with(|server| server.foreign_changes = Some(Vec::new()));
    }

    /// Keys that clients have changed or deleted although the value was not in their command, since
    /// [`watch_foreign_changes`](Self::watch_foreign_changes).
    pub(crate) fn foreign_changes(&self) -> Vec<String> {
        self.with(|server| server.foreign_changes.clone().unwrap_or_default())
    }

    /// Ends the process. The last `changes` changes are lost, as far as the node has kept them
    /// since [`remember_changes`](Self::remember_changes). Returns the keys that this has restored,
    /// with their texts.
    pub(crate) fn crash_rolled_back(&self, changes: usize) -> Vec<(String, String)> {
        self.with(|server| {
            server.die();
            let before = server.changes.as_mut().and_then(|known| known.take_back(changes));
            let Some(mut before) = before else { return Vec::new() };
            let now_ms = server.now_ms();
            // Removes expired keys, so that no jump of the clock can restore them.
            before.purge(now_ms);
            let lost = std::mem::replace(&mut server.keyspace, before);
            let is_back = |db, key: &Vec<u8>, entry: &Entry| {
                lost.entries(db, i64::MIN).all(|(other, was)| (other, was) != (key, entry))
            };
            let back = (0..DATABASES).flat_map(|db| {
                let entries = server.keyspace.entries(db, now_ms);
                entries.filter(move |(key, entry)| is_back(db, key, entry))
            });
            back.filter_map(|(key, entry)| Some((lossy(key), entry.text()?))).collect()
        })
    }

    /// Starts a crashed node again on the same port, with a new run id, client ids from 1 and no
    /// scripts. Does nothing if the node is up.
    ///
    /// # Errors
    /// If another process has taken the port. On Linux the port stays reserved.
    pub fn restart(&self) -> io::Result<()> {
        self.with(|server| {
            if server.state != State::Down {
                return Ok(());
            }
            if let Some(port) = &mut server.port {
                port.reopen(admitter(&self.0.server))?;
            }
            server.boot();
            Ok(())
        })
    }

    /// Calls [`crash`](Self::crash), then [`restart`](Self::restart).
    ///
    /// # Errors
    /// If another process has taken the port. On Linux the port stays reserved.
    pub fn bounce(&self) -> io::Result<()> {
        self.crash();
        self.restart()
    }

    /// Restarts while all connections stay open, as behind a proxy that keeps them. All locks are
    /// lost, but quorlock's membership records are still there, as after a restored backup.
    pub fn restart_unseen(&self) {
        for key in self.keys() {
            self.run(&["DEL", &key]);
        }
        self.with(Server::boot);
    }

    /// Deletes all keys without a restart: FLUSHALL.
    pub fn wipe(&self) {
        self.with(|server| {
            server.wipe();
            server.forget_changes();
            server.info.called.insert("flushall");
        });
    }

    /// As [`wipe`](Self::wipe), but without a trace in the command counts: since Redis 7.4,
    /// FLUSHALL is not counted if its caller disconnects before the reply. Only the number of freed
    /// objects shows it.
    pub fn wipe_uncounted(&self) {
        self.with(|server| {
            server.wipe();
            server.forget_changes();
            server.info.version = "8.2.3";
            server.info.lazily_freed += 1;
        });
    }

    /// Lets the name of the node lead to another server, and the next time back to this one. It
    /// restarts empty before it gets the name back, unless so many `clients` have sent the other
    /// one requests for locks: those can know that there was another.
    pub(crate) fn change_server(&self, clients: usize) {
        self.with(|server| {
            let is_known = server.stats.users().len() == clients;
            server.change_server();
            if is_known {
                let record = server.execute(
                    &mut Session::observer(),
                    &[b"GET".to_vec(), MEMBERSHIP_KEY_PREFIX.into()],
                );
                server.outdated = record.text().map(str::to_owned);
            } else {
                server.keyspace = Keyspace::default();
                server.boot();
            }
        });
    }

    /// Whether another server was this node after this membership record was written.
    pub(crate) fn has_outdated(&self, record: &str) -> bool {
        self.with(|server| server.outdated.as_deref() == Some(record))
    }

    /// Loses all keys, as a server does that was a replica for a while and was promoted before it
    /// had copied any. Only a new replication id and the count of `PSYNC` show it.
    pub fn wipe_by_promotion(&self) {
        self.with(|server| {
            server.wipe();
            server.forget_changes();
            server.draw_replication_id();
            server.info.called.insert("psync");
        });
    }

    /// Removes expired keys and notifies the clients that track them. A real server does this in
    /// the background. This node does it only in this method, and when a command uses the key. A
    /// node that is paused or down does nothing.
    pub fn notice_expired(&self) {
        self.with(|server| {
            if server.state == State::Running {
                server.notice_expired();
            }
        });
    }

    /// Deletes all scripts: SCRIPT FLUSH.
    pub fn flush_scripts(&self) {
        self.with(|server| server.scripts.flush());
    }

    /// Answers every command on keys with this error, without running it. `None` ends that.
    pub fn fail_with(&self, line: Option<String>) {
        self.with(|server| server.failing = line);
    }

    /// Adds the compare-and-delete command of newer servers: `delex` or `delifeq`.
    pub fn add_native_delete(&self, name: &'static str) {
        self.with(|server| server.native = Some(name));
    }

    /// Sets whether the node refuses its compare-and-delete command, as if the user had no right to
    /// it. COMMAND INFO still lists the command.
    pub fn refuse_native_delete(&self, refuses: bool) {
        self.with(|server| server.refuses_native = refuses);
    }

    /// Sets whether the node refuses CLIENT KILL, as if the user had no right to it. Returns
    /// whether it did before.
    pub(crate) fn refuse_kill(&self, refuses: bool) -> bool {
        self.with(|server| std::mem::replace(&mut server.refuses_kill, refuses))
    }

    /// Delays every reply by this time. Commands still run at once.
    pub fn slow(&self, delay: Duration) {
        self.with(|server| server.delay = delay);
    }

    /// Makes the clock of the node jump.
    pub fn jump_clock(&self, by: Duration, direction: ClockJump) {
        self.with(|server| server.clock.jump(by, direction));
    }

    /// Sets the rate of the clock of the node. The right rate is 1.0.
    pub fn set_clock_rate(&self, rate: f64) {
        self.with(|server| server.clock.set_rate(rate));
    }
}

/// Settings. Open connections keep what they have.
impl EmbeddedNode {
    /// Makes the node a master or a replica. A replica refuses writes of clients with `READONLY`,
    /// also in scripts, but accepts those of the test ([`run`](Self::run)). This changes the
    /// replication id, but not the run id.
    pub fn set_role(&self, role: Role) {
        self.with(|server| {
            server.info.role = role;
            let before = server.info.replication_id.clone();
            server.draw_replication_id();
            server.info.second_replication_id = before;
            server.info.called.insert("replicaof");
        });
    }

    /// Makes the server process older by this time, as if no client had used it then.
    pub fn has_run_for(&self, time: Duration) {
        let micros = i64::try_from(time.as_micros()).unwrap_or(i64::MAX);
        self.with(|server| {
            server.info.started_us = server.info.started_us.saturating_sub(micros);
        });
    }

    /// Resets the command counts: CONFIG RESETSTAT. The count of this command itself remains.
    pub fn reset_counts(&self) {
        self.with(|server| {
            server.info.called = BTreeSet::from(["config|resetstat"]);
            server.info.lazily_freed = 0;
        });
    }

    /// Makes `INFO` report this value for a field, in its first section. `None` omits the field.
    pub fn override_info(&self, field: &'static str, value: Option<&'static str>) {
        self.with(|server| server.info.overrides.insert(field, value));
    }

    /// Answers a command with `reply` instead of running it, even in scripts. `command` is a
    /// lowercase name. The test's own commands ([`run`](Self::run)) are not affected.
    pub fn override_reply(&self, command: &'static str, reply: Reply) {
        self.with(|server| server.canned = Some((command, reply)));
    }

    /// Sets whether the node reports cluster mode.
    pub fn set_mode(&self, mode: Mode) {
        self.with(|server| server.info.mode = mode);
    }

    /// Sets the eviction policy that the node reports. Default: `noeviction`. The node never evicts
    /// keys.
    pub fn set_eviction_policy(&self, policy: &str) {
        self.with(|server| policy.clone_into(&mut server.info.eviction_policy));
    }

    /// Sets the memory limit that the node reports. Default: 0, no limit. A server without a limit
    /// evicts no keys.
    pub fn set_max_memory(&self, bytes: u64) {
        self.with(|server| server.info.max_memory = bytes);
    }

    /// Refuses CLIENT TRACKING, as if the user had no right to it. Clients that track keys already
    /// still do.
    pub fn refuse_tracking(&self) {
        self.with(|server| server.refuses_tracking = true);
    }

    /// Adds tracking entries for `key`, as if this many connections had tracked it and closed.
    pub(crate) fn add_stale_tracking(&self, key: &str, connections: usize) {
        self.with(|server| *server.stale_tracking.entry(key.into()).or_default() += connections);
    }

    /// Ends [`refuse_tracking`](Self::refuse_tracking).
    pub fn allow_tracking(&self) {
        self.with(|server| server.refuses_tracking = false);
    }

    /// From now on knows neither HELLO nor CLIENT TRACKING, as old servers that have only RESP2.
    pub fn know_resp2_only(&self) {
        self.with(|server| server.knows_resp2_only = true);
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    async fn send(node: &EmbeddedNode, command: &str) -> String {
        let mut pipe = node.connect().unwrap();
        let words: Vec<_> = command.split(' ').collect();
        let mut bytes = format!("*{}\r\n", words.len());
        words.iter().for_each(|word| bytes += &format!("${}\r\n{word}\r\n", word.len()));
        pipe.write_all(bytes.as_bytes()).await.unwrap();
        let mut reply = vec![0; 256];
        let length = pipe.read(&mut reply).await.unwrap();
        String::from_utf8_lossy(&reply[..length]).into_owned()
    }

    #[tokio::test(start_paused = true)]
    async fn a_crash_takes_the_last_changes_back_and_no_command_that_changed_nothing() {
        let node = EmbeddedNode::pipe("n");
        node.remember_changes();
        send(&node, "SET a t NX PX 1000").await;
        send(&node, "DEL a").await;
        send(&node, "SET a u NX PX 1000").await;
        send(&node, "SET a v NX PX 1000").await;
        assert_eq!(node.crash_rolled_back(2), [("a".to_owned(), "t".to_owned())]);
        node.restart().unwrap();
        assert_eq!(node.texts(), [("a".into(), "t".into(), Duration::from_secs(1))]);
        assert!(node.crash_rolled_back(5).is_empty());
        assert!(node.texts().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn what_was_wiped_does_not_come_back() {
        let node = EmbeddedNode::pipe("n");
        node.remember_changes();
        send(&node, "SET a t NX PX 1000").await;
        node.wipe();
        assert!(node.crash_rolled_back(8).is_empty());
        assert!(node.texts().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_can_refuse_to_kill() {
        let node = EmbeddedNode::pipe("n");
        assert!(!node.refuse_kill(true));
        assert!(send(&node, "CLIENT KILL ID 7").await.starts_with("-NOPERM"));
        assert!(node.refuse_kill(false));
        assert_eq!(send(&node, "CLIENT KILL ID 7").await, ":0\r\n");
    }
}
