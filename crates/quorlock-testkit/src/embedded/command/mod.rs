//! Looks up commands, checks whether the client may run them, and dispatches them.
//!
//! The submodules implement the commands for each data type and for connections.

mod collection;
mod hashes;
mod keys;
mod pubsub;
pub(crate) mod redis_6_0;
mod scan;
mod session;
mod sorted_sets;

use super::keyspace::{DATABASES, KeyEvent};
use super::reply::{Args, Outcome, Reply, SYNTAX, integer, lossy, unknown_subcommand};
use super::server::{Server, View};
use super::session::Session;
use crate::embedded::script_errors::own_error;

const SHA_LENGTH: usize = 40;

/// A command's handler, classified by the state that it accesses.
#[derive(Clone, Copy)]
pub(crate) enum Run {
    /// Reads keys.
    Read(fn(&mut View<'_>, &Args) -> Outcome),
    /// May change keys.
    Write(fn(&mut View<'_>, &Args) -> Outcome),
    /// Does not access keys.
    Plain(fn(&mut View<'_>, &Args) -> Outcome),
    /// Accesses the connection or the node's state. Not allowed inside scripts.
    Session(fn(&mut Server, &mut Session, &Args) -> Outcome),
    /// Runs a script. Not allowed inside scripts.
    Script(fn(&mut Server, &mut Session, &Args) -> Outcome),
}

pub(crate) struct Command {
    pub(crate) name: &'static str,
    /// The number of arguments, including the command name. A negative value `-n` means at least
    /// `n`.
    arity: isize,
    pub(crate) run: Run,
}

use Run::{Plain, Read, Script, Write};

const fn cmd(name: &'static str, arity: isize, run: Run) -> Command {
    Command { name, arity, run }
}

#[rustfmt::skip]
const COMMANDS: &[Command] = &[
    cmd("auth", -2, Run::Session(session::auth)),
    cmd("client", -2, Run::Session(session::client)),
    cmd("command", -1, Run::Session(command)),
    cmd("dbsize", 1, Read(keys::dbsize)),
    cmd("del", -2, Write(keys::del)),
    cmd("delex", 4, Write(keys::delex)),
    cmd("delifeq", 3, Write(keys::delifeq)),
    cmd("discard", 1, Run::Session(session::discard)),
    cmd("echo", 2, Plain(echo)),
    cmd("eval", -3, Script(eval)),
    cmd("evalsha", -3, Script(evalsha)),
    cmd("exec", 1, Run::Session(session::exec)),
    cmd("exists", -2, Read(keys::exists)),
    cmd("expire", -3, Write(keys::expire)),
    cmd("flushall", -1, Write(keys::flushall)),
    cmd("flushdb", -1, Write(keys::flushdb)),
    cmd("get", 2, Read(keys::get)),
    cmd("getrange", 4, Read(keys::getrange)),
    cmd("getset", 3, Write(keys::getset)),
    cmd("hdel", -3, Write(hashes::hdel)),
    cmd("hello", -1, Run::Session(session::hello)),
    cmd("hget", 3, Read(hashes::hget)),
    cmd("hgetall", 2, Read(hashes::hgetall)),
    cmd("hlen", 2, Read(hashes::hlen)),
    cmd("hmget", -3, Read(hashes::hmget)),
    cmd("hset", -4, Write(hashes::hset)),
    cmd("hsetnx", 4, Write(hashes::hsetnx)),
    cmd("incr", 2, Write(keys::incr)),
    cmd("info", -1, Plain(info)),
    cmd("keys", 2, Read(scan::keys)),
    cmd("lpush", -3, Write(keys::lpush)),
    cmd("multi", 1, Run::Session(session::multi)),
    cmd("persist", 2, Write(keys::persist)),
    cmd("pexpire", -3, Write(keys::pexpire)),
    cmd("pexpireat", -3, Write(keys::pexpireat)),
    cmd("ping", -1, Plain(ping)),
    cmd("pttl", 2, Read(keys::pttl)),
    cmd("publish", 3, Plain(pubsub::publish)),
    cmd("quit", -1, Run::Session(session::quit)),
    cmd("scan", -2, Read(scan::scan)),
    cmd("script", -2, Run::Session(script)),
    cmd("select", 2, Plain(select)),
    cmd("set", -3, Write(keys::set)),
    cmd("setnx", 3, Write(keys::setnx)),
    cmd("setrange", 4, Write(keys::setrange)),
    cmd("subscribe", -2, Run::Session(pubsub::subscribe)),
    cmd("time", 1, Plain(time)),
    cmd("ttl", 2, Read(keys::ttl)),
    cmd("type", 2, Read(keys::type_)),
    cmd("zadd", -4, Write(sorted_sets::zadd)),
    cmd("zcard", 2, Read(sorted_sets::zcard)),
    cmd("zcount", 4, Read(sorted_sets::zcount)),
    cmd("zrange", -4, Read(sorted_sets::zrange)),
    cmd("zrank", 3, Read(sorted_sets::zrank)),
    cmd("zrem", -3, Write(sorted_sets::zrem)),
    cmd("zremrangebyrank", 4, Write(sorted_sets::zremrangebyrank)),
    cmd("zremrangebyscore", 4, Write(sorted_sets::zremrangebyscore)),
    cmd("zscore", 3, Read(sorted_sets::zscore)),
];

/// The write commands that a server rejects when it is out of memory.
const NEED_MEMORY: [&str; 9] =
    ["getset", "hset", "hsetnx", "incr", "lpush", "set", "setnx", "setrange", "zadd"];

/// Commands that only some servers support.
const OPTIONAL: [&str; 2] = ["delex", "delifeq"];

impl Command {
    /// Looks up a command by name. An optional command is only found if it equals `native`.
    pub(crate) fn named(name: &[u8], native: Option<&str>) -> Option<&'static Self> {
        let named = COMMANDS.iter().find(|c| name.eq_ignore_ascii_case(c.name.as_bytes()))?;
        (!OPTIONAL.contains(&named.name) || native == Some(named.name)).then_some(named)
    }

    /// Looks up the command that `args` invokes, and checks the number of arguments.
    pub(crate) fn find(args: &Args, native: Option<&str>) -> Result<&'static Self, String> {
        let found = Self::named(&args[0], native);
        match found {
            None => Err(unknown(args)),
            Some(command) if !command.accepts(args.len()) => {
                Err(format!("ERR wrong number of arguments for '{}' command", command.name))
            }
            Some(command) => Ok(command),
        }
    }

    fn accepts(&self, words: usize) -> bool {
        match usize::try_from(self.arity) {
            Ok(exactly) => words == exactly,
            Err(_) => words >= self.arity.unsigned_abs(),
        }
    }

    /// Returns whether a client may send this command before authenticating.
    pub(crate) fn needs_no_password(&self) -> bool {
        ["auth", "hello", "quit"].contains(&self.name)
    }

    pub(crate) fn touches_keys(&self) -> bool {
        matches!(self.run, Read(_) | Write(_) | Script(_))
    }

    /// Returns the reply that a test has set for this command, if any.
    fn canned(&self, canned: Option<&(&str, Reply)>, args: &Args) -> Option<Outcome> {
        let applies = |pattern: &str| match pattern.split_once(' ') {
            Some((name, key)) => {
                name == self.name && args.get(1).is_some_and(|it| it == key.as_bytes())
            }
            None => pattern == self.name,
        };
        canned.filter(|(pattern, _)| applies(pattern)).map(|(_, reply)| match reply {
            Reply::Error(line) => Err(line.clone()),
            reply => Ok(reply.clone()),
        })
    }

    /// Executes a command that only needs a [`View`]. These are the only commands that scripts can
    /// call.
    pub(crate) fn run_in(&self, view: &mut View<'_>, args: &Args) -> Outcome {
        if let Some(outcome) = self.canned(view.canned, args) {
            return outcome;
        }
        if view.info.version == redis_6_0::VERSION {
            redis_6_0::check(self.name, args)?;
        }
        view.info.called.insert(self.name);
        view.info.note_command(args);
        match self.run {
            Read(run) => {
                let outcome = run(view, args);
                view.key_events.push(KeyEvent::Read);
                outcome
            }
            Write(_) if view.is_read_only => {
                Err("READONLY You can't write against a read only replica.".to_owned())
            }
            Write(_) if view.is_out_of_memory && NEED_MEMORY.contains(&self.name) => {
                Err("OOM command not allowed when used memory > 'maxmemory'.".to_owned())
            }
            Write(run) => {
                // Once a script has run one write command, it may run any others.
                view.is_out_of_memory = false;
                run(view, args)
            }
            Plain(run) => run(view, args),
            Run::Session(_) | Script(_) => {
                Err("ERR This Redis command is not allowed from script".to_owned())
            }
        }
    }
}

impl Server {
    pub(crate) fn execute(&mut self, session: &mut Session, args: &Args) -> Reply {
        self.try_execute(session, args).unwrap_or_else(Reply::Error)
    }

    fn try_execute(&mut self, session: &mut Session, args: &Args) -> Outcome {
        let command = Command::find(args, self.native);
        if let Some(transaction) = &mut session.transaction
            && let Some(queued) =
                transaction.queue(command.as_ref().map(|command| command.name), args)
        {
            return queued;
        }
        let command = command?;
        if self.resp2_only && command.name == "hello" {
            return Err(unknown(args));
        }
        if !session.authenticated && !command.needs_no_password() {
            return Err("NOAUTH Authentication required.".to_owned());
        }
        if self.refuses_native && self.native == Some(command.name) && !session.observer {
            let name = command.name;
            return Err(format!(
                "NOPERM User limited has no permissions to run the '{name}' command"
            ));
        }
        if let Some(line) = &self.failing
            && command.touches_keys()
            && !session.observer
        {
            return Err(line.clone());
        }
        if let Some(outcome) =
            command.canned(self.canned.as_ref().filter(|_| !session.observer), args)
        {
            return outcome;
        }
        match command.run {
            Run::Session(run) | Script(run) => {
                if self.info.version == redis_6_0::VERSION {
                    redis_6_0::check(command.name, args)?;
                }
                self.info.note_command(args);
                let first_call = self.info.trace.as_ref().map_or(0, Vec::len);
                let outcome = run(self, session, args);
                for call in self.info.trace.iter_mut().flatten().skip(first_call) {
                    call.insert(0, '\t');
                }
                outcome
            }
            _ => {
                let mut view = self.view(session).1;
                let outcome = command.run_in(&mut view, args);
                session.db = view.db;
                outcome
            }
        }
    }
}

fn eval(server: &mut Server, session: &mut Session, args: &Args) -> Outcome {
    split(args)?;
    let sha = server.scripts.load(&args[1])?;
    run_script(server, session, &sha, args)
}

fn evalsha(server: &mut Server, session: &mut Session, args: &Args) -> Outcome {
    let sha = lossy(&args[1]).to_lowercase();
    if sha.len() == SHA_LENGTH {
        split(args)?;
        if server.scripts.has(&sha) {
            return run_script(server, session, &sha, args);
        }
    }
    Err("NOSCRIPT No matching script. Please use EVAL.".to_owned())
}

fn run_script(server: &mut Server, session: &Session, sha: &str, args: &Args) -> Outcome {
    let (keys, argv) = split(args)?;
    let (scripts, mut view) = server.view(session);
    let reply = scripts.run(sha, keys, argv, &mut |words| run_in_script(&mut view, words));
    // A script cannot be blamed for a reply that the test has made up.
    if server.canned.is_none()
        && !server.allows_script_errors
        && let Some(error) = own_error(&reply, &session.name, || server.scripts.source(sha))
    {
        server.script_error.get_or_init(|| error);
    }
    Ok(reply)
}

fn script(server: &mut Server, _: &mut Session, args: &Args) -> Outcome {
    match (args[1].to_ascii_uppercase().as_slice(), &args[2..]) {
        (b"LOAD", [body]) => server.scripts.load(body).map(Reply::bulk),
        (b"EXISTS", shas @ [_, ..]) => {
            let known = |sha: &Vec<u8>| server.scripts.has(&lossy(sha).to_lowercase());
            Ok(Reply::Array(shas.iter().map(|sha| Reply::Int(i64::from(known(sha)))).collect()))
        }
        (b"FLUSH", how) => {
            let known = |word: &Vec<u8>| ["sync", "async"].contains(&&*lossy(word).to_lowercase());
            if how.len() > 1 || !how.iter().all(known) {
                return Err("ERR SCRIPT FLUSH only support SYNC|ASYNC option".to_owned());
            }
            server.scripts.flush();
            Ok(Reply::ok())
        }
        (b"LOAD" | b"EXISTS", _) => Err(SYNTAX.to_owned()),
        _ => unknown_subcommand(args),
    }
}

/// Executes a command on behalf of a script.
fn run_in_script(view: &mut View<'_>, args: &Args) -> Reply {
    let known = COMMANDS.iter().find(|c| args[0].eq_ignore_ascii_case(c.name.as_bytes()));
    match known {
        None => Reply::error("ERR Unknown Redis command called from script"),
        Some(command) if !command.accepts(args.len()) => {
            Reply::error("ERR Wrong number of args calling Redis command from script")
        }
        Some(command) if command.name == "info" && view.info.is_forbidden_in_scripts => {
            Reply::error("ERR This Redis command is not allowed from script")
        }
        Some(command) => command.run_in(view, args).unwrap_or_else(Reply::Error),
    }
}

/// Implements `COMMAND INFO`. The reply only indicates whether each command exists.
fn command(server: &mut Server, _: &mut Session, args: &Args) -> Outcome {
    let [_, verb, names @ ..] = args else { return Ok(Reply::Array(Vec::new())) };
    if !verb.eq_ignore_ascii_case(b"info") {
        return Ok(Reply::Array(Vec::new()));
    }
    let info = |name: &Vec<u8>| match Command::named(name, server.native) {
        Some(command) => Reply::Array(vec![Reply::bulk(command.name)]),
        None => Reply::Nil,
    };
    Ok(Reply::Array(names.iter().map(info).collect()))
}

/// Returns the keys that a connection starts tracking after this command. These are the keys that
/// the command reads, or all declared keys for a script.
pub(crate) fn keys_read(args: &Args) -> &Args {
    let [name, rest @ ..] = args else { return &[] };
    match name.to_ascii_lowercase().as_slice() {
        b"get" | b"pttl" | b"ttl" | b"type" | b"exists" => rest,
        b"getrange" | b"hget" | b"hgetall" | b"hlen" | b"hmget" | b"zcard" | b"zcount"
        | b"zrange" | b"zrank" | b"zscore" => rest.get(..1).unwrap_or_default(),
        b"eval" | b"evalsha" => split(args).map_or(&[], |(keys, _)| keys),
        _ => &[],
    }
}

pub(crate) fn unknown(args: &Args) -> String {
    let shown: String = args[1..].iter().map(|arg| format!("'{}' ", lossy(arg))).collect();
    format!("ERR unknown command '{}', with args beginning with: {shown}", lossy(&args[0]))
}

/// Splits the arguments of `EVAL` into `KEYS` and `ARGV`.
fn split(args: &Args) -> Result<(&Args, &Args), String> {
    let given = &args[3..];
    let count = integer(&args[2])?;
    let count = usize::try_from(count).map_err(|_| "ERR Number of keys can't be negative")?;
    if count > given.len() {
        return Err("ERR Number of keys can't be greater than number of args".to_owned());
    }
    Ok(given.split_at(count))
}

fn ping(_: &mut View<'_>, args: &Args) -> Outcome {
    match &args[1..] {
        [] => Ok(Reply::Status("PONG".to_owned())),
        [text] => Ok(Reply::Bulk(text.clone())),
        _ => Err("ERR wrong number of arguments for 'ping' command".to_owned()),
    }
}

fn echo(_: &mut View<'_>, args: &Args) -> Outcome {
    Ok(Reply::Bulk(args[1].clone()))
}

fn select(view: &mut View<'_>, args: &Args) -> Outcome {
    let db = usize::try_from(integer(&args[1])?).ok().filter(|db| *db < DATABASES);
    view.db = db.ok_or("ERR DB index is out of range")?;
    Ok(Reply::ok())
}

fn time(view: &mut View<'_>, _: &Args) -> Outcome {
    let parts = [view.now_us / 1_000_000, view.now_us % 1_000_000];
    Ok(Reply::Array(parts.map(|part| Reply::bulk(part.to_string())).to_vec()))
}

fn info(view: &mut View<'_>, args: &Args) -> Outcome {
    let names = |words: &[&str]| {
        let is_one =
            |arg: &Vec<u8>| words.iter().any(|word| arg.eq_ignore_ascii_case(word.as_bytes()));
        args[1..].iter().any(is_one)
    };
    let wanted = |name: &str| match name {
        "Commandstats" => names(&["all", "everything", name]),
        _ => args.len() == 1 || names(&["all", "default", "everything", name]),
    };
    let sections = view.info.sections(view.keyspace, view.now_us, view.tracking_stats(), wanted);
    let wanted: Vec<String> = sections
        .map(|(name, lines)| {
            let lines: Vec<String> = lines.iter().map(|line| format!("{line}\r\n")).collect();
            format!("# {name}\r\n{}", lines.concat())
        })
        .collect();
    Ok(Reply::Verbatim(wanted.join("\r\n")))
}
