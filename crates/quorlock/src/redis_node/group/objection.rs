//! Blocks new locks while a sentinel names a newer primary than the majority does.
//!
//! That is normal for a moment during a failover. It is also the only sign that a client gets if
//! the majority includes a sentinel that has forgotten a failover (A8). The newer primary may then
//! have granted the lock already. Renewals continue, so that no objection ends a held lock.
//!
//! This does not apply to a cluster, in which every member has its own epoch.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::error::{Failure, NodeErrorKind};
use crate::redis_node::address::group::Endpoint;
use crate::redis_node::group::roll_call::{Nominee, Roster};
use crate::redis_node::group::tenure::{Primary, Tenure};
use crate::runtime::clock::saturating_add;

/// For how long one answer blocks new locks.
const OBJECTION_SPAN: Duration = Duration::from_secs(2);

/// A reason not to acquire locks from the primary of one tenure.
#[derive(Clone, Debug)]
pub(crate) struct Objection {
    tenure: Tenure,
    until: Instant,
    failure: Failure,
}

impl Objection {
    /// Returns the failure for an acquire in `tenure`, if the objection applies to it at `now`.
    pub(crate) fn against(&self, tenure: &Tenure, now: Instant) -> Option<Failure> {
        (self.tenure == *tenure && now < self.until).then(|| self.failure.clone())
    }
}

/// The newest primary that each sentinel has recently named, by the sentinel's ID.
#[derive(Debug, Default)]
pub(crate) struct Nominations(BTreeMap<String, Nomination>);

#[derive(Debug)]
struct Nomination {
    sentinel: Endpoint,
    nominee: Nominee,
    until: Instant,
}

impl Nominations {
    /// Records the answer of the sentinel `id`, whether or not its roll call has already ended.
    pub(crate) fn note(&mut self, id: &str, sentinel: &Endpoint, nominee: &Nominee, now: Instant) {
        self.0.retain(|_, nomination| nomination.until > now);
        if self.0.get(id).is_some_and(|earlier| earlier.nominee.epoch > nominee.epoch) {
            return;
        }
        let until = saturating_add(now, OBJECTION_SPAN);
        let nomination = Nomination { sentinel: sentinel.clone(), nominee: nominee.clone(), until };
        self.0.insert(id.to_owned(), nomination);
    }

    /// Returns the latest objection to `primary` by one of the sentinels in `roster`.
    pub(crate) fn objection(
        &self,
        primary: &Primary,
        roster: &Roster,
        now: Instant,
    ) -> Option<Objection> {
        let listed = self.0.iter().filter(|(id, _)| roster.contains_key(*id));
        let current = listed.map(|(_, nomination)| nomination).filter(|it| it.until > now);
        let objecting = current.filter(|nomination| supersedes(&nomination.nominee, primary));
        let Nomination { sentinel, nominee, until } = objecting.max_by_key(|it| it.until)?;
        let why = format!(
            "the sentinel {sentinel} names a newer primary, {} in epoch {}, than the majority, \
             which names {} in epoch {}",
            nominee.endpoint, nominee.epoch, primary.endpoint, primary.tenure.epoch
        );
        let failure = Failure::with_source(NodeErrorKind::Unconfirmed, why);
        Some(Objection { tenure: primary.tenure.clone(), until: *until, failure })
    }
}

/// Returns whether `nominee` is another server than `primary`, in a later epoch.
fn supersedes(nominee: &Nominee, primary: &Primary) -> bool {
    let is_same_server = match &nominee.id {
        Some(id) => *id == primary.tenure.id,
        None => primary.endpoints().any(|endpoint| *endpoint == nominee.endpoint),
    };
    nominee.epoch > primary.tenure.epoch && !is_same_server
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::clock::{Clock, SystemClock};

    fn at(host: &str) -> Endpoint {
        Endpoint { host: host.to_owned(), port: 1 }
    }

    fn primary() -> Primary {
        Primary::new(Tenure { id: "a".to_owned(), epoch: 5 }, at("a"))
    }

    fn nominee(host: &str, id: Option<&str>, epoch: u64) -> Nominee {
        Nominee { endpoint: at(host), id: id.map(str::to_owned), epoch }
    }

    #[test]
    fn only_another_server_in_a_later_epoch_supersedes_the_primary() {
        for (nominee, expected) in [
            (nominee("b", Some("b"), 6), true),
            (nominee("b", None, 6), true),
            (nominee("a", Some("b"), 6), true),
            (nominee("b", Some("b"), 5), false),
            (nominee("b", Some("a"), 6), false),
            (nominee("a", None, 6), false),
        ] {
            assert_eq!(supersedes(&nominee, &primary()), expected, "{nominee:?}");
        }
    }

    #[test]
    fn an_objection_of_a_listed_sentinel_lasts_two_seconds_even_if_it_then_goes_back() {
        let (mut nominations, now) = (Nominations::default(), SystemClock.now());
        let roster = Roster::from([("s".to_owned(), [].into())]);
        nominations.note("s", &at("s"), &nominee("b", None, 6), now);
        nominations.note("s", &at("s"), &nominee("a", None, 0), now);
        assert!(nominations.objection(&primary(), &Roster::new(), now).is_none());
        let objection = nominations.objection(&primary(), &roster, now).unwrap();
        let applies = |tenure: &Tenure, millis| {
            objection.against(tenure, now + Duration::from_millis(millis)).is_some()
        };
        assert!(applies(&primary().tenure, 1999) && !applies(&primary().tenure, 2000));
        assert!(!applies(&Tenure { id: "b".to_owned(), epoch: 6 }, 0));
    }
}
