//! Rejects the options that the embedded node has, but that are newer than Redis 6.0.

use crate::embedded::reply::{Args, SYNTAX, lossy};

/// The version that a node reports while it applies [`check`].
pub(crate) const VERSION: &str = "6.0.14";

/// Returns the error of Redis 6.0 if it would not understand `args`. `name` is the command in lowercase.
pub(super) fn check(name: &str, args: &Args) -> Result<(), String> {
    let words: Vec<String> = args.iter().map(|word| lossy(word).to_uppercase()).collect();
    let has_option = |first: usize, options: &[&str]| {
        words.iter().skip(first).any(|word| options.contains(&word.as_str()))
    };
    let word_at = |index: usize| words.get(index).map_or_default(String::as_str);
    let is_too_new = match name {
        "zrange" => has_option(4, &["BYSCORE", "BYLEX", "REV", "LIMIT"]),
        "zadd" => [word_at(2), word_at(3)].iter().any(|word| ["GT", "LT"].contains(word)),
        "set" => has_option(3, &["GET", "EXAT", "PXAT"]),
        "expire" | "pexpire" | "pexpireat" => args.len() > 3,
        "info" => args.len() > 2,
        "hello" => args.len() == 1,
        "script" => word_at(1) == "FLUSH" && args.len() > 2,
        "client" => match word_at(1) {
            "LIST" => word_at(2) == "ID",
            "KILL" => has_option(2, &["LADDR"]),
            subcommand => ["INFO", "TRACKINGINFO", "UNPAUSE"].contains(&subcommand),
        },
        _ => false,
    };
    if is_too_new { Err(SYNTAX.to_owned()) } else { Ok(()) }
}
