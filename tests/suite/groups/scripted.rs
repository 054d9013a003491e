//! A group of two embedded servers, with witnesses whose answers the test chooses.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use quorlock::seam::{Abort, Connector, Server, Wire};
use quorlock::{Builder, Redlock};
use quorlock_testkit::command_proxy::RespReader;
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet, Reply};
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::time::sleep;

use crate::support::{MINUTE, MS};

/// The TTL and `max_ttl` of the handles.
pub(super) const TTL: Duration = Duration::from_secs(30);
/// The time for which a new primary is not used, as the manual states it.
pub(super) const PAUSE: Duration = Duration::from_millis(1200);
/// A time after which no earlier roll call covers a reply.
pub(super) const IDLE: Duration = Duration::from_millis(1100);
pub(super) const RECORD: &str = "quorlock:marker:";

/// The behavior of the witness at one address. Witness `i` has the ID `id{i}`, and is listed with
/// the host `w{i}`.
#[derive(Clone, Debug)]
pub(crate) struct Witness {
    pub(super) id: usize,
    pub(super) knows: Range<usize>,
    /// The host of the primary that it names.
    pub(super) host: String,
    /// The ID of that primary.
    pub(crate) run_id: String,
    pub(super) epoch: u64,
    /// The ID that it lists for a replica at the host `p1`.
    replica: String,
    /// The role that it lists for that replica.
    pub(super) replica_role: &'static str,
    /// The time from reading its state to sending the answer.
    pub(super) delay: Duration,
    pub(super) is_down: bool,
    pub(super) password: Option<&'static str>,
    /// The bytes to send in reply to every command, instead of the real reply.
    pub(super) sends: Option<Vec<u8>>,
    pub(super) questions: usize,
    pub(super) logins: Vec<String>,
}

/// The servers `p0` and `p1`, and their witnesses. All witnesses start by naming `p0`.
#[derive(Clone, Debug)]
pub(crate) struct World {
    pub(crate) servers: [EmbeddedNode; 2],
    pub(super) net: PipeNet,
    witnesses: Arc<Mutex<BTreeMap<String, Witness>>>,
}

impl World {
    pub(crate) fn new(witnesses: usize) -> Self {
        let servers = ["p0", "p1"].map(EmbeddedNode::pipe);
        let world = Self { net: PipeNet::new(servers.clone()), servers, witnesses: Arc::default() };
        (0..witnesses).for_each(|id| world.put(&format!("w{id}"), id, 0..witnesses));
        world
    }

    /// Returns the same servers with three other witnesses, as a client would see them whose
    /// answers are delayed or that is on the other side of a partition.
    pub(super) fn other_side(&self) -> Self {
        let other = Self { witnesses: Arc::default(), ..self.clone() };
        (0..3).for_each(|id| other.put(&format!("w{id}"), id, 0..3));
        other
    }

    /// Starts witness `id` at `host`, replacing any witness that is there.
    pub(super) fn put(&self, host: &str, id: usize, knows: Range<usize>) {
        let witness = Witness {
            id,
            knows,
            host: "p0".to_owned(),
            run_id: self.servers[0].run_id(),
            epoch: 0,
            replica: self.servers[1].run_id(),
            replica_role: "slave",
            delay: Duration::ZERO,
            is_down: false,
            password: None,
            sends: None,
            questions: 0,
            logins: Vec::new(),
        };
        self.witnesses.lock().unwrap().insert(host.to_owned(), witness);
    }

    /// Changes the witnesses at the hosts with these numbers.
    pub(crate) fn change(&self, hosts: Range<usize>, change: impl Fn(&mut Witness)) {
        let mut all = self.witnesses.lock().unwrap();
        hosts.for_each(|host| change(all.get_mut(&format!("w{host}")).unwrap()));
    }

    pub(super) fn witness(&self, host: usize) -> Witness {
        self.witnesses.lock().unwrap()[&format!("w{host}")].clone()
    }

    /// Makes these witnesses name `server` as the primary.
    pub(super) fn name(&self, hosts: Range<usize>, server: usize, epoch: u64) {
        let server = &self.servers[server];
        self.change(hosts, |it| {
            (it.host, it.run_id, it.epoch) = (server.name(), server.run_id(), epoch)
        });
    }

    /// Copies the string at `key` from `p0` to `p1`, as replication would.
    pub(super) fn replicate(&self, key: &str) {
        self.copy(&self.servers[0], key);
    }

    /// Copies the string at `key` to `p1`, with a full TTL.
    pub(super) fn copy(&self, from: &EmbeddedNode, key: &str) {
        self.servers[1].run(&["SET", key, &get(from, key), "PX", &TTL.as_millis().to_string()]);
    }

    pub(crate) fn get(&self, server: usize, key: &str) -> String {
        get(&self.servers[server], key)
    }

    pub(super) fn builder_for(&self, url: &str) -> Builder {
        let builder = Redlock::builder([url]).ttl(TTL).max_ttl(TTL).time_limit(5000 * MS);
        builder.connector(Arc::new(self.clone()))
    }

    /// Returns a builder whose only seed is `w0`.
    pub(crate) fn builder(&self) -> Builder {
        self.builder_for("redis+sentinel://w0/main")
    }

    /// Returns a handle that has waited for the quarantine, and has been idle since.
    pub(super) async fn ready(&self) -> Redlock {
        ready(self.builder()).await
    }

    async fn serve(self, host: String, stream: DuplexStream) -> io::Result<()> {
        let (read, mut write) = tokio::io::split(stream);
        let mut read = RespReader::new(read);
        let mut is_logged_in = false;
        let mut witness = self.witnesses.lock().unwrap()[&host].clone();
        while let Some(command) = read.command().await {
            let command: Vec<_> = command.iter().map(String::as_str).collect();
            if let ["SENTINEL", "MYID"] = command[..] {
                witness = self.update(&host, |it| it.questions += 1);
                sleep(witness.delay).await;
            }
            let reply = match (&command[..], &witness.sends) {
                _ if witness.is_down => break,
                (["AUTH", .., password], None) => {
                    self.update(&host, |it| it.logins.push(command[1..].join(":")));
                    is_logged_in = witness.password == Some(*password);
                    let wrong = || format!("-WRONGPASS invalid password {password}\r\n");
                    if is_logged_in { "+OK\r\n".into() } else { wrong().into() }
                }
                (_, Some(bytes)) => bytes.clone(),
                _ if witness.password.is_some() && !is_logged_in => "-NOAUTH log in\r\n".into(),
                (command, None) => witness.reply(command).into(),
            };
            write.write_all(&reply).await?;
        }
        Ok(())
    }

    fn update(&self, host: &str, change: impl FnOnce(&mut Witness)) -> Witness {
        let mut all = self.witnesses.lock().unwrap();
        let witness = all.get_mut(host).unwrap();
        change(witness);
        witness.clone()
    }
}

fn get(server: &EmbeddedNode, key: &str) -> String {
    match server.run(&["GET", key]) {
        Reply::Bulk(value) => String::from_utf8(value).unwrap(),
        other => panic!("{key}: {other:?}"),
    }
}

/// Builds a handle, waits for the quarantine, and then stays idle.
pub(super) async fn ready(builder: Builder) -> Redlock {
    let redlock = builder.build().unwrap();
    redlock.lock("warm-up").wait_for(MINUTE).await.unwrap().release().await.unwrap();
    sleep(IDLE).await;
    redlock
}

impl Witness {
    fn reply(&self, command: &[&str]) -> String {
        let Self { id, host, run_id, epoch, .. } = self;
        let list = |text: &str| array(text.split(' ').map(bulk).collect());
        match command {
            ["SENTINEL", "MYID"] => bulk(&format!("id{id}")),
            ["SENTINEL", "MASTER", "main"] => {
                list(&format!("ip {host} port 6379 runid {run_id} config-epoch {epoch} quorum 2"))
            }
            ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main"] => list(&format!("{host} 6379")),
            ["SENTINEL", "REPLICAS", "main"] if host == "p1" => array(Vec::new()),
            ["SENTINEL", "REPLICAS", "main"] => array(vec![list(&format!(
                "ip p1 port 6379 runid {} role-reported {}",
                self.replica, self.replica_role
            ))]),
            ["SENTINEL", "SENTINELS", "main"] => {
                let others = self.knows.clone().filter(|other| other != id);
                array(others.map(|it| list(&format!("ip w{it} port 26379 runid id{it}"))).collect())
            }
            other => panic!("unexpected command: {other:?}"),
        }
    }
}

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

fn array(items: Vec<String>) -> String {
    format!("*{}\r\n{}", items.len(), items.concat())
}

impl Connector for World {
    fn connect(
        &self,
        server: Server,
        abort: Abort,
    ) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        let Server::Tcp { host, .. } = &server else { panic!("{server:?}") };
        let is_down = self.witnesses.lock().unwrap().get(host).map(|witness| witness.is_down);
        let result = match is_down {
            None => return Connector::connect(&self.net, server, abort),
            Some(true) => Err(io::ErrorKind::ConnectionRefused.into()),
            Some(false) => {
                let (near, far) = tokio::io::duplex(64 << 10);
                tokio::spawn(self.clone().serve(host.clone(), far));
                Ok(Box::new(near) as Box<dyn Wire>)
            }
        };
        Box::pin(std::future::ready(result))
    }

    /// Gives the name `w0` the addresses `10.0.0.1` to `10.0.0.3`, at which a test can put witnesses.
    fn resolve(&self, host: &str) -> BoxFuture<'static, Vec<IpAddr>> {
        let addresses = (1..=3).map(|last| IpAddr::from([10, 0, 0, last])).filter(|_| host == "w0");
        Box::pin(std::future::ready(addresses.collect()))
    }
}
