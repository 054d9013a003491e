//! Creates a handle's nodes and shared services from a [`Builder`].

use std::sync::Arc;

use uuid::Uuid;

use crate::error::Error;
use crate::error::invalid_input::InvalidInput;
use crate::handle::Redlock;
use crate::handle::builder::Builder;
use crate::lock::client::Client;
use crate::quorum::Nodes;
use crate::quorum::lock_value::{Label, new_client_id};
use crate::quorum::membership::ExpectedMembership;
use crate::quorum::node::Node;
use crate::quorum::settings::Settings;
use crate::redis_node::{
    Address, Checker, OtherRecords, Parts, RedisNode, Servers, Sockets, hash_tag,
};
use crate::runtime::Entropy;
use crate::runtime::event_loop::{ConnectionTask, EventLoop};

impl Builder {
    /// Builds the handle, and passes each Redis node to `inspect`.
    pub(super) fn build_and_inspect(
        self,
        mut inspect: impl FnMut(&RedisNode),
    ) -> Result<Redlock, Error> {
        self.settings.check()?;
        let label = Label::parse(&self.label)?;
        let sockets = Sockets {
            #[cfg(feature = "_tls")]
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
        let client = new_client_id(entropy.bytes());
        let names = names(&addresses, settings.node_names.as_deref().filter(|_| nodes.is_none()))?;
        let expected = match &nodes {
            Some(_) => None,
            None => settings.expected_membership(names.iter().cloned())?,
        };
        let servers = Arc::new(Servers::default());
        let other_records = Arc::new(OtherRecords::new(names.clone()));
        let time_limit = settings.time_limit_for(settings.validity(settings.ttl)?);
        let connection_task = ConnectionTask::default();
        let services = Arc::new(EventLoop::new(Arc::clone(&spawner), connection_task.clone()));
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
                time_limit,
                has_dedicated_runtime: settings.has_dedicated_runtime,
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
        let nodes = Nodes::new(list, clock, spawner, events, connection_task);
        Ok(Redlock::from_client(Client::new(nodes, settings, entropy, client, label, self.queues)))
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
