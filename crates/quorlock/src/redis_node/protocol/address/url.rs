//! Reads the URL of one node, for TCP, TLS or a Unix socket. An error names the part that is wrong
//! and what would be right.

use std::borrow::Cow;
use std::path::Path;

use redis::{ConnectionAddr, IntoConnectionInfo, ProtocolVersion, RedisConnectionInfo};

use crate::redis_node::protocol::address::{
    Address, Reason, SEVERAL, Server, has_separator, host_and_port, in_certificate,
};

const NO_TEXT: &str = "the user or password is no UTF-8 text when its percent-encoding is undone: write \
    a `%` in it as `%25`, or use `credentials`";
/// What a URL's scheme says.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scheme {
    Tcp,
    Tls,
    Unix,
}

pub(crate) const SOCKET: &str = "a socket is written `unix:///path`, with three slashes";
const LOGIN: &str = "the user and password of a socket are written `unix:///path?user=...&pass=...`; \
    or use `credentials`";

/// Reads `//path[?parameters]`, or the same without the two slashes.
pub(crate) fn read_socket(text: &str) -> Result<Address, Reason> {
    if !cfg!(unix) {
        return Err("there are `unix://` nodes on Unix only".into());
    }
    let path = text.strip_prefix("//").unwrap_or(text);
    let host = &path[..path.find(['/', '?', '#']).unwrap_or(path.len())];
    if host.contains('@') {
        return Err(LOGIN.into());
    }
    if !path[host.len()..].starts_with('/')
        || !(host.is_empty() || text.starts_with("//localhost/"))
    {
        return Err(SOCKET.into());
    }
    let path = &path[..path.find(['?', '#']).unwrap_or(path.len())];
    check(path)?;
    let mut url = redis::parse_redis_url(&format!("unix:{text}")).ok_or(SOCKET)?;
    if url.fragment().is_some_and(|fragment| !fragment.is_empty()) {
        return Err(FRAGMENT.into());
    }
    let parameters = read_parameters(url.query_pairs(), false)?;
    url.set_query(None);
    let info = url.into_connection_info().map_err(|_| SOCKET)?;
    let ConnectionAddr::Unix(path) = info.addr().clone() else { return Err(SOCKET.into()) };
    check_decoded(&path)?;
    let login = parameters.into_login(&RedisConnectionInfo::default())?;
    Ok(Address { server: Server::Unix { path }, login })
}

pub(crate) const FRAGMENT: &str = "a fragment (behind `#`) is not supported: a database is written `/2`, \
    a `#` in a password or path is `%23`, and certificates are always verified";

/// What the parameters of a URL say.
#[derive(Default)]
pub(crate) struct Parameters {
    pub(crate) db: Option<i64>,
    protocol: Option<ProtocolVersion>,
    user: Option<String>,
    password: Option<String>,
    pub(crate) tls_server_name: Option<String>,
}

/// Parts of the names of ignored parameters, in lower case and without `_` and `-`: with these,
/// other clients say how to connect, and nothing about which lock is meant.
const IGNORED: &str = "abortconnect backoff clientname connectionname connmax decoderesponses encoding family \
    healthcheck idle identity keepalive lazy libname library libver maxactive maxconn nodelay offlinequeue \
    persistent pool readsize readycheck retries retry singleconnection timeout";

/// The longest name of a parameter that is repeated in a message.
const MAX_REPEATED_BYTES: usize = 32;

impl Scheme {
    /// Reads a scheme in lower case.
    fn parse(word: &str) -> Option<Self> {
        match word {
            "redis" | "valkey" => Some(Self::Tcp),
            "rediss" | "valkeys" => Some(Self::Tls),
            "unix" | "redis+unix" | "valkey+unix" => Some(Self::Unix),
            _ => None,
        }
    }
}

/// Reads the URL of one node, without blanks around it.
pub(crate) fn read(text: &str) -> Result<Address, Reason> {
    let (word, rest) = text.split_once(':').unwrap_or((text, ""));
    let word = word.to_ascii_lowercase();
    let scheme = Scheme::parse(&word).ok_or_else(|| bad_scheme(&word, text))?;
    check_single(&rest.to_ascii_lowercase())?;
    match scheme {
        Scheme::Unix => read_socket(rest),
        Scheme::Tls if !cfg!(feature = "tls") => Err("TLS needs quorlock's feature `tls`".into()),
        scheme => {
            let rest = rest.strip_prefix("//");
            let rest = rest.ok_or("two slashes and the host come behind `redis:`")?;
            server(rest, scheme == Scheme::Tls)
        }
    }
}

/// Refuses a second URL behind the first, whose password would otherwise be shown as a part of a
/// path or parameter.
fn check_single(rest: &str) -> Result<(), &'static str> {
    let urls = ["redis:/", "rediss:/", "valkey:/", "valkeys:/", "unix:/"];
    if urls.iter().any(|url| rest.contains(url)) {
        return Err("a second URL begins in the middle of it: a comma, a blank or a line end, \
            and nothing else, separates nodes");
    }
    Ok(())
}

/// Why this word, up to the first colon of a URL, is not the scheme of a node.
fn bad_scheme(word: &str, text: &str) -> Reason {
    const IN_FRONT: &str =
        "a quotation mark, bracket or another sign stands in front of it: leave it out";
    let has_scheme = text.contains("://");
    let bare = word.trim_start_matches(|char: char| !char.is_ascii_alphanumeric());
    let reason = match word {
        _ if text.is_empty() => {
            "it is empty: leave out the comma, or set the variable that stands there (a comma \
             that ends a password is `%2C`)"
        }
        "tls" | "ssl" | "https" | "redis+tls" | "redis+ssl" | "valkey+tls" | "valkey+ssl" => {
            "TLS is asked for with `rediss://`"
        }
        "file" | "redis-socket" | "redis+socket" | "valkey-socket" => SOCKET,
        _ if word.contains("sentinel") || word.contains("cluster") => {
            "Sentinel and Cluster are not supported: every node is a server of its own, with \
             its own `redis://`"
        }
        _ if has_scheme && Scheme::parse(bare).is_some() => IN_FRONT,
        _ if word.starts_with(['$', '{', '<', '%']) => "it is a placeholder that was not filled in",
        _ if word.contains('=') => "the name of a variable stands in front of it: leave it out",
        _ if word.starts_with('/') && !word.starts_with("//") => SOCKET,
        _ if word.starts_with(['"', '\'', '`', '“', '‘', '(', '-', '#']) => IN_FRONT,
        _ if has_scheme => {
            "its scheme is not that of a Redis server: write `redis://`, `rediss://` (TLS) or \
             `unix://`"
        }
        _ => {
            "the scheme is missing: write `redis://` in front, `rediss://` for TLS, \
             `unix://` for a socket"
        }
    };
    reason.into()
}

/// Reads `[user:password@]host[:port][/db][?parameters]`.
fn server(text: &str, is_tls: bool) -> Result<Address, Reason> {
    let (front, tail) = text.split_at(text.find(['/', '?', '#']).unwrap_or(text.len()));
    let (login, host) = front.rsplit_once('@').unwrap_or(("", front));
    check_parts(text, login, tail)?;
    let (host, port) = host_and_port(host)?;
    let (login, name) = read_login(login, tail, is_tls)?;
    let server = if is_tls {
        Server::Tls { name: name.unwrap_or_else(|| host.clone()), host, port }
    } else {
        Server::Tcp { host, port }
    };
    Ok(Address { server, login })
}

/// Refuses a text that is not divided as it was meant.
fn check_parts(text: &str, login: &str, tail: &str) -> Result<(), &'static str> {
    // A URL parser ends the host at the first `/`, `?` or `#`, and would take the password in front
    // of it for the host.
    Err(if tail.contains('@') {
        "an `@` stands behind a `/`, `?` or `#`: percent-encode the password (`/` is `%2F`, `?` is \
         `%3F`, `#` is `%23`, `@` is `%40`), or use `credentials`"
    } else if text.split_once('#').is_some_and(|(url, _)| url.ends_with(char::is_whitespace)) {
        "a comment stands behind it (`#`): leave it out"
    } else if tail.split(['?', '#']).next().is_some_and(has_separator) {
        // As in `redis://a/0,b/0`.
        SEVERAL
    } else if has_host(login) {
        "it names several nodes, or a password with `@` and `,`: each node has its own `redis://`; \
         percent-encode the password (`@` is `%40`, `,` is `%2C`), or use `credentials`"
    } else {
        return Ok(());
    })
}

/// Whether the text before the last `@` contains the host of a first node and the login of a second
/// one: `u:p@a,u:p` of `u:p@a,u:p@b`, or `u@a,u` of `u@a,u@b`.
fn has_host(login: &str) -> bool {
    login.split('@').skip(1).any(|part| {
        let Some((host, second)) = part.split_once([',', ';', '|', ' ']) else { return false };
        (second.contains(':') || !login.contains(':')) && host_and_port(host).is_ok()
    })
}

/// Refuses what the driver's parser would drop or misunderstand.
fn check_login(login: &str, tail: &str) -> Result<(), &'static str> {
    Err(if login.contains(['\t', '\n', '\r']) {
        "a line break or tab stands in the user or password: percent-encode it (a line break is \
         `%0A`), or use `credentials`"
    } else if login.split(':').any(is_placeholder) {
        "the user or password is a placeholder that was not filled in (`{` in a password is `%7B`, \
         `<` is `%3C`)"
    } else if tail.contains(char::is_control) {
        "there is a line break or tab behind the host"
    } else {
        return Ok(());
    })
}

/// Reads what stands before the host and behind it: the login, and the name in the certificate if
/// it is not the host. The driver's parser undoes the percent-encoding.
fn read_login(
    login: &str,
    tail: &str,
    is_tls: bool,
) -> Result<(RedisConnectionInfo, Option<String>), Reason> {
    // A line end behind a password comes from the file that has the password.
    let login = login.trim_end_matches(['\t', '\n', '\r']);
    check_login(login, tail)?;
    let url = redis::parse_redis_url(&format!("redis://{login}@host{tail}"));
    let mut url = url.ok_or(NO_TEXT)?;
    if url.fragment().is_some_and(|fragment| !fragment.is_empty()) {
        return Err(FRAGMENT.into());
    }
    let mut parameters = read_parameters(url.query_pairs(), is_tls)?;
    let path = url.path().trim_matches('/');
    if !path.is_empty() {
        set(&mut parameters.db, database(path)?, "database")?;
    }
    url.set_path("");
    url.set_query(None);
    let info = url.into_connection_info().map_err(|_| NO_TEXT)?;
    let name = parameters.tls_server_name.take();
    Ok((parameters.into_login(info.redis_settings())?, name))
}

/// Whether a user or password is `${NAME}`, `{{ name }}` or `<name>` as a whole.
fn is_placeholder(text: &str) -> bool {
    let inner = [("${", "}"), ("{{", "}}"), ("<", ">")]
        .iter()
        .find_map(|(begin, end)| text.strip_prefix(begin)?.strip_suffix(end));
    inner.is_some_and(|name| {
        !name.is_empty()
            && name.chars().all(|char| char.is_ascii_alphabetic() || " _-.".contains(char))
    })
}

/// Refuses a path that is not what was meant, as far as its spelling shows. The path becomes the
/// node's name, so it must not contain a password.
fn check(path: &str) -> Result<(), &'static str> {
    let separates = |char: char| ",;|".contains(char) || char.is_whitespace();
    let lower_case = path.to_ascii_lowercase();
    Err(if path.contains(char::is_control) {
        "a line break or tab stands in the path"
    } else if path.split('/').any(|part| part.ends_with(separates)) {
        "a comma, semicolon, `|` or blank stands at the end of a socket's path, or before \
         a `/`: several nodes each have their own `unix://`; in a path, percent-encode it"
    } else if path.contains("@/") || is_login(path) {
        LOGIN
    } else if path.ends_with(['"', '\'', '`', '”']) {
        "a quotation mark stands behind the path: leave it out, or percent-encode it (`%22`, `%27`)"
    } else if ["${", "{{"].iter().any(|begin| path.contains(begin)) {
        "the path has a placeholder in it that was not filled in"
    } else if ["pass=", "password=", "user=", "db="].iter().any(|name| lower_case.contains(name)) {
        "parameters of a socket stand behind a `?`, as in `unix:///path?db=2&pass=...` (a `=` in \
         a path is `%3D`)"
    } else {
        return Ok(());
    })
}

/// Whether a path contains `user:secret@`, or a URL whose `@` may be behind a `?` in its password.
/// An `@` alone is usual: `/run/redis@6379.sock`.
fn is_login(path: &str) -> bool {
    path.contains("://") || path.rsplit_once('@').is_some_and(|(before, _)| before.contains(':'))
}

/// Refuses a path at which no socket can be.
fn check_decoded(path: &Path) -> Result<(), &'static str> {
    let is_in_socket = path.parent().and_then(Path::extension).is_some_and(|end| end == "sock");
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    if is_in_socket && name.iter().all(u8::is_ascii_digit) {
        return Err("the database of a socket is written `?db=2`");
    }
    if path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        return Err("the path names a folder, not a socket");
    }
    #[cfg(unix)]
    std::os::unix::net::SocketAddr::from_pathname(path)
        .map_err(|_| "the path is too long for a socket, or has a NUL in it")?;
    Ok(())
}

impl Parameters {
    /// Adds the user and password that stand before the host.
    pub(crate) fn into_login(
        mut self,
        before_host: &RedisConnectionInfo,
    ) -> Result<RedisConnectionInfo, Reason> {
        for (place, value, what) in [
            (&mut self.user, before_host.username(), "user"),
            (&mut self.password, before_host.password(), "password"),
        ] {
            place.take_if(|given| given.is_empty());
            if let Some(value) = value.filter(|value| !value.is_empty()) {
                set(place, value.to_owned(), what)?;
            }
        }
        let login = match (self.user, self.password) {
            (None, None) => RedisConnectionInfo::default(),
            (None, Some(password)) => RedisConnectionInfo::default().set_password(password),
            // The driver sends no user without a password.
            (Some(user), password) => RedisConnectionInfo::default()
                .set_username(user)
                .set_password(password.unwrap_or_default()),
        };
        // A server reports changes of keys only in RESP3.
        let protocol = self.protocol.unwrap_or(ProtocolVersion::RESP3);
        Ok(login.set_db(self.db.unwrap_or(0)).set_protocol(protocol))
    }
}

/// Reads the parameters of a node; `is_tls` says whether its scheme asks for TLS.
pub(crate) fn read_parameters<'a>(
    pairs: impl Iterator<Item = (Cow<'a, str>, Cow<'a, str>)>,
    is_tls: bool,
) -> Result<Parameters, Reason> {
    let mut all = Parameters::default();
    for (name, value) in pairs {
        let known = name.to_ascii_lowercase().replace(['_', '-'], "");
        match &*known {
            "db" | "database" | "dbindex" => set(&mut all.db, database(&value)?, "database")?,
            "protocol" => set(&mut all.protocol, protocol(&value)?, "protocol")?,
            "user" | "username" => set(&mut all.user, value.into_owned(), "user")?,
            "pass" | "password" => set(&mut all.password, value.into_owned(), "password")?,
            "tlsservername" => {
                set(&mut all.tls_server_name, server_name(&value, is_tls)?, "tls_server_name")?;
            }
            _ if IGNORED.split(' ').any(|part| known.contains(part)) => {}
            _ if agrees_with_scheme(&known, &value, is_tls) => {}
            // This may be the rest of a password that has an `&`.
            _ if all.password.is_some() || value.is_empty() => return Err(refusal(&known, "")),
            _ => return Err(refusal(&known, &name)),
        }
    }
    Ok(all)
}

/// Sets a value, unless another one was given before.
pub(crate) fn set<T: PartialEq>(place: &mut Option<T>, value: T, what: &str) -> Result<(), Reason> {
    if place.as_ref().is_some_and(|before| *before != value) {
        return Err(format!("the {what} is given twice, and differently: give it once").into());
    }
    *place = Some(value);
    Ok(())
}

/// Reads the number of a database.
pub(crate) fn database(text: &str) -> Result<i64, Reason> {
    match text.parse() {
        Ok(number) if number < 0 => Err("a database number is not below zero".into()),
        Ok(number) => Ok(number),
        Err(_) => Err(
            "the database is no number, or too large: write it as in `redis://host/2`, or `?db=2`"
                .into(),
        ),
    }
}

fn protocol(text: &str) -> Result<ProtocolVersion, Reason> {
    match &*text.to_ascii_lowercase() {
        "2" | "resp2" => Ok(ProtocolVersion::RESP2),
        "3" | "resp3" => Ok(ProtocolVersion::RESP3),
        _ => Err("the parameter `protocol` is `resp2` or `resp3`".into()),
    }
}

fn server_name(text: &str, is_tls: bool) -> Result<String, Reason> {
    if !is_tls {
        return Err("the parameter `tls_server_name` needs TLS: write `rediss://`".into());
    }
    in_certificate(text).map_err(|why| format!("in `tls_server_name`, {why}").into())
}

/// Whether a parameter about TLS asks for what the scheme asks for anyway.
fn agrees_with_scheme(known: &str, value: &str, is_tls: bool) -> bool {
    let value = value.to_ascii_lowercase();
    match known {
        "ssl" | "tls" if !is_tls => matches!(&*value, "false" | "0" | "no"),
        "ssl" | "tls" | "sslcheckhostname" => is_tls && matches!(&*value, "true" | "1" | "yes"),
        "sslcertreqs" => is_tls && matches!(&*value, "required" | "cert_required"),
        _ => false,
    }
}

/// Why a parameter is refused. Repeats its name only if it looks like one: else it could be a part
/// of a password.
fn refusal(known: &str, name: &str) -> Reason {
    let is_plain = (1..=MAX_REPEATED_BYTES).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphabetic() || b"_-".contains(&byte));
    let what = if is_plain {
        format!("the parameter `{name}`")
    } else {
        "a parameter behind `?`".to_owned()
    };
    let instead = if ["ssl", "tls", "sni", "verify", "insecure"]
        .iter()
        .any(|word| known.contains(word))
    {
        "`rediss://` asks for TLS, which always verifies certificates; `tls_roots` and \
         `tls_identity` name them, and the parameter `tls_server_name` the host in a node's"
    } else if known.contains("sentinel") || known.contains("master") || known.contains("cluster") {
        "every node is a server of its own, without Sentinel or Cluster"
    } else if known.contains("prefix") {
        "use `prefix` of the builder"
    } else {
        "leave it out; `db`, `protocol`, `user`, `password` and timeouts are known (an `&` in a \
         password is `%26`)"
    };
    format!("{what} is not supported: {instead}").into()
}

#[cfg(test)]
mod tests;
