//! Fuzz targets for the parts of the library that parse external input.
//!
//! Both the `fuzz` binary, which works on stable Rust, and the `cargo fuzz` targets in the
//! repository's `fuzz` directory call [`Target::check`].

mod input;
mod reply;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use quorlock::seam::fuzz::{keys, nodes};
use rand::SeedableRng;
use rand::rngs::StdRng;

// The limits that the documentation of `InvalidInput` states.
const MAX_KEY_BYTES: usize = 1024;
const MAX_NAMES: usize = 64;
const RESERVED_PREFIX: &str = "quorlock:";

/// The password used by the URLs in the corpus.
const SECRET: &str = "S3CRET";

/// A part of the library that can be fuzzed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The parser for replies from a node.
    Reply,
    /// The parser for node URLs.
    Url,
    /// The validation of key prefixes and resource names.
    Names,
}

impl Target {
    /// All targets.
    pub const ALL: [Self; 3] = [Self::Reply, Self::Url, Self::Names];

    /// Passes one input to the library and checks the result.
    ///
    /// # Errors
    ///
    /// Returns a description of the problem if the library handles the input incorrectly.
    pub fn check(self, input: &[u8]) -> Result<(), String> {
        match self {
            Self::Reply => reply::check(input),
            Self::Url => check_urls(&String::from_utf8_lossy(input)),
            Self::Names => check_names(&String::from_utf8_lossy(input)),
        }
    }

    /// Returns the seed corpus, which contains typical inputs and known edge cases.
    pub fn corpus(self) -> Vec<Vec<u8>> {
        match self {
            Self::Reply => input::replies(),
            Self::Url => input::urls(),
            Self::Names => input::names(),
        }
    }

    /// Generates the input with the given number. The result depends only on the arguments.
    pub fn input(self, corpus: &[Vec<u8>], seed: u64, number: u64) -> Vec<u8> {
        // The first inputs are the unmodified corpus entries.
        if let Some(whole) = usize::try_from(number).ok().and_then(|index| corpus.get(index)) {
            return whole.clone();
        }
        let mut rng = StdRng::seed_from_u64(seed.rotate_left(32) ^ number);
        input::mutated(corpus, &mut rng)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Reply => "reply",
            Self::Url => "url",
            Self::Names => "names",
        })
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|target| target.to_string() == name);
        found.ok_or_else(|| format!("unknown target '{name}': expected reply, url or names"))
    }
}

/// Checks that the library rejects names if and only if they exceed a documented limit, and that it
/// derives one key from each distinct name.
///
/// If `text` has several lines, the first is the key prefix and the rest are names.
fn check_names(text: &str) -> Result<(), String> {
    let (prefix, names) = text.split_once('\n').unwrap_or(("", text));
    let names: Vec<_> = names.split('\n').collect();
    let unique: BTreeSet<_> = names.iter().copied().collect();
    let is_valid = |name: &&str| {
        let key = format!("{prefix}{name}");
        !name.is_empty()
            && key.len() <= MAX_KEY_BYTES
            && !name.starts_with(RESERVED_PREFIX)
            && !key.starts_with(RESERVED_PREFIX)
    };
    let is_valid = unique.len() <= MAX_NAMES && unique.iter().all(is_valid);
    match keys(&names, prefix) {
        Ok(_) if !is_valid => Err("invalid names were accepted".to_owned()),
        Err(error) if is_valid => Err(format!("valid names were rejected: {error}")),
        Ok(keys) => {
            let expected: Vec<_> = unique.iter().map(|name| format!("{prefix}{name}")).collect();
            (keys == expected).then_some(()).ok_or_else(|| format!("unexpected keys: {keys:?}"))
        }
        Err(_) => Ok(()),
    }
}

/// Checks that errors are a single line, that no error or node name reveals the password, and that
/// parsing a node's name as a URL yields the same name.
fn check_urls(text: &str) -> Result<(), String> {
    let names = match nodes(text) {
        Ok(names) => names,
        Err(error) => {
            let message = error.to_string();
            if message.contains(char::is_control) {
                return Err(format!("the error contains a control character: {message:?}"));
            }
            // Only the error for a duplicate server quotes the input. It includes the server's
            // name, and a mutation may have moved the password into that name.
            let must_hide = is_secret_outside_addresses(text) || !message.contains("given twice");
            return if must_hide {
                check_no_secret(&format!("{message} {error:?}"))
            } else {
                Ok(())
            };
        }
    };
    if names.is_empty() || names.iter().any(String::is_empty) {
        return Err("a node has no name".to_owned());
    }
    if is_secret_outside_addresses(text) {
        check_no_secret(&names.join(","))?;
    }
    // A Unix socket is named after its path, which does not parse as a `redis://` URL.
    for name in names.iter().filter(|name| !name.starts_with('/')) {
        let again = nodes(&format!("redis://{name}"));
        if again.as_ref() != Ok(&vec![name.clone()]) {
            return Err(format!("node name {name:?} does not round-trip: got {again:?}"));
        }
    }
    Ok(())
}

/// Fails if `message` contains the password. The comparison ignores case because host names are
/// converted to lowercase.
fn check_no_secret(message: &str) -> Result<(), String> {
    if message.to_ascii_uppercase().contains(SECRET) {
        return Err(format!("the password was leaked: {message}"));
    }
    Ok(())
}

/// Returns `true` if the password is not part of any host name or socket path. It may appear before
/// a host's `@` or after a `?`. Each URL in `text` is checked separately.
fn is_secret_outside_addresses(text: &str) -> bool {
    let text = text.to_ascii_uppercase();
    let mut is_socket = false;
    text.split(":/").all(|url| {
        let address = if is_socket { url } else { url.rsplit('@').next().unwrap_or_default() };
        is_socket = url.ends_with("UNIX");
        !address.split(['?', '#']).next().unwrap_or_default().contains(SECRET)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_corpus_and_a_thousand_mutations_pass() {
        for target in Target::ALL {
            let corpus = target.corpus();
            let count = u64::try_from(corpus.len()).unwrap() + 1000;
            for number in 0..count {
                let input = target.input(&corpus, 0, number);
                assert_eq!(target.check(&input), Ok(()), "{target} {number}");
            }
        }
    }

    #[test]
    fn an_input_depends_only_on_its_seed_and_number() {
        let corpus = Target::Reply.corpus();
        let draw = |seed, number| Target::Reply.input(&corpus, seed, number);
        assert_eq!(draw(1, 5000), draw(1, 5000));
        assert_ne!(draw(1, 5000), draw(2, 5000));
        assert_ne!(draw(1, 5000), draw(1, 5001));
    }
}
