//! Resolves a split vote, in which several clients request a lock at the same time and none of them
//! gets a quorum.
//!
//! A denial therefore does not prove that the lock is held, and `try_lock` must not give up on a
//! lock that nobody has. Each denied client rolls back its attempt and tries again after a random
//! delay. During the delay it polls the nodes by resending the rollback, whose replies reveal who
//! has each key. This way, every client notices the first one to win a quorum.
//!
//! Delays are measured in multiples of the slowest round trip. A client cannot learn anything
//! faster than that, and the time depends on its distance from the nodes.
//!
//! Keys that remain on a minority of the nodes do no harm, because the other nodes can still form a
//! quorum.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::acquire::LockParams;
use crate::acquire::round::AcquireFailure;
use crate::client::Client;
use crate::error::{Error, NodeError, NodeErrorKind};
use crate::guard::Guard;
use crate::quorum::message::Reply;
use crate::quorum::verdict::{NodeSet, Verdict};
use crate::quorum::{Ballot, Broadcast, Nodes};
use crate::runtime::clock::saturating_add;
use crate::settings::NO_QUORUM_LIMIT;
use crate::wait::timing::slot;

/// The length of the first backoff window, in round trips. The window doubles after each split
/// vote, up to `MAX_DOUBLINGS` times, which is enough for one client to get ahead of a few hundred
/// others.
const FIRST_WINDOW_ROUND_TRIPS: u32 = 4;
const MAX_DOUBLINGS: u32 = 5;

/// How many round trips to wait for a node whose reply could show that another client holds the
/// lock.
const REPLY_TIMEOUT_ROUND_TRIPS: u32 = 8;

/// How long the keys of an undecided attempt normally remain, which is the longest default request
/// timeout. If keys block every client for longer than this, the lock is treated as held.
const LONGEST_ATTEMPT: Duration = Duration::from_millis(500);

/// The next action of a client that is backing off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NextStep {
    /// Poll the nodes again at this time.
    Poll(Instant),
    /// Make another attempt at this time.
    Attempt(Instant),
    /// Give up. The keys that block every client have been there too long to belong to an attempt.
    Blocked,
}

/// Schedules one client's polls between two attempts. It does no I/O and does not read the clock.
struct Backoff {
    /// The slowest round trip observed.
    round_trip: Duration,
    /// The time of the next attempt.
    due: Instant,
    /// How long to keep polling while too few nodes are free for an attempt.
    blocked_timeout: Duration,
    /// The time since which too few nodes have been free.
    blocked_since: Option<Instant>,
}

impl Backoff {
    /// Schedules the next attempt at a random time within `window`. `unit` is a random number in
    /// `[0, 1)`.
    fn new(
        now: Instant,
        round_trip: Duration,
        window: Duration,
        blocked_timeout: Duration,
        unit: f64,
    ) -> Self {
        Self {
            round_trip,
            due: saturating_add(now, window.mul_f64(unit)),
            blocked_timeout,
            blocked_since: None,
        }
    }

    /// Returns the next step after a poll that began at `polled_at`.
    fn next(&mut self, polled_at: Instant, now: Instant, is_worth_attempting: bool) -> NextStep {
        if is_worth_attempting {
            self.blocked_since = None;
            let next_poll = saturating_add(polled_at, self.round_trip).max(now);
            let has_time = saturating_add(next_poll, self.round_trip) <= self.due;
            return if has_time { NextStep::Poll(next_poll) } else { NextStep::Attempt(self.due) };
        }
        let span = now.saturating_duration_since(*self.blocked_since.get_or_insert(now));
        if span >= self.blocked_timeout {
            return NextStep::Blocked;
        }
        // Poll less often as time passes. A nearby node may be taken by a distant client, whose
        // attempt lasts for many of this client's round trips.
        NextStep::Poll(saturating_add(now, self.round_trip.max(span / 4)))
    }
}

/// Returns the length of the window in which the next attempt is made, after `retries` earlier
/// retries.
///
/// The window is capped at `left`, the time that remains for attempts. Without the cap, a lost
/// reply would inflate `round_trip` and stretch the window to about a minute.
fn backoff_window(round_trip: Duration, retries: u32, left: Duration) -> Duration {
    round_trip.saturating_mul(FIRST_WINDOW_ROUND_TRIPS << retries.min(MAX_DOUBLINGS)).min(left)
}

impl Client {
    /// Retries a denied attempt for as long as no client wins a quorum.
    ///
    /// Returns `None` once another client holds the lock or is about to, and an error if the vote
    /// is still split after [`NO_QUORUM_LIMIT`].
    pub(crate) async fn resolve_split_vote(
        self: &Arc<Self>,
        params: &LockParams,
        mut failure: AcquireFailure,
    ) -> Result<Option<Guard>, Error> {
        let clock = &self.nodes.clock;
        let end = saturating_add(clock.now(), NO_QUORUM_LIMIT);
        for retries in 0.. {
            let Some(mut poll) = self.back_off(params, failure, retries, end).await? else {
                return Ok(None);
            };
            let now = clock.now();
            if now >= end {
                break;
            }
            failure = match self.attempt(params, params.spec.time_limit, now).await {
                Ok(guard) => return Ok(Some(guard)),
                Err(failure) => failure,
            };
            if !failure.is_denied() {
                continue;
            }
            // Check the poll that was sent just before this attempt. Since the previous poll,
            // another client may have won the lock and already released it.
            let limit = self.reply_timeout(None, params.spec.time_limit);
            let end = saturating_add(clock.now(), limit);
            if self.read_occupancy(params, &mut poll, end).await?.is_held() {
                return Ok(None);
            }
        }
        let held = |name| NodeError::new(name, NodeErrorKind::HeldByAnother.into());
        let failures = self.nodes.names.iter().map(held).collect();
        Err(self.acquire_error(params, AcquireFailure::NoQuorum(failures), Duration::ZERO))
    }

    /// Polls the nodes after a denied attempt until the next attempt is due, which is by `end` at
    /// the latest.
    ///
    /// Returns a final poll that has just been sent, or `None` if another client holds the lock or
    /// no client can get it.
    async fn back_off(
        &self,
        params: &LockParams,
        failure: AcquireFailure,
        retries: u32,
        end: Instant,
    ) -> Result<Option<Broadcast>, Error> {
        let AcquireFailure::Denied { took, undo: Some(mut undo), held_back, .. } = failure else {
            return Err(self.acquire_error(params, failure, Duration::ZERO));
        };
        let clock = &self.nodes.clock;
        let time_limit = params.spec.time_limit;
        let reply_timeout = self.reply_timeout(took, time_limit);
        // If the attempt timed out, it has already waited a full request timeout.
        let blocked_timeout = took.map_or(Duration::ZERO, |_| LONGEST_ATTEMPT.min(time_limit));
        let mut backoff = None;
        loop {
            let polled_at = clock.now();
            let occupancy = self
                .read_occupancy(params, &mut undo, saturating_add(polled_at, reply_timeout))
                .await?;
            // A waiting writer takes priority over all new readers.
            if occupancy.is_held() || held_back {
                return Ok(None);
            }
            let now = clock.now();
            let backoff = backoff.get_or_insert_with(|| {
                let round_trip =
                    slot(took.unwrap_or_default().max(now.saturating_duration_since(polled_at)));
                let window =
                    backoff_window(round_trip, retries, end.saturating_duration_since(now));
                Backoff::new(now, round_trip, window, blocked_timeout, self.entropy.unit())
            });
            let next = backoff.next(polled_at, now, occupancy.is_worth_attempting());
            let (NextStep::Poll(at) | NextStep::Attempt(at)) = next else { return Ok(None) };
            clock.sleep_until(at).await;
            // Poll only the nodes that replied. The others may just be far away, and their replies
            // will count when they arrive.
            undo.ask_again(occupancy.answered);
            if matches!(next, NextStep::Attempt(_)) {
                return Ok(Some(undo));
            }
        }
    }

    /// Returns how long to wait for replies from nodes that may be frozen. `took` is the duration
    /// of the last round, if its replies decided it.
    pub(crate) fn reply_timeout(&self, took: Option<Duration>, time_limit: Duration) -> Duration {
        match took.unwrap_or_else(|| self.round_trip.average()) {
            Duration::ZERO => time_limit,
            expected => slot(expected).saturating_mul(REPLY_TIMEOUT_ROUND_TRIPS).min(time_limit),
        }
    }

    /// Collects the replies to a rollback until they show whether another client holds the lock, or
    /// until `end`.
    async fn read_occupancy(
        &self,
        params: &LockParams,
        undo: &mut Broadcast,
        end: Instant,
    ) -> Result<Occupancy<'_>, Error> {
        let needed = self.needed(params);
        let occupancy =
            Occupancy::collect(&self.nodes, needed, undo, end, Occupancy::is_conclusive).await;
        occupancy.reject_foreign_keys().map_err(|failures| self.foreign_key_error(params, failures))
    }
}

/// Tracks which clients have keys on which nodes, according to the replies to a rollback.
pub(crate) struct Occupancy<'a> {
    nodes: &'a Nodes,
    /// The votes on whether the lock can ever be acquired. A key without an expiry is not a lock,
    /// so it counts as a permanent denial.
    ballot: Ballot,
    /// The other clients, each with the number of nodes on which it has a key.
    holders: Vec<(Vec<u8>, usize)>,
    /// The number of nodes that cannot name the holder because the user lacks an ACL permission.
    not_permitted: usize,
    /// The nodes on which no client has a key.
    free: NodeSet,
    pub(crate) answered: NodeSet,
    end: Instant,
}

impl<'a> Occupancy<'a> {
    /// Collects the replies to `undo` until `enough` returns `true` or `end` is reached. `needed`
    /// is the number of nodes that must grant the lock.
    pub(crate) async fn collect(
        nodes: &'a Nodes,
        needed: usize,
        undo: &mut Broadcast,
        end: Instant,
        enough: impl Fn(&Self) -> bool,
    ) -> Self {
        let ballot = Ballot::needing(needed, nodes);
        let free = NodeSet::EMPTY;
        let answered = NodeSet::EMPTY;
        let mut occupancy =
            Self { nodes, ballot, holders: Vec::new(), not_permitted: 0, free, answered, end };
        undo.until(end, |index, reply| {
            occupancy.record(index, reply);
            match occupancy.ballot.tally.verdict() {
                verdict if enough(&occupancy) => ControlFlow::Break(verdict),
                _ => ControlFlow::Continue(()),
            }
        })
        .await;
        occupancy
    }

    fn record(&mut self, index: usize, reply: Reply) {
        let is_foreign = matches!(reply, Reply::Occupied { is_foreign: true, .. });
        if matches!(&reply, Reply::Failed(it) if it.kind() == NodeErrorKind::Misconfigured) {
            self.not_permitted += 1;
        }
        let _ = self.ballot.record(index, is_foreign.then(|| NodeErrorKind::ForeignKey.into()));
        match reply {
            Reply::Released { .. } => self.free = self.free.with(index),
            Reply::Occupied { by, .. } => match self.holders.iter_mut().find(|(it, _)| *it == by) {
                Some((_, count)) => *count += 1,
                None => self.holders.push((by, 1)),
            },
            // This node could not report who has the key.
            _ => return,
        }
        self.answered = self.answered.with(index);
    }

    /// Returns `true` once it is known whether foreign keys block the lock permanently.
    pub(crate) fn is_foreign_key_decided(&self) -> bool {
        self.ballot.tally.verdict() != Verdict::Pending
    }

    /// Returns `true` once the replies settle whether foreign keys block the lock, whether a client
    /// holds it and, if none does, whether an attempt could succeed.
    pub(crate) fn is_conclusive(&self) -> bool {
        let awaited = self.ballot.awaited.len();
        let needed = self.ballot.tally.needed();
        let is_held_by_none = self.max_nodes_per_holder() + awaited < self.nodes.quorum();
        let is_open_known = self.free.len() >= needed || self.free.len() + awaited < needed;
        self.is_foreign_key_decided() && (self.is_held() || is_held_by_none && is_open_known)
    }

    /// Returns `self` unless foreign keys block the lock.
    ///
    /// # Errors
    ///
    /// Returns the errors of the nodes that have a key without an expiry, if there are so many that
    /// no client can acquire the lock.
    pub(crate) fn reject_foreign_keys(self) -> Result<Self, Vec<NodeError>> {
        if self.ballot.tally.is_definitely_denied() {
            Err(self.ballot.errors(self.nodes, self.end))
        } else {
            Ok(self)
        }
    }

    /// Returns `true` if one client has a quorum of the nodes. That client holds the lock, or will
    /// as soon as it reads its replies.
    pub(crate) fn is_held(&self) -> bool {
        self.max_nodes_per_holder() >= self.nodes.quorum()
    }

    /// Returns `true` if an attempt could succeed now. Also returns `true` if too few nodes
    /// replied, because an attempt would then find out why.
    pub(crate) fn is_worth_attempting(&self) -> bool {
        self.free.len() >= self.ballot.tally.needed() || self.answered.len() < self.nodes.quorum()
    }

    /// Returns the largest number of nodes that a single client may have, assuming that it also has
    /// the nodes that cannot name their holder.
    fn max_nodes_per_holder(&self) -> usize {
        self.holders.iter().map(|(_, count)| *count).max().unwrap_or_default() + self.not_permitted
    }
}

#[cfg(test)]
mod tests {
    use crate::runtime::clock::{Clock, SystemClock};

    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(80);

    fn after(now: Instant, millis: u64) -> Instant {
        now + Duration::from_millis(millis)
    }

    #[test]
    fn a_client_polls_until_its_next_attempt_is_due() {
        let now = SystemClock.now();
        let mut backoff = Backoff::new(now, ROUND_TRIP, 4 * ROUND_TRIP, LONGEST_ATTEMPT, 0.75);
        assert_eq!(backoff.next(now - ROUND_TRIP, now, true), NextStep::Poll(now));
        assert_eq!(
            backoff.next(now, after(now, 30), true),
            NextStep::Poll(after(now, 80)),
            "polls should be one round trip apart"
        );
        // The replies to another poll would arrive after the attempt is due.
        assert_eq!(
            backoff.next(after(now, 81), after(now, 161), true),
            NextStep::Attempt(after(now, 240))
        );
        assert_eq!(
            backoff.next(after(now, 81), after(now, 300), true),
            NextStep::Attempt(after(now, 240))
        );
    }

    #[test]
    fn each_split_vote_doubles_the_backoff_window() {
        assert_eq!(
            [0, 1, 2, 5, 6, 99].map(|retries| backoff_window(ROUND_TRIP, retries, Duration::MAX)),
            [4, 8, 16, 128, 128, 128].map(|replies| replies * ROUND_TRIP)
        );
    }

    #[test]
    fn the_backoff_window_is_capped_at_the_remaining_time() {
        let left = Duration::from_secs(10);
        assert_eq!(
            backoff_window(Duration::from_millis(500), 5, left),
            left,
            "the uncapped window would be 64 s"
        );
        assert_eq!(backoff_window(ROUND_TRIP, 0, Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn a_blocked_client_gives_up_after_the_longest_attempt() {
        let now = SystemClock.now();
        let mut backoff =
            Backoff::new(now, Duration::from_millis(1), Duration::ZERO, LONGEST_ATTEMPT, 0.0);
        let (mut at, mut polls) = (now, 0);
        while let NextStep::Poll(next) = backoff.next(at, at, false) {
            (at, polls) = (next, polls + 1);
        }
        assert!(at - now >= LONGEST_ATTEMPT && at - now < 2 * LONGEST_ATTEMPT, "{:?}", at - now);
        assert!(polls < 40, "{polls} polls");
        assert_eq!(
            backoff.next(at, at, true),
            NextStep::Attempt(now),
            "a key was rolled back, so an attempt should be made"
        );
        assert_eq!(
            backoff.next(at, at, false),
            NextStep::Poll(after(at, 1)),
            "the blocked timeout should start again"
        );
    }

    mod occupancy {
        use super::*;
        use crate::acquire::round::AcquireFailure;
        use crate::quorum::message::Verb;
        use crate::runtime::clock::Clock;
        use crate::runtime::clock::SystemClock;
        use crate::scripted::acquire;
        use crate::scripted::after;
        use crate::scripted::lock_value;
        use crate::scripted::nodes;
        use crate::scripted::spec;
        use std::time::Duration;

        const TIMEOUT: Duration = Duration::from_millis(50);

        fn by(holder: u8, is_foreign: bool) -> Reply {
            Reply::Occupied { by: vec![holder], is_foreign }
        }

        /// Makes an attempt that five nodes deny, then collects their `replies` to the rollback,
        /// which arrive 1 ms apart. A node with `None` never replies. Returns the result of `read`
        /// and the elapsed milliseconds.
        async fn read_occupancy<T>(
            replies: [Option<Reply>; 5],
            read: impl Fn(Result<Occupancy<'_>, usize>) -> T,
        ) -> (T, u128) {
            let (nodes, scripted) = nodes(5);
            for (number, (node, reply)) in (1..).zip(scripted.iter().zip(replies)) {
                node.plan(Verb::Acquire, [after(0, Reply::Denied)]);
                node.plan(Verb::Undo, [reply.map(|reply| (Duration::from_millis(number), reply))]);
            }
            let denied = acquire(&nodes, &spec(), lock_value(), SystemClock.now()).await;
            let Err(AcquireFailure::Denied { undo: Some(mut undo), .. }) = denied else {
                panic!("every node should deny the attempt")
            };
            let begun = SystemClock.now();
            let occupancy =
                Occupancy::collect(&nodes, 3, &mut undo, begun + TIMEOUT, Occupancy::is_conclusive)
                    .await;
            let took = SystemClock.now() - begun;
            (read(occupancy.reject_foreign_keys().map_err(|errors| errors.len())), took.as_millis())
        }

        const FREE: Option<Reply> = Some(Reply::Released { deleted: 1, others: 0 });

        #[tokio::test(start_paused = true)]
        async fn a_client_holds_the_lock_if_a_quorum_of_nodes_names_it() {
            let state = |occupancy: Result<Occupancy<'_>, usize>| {
                occupancy.map(|it| (it.is_held(), it.is_worth_attempting())).unwrap()
            };
            let [one, two, three] = [1, 2, 3].map(|holder| move || Some(by(holder, false)));
            let refused = || Some(Reply::Failed(NodeErrorKind::Misconfigured.into()));
            for (replies, expected) in [
                ([one(), one(), one(), FREE, None], ((true, false), 3)),
                ([one(), two(), one(), FREE, one()], ((true, false), 5)),
                ([one(), two(), one(), two(), three()], ((false, false), 5)),
                ([one(), two(), FREE, FREE, FREE], ((false, true), 5)),
                ([one(), one(), FREE, FREE, None], ((false, false), TIMEOUT.as_millis())),
                ([one(), FREE, None, None, None], ((false, true), TIMEOUT.as_millis())),
                ([one(), refused(), refused(), FREE, None], ((true, true), 3)),
            ] {
                let what = format!("{replies:?}");
                assert_eq!(read_occupancy(replies, state).await, expected, "{what}");
            }
        }

        #[tokio::test(start_paused = true)]
        async fn the_reply_of_a_distant_node_counts_in_a_later_poll() {
            let (nodes, scripted) = nodes(3);
            let undone = [after(1, by(1, false)), after(1, FREE.unwrap()), after(80, by(1, false))];
            for (node, undone) in scripted.iter().zip(undone) {
                node.plan(Verb::Acquire, [after(0, Reply::Denied)]);
                node.plan(Verb::Undo, [undone]);
            }
            let denied = acquire(&nodes, &spec(), lock_value(), SystemClock.now()).await;
            let Err(AcquireFailure::Denied { undo: Some(mut undo), .. }) = denied else {
                panic!("every node should deny the attempt")
            };
            let begun = SystemClock.now();
            let mut poll = async || {
                let end = SystemClock.now() + Duration::from_millis(8);
                let occupancy =
                    Occupancy::collect(&nodes, 2, &mut undo, end, Occupancy::is_conclusive).await;
                undo.ask_again(occupancy.answered);
                occupancy.is_held()
            };
            while !poll().await {
                assert!(
                    SystemClock.now() - begun < Duration::from_millis(90),
                    "the distant reply was not counted"
                );
            }
            assert_eq!(
                scripted[2].asked(),
                [Verb::Acquire, Verb::Undo, Verb::Undo],
                "the distant node should not be polled while its reply is outstanding"
            );
        }

        #[tokio::test(start_paused = true)]
        async fn foreign_keys_are_reported_if_they_prevent_a_quorum() {
            for count in 0..=3 {
                let reply = |index| if index < count { Some(by(1, true)) } else { FREE };
                let (foreign, _) =
                    read_occupancy([0, 1, 2, 3, 4].map(reply), |occupancy| occupancy.err()).await;
                assert_eq!(foreign, (count == 3).then_some(3), "{count} of 5, 3 needed");
            }
        }
    }
}
