//! How a server is reached: its port, the users and rights of its clients, and the commands of the
//! test kit itself.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use redis::{AsyncConnectionConfig, Client, RedisResult, Value};
use tokio::time::{sleep, timeout};

use crate::error::Error;

/// Below the ports that operating systems give to outgoing connections. One of those could be taken
/// while its node is down, even by a client that tries to reach the node: it may get the very port
/// that it connects to, and so reach itself.
const CANDIDATES: std::ops::Range<u16> = 15_000..30_000;
/// How many ports a new server tries, since another program may take a port before it is bound.
pub(crate) const PORT_TRIES: usize = 10;

/// How long a node may take to start, to go on after a pause, or to answer the test kit.
pub(crate) const READY_WITHIN: Duration = Duration::from_secs(10);

const POLL_EVERY: Duration = Duration::from_millis(5);
const ONE_TRY: Duration = Duration::from_millis(500);

const VARIABLE: &str = "QUORLOCK_TLS";
/// The page has the only copy of the rights: the tests log in with what an operator copies from it.
const SERVERS: &str = include_str!("servers.md");
const BEFORE_RIGHTS: &str = "\nrights='";

/// The user that clients under test log in as.
pub const USER: &str = "quorlock";
/// The password of that user if the test kit makes the user. It protects nothing but test servers
/// on loopback.
const PASSWORD: &str = "open-sesame";
/// Rights to commands that only newer servers know. A server gets those that it knows.
pub const NEWER_RIGHTS: [&str; 3] = ["+client|setinfo", "+delex", "+delifeq"];

/// The rights that the user of a lock needs: keys, channels and commands, as `docs/servers.md`
/// lists them.
///
/// # Panics
///
/// If the page does not list them.
pub fn rights() -> &'static str {
    static RIGHTS: LazyLock<&str> = LazyLock::new(|| {
        let said =
            SERVERS.split_once(BEFORE_RIGHTS).and_then(|(_, behind)| behind.split_once('\''));
        said.expect("docs/servers.md has a line that begins with rights='").0
    });
    *RIGHTS
}

/// What `docs/tls-nodes` has made: certificates, a configuration, users.
#[derive(Debug)]
pub struct Tls {
    folder: PathBuf,
    password: String,
    admin_password: String,
}

impl Tls {
    /// The folder that `QUORLOCK_TLS` names, if it names one.
    ///
    /// # Panics
    ///
    /// If a file is missing in it: a test that should use TLS must not run without it.
    pub fn from_env() -> Option<&'static Self> {
        static TLS: LazyLock<Option<Tls>> = LazyLock::new(|| {
            let folder = std::env::var_os(VARIABLE).filter(|value| !value.is_empty())?;
            let read = Tls::read(Path::new(&folder));
            Some(read.unwrap_or_else(|error| panic!("{VARIABLE}: {error}")))
        });
        TLS.as_ref()
    }

    fn read(folder: &Path) -> Result<Self, Error> {
        let folder = fs::canonicalize(folder).map_err(Error::io(folder))?;
        let password = |name: &str| {
            let file = folder.join(name);
            let read = fs::read_to_string(&file).map_err(Error::io(&file))?;
            Ok::<_, Error>(read.trim_end().to_owned())
        };
        let (own, admin) = (password("quorlock.password")?, password("admin.password")?);
        Ok(Self { password: own, admin_password: admin, folder })
    }

    /// The certificate authority of the nodes.
    pub fn roots(&self) -> PathBuf {
        self.folder.join("ca.crt")
    }

    /// The file with the password of quorlock's user.
    pub fn password_file(&self) -> PathBuf {
        self.folder.join("quorlock.password")
    }

    /// The certificate of a client, and its private key.
    pub fn identity(&self) -> (PathBuf, PathBuf) {
        (self.folder.join("client.crt"), self.folder.join("client.key"))
    }
}

/// How clients log in to a server.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Entrance {
    /// Without login, with all rights.
    Open,
    /// With the least rights. Without login a client has all rights.
    LeastRights,
    /// TLS and a login are required, as `docs/tls-nodes` sets it up.
    Tls(&'static Tls),
}

impl Entrance {
    /// The URL for a client under test, of the server or of a proxy at `addr`.
    pub(crate) fn url(self, addr: SocketAddr) -> String {
        match self {
            Self::Open => format!("redis://{addr}"),
            Self::LeastRights => format!("redis://{USER}:{PASSWORD}@{addr}"),
            Self::Tls(tls) => format!("rediss://{USER}:{}@{addr}", tls.password),
        }
    }

    /// Whether a server for one can be used for the other.
    pub(crate) fn is_like(self, other: Self) -> bool {
        std::mem::discriminant(&self) == std::mem::discriminant(&other)
    }

    /// The configuration of a server in `folder`; `more` are rights beyond the least.
    pub(crate) fn configuration(self, addr: SocketAddr, folder: &Path, more: &[String]) -> String {
        let (ip, port) = (addr.ip(), addr.port());
        let socket = socket(folder);
        let always = format!(
            "bind {ip}\nunixsocket {}\nsave \"\"\nappendonly no\ndaemonize no\n",
            socket.display()
        );
        match self {
            Self::Open => format!("{always}port {port}\n"),
            Self::LeastRights => {
                let rights = rights();
                let more = more.join(" ");
                format!("{always}port {port}\nuser {USER} on >{PASSWORD} {rights} {more}\n")
            }
            Self::Tls(tls) => {
                // A later line overrides an earlier one, so only these few lines differ from the
                // manual's configuration.
                let made = tls.folder.join("redis.conf");
                format!("include {}\n{always}tls-port {port}\n", made.display())
            }
        }
    }

    /// The URL for the test kit, with all rights.
    pub(crate) fn own_url(self, addr: SocketAddr, folder: &Path) -> String {
        match self {
            Self::Open | Self::LeastRights => format!("redis://{addr}"),
            Self::Tls(Tls { admin_password, .. }) => {
                format!(
                    "redis+unix://{}?user=admin&pass={admin_password}",
                    socket(folder).display()
                )
            }
        }
    }
}

/// Every server also listens on a Unix socket: so the test kit needs no TLS, and tests can connect
/// clients to it.
pub(crate) fn socket(folder: &Path) -> PathBuf {
    folder.join("socket")
}

/// Returns a loopback address that is free now. Another program may still take it first.
///
/// Ports are handed out in sequence from a random start. The port of a crashed node looks free,
/// and a random choice could give it to another test of this process.
pub(crate) fn free_loopback() -> Option<SocketAddr> {
    static NEXT: LazyLock<AtomicUsize> =
        LazyLock::new(|| rand::random_range(0..CANDIDATES.len()).into());
    let next = |_| CANDIDATES.clone().nth(NEXT.fetch_add(1, Ordering::Relaxed) % CANDIDATES.len());
    let mut addrs =
        CANDIDATES.filter_map(next).map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    addrs.find(|addr| TcpListener::bind(addr).is_ok())
}

/// Connects, sends one command, and returns the reply.
pub(crate) async fn ask(url: &str, args: &[&str], limit: Duration) -> RedisResult<Value> {
    let client = Client::open(url)?;
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(limit))
        .set_response_timeout(Some(limit));
    let conversation = async {
        let mut connection = client.get_multiplexed_async_connection_with_config(&config).await?;
        let mut command = redis::Cmd::new();
        command.arg(args);
        command.query_async(&mut connection).await
    };
    // The driver also sends commands while it connects, and has no time limit for those.
    timeout(limit, conversation).await.unwrap_or_else(|_| Err(no_answer(limit)))
}

/// Sends `PING` until the node answers, for at most [`READY_WITHIN`].
pub(crate) async fn until_answers(url: &str) -> RedisResult<()> {
    let polling = async {
        while ask(url, &["PING"], ONE_TRY).await.is_err() {
            sleep(POLL_EVERY).await;
        }
    };
    timeout(READY_WITHIN, polling).await.map_err(|_| no_answer(READY_WITHIN))
}

/// Whether the node answers one `PING` at once.
pub(crate) async fn answers(url: &str) -> bool {
    ask(url, &["PING"], ONE_TRY).await.is_ok()
}

fn no_answer(limit: Duration) -> redis::RedisError {
    std::io::Error::new(std::io::ErrorKind::TimedOut, format!("no answer within {limit:?}")).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_free_port_can_be_listened_on() {
        let addr = free_loopback().expect("one of many ports is free");
        TcpListener::bind(addr).expect("it was free a moment ago");
    }

    #[test]
    fn a_port_that_is_not_bound_yet_is_not_handed_out_again() {
        let addrs: std::collections::BTreeSet<_> = (0..1000).map(|_| free_loopback()).collect();
        assert_eq!(addrs.len(), 1000);
    }
}
