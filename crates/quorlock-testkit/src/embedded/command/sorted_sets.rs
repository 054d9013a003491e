//! Implements the commands that operate on sorted sets.

use std::ops::Range;

use super::collection::{read, remove, update};
use crate::embedded::reply::{Args, Outcome, Reply, SYNTAX, integer};
use crate::embedded::server::View;
use crate::embedded::sorted_set::{Members, Score, SortedSet};

pub(crate) fn zadd(view: &mut View<'_>, args: &Args) -> Outcome {
    let names = ["NX", "XX", "GT", "LT", "CH"];
    let is = |word: &[u8], name: &str| word.eq_ignore_ascii_case(name.as_bytes());
    let options = args[2..].iter().take_while(|word| names.iter().any(|name| is(word, name)));
    let (options, pairs) = args[2..].split_at(options.count());
    let [nx, xx, gt, lt, ch] = names.map(|name| options.iter().any(|word| is(word, name)));
    let (pairs @ [_, ..], []) = pairs.as_chunks::<2>() else { return Err(SYNTAX.to_owned()) };
    if nx && xx {
        return Err("ERR XX and NX options at the same time are not compatible".to_owned());
    }
    if (gt && lt) || (nx && (gt || lt)) {
        return Err("ERR GT, LT, and/or NX options at the same time are not compatible".to_owned());
    }
    let pairs = pairs.iter().map(|[score, member]| Some((Score::parse(score)?, member)));
    let pairs: Vec<_> = pairs.collect::<Option<_>>().ok_or("ERR value is not a valid float")?;
    update(view, &args[1], |set: &mut SortedSet| {
        let (before, mut written) = (set.len(), 0);
        for (score, member) in pairs {
            let is_allowed = match set.score(member) {
                None => !xx,
                Some(old) => !nx && ((score > old && !lt) || (score < old && !gt)),
            };
            if is_allowed {
                set.insert(member, score);
                written += 1;
            }
        }
        (if ch { written } else { set.len() - before }, written > 0)
    })
}

pub(crate) fn zrem(view: &mut View<'_>, args: &Args) -> Outcome {
    remove(view, &args[1], |set: &mut SortedSet| {
        args[2..].iter().filter(|member| set.remove(member)).count()
    })
}

pub(crate) fn zremrangebyscore(view: &mut View<'_>, args: &Args) -> Outcome {
    remove_range(view, &args[1], Selection::scores(&args[2], &args[3])?)
}

pub(crate) fn zremrangebyrank(view: &mut View<'_>, args: &Args) -> Outcome {
    remove_range(view, &args[1], Selection::Ranks(integer(&args[2])?, integer(&args[3])?))
}

fn remove_range(view: &mut View<'_>, key: &[u8], selection: Selection) -> Outcome {
    remove(view, key, |set: &mut SortedSet| {
        let members: Vec<_> = selection.members(set).map(|(member, _)| member.clone()).collect();
        members.iter().filter(|member| set.remove(member)).count()
    })
}

pub(crate) fn zcard(view: &mut View<'_>, args: &Args) -> Outcome {
    read(view, &args[1], |set: &SortedSet| Reply::count(set.len()))
}

pub(crate) fn zcount(view: &mut View<'_>, args: &Args) -> Outcome {
    let selection = Selection::scores(&args[2], &args[3])?;
    read(view, &args[1], |set| Reply::count(selection.members(set).count()))
}

pub(crate) fn zrank(view: &mut View<'_>, args: &Args) -> Outcome {
    read(view, &args[1], |set: &SortedSet| set.rank(&args[2]).map_or(Reply::Nil, Reply::count))
}

pub(crate) fn zscore(view: &mut View<'_>, args: &Args) -> Outcome {
    read(view, &args[1], |set: &SortedSet| {
        set.score(&args[2]).map_or(Reply::Nil, |score| Reply::bulk(score.to_string()))
    })
}

pub(crate) fn zrange(view: &mut View<'_>, args: &Args) -> Outcome {
    let options = RangeOptions::parse(&args[4..])?;
    let (min, max) = if options.reverse { (&args[3], &args[2]) } else { (&args[2], &args[3]) };
    let selection = match options.by {
        By::Score => Selection::scores(min, max)?,
        By::Name => Selection::Names(name_bound(min, b'(')?, name_bound(max, b'[')?),
        // The bitwise complement turns an index from one end into an index from the other.
        By::Rank if options.reverse => Selection::Ranks(!integer(min)?, !integer(max)?),
        By::Rank => Selection::Ranks(integer(min)?, integer(max)?),
    };
    // A negative offset selects nothing, and a negative count selects everything.
    let [offset, count] = options.limit.map(|n| usize::try_from(n).unwrap_or(usize::MAX));
    read(view, &args[1], |set| {
        let members = selection.members(set);
        let members = if options.reverse { Box::new(members.rev()) } else { members };
        let mut items = Vec::new();
        for (member, score) in members.skip(offset).take(count) {
            items.push(Reply::Bulk(member.clone()));
            items.extend(options.with_scores.then(|| Reply::bulk(score.to_string())));
        }
        Reply::Array(items)
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Name,
}

struct RangeOptions {
    by: By,
    reverse: bool,
    with_scores: bool,
    /// The offset and the count.
    limit: [i64; 2],
}

impl RangeOptions {
    const NO_LIMIT: [i64; 2] = [0, -1];

    fn parse(words: &Args) -> Result<Self, String> {
        let mut options =
            Self { by: By::Rank, reverse: false, with_scores: false, limit: Self::NO_LIMIT };
        let mut words = words.iter();
        while let Some(word) = words.next() {
            match (word.to_ascii_uppercase().as_slice(), words.as_slice()) {
                (b"WITHSCORES", _) => options.with_scores = true,
                (b"REV", _) if !options.reverse => options.reverse = true,
                (b"BYSCORE", _) if options.by == By::Rank => options.by = By::Score,
                (b"BYLEX", _) if options.by == By::Rank => options.by = By::Name,
                (b"LIMIT", [offset, count, rest @ ..]) => {
                    options.limit = [integer(offset)?, integer(count)?];
                    words = rest.iter();
                }
                _ => return Err(SYNTAX.to_owned()),
            }
        }
        match options.by {
            By::Rank if options.limit[1] != -1 => Err(format!(
                "{SYNTAX}, LIMIT is only supported in combination with either BYSCORE or BYLEX"
            )),
            By::Rank => Ok(Self { limit: Self::NO_LIMIT, ..options }),
            By::Name if options.with_scores => {
                Err(format!("{SYNTAX}, WITHSCORES not supported in combination with BYLEX"))
            }
            By::Name | By::Score => Ok(options),
        }
    }
}

/// A range of members.
enum Selection {
    /// The first and last rank. Negative ranks count from the end.
    Ranks(i64, i64),
    Scores(Range<Score>),
    /// The arguments of [`SortedSet::by_name`].
    Names(Option<Vec<u8>>, Option<Vec<u8>>),
}

impl Selection {
    fn scores(min: &[u8], max: &[u8]) -> Result<Self, String> {
        let bound = |word: &[u8], is_max: bool| {
            let exclusive = word.strip_prefix(b"(");
            // Redis reads an empty bound as zero.
            let number = Some(exclusive.unwrap_or(word)).filter(|number| !number.is_empty());
            let score = Score::parse(number.unwrap_or(b"0"));
            let score = score.ok_or("ERR min or max is not a float")?;
            Ok::<_, String>(if exclusive.is_some() == is_max { score } else { score.successor() })
        };
        Ok(Self::Scores(bound(min, false)?..bound(max, true)?))
    }

    fn members(self, set: &SortedSet) -> Members<'_> {
        match self {
            Self::Ranks(first, last) => {
                let length = i64::try_from(set.len()).expect("the size of a set fits in an i64");
                let absolute = |rank: i64| if rank < 0 { rank + length } else { rank };
                let clamp = |rank: i64| usize::try_from(rank.min(length)).unwrap_or(0);
                set.by_rank(clamp(absolute(first))..clamp(absolute(last).saturating_add(1)))
            }
            Self::Scores(scores) => set.by_score(scores),
            Self::Names(start, end) => set.by_name(start, end),
        }
    }
}

/// Converts a `BYLEX` argument to a bound of a half-open range. If the argument starts with the
/// bracket `after`, the bound is the first name that sorts after the given one.
fn name_bound(word: &[u8], after: u8) -> Result<Option<Vec<u8>>, String> {
    match word {
        b"-" => Ok(Some(Vec::new())),
        b"+" => Ok(None),
        [bracket, name @ ..] if *bracket == after => Ok(Some([name, b"\0"].concat())),
        [b'(' | b'[', name @ ..] => Ok(Some(name.to_vec())),
        _ => Err("ERR min or max not valid string range item".to_owned()),
    }
}
