//! Delays the traffic to the servers with proxies, and measures the resulting round trip.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use quorlock_testkit::Cluster;
use quorlock_testkit::proxy::Proxy;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use crate::Outcome;
use crate::stats::{histogram, record};

/// The round trip to a slow node.
pub(crate) const SLOW_ROUND_TRIP: Duration = Duration::from_millis(100);
/// The pause between two samples of the round trip, which keeps their cost low.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// Sets the round trip of every node of a proxied cluster.
///
/// `slow_node` counts the nodes in the order of their addresses, which is also how quorlock orders
/// them to choose the node that stores a wait queue. The ports differ for every new cluster, so
/// with any other order, three cases could all miss that node.
pub(crate) fn delay_nodes(cluster: &Cluster, round_trip: Duration, slow_node: Option<usize>) {
    let mut proxies: Vec<_> = (0..cluster.len()).map(|node| cluster.proxy(node)).collect();
    proxies.sort_by_key(|proxy| proxy.url());
    for (node, proxy) in proxies.into_iter().enumerate() {
        let round_trip = if slow_node == Some(node) { SLOW_ROUND_TRIP } else { round_trip };
        proxy.slow(round_trip / 2);
    }
}

/// Starts a proxy that adds `round_trip` to the traffic of a port on the loopback interface.
pub(crate) async fn delay_port(port: u16, round_trip: Duration) -> Outcome<Proxy> {
    let proxy = Proxy::start(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).await?;
    proxy.slow(round_trip / 2);
    Ok(proxy)
}

/// Returns the median time that one byte needs to pass a proxy and return, sampled for `window`.
///
/// The result exceeds `round_trip`, because the proxy's timers have a resolution of a millisecond
/// and fire later on a busy host. No lock server takes part, so the method suits every contender.
pub(crate) async fn measure_round_trip(
    round_trip: Duration,
    window: Duration,
) -> Outcome<Duration> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let proxy = delay_port(listener.local_addr()?.port(), round_trip).await?;
    let mut client = TcpStream::connect(proxy.addr()).await?;
    let (mut server, _) = listener.accept().await?;
    let (mut times, begin) = (histogram(), Instant::now());
    while times.is_empty() || begin.elapsed() < window {
        let sent = Instant::now();
        send_byte(&mut client, &mut server).await?;
        send_byte(&mut server, &mut client).await?;
        record(&mut times, sent.elapsed());
        sleep(SAMPLE_INTERVAL).await;
    }
    Ok(Duration::from_nanos(times.value_at_quantile(0.5)))
}

async fn send_byte(from: &mut TcpStream, to: &mut TcpStream) -> Outcome {
    from.write_u8(b'\n').await?;
    to.read_u8().await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_measured_round_trip_includes_both_directions() {
        let round_trip = Duration::from_millis(20);
        assert!(measure_round_trip(round_trip, Duration::ZERO).await.unwrap() >= round_trip);
    }
}
