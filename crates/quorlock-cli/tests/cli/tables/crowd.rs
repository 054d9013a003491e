//! Crowds a server with the keys and idle connections of another application.

use std::process::Stdio;

use quorlock_testkit::skip;
use rustix::process::{Resource, getrlimit};

use crate::environment::isolated;
use crate::support::{Nodes, Started, until};

/// Somewhat more than the 100,000 keys that `quorlock locks` examines by default.
const KEYS: &str = "105000";
const MAX_CONNECTIONS: u64 = 1_000;
const MIN_CONNECTIONS: u64 = 400;
/// The descriptors that the server needs for itself and for its other clients.
const SPARE_FILES: u64 = 100;

/// Crowds the only node, or reports a skip. Returns the process that keeps the connections open,
/// because in this process they would use up the descriptors of the other tests.
pub(super) fn crowd(nodes: &Nodes) -> Option<Started> {
    if nodes.are_embedded() {
        skip("this test needs real servers");
        return None;
    }
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let count = limit.saturating_sub(SPARE_FILES).min(MAX_CONNECTIONS);
    if count < MIN_CONNECTIONS {
        skip("the hard limit on open files is too low");
        return None;
    }
    let fill = "for i = 1, ARGV[1] do redis.call('SET', 'app:' .. i, 'data') end";
    nodes.query(&["EVAL", fill, "0", KEYS]);

    let address = nodes.first_address();
    let socket = format!("/dev/tcp/{}/{}", address.ip(), address.port());
    let script = format!("for _ in {{1..{count}}}; do exec {{fd}}<>{socket}; done; exec cat");
    let application = Started::new(isolated("bash").args(["-ec", &script]).stdin(Stdio::piped()));
    until("the connections are open", || {
        (nodes.info("connected_clients")[0] > count).then_some(())
    });
    Some(application)
}
