//! Parses and compares the hosts and ports in URLs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub(super) const DEFAULT_PORT: u16 = 6379;

pub(super) const MULTIPLE_NODES: &str = "the host, port or database contains a comma, semicolon, `|`, \
    space or line break; remove it, put any options after `?`, or start each node's URL with \
    `redis://` (`rediss://` for TLS) if you meant several nodes";
const PLACEHOLDER: &str = "the host or port contains an unexpanded placeholder or is \
    percent-encoded; use the literal value";

/// Parses `host[:port]`. The returned host is lowercase and has no brackets or trailing dot.
pub(super) fn host_and_port(text: &str) -> Result<(String, u16), &'static str> {
    host_and_port_or(text, DEFAULT_PORT)
}

/// Like [`host_and_port`], but with another default port.
pub(super) fn host_and_port_or(
    text: &str,
    default_port: u16,
) -> Result<(String, u16), &'static str> {
    if text.contains(['$', '{', '<']) {
        return Err(PLACEHOLDER);
    }
    if has_separator(text) {
        return Err(MULTIPLE_NODES);
    }
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => {
            let (address, port) = rest.split_once(']').ok_or("the host has a `[` without a `]`")?;
            (read_ipv6(address)?, port)
        }
        None => {
            let (host, port) = text.split_at(text.find(':').unwrap_or(text.len()));
            if port.matches(':').count() > 1 {
                return Err("too many `:` after the host; put an IPv6 address in brackets, as in \
                    `redis://[::1]:6379`, and follow a password with `@`");
            }
            (read_host_name(host)?, port)
        }
    };
    if host.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified()) {
        return Err("0.0.0.0 and [::] are wildcard addresses for listening; use an address that \
            clients can connect to");
    }
    Ok((host, read_port(port, default_port)?))
}

/// Returns whether a character is invisible, such as a byte order mark.
pub(super) fn is_zero_width(char: char) -> bool {
    matches!(char, '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}')
}

/// Returns whether `text` contains a character that is commonly used to separate list items.
pub(super) fn has_separator(text: &str) -> bool {
    text.contains(|char: char| ",;|".contains(char) || char.is_whitespace())
}

fn read_ipv6(address: &str) -> Result<String, &'static str> {
    if address.contains('%') {
        return Err("IPv6 zones such as `%eth0` are not supported; use a host name or an address \
            without a zone");
    }
    let address = address.parse::<Ipv6Addr>();
    let address = address.map_err(|_| "expected an IPv6 address inside the brackets")?;
    Ok(address.to_canonical().to_string())
}

/// Parses the name that a certificate must match. This is a host name, or an IP address with
/// optional brackets.
pub(super) fn read_certificate_name(text: &str) -> Result<String, &'static str> {
    let address = text.strip_circumfix('[', ']').unwrap_or(text);
    address
        .parse::<IpAddr>()
        .map_or_else(|_| read_host_name(text), |address| Ok(address.to_string()))
}

fn read_host_name(host: &str) -> Result<String, &'static str> {
    if let Some(reason) = host.chars().find_map(host_char_error) {
        return Err(reason);
    }
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    if host.is_empty() {
        return Err("the host is missing");
    }
    // This is the maximum length of a DNS name.
    if host.len() > 253 {
        return Err("the host is longer than 253 characters");
    }
    // A number without dots is allowed even if it is too large for an address, because it could be
    // a container name.
    if host.contains('.') && is_numeric_host(&host) && ipv4(&host).is_none() {
        return Err("the host is numeric but is not a valid IPv4 address");
    }
    Ok(host)
}

/// Returns an error message if the character is not allowed in a host name.
fn host_char_error(char: char) -> Option<&'static str> {
    let reason = match char {
        '-' | '_' | '.' => return None,
        char if char.is_ascii_alphanumeric() => return None,
        '"' | '\'' | '`' | '“' | '”' | '„' | '‘' | '’' | '[' | ']' | '(' | ')' => {
            "the host contains a quotation mark or bracket; remove it"
        }
        '%' | '}' | '>' => PLACEHOLDER,
        char if char == '\u{ad}' || char.is_control() || is_zero_width(char) => {
            "the host contains an invisible character; retype the name"
        }
        char if char.is_ascii() => {
            "the host contains an invalid character; only letters, digits, `-`, `_` and `.` are \
             allowed"
        }
        _ => {
            "the host contains a non-ASCII character; use Punycode (`xn--...`) for a name, or \
             ASCII digits for an address"
        }
    };
    Some(reason)
}

/// Parses the text after the host, which is either empty or a colon followed by an optional port
/// number.
fn read_port(text: &str, default: u16) -> Result<u16, &'static str> {
    let digits = match text.strip_prefix(':') {
        None if !text.is_empty() => {
            return Err("expected a port, such as `:6379`, after the closing `]`");
        }
        None | Some("") => return Ok(default),
        Some(digits) => digits,
    };
    // `parse` alone would accept a leading `+`.
    let port = digits.parse().ok().filter(|_| digits.bytes().all(|byte| byte.is_ascii_digit()));
    let port = port.filter(|port| *port != 0);
    port.ok_or(
        "the port must be a number from 1 to 65535 (if this is a password, follow it with \
        `@` and the host)",
    )
}

/// Returns whether every dot-separated part is a decimal, octal or hexadecimal number.
fn is_numeric_host(host: &str) -> bool {
    host.split('.').all(|part| match part.strip_prefix("0x") {
        Some(digits) => digits.bytes().all(|byte| byte.is_ascii_hexdigit()),
        None => !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit()),
    })
}

/// Parses a numeric host as an IPv4 address, including forms such as `127.1` and `0x7f000001` that
/// operating systems also accept.
fn ipv4(host: &str) -> Option<Ipv4Addr> {
    if !is_numeric_host(host) {
        return None;
    }
    // The URL parser that redis-rs uses normalizes these forms in an `http` URL, but not in a
    // `redis` URL.
    let url = redis::parse_redis_url("redis://host")?.join(&format!("http://{host}")).ok()?;
    url.host_str()?.parse().ok()
}

/// Returns whether `a` and `b` are the same host, ignoring differences in notation.
pub(super) fn is_same_host(a: &str, b: &str) -> bool {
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

/// Returns the IP address if `host` is an address literal. The IPv4 address 0 is treated as the
/// loopback address, because connecting to it reaches the local host.
fn address(host: &str) -> Option<IpAddr> {
    let address = host.parse().ok().or_else(|| ipv4(host).map(IpAddr::V4))?;
    Some(if address == Ipv4Addr::UNSPECIFIED { Ipv4Addr::LOCALHOST.into() } else { address })
}

/// Returns whether `host` is `localhost` or a loopback address.
pub(super) fn is_loopback(host: &str) -> bool {
    host == "localhost" || address(host).is_some_and(|address| address.is_loopback())
}
