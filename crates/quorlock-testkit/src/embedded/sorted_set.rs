//! Stores a sorted set, and parses and formats its scores as Redis does.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{Bound, Range};

/// A floating-point score, stored as an integer that sorts in the same order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Score(i64);

impl Score {
    /// Parses a decimal number or an infinity. Negative zero is treated as zero.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let number: f64 = std::str::from_utf8(bytes).ok()?.parse().ok()?;
        let bits = (number + 0.0).to_bits().cast_signed();
        (!number.is_nan()).then_some(Self(flip_negative(bits)))
    }

    /// Returns the smallest score that is greater than this one, for use as a bound.
    pub(crate) fn successor(self) -> Self {
        Self(self.0 + 1)
    }
}

/// Converts between the bits of a float and an integer with the same order, in either direction.
fn flip_negative(bits: i64) -> i64 {
    if bits < 0 { bits ^ i64::MAX } else { bits }
}

/// Formats the score like `%.17g` in C, which Redis 7.0 uses.
impl fmt::Display for Score {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn trim(digits: &str) -> &str {
            if !digits.contains('.') {
                return digits;
            }
            digits.trim_end_matches('0').trim_end_matches('.')
        }
        let number = f64::from_bits(flip_negative(self.0).cast_unsigned());
        let scientific = format!("{number:.16e}");
        let Some((mantissa, exponent)) = scientific.split_once('e') else {
            // The number is infinite.
            return f.write_str(&scientific);
        };
        match exponent.parse::<isize>().map_err(|_| fmt::Error)? {
            exponent @ -4..=16 => f.write_str(trim(&format!("{number:.*}", exponent.abs_diff(16)))),
            exponent => write!(f, "{}e{exponent:+03}", trim(mantissa)),
        }
    }
}

/// An iterator over members and their scores.
pub(crate) type Members<'a> = Box<dyn DoubleEndedIterator<Item = (&'a Vec<u8>, Score)> + 'a>;

/// A set of members, ordered by score and then by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SortedSet {
    scores: BTreeMap<Vec<u8>, Score>,
    order: BTreeSet<(Score, Vec<u8>)>,
}

impl SortedSet {
    pub(crate) fn len(&self) -> usize {
        self.scores.len()
    }

    pub(crate) fn score(&self, member: &[u8]) -> Option<Score> {
        self.scores.get(member).copied()
    }

    pub(crate) fn rank(&self, member: &[u8]) -> Option<usize> {
        Some(self.order.range(..(self.score(member)?, member.to_vec())).count())
    }

    pub(crate) fn insert(&mut self, member: &[u8], score: Score) {
        self.remove(member);
        self.scores.insert(member.to_vec(), score);
        self.order.insert((score, member.to_vec()));
    }

    pub(crate) fn remove(&mut self, member: &[u8]) -> bool {
        let removed = self.scores.remove_entry(member);
        removed.is_some_and(|(member, score)| self.order.remove(&(score, member)))
    }

    /// Returns the members with these ranks. This walks from the nearer end of the set, so the
    /// first and last members are found quickly.
    pub(crate) fn by_rank(&self, ranks: Range<usize>) -> Members<'_> {
        let all = self.order.iter().map(|(score, member)| (member, *score));
        let after = self.len().saturating_sub(ranks.end);
        if ranks.start <= after {
            Box::new(all.skip(ranks.start).take(ranks.len()).collect::<Vec<_>>().into_iter())
        } else {
            Box::new(all.rev().skip(after).take(ranks.len()).collect::<Vec<_>>().into_iter().rev())
        }
    }

    pub(crate) fn by_score(&self, scores: Range<Score>) -> Members<'_> {
        let range = (scores.start, Vec::new())..(scores.end.max(scores.start), Vec::new());
        Box::new(self.order.range(range).map(|(score, member)| (member, *score)))
    }

    /// Returns the members from `start` up to but excluding `end`, where `None` sorts after every
    /// name. As in Redis, the result is only meaningful if all scores are equal.
    pub(crate) fn by_name(&self, start: Option<Vec<u8>>, end: Option<Vec<u8>>) -> Members<'_> {
        let Some(start) = start else { return Box::new(std::iter::empty()) };
        let end = end.map_or(Bound::Unbounded, |end| Bound::Excluded(end.max(start.clone())));
        let range = self.scores.range((Bound::Included(start), end));
        Box::new(range.map(|(member, score)| (member, *score)))
    }
}
