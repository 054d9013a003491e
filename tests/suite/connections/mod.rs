//! Tests for connecting to servers: addresses, authentication, TLS, permissions and reconnects.

mod addresses;
mod cluster_endpoints;
mod endpoint_failovers;
mod first_requests;
mod handshake;
mod managed_services;
mod permissions;
mod reconnects;
mod slow_clients;
mod slow_credentials;
mod slow_minority;
mod slow_nodes;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod socket_options;
mod temporary_refusals;
mod tls;
mod tracking;
mod transient_errors;
