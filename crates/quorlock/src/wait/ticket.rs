//! The place of a handle in the queue of those that wait for a lock. Only the first two handles ask
//! for the lock after a release, and all others sleep until they come up. So the cost of a
//! hand-over does not grow with those who wait.
//!
//! The queue only says who asks next. It is kept by one node, mostly the same one for all handles;
//! where several nodes keep one, or none does, a few handles more ask at the same time.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, pending};

use crate::quorum::message::{NodeRequest, Reply, Verb};
use crate::quorum::node::{Found, Listening, WakePolicy};
use crate::quorum::terms::Terms;
use crate::quorum::token::Token;
use crate::quorum::verdict::NodeSet;
use crate::quorum::{Broadcast, Nodes};
use crate::runtime::clock::saturating_add;
use crate::wait::marks::{Mark, Marks};

/// So many handles ask for the lock after a release: the second one in case the first does not, or
/// is far away.
const AT_THE_FRONT: u32 = 2;

/// How long a place lasts if it is not kept: a client that is killed takes one for as long.
const LASTS: Duration = Duration::from_secs(60);

/// A handle asks for its position again after one poll for each that is ahead, up to this many.
const MOST_POLLS: u32 = 8;

/// A place in the queue. Dropped, it is given up.
pub(crate) struct Ticket {
    nodes: Arc<Nodes>,
    marks: Arc<Marks>,
    /// Those of the lock, with the key of the queue.
    terms: Terms,
    token: Arc<Token>,
    /// The nodes that may keep the queue. The last one does.
    candidates: Vec<usize>,
    /// The number of the place; 0 until the node has replied.
    place: u64,
    /// Whether the handle has had the lock.
    pub(crate) has_won: bool,
    /// Whether those ahead do not count, since none has left for long, and the lock was not seen
    /// held since then.
    has_passed: bool,
    /// The request that has no reply yet.
    asked: Option<Broadcast>,
    /// When the place is asked for.
    from: Instant,
    /// When the position was found out last.
    known_since: Option<Instant>,
    /// How many other handles go first, at most; 0 as long as that is not known.
    others: u32,
    /// The numbers of the places nearest ahead, and what resolves when one of them may be left.
    nearest: Option<([u64; 2], BoxFuture<'static, ()>)>,
}

impl Ticket {
    /// Sends nothing before `from`.
    pub(crate) fn new(
        nodes: &Arc<Nodes>,
        marks: &Arc<Marks>,
        terms: &Terms,
        token: Token,
        from: Instant,
    ) -> Self {
        let terms = Terms { keys: terms.keys.queue(), ..terms.clone() };
        let mut candidates: Vec<_> = (0..nodes.len()).collect();
        // The same order for all handles, and another one for other locks.
        candidates.sort_by_cached_key(|index| {
            let mut hasher = DefaultHasher::new();
            (terms.keys.as_slice(), &nodes.names[*index]).hash(&mut hasher);
            hasher.finish()
        });
        Self {
            nodes: Arc::clone(nodes),
            marks: Arc::clone(marks),
            terms,
            token: Arc::new(token),
            candidates,
            place: 0,
            has_won: false,
            has_passed: false,
            asked: None,
            from,
            known_since: None,
            others: 0,
            nearest: None,
        }
    }

    /// Whether this handle sleeps until others have had the lock.
    pub(crate) fn is_behind(&self) -> bool {
        self.others >= AT_THE_FRONT && !self.has_passed
    }

    /// Another client holds the lock, so those ahead may be waiting for it.
    pub(crate) fn note_held(&mut self) {
        self.has_passed = false;
    }

    /// Waits until the position may have changed, and finds it out. Keeps the place.
    ///
    /// Cancel safe: the next call continues.
    pub(crate) async fn moved(&mut self, poll: Duration) {
        let polls = if self.is_behind() { self.others.min(MOST_POLLS) } else { MOST_POLLS };
        let pause = poll.saturating_mul(polls);
        let due = self.known_since.map(|since| saturating_add(since, pause));
        let due = due.unwrap_or(self.from);
        let left = async {
            match &mut self.nearest {
                Some((_, left)) => left.await,
                None => pending().await,
            }
        };
        let is_due = tokio::select! {
            biased;
            () = left => false,
            () = self.nodes.clock.sleep_until(due) => true,
        };
        if !is_due {
            (self.nearest, self.known_since) = (None, None);
        }
        let (before, was_behind) = (self.others, self.is_behind());
        while let Some(node) = self.candidates.last().copied() {
            let limit = saturating_add(self.nodes.clock.now(), self.terms.time_limit);
            let limit = self.nodes.clock.sleep_until(limit);
            let is_found = tokio::select! {
                biased;
                is_found = self.stand_at(node) => is_found,
                () = limit => false,
            };
            if is_found {
                break;
            }
            self.leave();
            self.candidates.pop();
            // Without a queue all ask, as if each were the first.
            self.others = 0;
        }
        self.known_since = Some(self.nodes.clock.now());
        self.has_passed = is_due && was_behind && self.others >= before;
    }

    /// Whether the node keeps the queue, and notifies of changes there.
    async fn stand_at(&mut self, node: usize) -> bool {
        let keeper = &self.nodes.list[node];
        if !keeper.connected().await || keeper.listen(&[]).await.is_none() {
            return false;
        }
        loop {
            if self.asked.is_none() {
                self.asked = Some(self.enqueue(NodeSet::EMPTY.with(node)));
            }
            let reply = match &mut self.asked {
                Some(asked) => asked.next().await,
                None => None,
            };
            self.asked = None;
            let (ahead, nearest) = match reply {
                Some((_, Reply::Queued { place, ahead, nearest })) => {
                    self.place = place;
                    (u32::try_from(ahead).unwrap_or(u32::MAX), nearest)
                }
                Some((_, Reply::Failed(why))) if why.is_server_reply() && self.place == 0 => {
                    // The script reads before it writes, so there is nothing to release.
                    self.marks.take(&self.token);
                    return false;
                }
                _ => return false,
            };
            self.others = ahead;
            let is_known = self.nearest.as_ref().is_some_and(|(known, _)| *known == nearest);
            if !self.is_behind() || is_known {
                return true;
            }
            // Where more are ahead, the nearest one has its turn after the other.
            let watched = if ahead == AT_THE_FRONT { &nearest } else { &nearest[1..] };
            let watched: Vec<_> =
                watched.iter().map(|place| self.terms.keys.place(*place)).collect();
            let Some(Listening { found, changed }) = keeper.listen(&watched).await else {
                return false;
            };
            if !found.contains(&Found::Free) {
                self.nearest = Some((nearest, changed));
                return true;
            }
        }
    }

    /// Asks for the place, or to keep it.
    fn enqueue(&self, on: NodeSet) -> Broadcast {
        let request = |verb| self.terms.request(verb, &self.token, self.nodes.clock.now());
        // With the TTL of the lock, so that `close` waits no longer for a node that is gone.
        let release = request(Verb::Dequeue { place: self.place, has_passed: false });
        self.marks.add(Mark { on, release });
        let enqueue = NodeRequest { ttl: LASTS, ..request(Verb::Enqueue { place: self.place }) };
        self.nodes.ask(on, enqueue, WakePolicy::Each)
    }

    /// Gives the place up in the background.
    fn leave(&mut self) {
        let Some(mut mark) = self.marks.take(&self.token) else { return };
        let has_passed = self.has_won && self.has_passed;
        mark.release.verb = Verb::Dequeue { place: self.place, has_passed };
        mark.release(&self.nodes);
        (self.token, self.place) = (Arc::new(self.token.reissue()), 0);
        (self.asked, self.nearest) = (None, None);
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.leave();
    }
}
