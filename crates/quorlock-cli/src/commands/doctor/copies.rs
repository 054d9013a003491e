//! Reports whether the copies of locks have begun, how much memory the copies take, and how far back they protect records.

use crate::commands::doctor::facts::{CopiedRecord, Copies, Facts, Node};
use crate::commands::doctor::findings::{Problem, Severity};
use crate::job::show::span;

const MEGABYTE: f64 = 1024.0 * 1024.0;

pub(crate) fn usage(node: &Node, _: &Facts) -> Option<Problem> {
    let server = node.server.as_ref()?;
    let may_evict = server.eviction_policy().may_evict() && !node.access.address.ignores_eviction();
    let copies = server.copies.filter(|copies| copies.bytes > 0 || may_evict)?;
    let Copies { bytes, include_locks, next_to_drop } = copies;
    let limit = server.number("maxmemory");
    let hides_limit = server.text("maxmemory").is_empty();
    let locks = match (include_locks, hides_limit) {
        (true, _) => "the copies of locks have begun",
        (false, false) => "the copies of locks have not begun",
        (false, true) => {
            "the server hides its memory limit, so its first eviction will stop new locks until their copies are complete"
        }
    };
    let mut size = format!("about {:.2} MB", bytes as f64 / MEGABYTE);
    if limit > 0 {
        size += &format!(" of {:.0} MB", limit as f64 / MEGABYTE);
    }
    let records =
        next_to_drop.map_or_else(|| "all records, and room for more".to_owned(), describe_limit);
    let why = "The copies restore locks and completion records after an eviction. Those of locks \
               begin when the server reports that it is three quarters full, or at its first eviction. \
               A record without a copy lasts until the server evicts it, and its job can then run again.";
    let problem = Problem::new("copies", Severity::Note, "keeps copies against evictions", why, "");
    Some(problem.with_detail(format!("{size}, with {records}; {locks}")))
}

/// Says which records have a copy. A recent record with a short lifetime can be among the first to lose it.
fn describe_limit(CopiedRecord { expires_in, age }: CopiedRecord) -> String {
    let period = age.map_or_default(|age| format!(" of the last {}", span(age)));
    format!("the records{period}, except those that expire within {}", span(expires_in))
}
