//! Validates a builder's settings, and creates the handle and its nodes.

use std::sync::Arc;

use futures::future::join_all;
use uuid::Uuid;

use crate::builder::Builder;
use crate::client::Client;
use crate::error::Error;
use crate::error::invalid_input::InvalidInput;
use crate::quorum::Nodes;
use crate::quorum::lock_value::Label;
use crate::quorum::membership::ExpectedMembership;
use crate::quorum::node::Node;
use crate::redis_node::{
    Address, Checker, GroupSurvey, OtherRecords, Parts, RedisNode, Servers, Sockets, hash_tag,
};
use crate::redlock::Redlock;
use crate::runtime::Entropy;
use crate::runtime::event_loop::{EventLoop, WriteCoalescer};
use crate::runtime::own_thread::RuntimeThread;
use crate::settings::Settings;

impl Builder {
    /// Validates the settings and creates the handle.
    ///
    /// This does not connect to the nodes. The handle connects on the first lock request, or when
    /// you call [`Redlock::connect`].
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidInput`] if a URL or setting is invalid.
    /// - [`Error::NoRandomness`] if the operating system's random number generator is unavailable.
    pub fn build(self) -> Result<Redlock, Error> {
        self.build_and_inspect(|_| {})
    }

    /// Like [`build`](Self::build), but the handle serves its connections and renews its locks on
    /// its own thread.
    ///
    /// Such a handle keeps its locks even if blocking code occupies every worker of your runtime,
    /// which takes only one task on a host with one CPU. Each request passes between two threads,
    /// which lowers the throughput. A process that forks must build the handle after the fork.
    ///
    /// The thread exits once the last clone and guard have been dropped and every release has been
    /// sent.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NoThread`] if the thread cannot be started, and otherwise the same errors
    /// as [`build`](Self::build).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # fn render_report() {}
    /// # async fn example() -> Result<(), quorlock::Error> {
    /// let nodes = ["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"];
    /// let redlock = quorlock::Redlock::builder(nodes).build_with_own_thread()?;
    /// let guard = redlock.lock("report").await?;
    /// render_report(); // The lock is renewed while this blocks.
    /// guard.release().await?;
    /// # Ok(()) }
    /// ```
    pub fn build_with_own_thread(self) -> Result<Redlock, Error> {
        let (redlock, _) = self.build_on_new_thread()?;
        Ok(redlock)
    }

    pub(crate) fn build_on_new_thread(self) -> Result<(Redlock, Arc<RuntimeThread>), Error> {
        let thread = RuntimeThread::start()
            .map_err(|source| Error::NoThread { source: Arc::new(source) })?;
        let redlock = self.spawner(Arc::<RuntimeThread>::clone(&thread)).build()?;
        // A forked process lacks the thread, even if the handle has not connected yet.
        redlock.client.nodes.coalescer.home().enter();
        Ok((redlock, thread))
    }

    /// Asks the witnesses of every node, and returns `None` for a node that is not a group. This is
    /// for `quorlock doctor`, and is not part of the stable API.
    ///
    /// # Errors
    ///
    /// Fails if [`build`](Self::build) would.
    #[doc(hidden)]
    pub async fn survey_groups(self) -> Result<Vec<Option<GroupSurvey>>, Error> {
        let mut surveys = Vec::new();
        self.build_and_inspect(|node| surveys.push(node.survey()))?;
        Ok(join_all(surveys).await)
    }

    fn build_and_inspect(self, mut inspect: impl FnMut(&RedisNode)) -> Result<Redlock, Error> {
        self.settings.check()?;
        let label = Label::parse(&self.label)?;
        let sockets = Sockets {
            #[cfg(feature = "tls")]
            certificates: self.certificates,
            ..Sockets::default()
        };
        let Self { nodes: addresses, settings, events, credentials, .. } = self;
        let Self { sentinel_credentials, other_max_ttl, .. } = self;
        let Self { clock, spawner, connector, seed, custom_nodes: nodes, .. } = self;
        let addresses = if nodes.is_some() { Vec::new() } else { addresses? };
        check_groups(&addresses, &settings)?;
        let connector = connector.unwrap_or_else(|| Arc::new(sockets));
        let entropy = Arc::new(match seed.or_else(|| connector.next_seed()) {
            Some(seed) => Entropy::seeded(seed),
            None => Entropy::system()
                .map_err(|source| Error::NoRandomness { source: Arc::new(source) })?,
        });
        let client = uuid::Builder::from_random_bytes(entropy.bytes()).into_uuid();
        let names = names(&addresses, settings.node_names.as_deref())?;
        let expected = match &nodes {
            Some(_) => None,
            None => settings.expected_membership(names.iter().cloned())?,
        };
        let servers = Arc::new(Servers::default());
        let other_records = Arc::new(OtherRecords::new(names.clone()));
        let time_limit = settings.time_limit_for(settings.validity(settings.ttl)?);
        let coalescer = WriteCoalescer::default();
        let services = Arc::new(EventLoop::new(Arc::clone(&spawner), coalescer.clone()));
        let connected = |(index, (address, name)): (usize, (Address, String))| -> Box<dyn Node> {
            let checker = expected.clone().map(|expected| Checker {
                expected: ExpectedMembership { is_group: address.is_group(), ..expected },
                servers: Arc::clone(&servers),
                other_records: Arc::clone(&other_records),
                time_limit,
                index,
                address: address.clone(),
                other_max_ttl,
            });
            let node = RedisNode::new(Parts {
                name,
                address,
                checker,
                client_name: client_name(client),
                credentials: credentials.clone(),
                sentinel_credentials: sentinel_credentials.clone(),
                connector: Arc::clone(&connector),
                clock: Arc::clone(&clock),
                entropy: Arc::clone(&entropy),
                spawner: Arc::clone(&spawner),
                services: Arc::clone(&services),
                events: events.clone(),
            });
            inspect(&node);
            Box::new(node)
        };
        let own = addresses.into_iter().zip(names).enumerate();
        let list = nodes.unwrap_or_else(|| own.map(connected).collect());
        settings.check_certify_on(list.len())?;
        let nodes = Nodes::new(list, clock, spawner, events, coalescer);
        Ok(Redlock::new(Client::new(nodes, settings, entropy, client, label, self.queues)))
    }
}

/// Checks that the settings suit the groups among the nodes.
fn check_groups(addresses: &[Address], settings: &Settings) -> Result<(), InvalidInput> {
    if addresses.iter().any(Address::is_group) {
        settings.check_for_group()?;
    }
    if addresses.iter().any(Address::is_cluster) && hash_tag(&settings.prefix).is_none() {
        return Err(InvalidInput::NoHashTag { prefix: settings.prefix.clone() });
    }
    Ok(())
}

/// Returns the node names that the caller configured, or derives them from the addresses.
fn names(addresses: &[Address], given: Option<&[String]>) -> Result<Vec<String>, InvalidInput> {
    match given {
        None => Ok(addresses.iter().map(Address::name).collect()),
        Some(names) if names.len() == addresses.len() => Ok(names.to_vec()),
        Some(names) => Err(InvalidInput::NodeNames { names: names.len(), nodes: addresses.len() }),
    }
}

/// Returns the name under which the client's connections appear in `CLIENT LIST`. The client's lock
/// values start with the same UUID.
fn client_name(client: Uuid) -> String {
    format!("quorlock:{client}")
}
