//! Implements one check for each guarantee that a history can violate.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use super::leases::{Lease, Leases};
use super::violation::{Ended, Hold, Limit, Violation, Window};
use crate::history::{Action, Event, History, Verdict};

/// Reports every lease that started while an earlier lease on the same resource was still held.
///
/// Readers may overlap each other. A writer counts as a reader from the moment it downgrades.
pub(super) fn overlaps(leases: &Leases) -> impl Iterator<Item = Violation> {
    leases.by_resource().flat_map(overlaps_on_resource)
}

fn overlaps_on_resource(leases: &[Lease]) -> Vec<Violation> {
    let mut found = Vec::new();
    let (mut longest, mut longest_exclusive): (Option<&Lease>, Option<&Lease>) = (None, None);
    for lease in leases.iter().filter(|lease| lease.hold.counted()) {
        let from = lease.hold.from;
        let other = if lease.exclusive_until() > from {
            longest.filter(|first| from < first.hold.until)
        } else {
            longest_exclusive.filter(|first| from < first.exclusive_until())
        };
        let (first, second) = (other.map(|first| first.hold.clone()), lease.hold.clone());
        found.extend(first.map(|first| Violation::Overlap { first, second }));
        if longest.is_none_or(|first| first.hold.until < lease.hold.until) {
            longest = Some(lease);
        }
        if longest_exclusive.is_none_or(|first| first.exclusive_until() < lease.exclusive_until()) {
            longest_exclusive = Some(lease);
        }
    }
    found
}

/// Reports leases on the same resource that have the same fencing token.
pub(super) fn repeated_tokens(leases: &Leases) -> impl Iterator<Item = Violation> {
    leases.by_resource().flat_map(|leases| {
        let mut fenced: Vec<&Lease> = leases.iter().filter(|l| l.hold.token.is_some()).collect();
        fenced.sort_by_key(|lease| lease.hold.token);
        let duplicates = fenced.windows(2).filter(|pair| pair[0].hold.token == pair[1].hold.token);
        duplicates
            .map(|pair| Violation::TokenTwice {
                first: pair[0].hold.clone(),
                second: pair[1].hold.clone(),
            })
            .collect::<Vec<_>>()
    })
}

/// Reports leases that have a smaller fencing token than an earlier lease on the same resource.
///
/// Lease A is earlier than lease B if A's acquisition returned before B's was requested, or if A
/// ended before B started.
pub(super) fn tokens_out_of_order(leases: &Leases) -> impl Iterator<Item = Violation> {
    leases.by_resource().flat_map(|leases| {
        let acquires =
            leases.iter().filter_map(|lease| Span::new(lease, lease.hold.asked, lease.hold.from));
        let held = leases
            .iter()
            .filter(|lease| lease.hold.counted())
            .filter_map(|lease| Span::new(lease, lease.hold.from, lease.hold.until));
        // A lease that starts at the instant another one ends counts as later.
        let pairs = out_of_order(held, Adjacent::Ordered)
            .into_iter()
            .chain(out_of_order(acquires, Adjacent::Unordered));
        let mut reported = HashSet::new();
        pairs
            .filter(|(_, later)| reported.insert((&later.hold.client, later.hold.attempt)))
            .map(|(earlier, later)| Violation::TokenOrder {
                earlier: earlier.hold.clone(),
                later: later.hold.clone(),
            })
            .collect::<Vec<_>>()
    })
}

/// Reports accepted writes that have a smaller fencing token than an earlier accepted write.
pub(super) fn writes_out_of_order(history: &History) -> Vec<Violation> {
    let mut writes: Vec<(&str, Span<'_, Event>)> =
        history.events().iter().filter_map(accepted).collect();
    writes.sort_by_key(|(resource, _)| *resource);
    writes
        .chunk_by(|a, b| a.0 == b.0)
        .flat_map(|writes| out_of_order(writes.iter().map(|(_, span)| *span), Adjacent::Unordered))
        .map(|(earlier, later)| Violation::WriteOrder {
            earlier: earlier.clone(),
            later: later.clone(),
        })
        .collect()
}

fn accepted(event: &Event) -> Option<(&str, Span<'_, Event>)> {
    match &event.action {
        Action::Write { resource, token: Some(token), verdict: Verdict::Accepted } => {
            let until = event.ret.unwrap_or(Duration::MAX);
            Some((resource, Span { of: event, from: event.inv, until, token: *token }))
        }
        _ => None,
    }
}

/// A fencing token and the interval in which it may have been issued or used.
struct Span<'a, T> {
    of: &'a T,
    from: Duration,
    until: Duration,
    token: u64,
}

impl<T> Clone for Span<'_, T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Span<'_, T> {}

impl<'a> Span<'a, Lease> {
    fn new(of: &'a Lease, from: Duration, until: Duration) -> Option<Self> {
        Some(Self { of, from, until, token: of.hold.token? })
    }
}

/// How to order two spans when one ends at the instant the other starts.
#[derive(Clone, Copy)]
enum Adjacent {
    /// The order is unknown.
    Unordered,
    /// The span that starts comes after the span that ends.
    Ordered,
}

/// Returns a pair `(earlier, later)` for each span whose token is smaller than the largest token
/// among the spans that ended before it started. `earlier` is the span with that largest token.
fn out_of_order<'a, T>(
    spans: impl Iterator<Item = Span<'a, T>>,
    touching: Adjacent,
) -> Vec<(&'a T, &'a T)> {
    let mut by_begin: Vec<Span<'a, T>> = spans.collect();
    by_begin.sort_by_key(|span| span.from);
    let mut by_end = by_begin.clone();
    by_end.sort_by_key(|span| span.until);
    let (mut ended, mut greatest) = (0, None::<Span<'a, T>>);
    let mut found = Vec::new();
    for later in by_begin {
        while by_end.get(ended).is_some_and(|earlier| match touching {
            Adjacent::Unordered => earlier.until < later.from,
            Adjacent::Ordered => earlier.until <= later.from,
        }) {
            let next = by_end[ended];
            greatest = greatest.filter(|earlier| earlier.token >= next.token).or(Some(next));
            ended += 1;
        }
        if let Some(earlier) = greatest.filter(|earlier| earlier.token > later.token) {
            found.push((earlier.of, later.of));
        }
    }
    found
}

/// Whether the clients in a history recorded the losses that their guards reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Losses {
    /// Every client recorded its losses, so a lease that expired without a report is a violation.
    #[default]
    Heard,
    /// Some clients may not have recorded their losses, so only recorded losses are checked.
    Unheard,
}

/// Reports leases that expired before their guard reported the loss, or without any report.
///
/// `end` is the end of the history. A missing report is not a violation if the lease expires after
/// that.
pub(super) fn late_losses(
    leases: &Leases,
    end: Duration,
    losses: Losses,
) -> impl Iterator<Item = Violation> {
    leases.all().iter().filter(move |lease| is_late(lease, end, losses)).map(|lease| {
        Violation::LostLate {
            hold: lease.hold.clone(),
            deadline: lease.deadline,
            told: lease.reported,
        }
    })
}

fn is_late(lease: &Lease, end: Duration, losses: Losses) -> bool {
    match lease.reported {
        Some(reported) => reported > lease.deadline && lease.hold.ended == Ended::Expired,
        None => {
            losses == Losses::Heard
                && lease.hold.counted()
                && lease.hold.ended == Ended::Expired
                && lease.deadline < end
        }
    }
}

/// Reports each action by a leader after a different leader has acted in the meantime.
///
/// `lead` must cancel its work early enough for this to hold even without a store that checks
/// fencing tokens.
pub(super) fn two_leaders(history: &History) -> Vec<Violation> {
    let mut acts: Vec<&Event> = history.events().iter().collect();
    acts.sort_by_key(|event| event.inv);
    let mut terms: BTreeMap<&str, LeaderTerms<'_>> = BTreeMap::new();
    let mut found = Vec::new();
    for act in acts {
        let Action::Leads { resource, term } = &act.action else { continue };
        let own = (act.client.as_str(), *term);
        let terms = terms
            .entry(resource)
            .or_insert_with(|| LeaderTerms { last: act, finished: BTreeSet::new() });
        let last = terms.last_term();
        if last != own {
            if terms.finished.contains(&own) {
                found
                    .push(Violation::TwoLeaders { first: terms.last.clone(), second: act.clone() });
            }
            terms.finished.insert(last);
        }
        terms.last = act;
    }
    found
}

/// The leadership terms seen so far for one resource.
struct LeaderTerms<'a> {
    /// The most recent action by any leader.
    last: &'a Event,
    finished: BTreeSet<(&'a str, u64)>,
}

impl<'a> LeaderTerms<'a> {
    fn last_term(&self) -> (&'a str, u64) {
        match self.last.action {
            Action::Leads { term, .. } => (&self.last.client, term),
            _ => (&self.last.client, 0),
        }
    }
}

impl Limit {
    /// Returns a violation for the first time at which the limit was exceeded, listing all holders
    /// at that time.
    pub(super) fn violation(&self, leases: &Leases) -> Option<Violation> {
        let mut holding: Vec<(Duration, &Hold)> = Vec::new();
        for lease in leases.by_begin().filter(|lease| self.resources.contains(&lease.hold.resource))
        {
            let (hold, until) = (&lease.hold, lease.exclusive_until());
            if until <= hold.from {
                continue;
            }
            holding.retain(|(until, _)| *until > hold.from);
            holding.push((until, hold));
            if holding.len() > self.most {
                let holds = holding.iter().map(|(_, hold)| (*hold).clone()).collect();
                return Some(Violation::TooMany { limit: self.clone(), holds });
            }
        }
        None
    }
}

/// An interval in which no client held the resource, with the leases before and after it.
#[derive(Debug)]
pub(super) struct Gap<'a> {
    from: Duration,
    until: Duration,
    before: Option<&'a Hold>,
    after: Option<&'a Hold>,
}

impl Gap<'_> {
    pub(super) fn length(&self) -> Duration {
        self.until.saturating_sub(self.from)
    }
}

impl Window {
    /// Returns a violation if the longest gap exceeds the window's limit.
    pub(super) fn violation(&self, leases: &Leases) -> Option<Violation> {
        let gap = self.longest_gap(leases);
        (gap.length() > self.within).then(|| Violation::Unavailable {
            window: self.clone(),
            gap: gap.length(),
            before: gap.before.cloned(),
            after: gap.after.cloned(),
        })
    }

    /// Returns the longest interval within the window in which no client held the resource.
    pub(super) fn longest_gap<'a>(&self, leases: &'a Leases) -> Gap<'a> {
        let mut gap = Gap { from: self.from, until: self.from, before: None, after: None };
        let mut longest = Gap { ..gap };
        for Lease { hold, .. } in leases.of(&self.resource).iter().filter(|l| l.hold.counted()) {
            gap.until = hold.from.clamp(self.from, self.until);
            gap.after = Some(hold);
            longest = longest.or_longer(&gap);
            if hold.until > gap.from {
                gap.from = hold.until;
                gap.before = Some(hold);
            }
        }
        (gap.until, gap.after) = (self.until, None);
        longest.or_longer(&gap)
    }
}

impl<'a> Gap<'a> {
    fn or_longer(self, other: &Self) -> Self {
        if other.length() > self.length() { Gap { ..*other } } else { self }
    }
}
