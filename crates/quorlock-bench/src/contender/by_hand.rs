//! The two handwritten contenders: `raw`, the reference for the ratios, and `floor`, the lower bound
//! on what a lock can cost.
//!
//! `raw` is the shortest correct Redlock loop over the multiplexed connections of redis-rs. It
//! continues as soon as a quorum has replied, but keeps the futures of the remaining requests,
//! because a dropped request may never be sent. It neither reconnects nor renews locks.
//!
//! `floor` uses one thread, epoll, five sockets and handwritten RESP. It cannot handle failures,
//! wait for a lock, or parse a reply of more than one line. It is therefore only measured with
//! healthy nodes and uncontended locks.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::FuturesUnordered;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use rand::RngExt;
use redis::aio::MultiplexedConnection;
use redis::{Client as RedisClient, Cmd, RedisError, Script, Value};

use super::{Client, Contender, Settings, only, pause};
use crate::Outcome;
use crate::stats::Tally;

/// Counts the replies to one request until a quorum is reached or becomes impossible.
#[derive(Clone, Copy, Debug)]
struct VoteCount {
    quorum: usize,
    nodes: usize,
    yes: usize,
    no: usize,
}

impl VoteCount {
    fn new(nodes: usize) -> Self {
        Self { quorum: nodes / 2 + 1, nodes, yes: 0, no: 0 }
    }

    /// Counts one reply. Returns `Some(true)` if this reply completes a quorum, and `Some(false)`
    /// if it makes a quorum impossible.
    fn add(&mut self, yes: bool) -> Option<bool> {
        *if yes { &mut self.yes } else { &mut self.no } += 1;
        if self.yes == self.quorum && yes {
            return Some(true);
        }
        // Report the failure only once, for the first denial that makes a quorum impossible.
        (!yes && self.yes < self.quorum && self.no == self.nodes - self.quorum + 1).then_some(false)
    }
}

/// A script that deletes a key only if it contains the given lock value.
pub(crate) const RELEASE: &str =
    "if redis.call('get',KEYS[1])==ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end";

#[derive(Clone)]
pub(crate) struct Raw {
    connections: Vec<MultiplexedConnection>,
    ttl: u64,
    hash: String,
    default_retry: bool,
}

/// A reply, and the sequence number of the operation that it belongs to.
type Reply = (u64, Result<Value, RedisError>);

pub(crate) struct RawClient {
    raw: Raw,
    pending: FuturesUnordered<BoxFuture<'static, Reply>>,
    operation: u64,
    held: Option<(String, String)>,
}

impl Contender for Raw {
    type Client = RawClient;

    async fn connect(settings: &Settings) -> Outcome<Self> {
        let mut connections = Vec::new();
        let mut hash = String::new();
        for url in &settings.urls {
            let client = RedisClient::open(url.as_str())?;
            let mut connection = client.get_multiplexed_async_connection().await?;
            hash = Script::new(RELEASE).load_async(&mut connection).await?;
            connections.push(connection);
        }
        let ttl = u64::try_from(settings.ttl.as_millis())?;
        Ok(Self { connections, ttl, hash, default_retry: settings.default_retry })
    }

    fn client(&self) -> RawClient {
        RawClient { raw: self.clone(), pending: FuturesUnordered::new(), operation: 0, held: None }
    }
}

impl RawClient {
    /// Sends `command` to all nodes concurrently, and returns whether a quorum accepted it as soon
    /// as that is known.
    async fn send(&mut self, command: &Cmd, yes: fn(&Value) -> bool) -> bool {
        self.operation += 1;
        let operation = self.operation;
        for connection in &self.raw.connections {
            let (mut connection, command) = (connection.clone(), command.clone());
            let reply = async move { (operation, connection.send_packed_command(&command).await) };
            self.pending.push(reply.boxed());
        }
        let mut count = VoteCount::new(self.raw.connections.len());
        while let Some((of, reply)) = self.pending.next().await {
            // Discard late replies to earlier operations.
            if of != operation {
                continue;
            }
            if let Some(verdict) = count.add(reply.is_ok_and(|value| yes(&value))) {
                return verdict;
            }
        }
        false
    }

    async fn delete_keys(&mut self, name: &str, lock_value: &str) -> bool {
        let mut evalsha = redis::cmd("EVALSHA");
        evalsha.arg(&self.raw.hash).arg(1).arg(name).arg(lock_value);
        self.send(&evalsha, |value| matches!(value, Value::Int(1))).await
    }
}

impl Client for RawClient {
    async fn acquire(&mut self, resources: &[String]) -> Outcome {
        let name = only(resources)?.to_owned();
        let lock_value = format!("{:032x}", rand::rng().random::<u128>());
        loop {
            let mut set = redis::cmd("SET");
            set.arg(&name).arg(&lock_value).arg("NX").arg("PX").arg(self.raw.ttl);
            if self.send(&set, |value| matches!(value, Value::Okay)).await {
                self.held = Some((name, lock_value));
                return Ok(());
            }
            self.delete_keys(&name, &lock_value).await;
            pause(self.raw.default_retry).await;
        }
    }

    async fn release(&mut self) -> Outcome {
        match self.held.take() {
            Some((name, lock_value)) if !self.delete_keys(&name, &lock_value).await => {
                Err("no quorum confirmed the release".into())
            }
            _ => Ok(()),
        }
    }

    async fn settle(&mut self) {
        // The redis-rs response timeout bounds this wait.
        while self.pending.next().await.is_some() {}
    }
}

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `floor` waits for a reply before it fails. Healthy nodes never take this long.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The connection to one node, with its buffers and outstanding requests.
struct Connection {
    stream: TcpStream,
    out: Vec<u8>,
    read: Vec<u8>,
    /// The task and operation number of each outstanding request, in the order of sending.
    outstanding: VecDeque<(usize, u64)>,
}

impl Connection {
    fn open(url: &str) -> Outcome<Self> {
        let address = url.strip_prefix("redis://").ok_or("`floor` only supports redis:// URLs")?;
        let stream = TcpStream::connect_timeout(&address.parse()?, CONNECT_TIMEOUT)?;
        stream.set_nodelay(true)?;
        Ok(Self { stream, out: Vec::new(), read: Vec::new(), outstanding: VecDeque::new() })
    }

    /// Sends one command and blocks until its reply arrives. This is only used during setup.
    fn send(&mut self, command: &[u8]) -> Outcome<Vec<u8>> {
        self.stream.write_all(command)?;
        let mut reply = [0; 256];
        let size = self.stream.read(&mut reply)?;
        Ok(reply[..size].to_vec())
    }

    /// Writes the buffered commands, usually with one system call. Bytes that the socket does not
    /// accept stay buffered for the next iteration.
    fn flush(&mut self) -> Outcome {
        while !self.out.is_empty() {
            match self.stream.write(&self.out) {
                Ok(size) => drop(self.out.drain(..size)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Reads the available replies. For each one, appends its task, its operation number and
    /// whether it succeeded to `into`.
    fn replies(&mut self, buffer: &mut [u8], into: &mut Vec<(usize, u64, bool)>) -> Outcome {
        match self.stream.read(buffer) {
            Ok(0) => return Err("a node has closed the connection".into()),
            Ok(size) => self.read.extend_from_slice(&buffer[..size]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) => return Err(error.into()),
        }
        let mut begin = 0;
        while let Some(end) = self.read[begin..].iter().position(|byte| *byte == b'\n') {
            let line = &self.read[begin..begin + end];
            let (task, operation) =
                self.outstanding.pop_front().ok_or("received an unexpected reply")?;
            into.push((task, operation, line.starts_with(b"+OK") || line.starts_with(b":1")));
            begin += end + 1;
        }
        self.read.drain(..begin);
        Ok(())
    }
}

/// The state of one simulated task, which alternately acquires and releases a lock.
struct Task {
    prefix: String,
    name: String,
    lock_value: String,
    turn: u64,
    operation: u64,
    acquiring: bool,
    count: VoteCount,
    since: Instant,
}

pub(crate) struct Floor {
    connections: Vec<Connection>,
    epoll: Epoll,
    ttl: String,
    hash: String,
    tasks: Vec<Task>,
}

impl Floor {
    pub(crate) fn connect(settings: &Settings, tasks: usize) -> Outcome<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let mut connections = Vec::new();
        let mut hash = String::new();
        for (index, url) in settings.urls.iter().enumerate() {
            let mut node = Connection::open(url)?;
            let reply = node.send(&encoded(&["SCRIPT", "LOAD", RELEASE]))?;
            let text = String::from_utf8_lossy(&reply).into_owned();
            hash = text.lines().nth(1).ok_or("`SCRIPT LOAD` returned no hash")?.to_owned();
            node.stream.set_nonblocking(true)?;
            epoll.add(&node.stream, EpollEvent::new(EpollFlags::EPOLLIN, index as u64))?;
            connections.push(node);
        }
        let nodes = connections.len();
        let task = |number| Task {
            name: String::new(),
            prefix: format!("bench:{number}"),
            lock_value: format!("{:032x}", rand::random::<u128>()),
            turn: 0,
            operation: 0,
            acquiring: false,
            count: VoteCount::new(nodes),
            since: Instant::now(),
        };
        let ttl = settings.ttl.as_millis().to_string();
        Ok(Self { connections, epoll, ttl, hash, tasks: (0..tasks).map(task).collect() })
    }

    /// Acquires and releases locks until the deadline `until`. Before this returns, every task has
    /// released its lock and every reply has been read.
    pub(crate) fn run(&mut self, until: Instant, tally: &mut Tally) -> Outcome {
        let (mut buffer, mut replied) = (vec![0; 1 << 16], Vec::new());
        let mut busy = self.tasks.len();
        (0..busy).for_each(|task| self.begin(task, true));
        while busy > 0 || self.connections.iter().any(|node| !node.outstanding.is_empty()) {
            self.turn(&mut buffer, &mut replied)?;
            for (task, operation, yes) in replied.drain(..) {
                if self.tasks[task].operation != operation {
                    continue;
                }
                match self.tasks[task].count.add(yes) {
                    Some(true) => busy -= usize::from(!self.complete(task, until, tally)),
                    Some(false) => return Err("`floor` was denied by the nodes".into()),
                    None => {}
                }
            }
        }
        Ok(())
    }

    /// Runs one iteration of the event loop: writes commands, waits, and reads replies.
    fn turn(&mut self, buffer: &mut [u8], replied: &mut Vec<(usize, u64, bool)>) -> Outcome {
        self.connections.iter_mut().try_for_each(Connection::flush)?;
        let mut events = [EpollEvent::empty(); 16];
        let ready = self.epoll.wait(&mut events, EpollTimeout::try_from(REPLY_TIMEOUT)?)?;
        if ready == 0 {
            return Err("timed out waiting for a node".into());
        }
        for event in &events[..ready] {
            let node = usize::try_from(event.data())?;
            self.connections[node].replies(buffer, replied)?;
        }
        Ok(())
    }

    /// Records a task's completed operation and starts its next one. Returns `false` if the task
    /// has finished.
    fn complete(&mut self, task: usize, until: Instant, tally: &mut Tally) -> bool {
        let now = Instant::now();
        let state = &self.tasks[task];
        let took = now - state.since;
        let acquired = state.acquiring;
        if acquired {
            tally.acquired(took)
        } else {
            tally.released(took, now <= until)
        }
        if !acquired && now >= until {
            return false;
        }
        self.begin(task, !acquired);
        true
    }

    fn begin(&mut self, task: usize, acquiring: bool) {
        let nodes = self.connections.len();
        let state = &mut self.tasks[task];
        state.operation += 1;
        state.count = VoteCount::new(nodes);
        state.acquiring = acquiring;
        if acquiring {
            state.turn += 1;
            state.name = format!("{}:{}:0", state.prefix, state.turn);
            // Give each lock a unique value cheaply, by overwriting the second half with a counter.
            state.lock_value.replace_range(16.., &format!("{:016x}", state.turn));
        }
        let Task { name, lock_value, .. } = state;
        let command = if acquiring {
            encoded(&["SET", name, lock_value, "NX", "PX", &self.ttl])
        } else {
            encoded(&["EVALSHA", &self.hash, "1", name, lock_value])
        };
        state.since = Instant::now();
        for node in &mut self.connections {
            node.out.extend_from_slice(&command);
            node.outstanding.push_back((task, state.operation));
        }
    }
}

fn encoded(arguments: &[&str]) -> Vec<u8> {
    let mut command = format!("*{}\r\n", arguments.len()).into_bytes();
    for argument in arguments {
        command.extend_from_slice(format!("${}\r\n{argument}\r\n", argument.len()).as_bytes());
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_third_matching_reply_of_five_decides_exactly_once() {
        let verdicts = |replies: [bool; 5]| {
            let mut count = VoteCount::new(5);
            replies.map(|yes| count.add(yes))
        };
        let (won, lost) = (Some(true), Some(false));
        assert_eq!(verdicts([true; 5]), [None, None, won, None, None]);
        assert_eq!(verdicts([false; 5]), [None, None, lost, None, None]);
        assert_eq!(verdicts([true, false, false, true, true]), [None, None, None, None, won]);
        assert_eq!(verdicts([true, false, true, false, false]), [None, None, None, None, lost]);
    }

    #[test]
    fn a_command_is_an_array_of_its_arguments() {
        assert_eq!(encoded(&["GET", "k1"]), b"*2\r\n$3\r\nGET\r\n$2\r\nk1\r\n");
    }
}
