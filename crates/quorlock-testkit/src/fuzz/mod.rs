//! Fuzz targets for the parts of the library that parse external input.
//!
//! Both the `fuzz` binary, which works on stable Rust, and the `cargo fuzz` targets in the
//! repository's `fuzz` directory call [`Target::check`].

mod input;
mod reply;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use quorlock::seam::fuzz::{keys, nodes, witness_answers};
use rand::SeedableRng;
use rand::rngs::StdRng;

// The limits that the documentation of `InvalidInput` states.
const MAX_KEY_BYTES: usize = 1024;
const MAX_NAMES: usize = 64;
const RESERVED_PREFIX: &str = "quorlock:";

/// The longest acceptable error about witnesses. It has room for a few host names of maximum length.
const MAX_MESSAGE_BYTES: usize = 2048;

/// The password used by the URLs in the corpus.
const SECRET: &str = "S3CRET";

/// A part of the library that can be fuzzed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The parsers for replies from a node, a sentinel or a cluster member.
    Reply,
    /// The parser for node URLs.
    Url,
    /// The validation of key prefixes and resource names.
    Names,
}

/// How an input passed the checks of its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Pass {
    /// Every check passed without an exemption.
    Strict,
    /// The library quoted the password, but a mutation had moved it into an address.
    PasswordInAddress,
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
        self.judge(input).map(drop)
    }

    /// Checks one input like [`check`](Self::check), and returns whether it needed an exemption.
    ///
    /// # Errors
    ///
    /// Returns a description of the problem if the library handles the input incorrectly.
    pub fn judge(self, input: &[u8]) -> Result<Pass, String> {
        match self {
            Self::Reply => {
                reply::check(input)?;
                check_witness(input)?;
                Ok(Pass::Strict)
            }
            Self::Url => check_urls(&String::from_utf8_lossy(input)),
            Self::Names => {
                check_names(&String::from_utf8_lossy(input))?;
                Ok(Pass::Strict)
            }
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

/// Checks that nothing a witness says can make an error long, or add control characters to it.
fn check_witness(input: &[u8]) -> Result<(), String> {
    let is_unsafe =
        |text: &String| text.len() > MAX_MESSAGE_BYTES || text.contains(char::is_control);
    let unsafe_message = witness_answers(input).into_iter().find(is_unsafe);
    unsafe_message.map_or(Ok(()), |message| Err(format!("unsafe message: {message:?}")))
}

/// Checks that errors are a single line, that no error or node name reveals the password, and that
/// parsing a node's name as a URL yields the same name.
fn check_urls(text: &str) -> Result<Pass, String> {
    let is_in_address = !is_secret_outside_addresses(text);
    let names = match nodes(text) {
        Ok(names) => names,
        Err(error) => {
            let message = error.to_string();
            if message.contains(char::is_control) {
                return Err(format!("the error contains a control character: {message:?}"));
            }
            // Only these two errors quote the input. They include host names, and a mutation may
            // have moved the password into one of those.
            let names_hosts = message.contains("given twice")
                || message.contains("the name of the group is missing");
            let is_excused = is_in_address && names_hosts;
            return check_no_secret(&format!("{message} {error:?}"), is_excused);
        }
    };
    if names.is_empty() || names.iter().any(String::is_empty) {
        return Err("a node has no name".to_owned());
    }
    let pass = check_no_secret(&names.join(","), is_in_address)?;
    // The names of Unix sockets and groups do not parse as `redis://` URLs.
    let is_server = |name: &&String| {
        !["", "sentinel", "cluster"].contains(&name.split('/').next().unwrap_or_default())
    };
    for name in names.iter().filter(is_server) {
        let again = nodes(&format!("redis://{name}"));
        if again.as_ref() != Ok(&vec![name.clone()]) {
            return Err(format!("node name {name:?} does not round-trip: got {again:?}"));
        }
    }
    Ok(pass)
}

/// Fails if `message` contains the password, unless that is excused. The comparison ignores case
/// because host names are converted to lowercase.
fn check_no_secret(message: &str, is_excused: bool) -> Result<Pass, String> {
    if !message.to_ascii_uppercase().contains(SECRET) {
        Ok(Pass::Strict)
    } else if is_excused {
        Ok(Pass::PasswordInAddress)
    } else {
        Err(format!("the password was leaked: {message}"))
    }
}

/// Returns `true` if the password is not part of any host name or socket path. It may appear before
/// a host's `@` or after a `?`, except in a parameter that names a group or its hosts. Each URL in
/// `text` is checked separately.
fn is_secret_outside_addresses(text: &str) -> bool {
    let text = text.to_ascii_uppercase();
    let mut is_socket = false;
    text.split(":/").all(|url| {
        let address = if is_socket { url } else { url.rsplit('@').next().unwrap_or_default() };
        is_socket = url.ends_with("UNIX");
        let (before_query, query) = address.split_once(['?', '#']).unwrap_or((address, ""));
        let is_address = |name: &str| {
            let name = name.replace(['_', '-'], "");
            ["MASTER", "SERVICENAME", "NODE", "ADDR"].iter().any(|part| name.contains(part))
        };
        let mut parameters = query.split('&').filter_map(|parameter| parameter.split_once('='));
        !before_query.contains(SECRET)
            && !parameters.any(|(name, value)| is_address(name) && value.contains(SECRET))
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
    fn the_parser_and_its_reference_agree_on_every_claimant() {
        for claimant in 0..10 {
            let reply = format!("*2\r\n:{claimant}\r\n:9999\r\n");
            assert_eq!(Target::Reply.check(reply.as_bytes()), Ok(()), "{claimant}");
        }
    }

    #[test]
    fn the_error_for_a_missing_group_name_may_quote_a_host_but_not_a_password() {
        assert_eq!(check_urls("redis+sentinel://S3CRET"), Ok(Pass::PasswordInAddress));
        let with_password = "redis+sentinel://u:S3CRET@a";
        assert!(is_secret_outside_addresses(with_password));
        assert_eq!(check_urls(with_password), Ok(Pass::Strict));
    }

    #[test]
    fn the_corpus_has_a_valid_answer_from_each_kind_of_witness() {
        let corpus = Target::Reply.corpus();
        assert_eq!(corpus.iter().flat_map(|input| witness_answers(input)).count(), 2);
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
