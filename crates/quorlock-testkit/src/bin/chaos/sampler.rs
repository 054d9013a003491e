//! Reads the key that the clients take turns on, and feeds it to the check in `progress.rs`.

use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::TURNS_RESOURCE;
use crate::progress::SAMPLE_INTERVAL;
use crate::testbed::Testbed;

/// Samples the key, and records a violation whenever the lock stays free for too long. Never
/// returns.
pub(crate) async fn watch_progress(testbed: &Testbed) {
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let nodes = 0..testbed.cluster.len();
        let is_absent = join_all(nodes.map(|node| is_key_absent(testbed, node))).await;
        let now = testbed.clock.now();
        let mut check = testbed.progress();
        // Healing a fault can take longer than planned, for example if a server has to start.
        for node in (0..testbed.cluster.len()).filter(|node| testbed.is_faulty(*node)) {
            check.note_fault(None, Some(node), now);
        }
        for (client, slot) in testbed.slots.iter().enumerate() {
            if slot.child.try_lock().is_err() {
                check.note_fault(Some(client), None, now);
            }
        }
        if let Some(free_for) = check.sample(&is_absent, now) {
            testbed.record_violation(format!(
                "{TURNS_RESOURCE} stayed free for {free_for:.1?} while a healthy client was waiting"
            ));
        }
    }
}

/// Returns `true` only if `node` promptly replies that it lacks the key.
async fn is_key_absent(testbed: &Testbed, node: usize) -> bool {
    if testbed.is_faulty(node) {
        return false;
    }
    let reply = timeout(SAMPLE_INTERVAL, testbed.cluster.node(node).get(TURNS_RESOURCE)).await;
    matches!(reply, Ok(Ok(None)))
}
