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
const FIRST_SPREAD: u32 = 4;
const MOST_DOUBLINGS: u32 = 5;

/// How many round trips to wait for a node whose reply could show that another client holds the
/// lock.
const PATIENCE: u32 = 8;

/// How long the keys of an undecided attempt normally remain, which is the longest default request
/// timeout. If keys block every client for longer than this, the lock is treated as held.
const LONGEST_ATTEMPT: Duration = Duration::from_millis(500);

/// The next action of a client that is backing off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Move {
    /// Poll the nodes again at this time.
    Look(Instant),
    /// Make another attempt at this time.
    Attempt(Instant),
    /// Give up. The keys that block every client have been there too long to belong to an attempt.
    Blocked,
}

/// Schedules one client's polls between two attempts. It does no I/O and does not read the clock.
struct Backoff {
    /// The slowest round trip observed.
    reply: Duration,
    /// The time of the next attempt.
    due: Instant,
    /// How long to keep polling while too few nodes are free for an attempt.
    patience: Duration,
    /// The time since which too few nodes have been free.
    blocked: Option<Instant>,
}

impl Backoff {
    /// Schedules the next attempt at a random time within `window`. `unit` is a random number in
    /// `[0, 1)`.
    fn new(now: Instant, reply: Duration, spread: Duration, patience: Duration, unit: f64) -> Self {
        Self { reply, due: saturating_add(now, spread.mul_f64(unit)), patience, blocked: None }
    }

    /// Returns the next step after a poll that began at `polled_at`.
    fn next(&mut self, looked: Instant, now: Instant, is_open: bool) -> Move {
        if is_open {
            self.blocked = None;
            let next_look = saturating_add(looked, self.reply).max(now);
            let has_time = saturating_add(next_look, self.reply) <= self.due;
            return if has_time { Move::Look(next_look) } else { Move::Attempt(self.due) };
        }
        let span = now.saturating_duration_since(*self.blocked.get_or_insert(now));
        if span >= self.patience {
            return Move::Blocked;
        }
        // Poll less often as time passes. A nearby node may be taken by a distant client, whose
        // attempt lasts for many of this client's round trips.
        Move::Look(saturating_add(now, self.reply.max(span / 4)))
    }
}

/// Returns the length of the window in which the next attempt is made, after `retries` earlier
/// retries.
///
/// The window is capped at `left`, the time that remains for attempts. Without the cap, a lost
/// reply would inflate `round_trip` and stretch the window to about a minute.
fn spread(reply: Duration, before: u32, left: Duration) -> Duration {
    reply.saturating_mul(FIRST_SPREAD << before.min(MOST_DOUBLINGS)).min(left)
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
        for before in 0.. {
            let Some(mut look) = self.await_turn(params, failure, before, end).await? else {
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
            let limit = self.patience(None, params.spec.time_limit);
            let end = saturating_add(clock.now(), limit);
            if self.survey(params, &mut look, end).await?.is_held() {
                return Ok(None);
            }
        }
        let held = |name| NodeError::new(name, NodeErrorKind::HeldByAnother.into());
        let failures = self.nodes.names.iter().map(held).collect();
        Err(self.error(params, AcquireFailure::NoQuorum(failures), Duration::ZERO))
    }

    /// Polls the nodes after a denied attempt until the next attempt is due, which is by `end` at
    /// the latest.
    ///
    /// Returns a final poll that has just been sent, or `None` if another client holds the lock or
    /// no client can get it.
    async fn await_turn(
        &self,
        params: &LockParams,
        failure: AcquireFailure,
        before: u32,
        end: Instant,
    ) -> Result<Option<Broadcast>, Error> {
        let AcquireFailure::Denied { took, undo: Some(mut undo), held_back, .. } = failure else {
            return Err(self.error(params, failure, Duration::ZERO));
        };
        let (clock, time_limit) = (&self.nodes.clock, params.spec.time_limit);
        let reply_limit = self.patience(took, time_limit);
        // If the attempt timed out, it has already waited a full request timeout.
        let patience = took.map_or(Duration::ZERO, |_| LONGEST_ATTEMPT.min(time_limit));
        let mut backoff = None;
        loop {
            let looked = clock.now();
            let survey =
                self.survey(params, &mut undo, saturating_add(looked, reply_limit)).await?;
            // A waiting writer takes priority over all new readers.
            if survey.is_held() || held_back.is_some() {
                return Ok(None);
            }
            let now = clock.now();
            let backoff = backoff.get_or_insert_with(|| {
                let reply =
                    slot(took.unwrap_or_default().max(now.saturating_duration_since(looked)));
                let spread = spread(reply, before, end.saturating_duration_since(now));
                Backoff::new(now, reply, spread, patience, self.entropy.unit())
            });
            let next = backoff.next(looked, now, survey.is_open());
            let (Move::Look(at) | Move::Attempt(at)) = next else { return Ok(None) };
            clock.sleep_until(at).await;
            // Poll only the nodes that replied. The others may just be far away, and their replies
            // will count when they arrive.
            undo.ask_again(survey.answered);
            if matches!(next, Move::Attempt(_)) {
                return Ok(Some(undo));
            }
        }
    }

    /// Returns how long to wait for replies from nodes that may be frozen. `took` is the duration
    /// of the last round, if its replies decided it.
    pub(crate) fn patience(&self, took: Option<Duration>, time_limit: Duration) -> Duration {
        match took.unwrap_or_else(|| self.round_trip.average()) {
            Duration::ZERO => time_limit,
            expected => slot(expected).saturating_mul(PATIENCE).min(time_limit),
        }
    }

    /// Collects the replies to a rollback until they show whether another client holds the lock, or
    /// until `end`.
    async fn survey(
        &self,
        params: &LockParams,
        undo: &mut Broadcast,
        end: Instant,
    ) -> Result<Survey<'_>, Error> {
        let needed = self.needed(params);
        let survey = Survey::take(&self.nodes, needed, undo, end, Survey::knows_all).await;
        survey.unless_foreign().map_err(|failures| self.foreign_key(params, failures))
    }
}

/// Tracks which clients have keys on which nodes, according to the replies to a rollback.
pub(crate) struct Survey<'a> {
    nodes: &'a Nodes,
    /// The votes on whether the lock can ever be acquired. A key without an expiry is not a lock,
    /// so it counts as a permanent denial.
    ballot: Ballot,
    /// The other clients, each with the number of nodes on which it has a key.
    holders: Vec<(Vec<u8>, usize)>,
    /// The number of nodes that cannot name the holder because the user lacks an ACL permission.
    silenced: usize,
    /// The nodes on which no client has a key.
    free: NodeSet,
    pub(crate) answered: NodeSet,
    end: Instant,
}

impl<'a> Survey<'a> {
    /// Collects the replies to `undo` until `enough` returns `true` or `end` is reached. `needed`
    /// is the number of nodes that must grant the lock.
    pub(crate) async fn take(
        nodes: &'a Nodes,
        needed: usize,
        undo: &mut Broadcast,
        end: Instant,
        enough: impl Fn(&Self) -> bool,
    ) -> Self {
        let ballot = Ballot::needing(needed, nodes);
        let (free, answered) = (NodeSet::EMPTY, NodeSet::EMPTY);
        let mut survey =
            Self { nodes, ballot, holders: Vec::new(), silenced: 0, free, answered, end };
        undo.until(end, |index, reply| {
            survey.record(index, reply);
            match survey.ballot.tally.verdict() {
                verdict if enough(&survey) => ControlFlow::Break(verdict),
                _ => ControlFlow::Continue(()),
            }
        })
        .await;
        survey
    }

    fn record(&mut self, index: usize, reply: Reply) {
        let is_foreign = matches!(reply, Reply::Occupied { is_foreign: true, .. });
        if matches!(&reply, Reply::Failed(it) if it.kind() == NodeErrorKind::Misconfigured) {
            self.silenced += 1;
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
    pub(crate) fn knows_foreign(&self) -> bool {
        self.ballot.tally.verdict() != Verdict::Pending
    }

    /// Returns `true` once the replies settle whether foreign keys block the lock, whether a client
    /// holds it and, if none does, whether an attempt could succeed.
    pub(crate) fn knows_all(&self) -> bool {
        let (awaited, needed) = (self.ballot.awaited.len(), self.ballot.tally.needed());
        let is_held_by_none = self.most() + awaited < self.nodes.quorum();
        let is_open_known = self.free.len() >= needed || self.free.len() + awaited < needed;
        self.knows_foreign() && (self.is_held() || is_held_by_none && is_open_known)
    }

    /// Returns `self` unless foreign keys block the lock.
    ///
    /// # Errors
    ///
    /// Returns the errors of the nodes that have a key without an expiry, if there are so many that
    /// no client can acquire the lock.
    pub(crate) fn unless_foreign(self) -> Result<Self, Vec<NodeError>> {
        if self.ballot.tally.is_denied_for_good() {
            Err(self.ballot.errors(self.nodes, self.end))
        } else {
            Ok(self)
        }
    }

    /// Returns `true` if one client has a quorum of the nodes. That client holds the lock, or will
    /// as soon as it reads its replies.
    pub(crate) fn is_held(&self) -> bool {
        self.most() >= self.nodes.quorum()
    }

    /// Returns `true` if an attempt could succeed now. Also returns `true` if too few nodes
    /// replied, because an attempt would then find out why.
    pub(crate) fn is_open(&self) -> bool {
        self.free.len() >= self.ballot.tally.needed() || self.answered.len() < self.nodes.quorum()
    }

    /// Returns the largest number of nodes that a single client may have, assuming that it also has
    /// the nodes that cannot name their holder.
    fn most(&self) -> usize {
        self.holders.iter().map(|(_, count)| *count).max().unwrap_or_default() + self.silenced
    }
}

#[cfg(test)]
mod tests {
    use crate::runtime::clock::{Clock, SystemClock};

    use super::*;

    const REPLY: Duration = Duration::from_millis(80);

    fn after(now: Instant, millis: u64) -> Instant {
        now + Duration::from_millis(millis)
    }

    #[test]
    fn a_client_looks_until_its_next_attempt_is_due() {
        let now = SystemClock.now();
        let mut backoff = Backoff::new(now, REPLY, 4 * REPLY, LONGEST_ATTEMPT, 0.75);
        assert_eq!(backoff.next(now - REPLY, now, true), Move::Look(now));
        assert_eq!(
            backoff.next(now, after(now, 30), true),
            Move::Look(after(now, 80)),
            "a reply apart"
        );
        // The replies to another poll would arrive after the attempt is due.
        assert_eq!(
            backoff.next(after(now, 81), after(now, 161), true),
            Move::Attempt(after(now, 240))
        );
        assert_eq!(
            backoff.next(after(now, 81), after(now, 300), true),
            Move::Attempt(after(now, 240))
        );
    }

    #[test]
    fn each_attempt_that_nobody_wins_doubles_the_spread() {
        assert_eq!(
            [0, 1, 2, 5, 6, 99].map(|before| spread(REPLY, before, Duration::MAX)),
            [4, 8, 16, 128, 128, 128].map(|replies| replies * REPLY)
        );
    }

    #[test]
    fn the_next_attempt_is_made_in_the_time_that_is_left() {
        let left = Duration::from_secs(10);
        assert_eq!(spread(Duration::from_millis(500), 5, left), left, "not within 64 s");
        assert_eq!(spread(REPLY, 0, Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn keys_that_keep_everybody_out_are_waited_for_as_long_as_an_attempt_may_last() {
        let now = SystemClock.now();
        let mut backoff =
            Backoff::new(now, Duration::from_millis(1), Duration::ZERO, LONGEST_ATTEMPT, 0.0);
        let (mut at, mut looks) = (now, 0);
        while let Move::Look(next) = backoff.next(at, at, false) {
            (at, looks) = (next, looks + 1);
        }
        assert!(at - now >= LONGEST_ATTEMPT && at - now < 2 * LONGEST_ATTEMPT, "{:?}", at - now);
        assert!(looks < 40, "{looks} looks");
        assert_eq!(
            backoff.next(at, at, true),
            Move::Attempt(now),
            "one of them was an attempt after all"
        );
        assert_eq!(backoff.next(at, at, false), Move::Look(after(at, 1)), "and others are");
    }

    mod survey {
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

        const PATIENCE: Duration = Duration::from_millis(50);

        fn by(holder: u8, is_foreign: bool) -> Reply {
            Reply::Occupied { by: vec![holder], is_foreign }
        }

        /// Makes an attempt that five nodes deny, then collects their `replies` to the rollback,
        /// which arrive 1 ms apart. A node with `None` never replies. Returns the result of `read`
        /// and the elapsed milliseconds.
        async fn survey<T>(
            replies: [Option<Reply>; 5],
            read: impl Fn(Result<Survey<'_>, usize>) -> T,
        ) -> (T, u128) {
            let (nodes, scripted) = nodes(5);
            for (number, (node, reply)) in (1..).zip(scripted.iter().zip(replies)) {
                node.plan(Verb::Acquire, [after(0, Reply::Denied)]);
                node.plan(Verb::Undo, [reply.map(|reply| (Duration::from_millis(number), reply))]);
            }
            let denied = acquire(&nodes, &spec(), lock_value(), SystemClock.now()).await;
            let Err(AcquireFailure::Denied { undo: Some(mut undo), .. }) = denied else {
                panic!("all deny")
            };
            let begun = SystemClock.now();
            let survey =
                Survey::take(&nodes, 3, &mut undo, begun + PATIENCE, Survey::knows_all).await;
            let took = SystemClock.now() - begun;
            (read(survey.unless_foreign().map_err(|errors| errors.len())), took.as_millis())
        }

        const FREE: Option<Reply> = Some(Reply::Released { deleted: 1, others: 0 });

        #[tokio::test(start_paused = true)]
        async fn a_client_holds_the_lock_if_a_quorum_of_nodes_names_it() {
            let state = |survey: Result<Survey<'_>, usize>| {
                survey.map(|it| (it.is_held(), it.is_open())).unwrap()
            };
            let [one, two, three] = [1, 2, 3].map(|holder| move || Some(by(holder, false)));
            let refused = || Some(Reply::Failed(NodeErrorKind::Misconfigured.into()));
            for (replies, expected) in [
                ([one(), one(), one(), FREE, None], ((true, false), 3)),
                ([one(), two(), one(), FREE, one()], ((true, false), 5)),
                ([one(), two(), one(), two(), three()], ((false, false), 5)),
                ([one(), two(), FREE, FREE, FREE], ((false, true), 5)),
                ([one(), one(), FREE, FREE, None], ((false, false), PATIENCE.as_millis())),
                ([one(), FREE, None, None, None], ((false, true), PATIENCE.as_millis())),
                ([one(), refused(), refused(), FREE, None], ((true, true), 3)),
            ] {
                let what = format!("{replies:?}");
                assert_eq!(survey(replies, state).await, expected, "{what}");
            }
        }

        #[tokio::test(start_paused = true)]
        async fn the_answer_of_a_node_that_is_far_away_counts_in_a_later_look() {
            let (nodes, scripted) = nodes(3);
            let undone = [after(1, by(1, false)), after(1, FREE.unwrap()), after(80, by(1, false))];
            for (node, undone) in scripted.iter().zip(undone) {
                node.plan(Verb::Acquire, [after(0, Reply::Denied)]);
                node.plan(Verb::Undo, [undone]);
            }
            let denied = acquire(&nodes, &spec(), lock_value(), SystemClock.now()).await;
            let Err(AcquireFailure::Denied { undo: Some(mut undo), .. }) = denied else {
                panic!("all deny")
            };
            let begun = SystemClock.now();
            let mut look = async || {
                let end = SystemClock.now() + Duration::from_millis(8);
                let survey = Survey::take(&nodes, 2, &mut undo, end, Survey::knows_all).await;
                undo.ask_again(survey.answered);
                survey.is_held()
            };
            while !look().await {
                assert!(SystemClock.now() - begun < Duration::from_millis(90), "it is not heard");
            }
            assert_eq!(
                scripted[2].asked(),
                [Verb::Acquire, Verb::Undo, Verb::Undo],
                "and not asked more"
            );
        }

        #[tokio::test(start_paused = true)]
        async fn what_nobody_will_release_is_reported_where_it_leaves_too_few_nodes() {
            for count in 0..=3 {
                let reply = |index| if index < count { Some(by(1, true)) } else { FREE };
                let (foreign, _) = survey([0, 1, 2, 3, 4].map(reply), |survey| survey.err()).await;
                assert_eq!(foreign, (count == 3).then_some(3), "{count} of 5, 3 needed");
            }
        }
    }
}
