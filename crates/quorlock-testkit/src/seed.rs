//! Seeds the library's random number generator, so that tests in paused time are reproducible.

use std::env::VarError;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::LazyLock;

const VARIABLE: &str = "QUORLOCK_SEED";

/// The seed of this process, from which all others are derived.
static SEED: LazyLock<u64> = LazyLock::new(|| match std::env::var(VARIABLE) {
    Err(VarError::NotPresent) => default_seed(),
    Ok(value) if value.trim().is_empty() => default_seed(),
    value => (value.ok().and_then(|value| value.trim().parse().ok()))
        .unwrap_or_else(|| panic!("{VARIABLE} must be an integer from 0 to {}", u64::MAX)),
});

/// Returns a random seed, unless this crate was built in quorlock's own repository. The choice is
/// made at compile time, so that it also applies to a test executable that runs without Cargo.
fn default_seed() -> u64 {
    if option_env!("QUORLOCK_FIXED_SEED").is_some() { 1 } else { rand::random() }
}

/// Returns the seed for a new handle, given the name of each of its nodes and the number of earlier
/// handles on that node.
///
/// The result does not depend on other tests in the process, so a failed test can be replayed
/// alone. The first handle prints the seed, which the test harness shows if the test fails.
pub(crate) fn for_handle(earlier_handles: &[(String, u64)]) -> Option<u64> {
    // Without nodes, nothing would distinguish two handles, and they would share lock values.
    if earlier_handles.iter().map(|(_, count)| *count).max()? == 0 {
        eprintln!("quorlock-testkit: set {VARIABLE}={} to repeat this run", *SEED);
    }
    let mut hasher = DefaultHasher::new();
    (*SEED, earlier_handles).hash(&mut hasher);
    Some(hasher.finish())
}

/// Returns the seed of this test run.
#[doc(hidden)]
pub fn seed() -> u64 {
    *SEED
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorlock::Redlock;

    use crate::embedded::{EmbeddedNode, PipeNet};

    /// Returns the client IDs of two handles on one network and a third on a separate network.
    fn client_ids() -> [String; 3] {
        let node = EmbeddedNode::pipe("node");
        let [first, second] = [(); 2].map(|()| PipeNet::new([node.clone()]));
        [first.clone(), first, second].map(|net| {
            Redlock::builder([node.url()]).connector(Arc::new(net)).build().unwrap().id()
        })
    }

    #[tokio::test(start_paused = true)]
    async fn handles_on_pipes_are_reproducible_and_differ_from_each_other() {
        let [a, b, c] = client_ids();
        assert!(a != b && b != c && a != c, "{a} {b} {c}");
        assert_eq!(client_ids(), [a, b, c]);
    }
}
