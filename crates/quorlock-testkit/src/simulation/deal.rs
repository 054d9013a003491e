//! What a worker does with one lock, drawn in advance, from the call that asks for it to its
//! release.

use std::time::Duration;

use quorlock::seam::guard_of;
use quorlock::{Error, Fenced, Guard, Redlock};

use super::fault::Kind;
use super::plan::{Dice, Plan};

/// The default clock drift of the documentation: a share of the TTL, and a fixed part.
const DRIFT_FACTOR: f64 = 0.01;
const DRIFT_FLOOR: Duration = Duration::from_millis(2);

/// The time between the arrivals of two clients in a crowd of readers.
const WAVE: Duration = Duration::from_millis(50);

/// One lock of a worker, from the pause before it to its release.
#[derive(Clone, Debug)]
pub(super) struct Deal {
    /// How long the worker waits before it.
    pub(super) think: Duration,
    pub(super) wanted: Wanted,
    pub(super) resources: Vec<String>,
    pub(super) ttl: Duration,
    pub(super) call: Call,
    pub(super) keeper: bool,
    pub(super) fenced: bool,
    pub(super) max_hold: Option<Duration>,
    /// How long other clients are kept out at least, also after the release.
    pub(super) hold_at_least: Duration,
    /// Drops the call that acquires the lock after this time.
    pub(super) cancel: Option<Duration>,
    /// What the worker does with the lock: each act follows a pause.
    pub(super) acts: Vec<(Duration, Act)>,
    /// Whether the worker goes on with its acts after the lock is lost.
    pub(super) carries_on: bool,
    /// Whether the worker handles the loss first if an act ends at the same moment.
    pub(super) listens_first: bool,
    pub(super) ending: Ending,
}

/// What the worker asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wanted {
    /// The lock on all resources.
    Lock,
    /// The same, shared with other readers.
    Read,
    /// One of several locks, whichever is free: each on so many of the resources, the last one
    /// perhaps on fewer.
    AnyOf(usize),
    /// To be the leader for a while.
    Lead,
}

/// The call that acquires the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    TryLock,
    /// Waits for the lock for at most this time.
    Lock(Duration),
}

/// What a worker does with a held lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Act {
    Nothing,
    /// With another TTL, if there is one; the second time is when the call is dropped, if it is.
    Extend(Option<Duration>, Option<Duration>),
}

/// How a worker ends its lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Release,
    /// The call is dropped after this time.
    ReleaseCancelled(Duration),
    Drop,
    /// The lease is transferred, resumed after this time, and then released.
    Transfer(Duration),
    /// The lock is only read for this time, and then released.
    Downgrade(Duration),
}

impl Deal {
    /// Decides with another random stream whether the lock has a fencing token.
    pub(super) fn fenced(self, dice: &mut Dice) -> Self {
        Self { fenced: dice.chance(0.5) && self.wanted != Wanted::Read, ..self }
    }

    /// Decides with another random stream whether other clients are kept out for longer than the
    /// lock is held.
    pub(super) fn kept(self, plan: &Plan, dice: &mut Dice) -> Self {
        let is_whole =
            matches!(self.wanted, Wanted::Lock | Wanted::AnyOf(_)) && self.max_hold.is_none();
        let is_released = !matches!(self.ending, Ending::Transfer(_) | Ending::Downgrade(_));
        let longest = validity(plan.max_ttl()).as_millis().min(4_000) as u64;
        let time = dice.millis(1, longest);
        let is_kept = dice.chance(0.2) && is_whole && is_released;
        Self { hold_at_least: if is_kept { time } else { Duration::ZERO }, ..self }
    }

    /// The locks of which the worker wants one: the names of each.
    pub(super) fn locks(&self) -> impl Iterator<Item = &[String]> {
        let names = match self.wanted {
            Wanted::AnyOf(names) => names,
            _ => self.resources.len(),
        };
        self.resources.chunks(names.max(1))
    }

    /// Decides with another random stream whether the lock is shared, or one of several.
    pub(super) fn of_a_kind(self, plan: &Plan, dice: &mut Dice) -> Self {
        let wanted = match dice.below(10) {
            kind if kind < plan.readers() => Wanted::Read,
            3 if plan.resources > 1 => Wanted::AnyOf(1 + dice.below(2)),
            4 => Wanted::Lead,
            _ => Wanted::Lock,
        };
        let reading = dice.millis(0, 200);
        let ending = match self.ending {
            // A reader's lease stays with its process.
            Ending::Transfer(_) if wanted == Wanted::Read => Ending::Release,
            Ending::Release if wanted != Wanted::Read && dice.chance(0.3) => {
                Ending::Downgrade(reading)
            }
            ending => ending,
        };
        let all = || (0..plan.resources).map(|number| plan.resource(number)).collect();
        let resources = if matches!(wanted, Wanted::AnyOf(_)) { all() } else { self.resources };
        Self { wanted, resources, ending, ..self }
    }

    /// In a crowded simulation, turns most locks into long reads.
    ///
    /// Tasks of one handle share a lease if their TTLs are equal, so each worker gets a different
    /// TTL. The clients arrive one after the other, so that the crowd grows gradually.
    pub(super) fn crowded(
        self,
        plan: &Plan,
        (client, worker): (usize, usize),
        dice: &mut Dice,
    ) -> Self {
        if !plan.is_crowded() {
            return self;
        }
        let think = self.think.min(WAVE) + WAVE * client as u32;
        if dice.chance(0.02) {
            return Self { think, ..self };
        }
        let is_for_writers = matches!(self.ending, Ending::Transfer(_) | Ending::Downgrade(_));
        Self {
            think,
            wanted: Wanted::Read,
            ttl: self.ttl.saturating_sub(Duration::from_millis(worker.min(100) as u64)),
            keeper: true,
            max_hold: None,
            acts: [(WAVE * 5, Act::Extend(None, None))].into_iter().chain(self.acts).collect(),
            ending: if is_for_writers { Ending::Release } else { self.ending },
            ..self
        }
    }

    pub(super) fn draw(plan: &Plan, ttls: &[Duration], dice: &mut Dice) -> Self {
        let ttl = dice.pick(ttls).unwrap_or(Duration::from_secs(1));
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        let resources = resources(plan, dice);
        let call = if dice.chance(0.4) { Call::TryLock } else { Call::Lock(dice.millis(0, 4_000)) };
        let can_cancel = plan.has(Kind::Cancel);
        let cancel =
            |dice: &mut Dice| (can_cancel && dice.chance(0.25)).then(|| dice.millis(0, 60));
        let request = cancel(dice);
        // Some locks are held for longer than their TTL, so that they have to be extended.
        let longest = (ttl_ms * 2).clamp(20, 3_000);
        let acts = (0..1 + dice.below(3))
            .map(|_| {
                let act = match dice.below(6) {
                    0 => Act::Extend(None, cancel(dice)),
                    1 => Act::Extend(dice.pick(ttls), cancel(dice)),
                    _ => Act::Nothing,
                };
                (dice.millis(0, longest / 2), act)
            })
            .collect();
        let ending = match dice.below(4) {
            0 if plan.has(Kind::GuardDrop) => Ending::Drop,
            1 if can_cancel => Ending::ReleaseCancelled(dice.millis(0, 20)),
            2 if dice.chance(0.5) => Ending::Transfer(dice.millis(0, ttl_ms.min(2_000))),
            _ => Ending::Release,
        };
        Self {
            think: dice.millis(0, 400),
            wanted: Wanted::Lock,
            resources,
            ttl,
            call,
            keeper: dice.chance(0.7),
            fenced: false,
            hold_at_least: Duration::ZERO,
            max_hold: dice.chance(0.1).then(|| dice.millis(1, longest)),
            cancel: request,
            acts,
            carries_on: dice.chance(0.2),
            listens_first: dice.chance(0.6),
            ending,
        }
    }
}

/// Mostly one resource, sometimes several.
fn resources(plan: &Plan, dice: &mut Dice) -> Vec<String> {
    let name = |number: usize| plan.resource(number);
    if plan.resources > 1 && dice.chance(0.3) {
        let mut set: Vec<_> = (0..plan.resources).filter(|_| dice.chance(0.7)).map(name).collect();
        if set.is_empty() {
            set.push(name(0));
        }
        return set;
    }
    vec![name(dice.below(plan.resources))]
}

/// How long a lock is valid, from the documentation.
pub(super) fn validity(ttl: Duration) -> Duration {
    ttl.mul_f64(1.0 - DRIFT_FACTOR).saturating_sub(DRIFT_FLOOR)
}

/// An acquired lock, and its fencing token, if it has one.
pub(super) type Acquired = (Guard, Option<u64>);

/// Applies the settings that all these calls share.
macro_rules! with_settings {
    ($request:expr, $deal:expr) => {{
        let mut request = $request.ttl($deal.ttl);
        if let Some(max_hold) = $deal.max_hold {
            request = request.max_hold(max_hold);
        }
        if !$deal.keeper {
            request = request.without_auto_renew();
        }
        request
    }};
}

/// Acquires the lock of this deal. `None`: another client holds it.
pub(super) async fn request(redlock: &Redlock, deal: &Deal) -> Result<Option<Acquired>, Error> {
    let resources = deal.resources.clone();
    if deal.wanted == Wanted::Read {
        let guard = match deal.call {
            Call::TryLock => with_settings!(redlock.try_read(resources), deal).await?,
            Call::Lock(wait) => {
                Some(with_settings!(redlock.read(resources), deal).wait_for(wait).await?)
            }
        };
        return Ok(guard.map(|guard| (guard_of(guard), None)));
    }
    let (lock, try_lock) = match deal.wanted {
        Wanted::AnyOf(_) => (redlock.any_of(deal.locks()), redlock.try_any_of(deal.locks())),
        _ => (redlock.lock(resources.clone()), redlock.try_lock(resources)),
    };
    let kept_for = deal.hold_at_least;
    let (lock, try_lock) = (lock.hold_at_least(kept_for), try_lock.hold_at_least(kept_for));
    match (deal.call, deal.fenced) {
        (Call::TryLock, false) => {
            let acquired = with_settings!(try_lock, deal).await?;
            Ok(acquired.map(|guard| (guard, None)))
        }
        (Call::TryLock, true) => {
            let acquired = with_settings!(try_lock.fenced(), deal).await?;
            Ok(acquired.map(fenced))
        }
        (Call::Lock(wait), false) => {
            let request = with_settings!(lock, deal).wait_for(wait);
            Ok(Some((request.await?, None)))
        }
        (Call::Lock(wait), true) => {
            let request = with_settings!(lock.fenced(), deal).wait_for(wait);
            Ok(Some(fenced(request.await?)))
        }
    }
}

fn fenced(guard: Fenced<Guard>) -> Acquired {
    let token = guard.fencing_token().get();
    (guard.into(), Some(token))
}
