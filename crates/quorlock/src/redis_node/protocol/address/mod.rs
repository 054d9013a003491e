//! A node's address: its server, its database, and the credentials for it.

#[cfg(feature = "redis-1")]
mod client;
mod url;

use std::borrow::Cow;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use redis::{ConnectionAddr, RedisConnectionInfo};

#[cfg(feature = "redis-1")]
pub(crate) use self::client::{RedisClient, take_over};
use crate::error::invalid_input::{InvalidInput, MAX_NODES};

const DEFAULT_PORT: u16 = 6379;

pub(crate) const SEVERAL: &str = "a comma, semicolon, `|`, blank or line break stands in the host, port \
    or database: each of several nodes has its own `redis://`; of one, leave it out";
const PLACEHOLDER: &str = "the host or port has a placeholder in it that was not filled in, or is \
    percent-encoded: write the name itself";

/// Reads `host[:port]`. The host that is returned is in lower case, without brackets and without a
/// dot at its end.
pub(crate) fn host_and_port(text: &str) -> Result<(String, u16), &'static str> {
    if text.contains(['$', '{', '<']) {
        return Err(PLACEHOLDER);
    }
    if has_separator(text) {
        return Err(SEVERAL);
    }
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => {
            let (address, port) = rest.split_once(']').ok_or("the host has a `[` without a `]`")?;
            (in_brackets(address)?, port)
        }
        None => {
            let (host, port) = text.split_at(text.find(':').unwrap_or(text.len()));
            if port.matches(':').count() > 1 {
                return Err("there are too many `:` behind the host: an IPv6 address stands in \
                    brackets, as in `redis://[::1]:6379`, and a password ends in `@`");
            }
            (named(host)?, port)
        }
    };
    if host.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified()) {
        return Err("0.0.0.0 and [::] are addresses to listen on: write the host by which \
            clients reach the server");
    }
    Ok((host, read_port(port)?))
}

/// Which part of a URL is wrong, and what would be right. Repeats nothing of the URL but the name
/// of a parameter: anything else can be a part of a password.
type Reason = Cow<'static, str>;

/// Where a server listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Server {
    /// A host name or address, and a port.
    Tcp {
        /// Lower case, without brackets.
        host: String,
        /// The port.
        port: u16,
    },
    /// A host name or address, and a port, behind TLS.
    Tls {
        /// Lower case, without brackets.
        host: String,
        /// The port.
        port: u16,
        /// The name that the certificate must show: the host, unless the URL says otherwise.
        name: String,
    },
    /// A Unix socket.
    Unix {
        /// The path of the socket.
        path: PathBuf,
    },
}

impl Server {
    /// Whether both are one server, with or without TLS and whichever way each is written. Two
    /// names or paths of one server are found only when the nodes are connected.
    fn is_same(&self, other: &Self) -> bool {
        use Server::{Tcp, Tls, Unix};
        match (self, other) {
            (Unix { path }, Unix { path: other }) => path == other,
            (
                Tcp { host, port } | Tls { host, port, .. },
                Tcp { host: other, port: other_port } | Tls { host: other, port: other_port, .. },
            ) => port == other_port && is_same_host(host, other),
            _ => false,
        }
    }
}

/// The address of a node, as its URL names it: a server, a database on it, and the login.
///
/// Its text is `host:port/db`. Nothing shows the password.
#[derive(Clone)]
pub struct Address {
    pub(crate) server: Server,
    pub(crate) login: RedisConnectionInfo,
}

impl Address {
    pub(crate) fn db(&self) -> i64 {
        self.login.db()
    }

    /// The host name or IP address, in lower case and without brackets; `None` for a Unix socket.
    pub fn host(&self) -> Option<&str> {
        match &self.server {
            Server::Tcp { host, .. } | Server::Tls { host, .. } => Some(host),
            Server::Unix { .. } => None,
        }
    }

    /// Whether the connection is encrypted with TLS.
    pub fn has_tls(&self) -> bool {
        matches!(self.server, Server::Tls { .. })
    }

    /// The user to log in as; `None` for the default user.
    pub fn user(&self) -> Option<&str> {
        self.login.username()
    }

    /// Whether the URL has a password.
    pub fn has_password(&self) -> bool {
        self.login.password().is_some_and(|password| !password.is_empty())
    }

    /// `host:port/db`.
    pub(crate) fn name(&self) -> String {
        format!("{}/{}", self.server_name(), self.login.db())
    }

    /// `host:port`, the same for every database and with or without TLS.
    fn server_name(&self) -> String {
        match &self.server {
            Server::Tcp { host, port } | Server::Tls { host, port, .. } if host.contains(':') => {
                format!("[{host}]:{port}")
            }
            Server::Tcp { host, port } | Server::Tls { host, port, .. } => format!("{host}:{port}"),
            Server::Unix { path } => path.display().to_string(),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name())
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Address").field(&self.name()).finish()
    }
}

/// Reads the addresses of the nodes in a list of URLs, as
/// [`Redlock::builder`](crate::Redlock::builder) does.
///
/// A text may name several nodes, separated by commas, blanks or line ends.
///
/// # Errors
///
/// There is no node, or there are too many; a URL is wrong; two nodes are on one server. The error
/// repeats no password.
pub fn parse_addresses(texts: &[String]) -> Result<Vec<Address>, InvalidInput> {
    let urls: Vec<_> = texts.iter().flat_map(|text| split(text)).collect();
    read_each(urls, |index, text| {
        url::read(text)
            .map_err(|reason| InvalidInput::BadUrl { index, reason: reason.into_owned() })
    })
}

/// Reads each of `nodes`, and checks that they can be the nodes of one handle.
fn read_each<T>(
    nodes: Vec<T>,
    read: impl Fn(usize, T) -> Result<Address, InvalidInput>,
) -> Result<Vec<Address>, InvalidInput> {
    match nodes.len() {
        0 => return Err(InvalidInput::NoNodes),
        count if count > MAX_NODES => return Err(InvalidInput::TooManyNodes { count }),
        _ => {}
    }
    let mut addresses: Vec<Address> = Vec::with_capacity(nodes.len());
    for (index, node) in nodes.into_iter().enumerate() {
        let address = read(index, node)?;
        if let Some(other) = addresses.iter().find(|other| other.server.is_same(&address.server)) {
            return Err(if other.db() == address.db() {
                InvalidInput::DuplicateNode { node: both(other.name(), address.name()) }
            } else {
                InvalidInput::MixedDatabases {
                    server: both(other.server_name(), address.server_name()),
                }
            });
        }
        addresses.push(address);
    }
    Ok(addresses)
}

/// The nodes of all texts in the types of redis-rs, for programs that connect to them with it.
/// These have no place for `tls_server_name`.
///
/// # Errors
///
/// There is no node, or there are too many; a URL is wrong; two nodes are on one server.
pub fn connections(
    texts: &[String],
) -> Result<Vec<(ConnectionAddr, RedisConnectionInfo)>, InvalidInput> {
    let connection = |Address { server, login }| {
        let server = match server {
            Server::Tcp { host, port } => ConnectionAddr::Tcp(host, port),
            Server::Tls { host, port, .. } => {
                ConnectionAddr::TcpTls { host, port, insecure: false, tls_params: None }
            }
            Server::Unix { path } => ConnectionAddr::Unix(path),
        };
        (server, login)
    };
    Ok(parse_addresses(texts)?.into_iter().map(connection).collect())
}

/// The name of a node that is given twice, in both spellings if there are two.
fn both(first: String, second: String) -> String {
    if first == second { first } else { format!("{first} (also written {second})") }
}

/// Whether a character is invisible, such as a byte-order mark.
fn has_no_width(char: char) -> bool {
    matches!(char, '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}')
}

/// Splits a text into the URLs of its nodes. Commas, blanks and line ends separate nodes, and a
/// node begins only where a scheme does (`redis://`): any other comma or blank belongs to the node
/// before it, since a password may contain them.
///
/// Two commas in a row, or one at an end, make an empty URL, which is refused later: a variable
/// that is not set must not make the list shorter.
pub(crate) fn split(text: &str) -> Vec<&str> {
    let text = text.trim_matches(is_blank);
    let mut starts = starts(text);
    if starts.first() != Some(&0) {
        starts.insert(0, 0);
    }
    let ends = starts.iter().skip(1).copied().chain([text.len()]);
    let mut nodes = Vec::with_capacity(starts.len());
    for (start, end) in starts.iter().copied().zip(ends) {
        let piece = &text[start..end];
        let node = piece.trim_end_matches(|char| char == ',' || is_blank(char));
        let commas = piece[node.len()..].matches(',').count();
        // Between two nodes one comma is usual, behind the last node none.
        let needed = usize::from(end < text.len());
        nodes.push(node);
        nodes.extend((needed..commas).map(|_| ""));
    }
    nodes
}

/// Where the schemes begin that stand at the start, or behind a comma or blank.
fn starts(text: &str) -> Vec<usize> {
    let starts = text.match_indices(":/").filter_map(|(colon, _)| {
        let before = text[..colon].trim_end_matches(is_of_scheme);
        let scheme = &text[before.len()..colon];
        let is_scheme = text[colon..].starts_with("://") || scheme.eq_ignore_ascii_case("unix");
        let is_apart = before.chars().next_back().is_none_or(|char| char == ',' || is_blank(char));
        (is_scheme && is_apart && scheme.starts_with(|char: char| char.is_ascii_alphabetic()))
            .then_some(before.len())
    });
    starts.collect()
}

fn is_of_scheme(char: char) -> bool {
    char.is_ascii_alphanumeric() || "+-.".contains(char)
}

/// Whether a character around a node has no meaning.
fn is_blank(char: char) -> bool {
    char.is_whitespace() || char.is_control() || has_no_width(char)
}

/// Whether a text contains what people write between nodes.
pub(crate) fn has_separator(text: &str) -> bool {
    text.contains(|char: char| ",;|".contains(char) || char.is_whitespace())
}

fn in_brackets(address: &str) -> Result<String, &'static str> {
    if address.contains('%') {
        return Err("an IPv6 zone (`%eth0`) is not supported: write a host name, or an address \
            that needs none");
    }
    let address = address.parse::<Ipv6Addr>();
    let address = address.map_err(|_| "only an IPv6 address stands in brackets")?;
    Ok(address.to_canonical().to_string())
}

/// Reads the name in a certificate: that of a host, or an address, which may stand in brackets.
pub(crate) fn in_certificate(text: &str) -> Result<String, &'static str> {
    let address = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    address.parse::<IpAddr>().map_or_else(|_| named(text), |address| Ok(address.to_string()))
}

fn named(host: &str) -> Result<String, &'static str> {
    if let Some(reason) = host.chars().find_map(objection) {
        return Err(reason);
    }
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    if host.is_empty() {
        return Err("it names no host");
    }
    // The limit of DNS.
    if host.len() > 253 {
        return Err("the host is longer than 253 characters");
    }
    // A single number that is too large for an address can be the name of a container.
    if host.contains('.') && is_in_numbers(&host) && ipv4(&host).is_none() {
        return Err("the host is written in numbers, and is no IPv4 address");
    }
    Ok(host)
}

/// Why no host name has this character, if none has.
fn objection(char: char) -> Option<&'static str> {
    let reason = match char {
        '-' | '_' | '.' => return None,
        char if char.is_ascii_alphanumeric() => return None,
        '"' | '\'' | '`' | '“' | '”' | '„' | '‘' | '’' | '[' | ']' | '(' | ')' => {
            "the host has a quotation mark or bracket in it: leave it out"
        }
        '%' | '}' | '>' => PLACEHOLDER,
        char if char == '\u{ad}' || char.is_control() || has_no_width(char) => {
            "the host has an invisible character in it: type the name anew"
        }
        char if char.is_ascii() => {
            "the host has a character that no host name has: it consists of letters, digits, `-`, `_`, `.`"
        }
        _ => {
            "the host has a character beyond ASCII: write the name in its form `xn--...`, and addresses in plain digits"
        }
    };
    Some(reason)
}

/// Reads what stands behind the host: nothing, or a colon and perhaps a number.
fn read_port(text: &str) -> Result<u16, &'static str> {
    let digits = match text.strip_prefix(':') {
        None if !text.is_empty() => {
            return Err("behind the `]` of the host comes only a port, as in `:6379`");
        }
        None | Some("") => return Ok(DEFAULT_PORT),
        Some(digits) => digits,
    };
    // `parse` alone would accept a plus.
    let port = digits.parse().ok().filter(|_| digits.bytes().all(|byte| byte.is_ascii_digit()));
    let port = port.filter(|port| *port != 0);
    port.ok_or("the port is no number from 1 to 65535 (a user and password end in `@`)")
}

/// Whether every part between dots is a number, decimal, octal or hexadecimal.
fn is_in_numbers(host: &str) -> bool {
    host.split('.').all(|part| match part.strip_prefix("0x") {
        Some(digits) => digits.bytes().all(|byte| byte.is_ascii_hexdigit()),
        None => !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit()),
    })
}

/// The IPv4 address that a host in numbers stands for. Operating systems also connect to `127.1`
/// and `0x7f000001`.
fn ipv4(host: &str) -> Option<Ipv4Addr> {
    if !is_in_numbers(host) {
        return None;
    }
    // The driver's URL parser reads such an address only in an `http` URL.
    let url = redis::parse_redis_url("redis://host")?.join(&format!("http://{host}")).ok()?;
    url.host_str()?.parse().ok()
}

/// Whether both are one host, whichever way each is written.
pub(crate) fn is_same_host(a: &str, b: &str) -> bool {
    let is_localhost = |name: &str, address: Option<IpAddr>| {
        name == "localhost"
            && address.is_some_and(|address| {
                address == Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST
            })
    };
    match [address(a), address(b)] {
        [Some(a), Some(b)] => a == b,
        [one, other] => a == b || is_localhost(a, other) || is_localhost(b, one),
    }
}

/// The address that a host is written as, if it is. Connecting to address 0 reaches the own
/// machine.
fn address(host: &str) -> Option<IpAddr> {
    let address = host.parse().ok().or_else(|| ipv4(host).map(IpAddr::V4))?;
    Some(if address == Ipv4Addr::UNSPECIFIED { Ipv4Addr::LOCALHOST.into() } else { address })
}

#[cfg(test)]
mod tests;
