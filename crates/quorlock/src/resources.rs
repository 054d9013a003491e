//! What is locked: a sorted set of unique names, and the keys that stand for them on the nodes.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use crate::error::invalid_input::{InvalidInput, MAX_KEY_BYTES, MAX_RESOURCES, RESERVED_PREFIX};

/// The prefix of the counters of fencing tokens.
pub(crate) const COUNTERS: &str = "quorlock:fence:";
/// The prefix of the keys that keep new readers out while a writer waits.
pub(crate) const BARS: &str = "quorlock:bar:";
/// The prefix of the queues of those that wait for a lock.
pub(crate) const QUEUES: &str = "quorlock:queue:";
/// The prefix of the records of successes.
pub(crate) const RECORDS: &str = "quorlock:done:";
/// The text with which the key of each membership record begins. The
/// [prefix](crate::Builder::prefix) of its clients follows. A stored format, so it stays as it is.
pub const MEMBERSHIP_KEY_PREFIX: &str = "quorlock:marker:";

/// The names that one lock covers: one or several, sorted and unique.
///
/// It is made from a name or a list of names; every method that takes resources takes
/// `impl Into<Resources>`. A node locks all of the resources or none, and two locks that share a
/// resource exclude each other.
///
/// Names are text, or with [`from_bytes`](Self::from_bytes) any bytes.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Resources(Arc<[Name]>);

impl Resources {
    /// Names that need not be text: a hash, a binary id, or a key that another program locks as
    /// well.
    ///
    /// The nodes store exactly these bytes, behind the [`prefix`](crate::Builder::prefix) if there
    /// is one. Bytes that are UTF-8 name the same lock as that text.
    ///
    /// ```
    /// use quorlock::Resources;
    ///
    /// let hash = [0x8f, 0x07, 0x5c];
    /// let resources = Resources::from_bytes([hash]);
    /// assert_eq!(resources.names_as_bytes().next(), Some(&hash[..]));
    /// assert_eq!(Resources::from_bytes([b"invoice:42"]), "invoice:42".into());
    /// ```
    pub fn from_bytes<T: AsRef<[u8]>>(names: impl IntoIterator<Item = T>) -> Self {
        Self::collect(names.into_iter().map(|name| Name::from_bytes(name.as_ref())))
    }

    /// The names in alphabetical order. One that is no text is escaped as in a Rust literal:
    /// `\xff`.
    pub fn names(&self) -> impl ExactSizeIterator<Item = &str> {
        self.0.iter().map(Name::as_str)
    }

    /// The names as bytes, in the same order as [`names`](Self::names).
    pub fn names_as_bytes(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.0.iter().map(Name::as_bytes)
    }

    /// Whether every name is text.
    #[cfg(feature = "serde")]
    pub(crate) fn are_text(&self) -> bool {
        self.0.iter().all(Name::is_text)
    }

    /// The names of all of these.
    pub(crate) fn union(all: &[Self]) -> Self {
        Self::collect(all.iter().flat_map(|names| names.0.iter().cloned()))
    }

    fn collect(names: impl Iterator<Item = Name>) -> Self {
        let mut names: Vec<Name> = names.collect();
        names.sort_unstable();
        names.dedup();
        Self(names.into())
    }
}

impl fmt::Debug for Resources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.iter()).finish()
    }
}

impl fmt::Display for Resources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, name) in self.0.iter().enumerate() {
            write!(f, "{}`{name}`", if i == 0 { "" } else { ", " })?;
        }
        Ok(())
    }
}

impl From<&str> for Resources {
    fn from(name: &str) -> Self {
        Self::from(name.to_owned())
    }
}

impl From<String> for Resources {
    fn from(name: String) -> Self {
        Self(Arc::new([name.into()]))
    }
}

impl From<&String> for Resources {
    fn from(name: &String) -> Self {
        Self::from(name.as_str())
    }
}

impl<T: Into<String>, const N: usize> From<[T; N]> for Resources {
    fn from(names: [T; N]) -> Self {
        Self::collect(names.into_iter().map(|name| name.into().into()))
    }
}

impl<T: Into<String>> From<Vec<T>> for Resources {
    fn from(names: Vec<T>) -> Self {
        Self::collect(names.into_iter().map(|name| name.into().into()))
    }
}

impl<T: AsRef<str>> From<&[T]> for Resources {
    fn from(names: &[T]) -> Self {
        Self::collect(names.iter().map(|name| name.as_ref().to_owned().into()))
    }
}

/// The lock keys of a set of resources. There is at least one, and number and lengths are within
/// the limits.
#[derive(Clone, Debug)]
pub(crate) struct Keys {
    resources: Resources,
    keys: Arc<[Name]>,
    waiter_keys: u64,
}

impl Keys {
    /// Puts `prefix` before every name.
    ///
    /// # Errors
    ///
    /// No resource, too many, an empty name, a key that is too long or begins with the reserved
    /// prefix.
    pub(crate) fn parse(resources: Resources, prefix: &str) -> Result<Self, InvalidInput> {
        match resources.0.len() {
            0 => return Err(InvalidInput::NoResources),
            count if count > MAX_RESOURCES => return Err(InvalidInput::TooManyResources { count }),
            _ => {}
        }
        let keys = if prefix.is_empty() {
            Arc::clone(&resources.0)
        } else {
            resources.0.iter().map(|name| name.behind(prefix)).collect()
        };
        for (name, key) in resources.0.iter().zip(keys.iter()) {
            check(name, key)?;
        }
        let waiter_keys = keys.iter().fold(0, |waiter_keys, key| waiter_keys | mark(key));
        Ok(Self { resources, keys, waiter_keys })
    }

    /// A key that is kept for the same resources.
    pub(crate) fn beside(&self, key: Name) -> Self {
        Self { resources: self.resources.clone(), waiter_keys: mark(&key), keys: Arc::new([key]) }
    }

    pub(crate) fn resources(&self) -> &Resources {
        &self.resources
    }

    pub(crate) fn shared(&self) -> Arc<[Name]> {
        Arc::clone(&self.keys)
    }

    pub(crate) fn as_slice(&self) -> &[Name] {
        &self.keys
    }

    /// The key of the queue of those that wait for these; see `enqueue.lua`.
    pub(crate) fn queue(&self) -> Self {
        let names: Vec<_> = self.keys.iter().map(Name::as_bytes).collect();
        let key = Name::from_bytes(&[QUEUES.as_bytes(), &names.join(&b'\0'), b":"].concat());
        self.beside(key)
    }

    /// The key of one place in that queue.
    pub(crate) fn place(&self, number: u64) -> Name {
        let queue = self.keys.first().map_or(&[][..], Name::as_bytes);
        Name::from_bytes(&[queue, number.to_string().as_bytes()].concat())
    }

    /// A bit for each key: two sets that share no bit share no key.
    pub(crate) fn waiter_keys(&self) -> u64 {
        self.waiter_keys
    }

    /// Whether they share a key.
    pub(crate) fn meet(&self, others: &Self) -> bool {
        self.waiter_keys & others.waiter_keys != 0
            && self.keys.iter().any(|key| others.keys.contains(key))
    }
}

fn mark(key: &Name) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key.as_bytes());
    1 << (hasher.finish() % u64::from(u64::BITS))
}

fn check(name: &Name, key: &Name) -> Result<(), InvalidInput> {
    let [name_bytes, key_bytes] = [name, key].map(Name::as_bytes);
    if name_bytes.is_empty() {
        return Err(InvalidInput::EmptyKey);
    }
    if key_bytes.len() > MAX_KEY_BYTES {
        return Err(InvalidInput::KeyTooLong { bytes: key_bytes.len() });
    }
    // The name is checked too: otherwise it would become reserved when the configured key prefix is
    // removed.
    if [name_bytes, key_bytes].iter().any(|bytes| bytes.starts_with(RESERVED_PREFIX.as_bytes())) {
        return Err(InvalidInput::ReservedPrefix { resource: name.as_str().to_owned() });
    }
    Ok(())
}

/// A lock name or a lock key. It is the bytes that count: names with equal bytes are equal, however
/// they were given.
#[derive(Clone)]
pub struct Name(Repr);

/// As large as a `String`: nearly every name is text, and costs nothing more.
#[derive(Clone)]
enum Repr {
    Text(String),
    NoText(Box<NoText>),
}

/// Bytes that are no UTF-8.
#[derive(Clone)]
struct NoText {
    bytes: Vec<u8>,
    /// For people: the bytes as in a Rust literal, `\xff`.
    escaped: String,
}

impl Name {
    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        Self(match std::str::from_utf8(bytes) {
            Ok(text) => Repr::Text(text.to_owned()),
            Err(_) => {
                let escaped = bytes.escape_ascii().to_string();
                Repr::NoText(Box::new(NoText { bytes: bytes.to_owned(), escaped }))
            }
        })
    }

    /// The name as the nodes know it.
    pub fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            Repr::Text(text) => text.as_bytes(),
            Repr::NoText(name) => &name.bytes,
        }
    }

    /// The name for people. Bytes that are no text are escaped.
    pub fn as_str(&self) -> &str {
        match &self.0 {
            Repr::Text(text) => text,
            Repr::NoText(name) => &name.escaped,
        }
    }

    #[cfg(any(test, feature = "serde"))]
    pub(crate) fn is_text(&self) -> bool {
        matches!(self.0, Repr::Text(_))
    }

    /// The key that consists of `prefix` and this name.
    pub(crate) fn behind(&self, prefix: &str) -> Self {
        self.between(prefix, "")
    }

    /// The key that consists of `prefix`, this name and `suffix`.
    pub(crate) fn between(&self, prefix: &str, suffix: &str) -> Self {
        let text = format!("{prefix}{}{suffix}", self.as_str());
        Self(match &self.0 {
            Repr::Text(_) => Repr::Text(text),
            Repr::NoText(name) => {
                let bytes = [prefix.as_bytes(), &name.bytes, suffix.as_bytes()].concat();
                Repr::NoText(Box::new(NoText { bytes, escaped: text }))
            }
        })
    }
}

impl From<String> for Name {
    fn from(text: String) -> Self {
        Self(Repr::Text(text))
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Repr::Text(text) => fmt::Debug::fmt(text, f),
            Repr::NoText(name) => write!(f, "b\"{}\"", name.escaped),
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Repr::Text(text) => fmt::Display::fmt(&text.escape_debug(), f),
            Repr::NoText(name) => f.write_str(&name.escaped),
        }
    }
}

impl PartialEq for Name {
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for Name {}

impl PartialOrd for Name {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Name {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl Hash for Name {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

impl Borrow<[u8]> for Name {
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

/// The patterns of all keys that clients with this [prefix](crate::Builder::prefix) use, as
/// `ACL SETUSER` takes them. The first is that of the locks.
pub fn key_patterns(prefix: &str) -> Vec<String> {
    if prefix.is_empty() {
        return vec!["~*".to_owned()];
    }
    let beside = [COUNTERS, BARS, QUEUES, RECORDS].map(|keys| format!("~{keys}{prefix}*"));
    let all = [format!("~{prefix}*")].into_iter().chain(beside);
    all.chain([format!("~{MEMBERSHIP_KEY_PREFIX}{prefix}")]).collect()
}

#[cfg(test)]
mod tests;
