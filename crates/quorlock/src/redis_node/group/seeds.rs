//! Finds the further seeds behind a host name that has several addresses.
//!
//! A connection to such a name reaches only one witness, which may be frozen, or may not know the
//! others yet.

use std::net::IpAddr;

use futures::future::join_all;

use crate::redis_node::address::group::{Endpoint, MAX_WITNESSES};
use crate::redis_node::group::Group;
use crate::runtime::lock;

/// Resolves the seeds, and returns every address of those that have several.
pub(super) async fn look_up(group: &Group) -> Vec<Endpoint> {
    let names = group.address.seeds.iter().filter(|seed| seed.host.parse::<IpAddr>().is_err());
    let resolve = async |seed: &Endpoint| (seed.clone(), group.connector.resolve(&seed.host).await);
    let lookups: Vec<_> = names.map(resolve).collect();
    let mut found = Vec::new();
    for (seed, addresses) in join_all(lookups).await {
        if addresses.len() > 1 {
            let endpoint = |ip: IpAddr| Endpoint { host: ip.to_string(), port: seed.port };
            found.extend(addresses.into_iter().map(|ip| (endpoint(ip), seed.host.clone())));
        }
    }
    found.truncate(MAX_WITNESSES);
    let endpoints = found.iter().map(|(endpoint, _)| endpoint.clone()).collect();
    lock(&group.state).seed_names = found.into_iter().collect();
    endpoints
}
