//! Routes all traffic of a group through proxies, so that any two hosts can be cut off from each
//! other without root permissions.
//!
//! Each member announces the address of a proxy instead of its own, and opens its connections from
//! its own source address. A proxy therefore knows both ends of every connection, and passes it to
//! the [`Relay`] for that pair of hosts.
//!
//! A cut behaves like a firewall that drops packets. Open connections stall, and continue when the
//! cut is healed. New connections never receive a reply.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, LazyLock, Mutex};

use futures::future::BoxFuture;
use quorlock::seam::{Abort, Connector, Server, Wire};
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::{self, Runtime};

use crate::proxy::Relay;
use crate::proxy::wire::{Port, Tcp, lock};

/// The first three bytes of the source addresses of members and of clients.
const MEMBER_SUBNET: [u8; 3] = [127, 0, 1];
const CLIENT_SUBNET: [u8; 3] = [127, 0, 2];

/// A participant in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Host {
    /// The member with this index.
    Member(usize),
    /// All clients on this side.
    Clients(Side),
}

/// One of two sets of clients, which a partition can separate.
///
/// Clients are on side `A` unless they connect through [`Side::B`]. This includes other processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Side {
    /// The side of ordinary clients.
    A,
    /// The other side.
    B,
}

impl Side {
    /// Both sides.
    pub const ALL: [Self; 2] = [Self::A, Self::B];

    /// Returns the host that stands for these clients in a partition.
    pub fn host(self) -> Host {
        Host::Clients(self)
    }

    /// Puts the client that `builder` creates on this side. Side `B` does not support TLS.
    pub fn place(self, builder: quorlock::Builder) -> quorlock::Builder {
        match self {
            Self::A => builder,
            Self::B => builder.connector(Arc::new(SideConnector(self))),
        }
    }

    /// Opens a TCP connection from this side.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection fails.
    pub async fn connect(self, addr: SocketAddr) -> io::Result<TcpStream> {
        let stream = match self {
            Self::A => TcpStream::connect(addr).await?,
            Self::B => {
                let socket = TcpSocket::new_v4()?;
                socket.bind((in_subnet(CLIENT_SUBNET, 0), 0).into())?;
                socket.connect(addr).await?
            }
        };
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

#[derive(Debug)]
struct SideConnector(Side);

impl Connector for SideConnector {
    fn connect(&self, server: Server, _: Abort) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        let side = self.0;
        Box::pin(async move {
            let Server::Tcp { host, port } = server else {
                return Err(io::Error::other("clients on side B support only plain TCP"));
            };
            let mut addresses = tokio::net::lookup_host((host.as_str(), port)).await?;
            let addr = addresses.find(SocketAddr::is_ipv4).ok_or(io::ErrorKind::NotFound)?;
            Ok(Box::new(side.connect(addr).await?) as Box<dyn Wire>)
        })
    }
}

/// The proxies of one group. Dropping it closes their ports and connections.
#[derive(Debug)]
pub(super) struct Network {
    /// The address that the proxies listen on.
    ip: IpAddr,
    routes: Arc<Mutex<Routes>>,
    ports: Mutex<Vec<Port>>,
}

#[derive(Debug, Default)]
struct Routes {
    sources: BTreeMap<IpAddr, Host>,
    /// The connections from the first host to the second.
    links: BTreeMap<(Host, Host), Link>,
    /// Contains each cut in both directions.
    cuts: BTreeSet<(Host, Host)>,
    /// The servers that a host reaches through a public address, instead of the usual one.
    detours: BTreeMap<(Host, SocketAddr), SocketAddr>,
}

#[derive(Debug)]
struct Link {
    established: Relay,
    /// The connections that were attempted during a cut.
    unanswered: Relay,
}

impl Network {
    /// Creates a network for members that have these source addresses.
    pub(super) fn new(ip: IpAddr, members: impl IntoIterator<Item = IpAddr>) -> Self {
        let mut sources: BTreeMap<_, _> =
            members.into_iter().zip((0..).map(Host::Member)).collect();
        sources.insert(in_subnet(CLIENT_SUBNET, 0), Side::B.host());
        let routes = Arc::new(Mutex::new(Routes { sources, ..Routes::default() }));
        Self { ip, routes, ports: Mutex::default() }
    }

    /// Returns the source address for a member that runs as a local process.
    pub(super) fn loopback_source(member: usize) -> IpAddr {
        in_subnet(MEMBER_SUBNET, member)
    }

    /// Starts a proxy for a port of `member`, and returns the proxy's address.
    pub(super) fn expose(&self, member: usize, private: SocketAddr) -> io::Result<SocketAddr> {
        let _context = runtime()?.enter();
        let routes = Arc::downgrade(&self.routes);
        let port = Port::open_on(self.ip, move |client| {
            if let Some(routes) = routes.upgrade() {
                lock(&routes).accept(client, Host::Member(member), private);
            }
        })?;
        let public = port.addr();
        lock(&self.ports).push(port);
        Ok(public)
    }

    pub(super) fn cut(&self, one: Host, other: Host) {
        let mut routes = lock(&self.routes);
        for pair in [(one, other), (other, one)] {
            routes.cuts.insert(pair);
            routes.link(pair).established.hold();
        }
    }

    /// Removes the cuts between the pairs of hosts that `which` selects.
    pub(super) fn heal(&self, which: impl Fn(Host, Host) -> bool) {
        let mut routes = lock(&self.routes);
        for pair in routes.cuts.clone().into_iter().filter(|(one, other)| which(*one, *other)) {
            routes.cuts.remove(&pair);
            let link = routes.link(pair);
            link.established.release();
            link.unanswered.reset();
        }
    }

    /// Sends the connections that `from` makes to `public` to the server at `private` instead, and
    /// resets the connections that `from` has to `member`.
    pub(super) fn divert(&self, from: Host, member: Host, public: SocketAddr, private: SocketAddr) {
        let mut routes = lock(&self.routes);
        routes.detours.insert((from, public), private);
        routes.link((from, member)).established.reset();
    }
}

impl Routes {
    fn accept(&mut self, client: TcpStream, to: Host, private: SocketAddr) {
        // An error means that the client has already closed the connection.
        let (Ok(peer), Ok(public)) = (client.peer_addr(), client.local_addr()) else { return };
        let from = self.sources.get(&peer.ip()).copied().unwrap_or(Host::Clients(Side::A));
        let upstream = self.detours.get(&(from, public)).copied().unwrap_or(private);
        let is_cut = self.cuts.contains(&(from, to));
        let link = self.link((from, to));
        let relay = if is_cut { &link.unanswered } else { &link.established };
        relay.join(Tcp(client), async move { TcpStream::connect(upstream).await.map(Tcp) });
    }

    fn link(&mut self, pair: (Host, Host)) -> &Link {
        self.links.entry(pair).or_insert_with(|| {
            let unanswered = Relay::new();
            unanswered.accept_then_silence();
            Link { established: Relay::new(), unanswered }
        })
    }
}

fn in_subnet([a, b, c]: [u8; 3], index: usize) -> IpAddr {
    let host = u8::try_from(index + 1).expect("the size of a group is limited");
    Ipv4Addr::new(a, b, c, host).into()
}

/// Returns the runtime for the proxies of all groups. On the test's own runtime, a test that blocks
/// its thread would partition the whole group.
fn runtime() -> io::Result<&'static Runtime> {
    static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
        let mut builder = runtime::Builder::new_multi_thread();
        builder.worker_threads(1).thread_name("group-network").enable_all().build()
    });
    RUNTIME.as_ref().map_err(|error| io::Error::new(error.kind(), error.to_string()))
}
