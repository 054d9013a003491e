//! Checks that every deprecated name keeps its released signature and still works.
//!
//! `cargo semver-checks` detects a removed name, but it does not compare parameter or return types.
//! The type annotations in this file are therefore part of the test.

#![expect(deprecated, reason = "this file tests the deprecated names")]

use std::time::Duration;

use quorlock::Standing::{self, Voting};
use quorlock::{
    Error, Fenced, Guard, Lease, LockRequest, NodeError, ReadRequest, Redlock, ReleaseReport,
    TryLockRequest, TryReadRequest, tools,
};

/// Checks at compile time that each type has a method `without_keeper(self) -> Self`.
macro_rules! assert_has_without_keeper {
    ($($type:ty),+) => {
        $(const _: fn($type) -> $type = <$type>::without_keeper;)+
    };
}

assert_has_without_keeper!(LockRequest, TryLockRequest, ReadRequest, TryReadRequest);
assert_has_without_keeper!(Fenced<LockRequest>, Fenced<TryLockRequest>);

/// Returns the future unchanged, and checks at compile time that it is `Send`.
fn send<F: Future + Send>(future: F) -> F {
    future
}

#[tokio::test(start_paused = true)]
async fn without_keeper_disables_automatic_renewal() {
    let redlock = Redlock::in_memory();
    let ttl = Duration::from_secs(10);
    let _renewed = redlock.lock("renewed").ttl(ttl).await.unwrap();
    let _expiring = redlock.lock("expiring").ttl(ttl).without_keeper().await.unwrap();

    tokio::time::sleep(2 * ttl).await;

    assert!(redlock.try_lock("renewed").await.unwrap().is_none());
    assert!(redlock.try_lock("expiring").await.unwrap().is_some());
}

#[tokio::test]
async fn take_up_resumes_a_lease() {
    let redlock = Redlock::in_memory();
    let lease: Lease = redlock.lock("a").await.unwrap().into_lease().unwrap();

    let resumed: Result<Guard, Error> = send(redlock.take_up(&lease)).await;

    let guard = resumed.unwrap();
    assert!(redlock.try_lock("a").await.unwrap().is_none());
    assert!(guard.release().await.unwrap().is_confirmed());
}

#[tokio::test]
async fn take_up_resumes_a_fenced_lease_with_its_token() {
    let redlock: Fenced<Redlock> = Redlock::in_memory().fenced();
    let guard = redlock.lock("a").await.unwrap();
    let token = guard.fencing_token();
    let lease: Fenced<Lease> = guard.into_lease().unwrap();

    let resumed: Result<Fenced<Guard>, Error> = send(redlock.take_up(&lease)).await;

    assert_eq!(resumed.unwrap().fencing_token(), token);
}

#[tokio::test]
async fn give_back_releases_a_lease() {
    let redlock = Redlock::in_memory();
    let lease: Lease = redlock.lock("a").await.unwrap().into_lease().unwrap();

    let report: Result<ReleaseReport, Error> = send(redlock.give_back(&lease)).await;

    assert!(report.unwrap().is_confirmed());
    assert!(redlock.try_lock("a").await.unwrap().is_some());
}

#[tokio::test]
async fn inquire_behaves_like_raw_command() {
    let redlock = Redlock::in_memory();
    let (node, _) = redlock.connect().await.unwrap().remove(0);
    let (node, command): (&str, &[&str]) = (&node, &["PING"]);

    let reply: Result<Vec<String>, NodeError> = send(redlock.inquire(node, command)).await;

    // An in-memory node does not run Redis commands, so both calls fail.
    let expected = redlock.raw_command(node, command).await;
    assert_eq!(reply.unwrap_err().kind(), expected.unwrap_err().kind());
}

#[tokio::test]
async fn is_new_behaves_like_can_bootstrap() {
    let redlock = Redlock::in_memory();

    // Spawning checks that the future is `Send` and does not borrow the handle.
    #[expect(clippy::disallowed_methods, reason = "the rule applies only to the library itself")]
    let is_new: bool = tokio::spawn(redlock.is_new()).await.unwrap();

    assert_eq!(is_new, redlock.can_bootstrap().await);
}

#[tokio::test]
async fn standing_is_an_alias_of_node_status() {
    let redlock = Redlock::in_memory();
    let connected: Vec<(String, Standing)> = redlock.connect().await.unwrap();
    let nodes: Vec<(String, Standing)> = redlock.nodes();
    assert!(matches!(connected[..], [(_, Voting)]), "{connected:?}");
    assert!(matches!(nodes[..], [(_, Voting)]), "{nodes:?}");
}

#[test]
fn markers_is_the_membership_key_prefix() {
    let prefix: &'static str = tools::MARKERS;
    assert_eq!(prefix, "quorlock:marker:");
    assert_eq!(prefix, tools::MEMBERSHIP_KEY_PREFIX);
}

#[cfg(feature = "blocking")]
mod blocking {
    use quorlock::blocking::{
        Guard, LockRequest, ReadRequest, Redlock, TryLockRequest, TryReadRequest,
    };
    use quorlock::{Error, Fenced, InMemory, Lease, ReleaseReport, Standing};

    assert_has_without_keeper!(LockRequest, TryLockRequest, ReadRequest, TryReadRequest);
    assert_has_without_keeper!(Fenced<LockRequest>, Fenced<TryLockRequest>);

    type Statuses = Vec<(String, Standing)>;
    const _: fn(&Redlock) -> Result<Statuses, Error> = Redlock::connect;

    #[test]
    fn take_up_resumes_a_lease_and_give_back_releases_it() {
        let redlock = InMemory::new().builder().build_blocking().unwrap();
        let guard = redlock.lock("a").without_keeper().acquire().unwrap();
        let lease: Lease = guard.into_lease().unwrap();

        let resumed: Result<Guard, Error> = redlock.take_up(&lease);
        let lease: Lease = resumed.unwrap().into_lease().unwrap();
        assert!(redlock.try_lock("a").acquire().unwrap().is_none());

        let report: Result<ReleaseReport, Error> = redlock.give_back(&lease);
        assert!(report.unwrap().is_confirmed());
        assert!(redlock.try_lock("a").acquire().unwrap().is_some());
    }

    #[test]
    fn take_up_resumes_a_fenced_lease_with_its_token() {
        let redlock: Fenced<Redlock> = InMemory::new().builder().build_blocking().unwrap().fenced();
        let guard = redlock.lock("a").acquire().unwrap();
        let token = guard.fencing_token();
        let lease: Fenced<Lease> = guard.into_lease().unwrap();

        let resumed: Result<Fenced<Guard>, Error> = redlock.take_up(&lease);

        assert_eq!(resumed.unwrap().fencing_token(), token);
    }
}
