//! Packs a request as the command that carries it: `SET`, the server's own compare-and-delete, or a
//! script of `scripts.rs`.
//!
//! [`pack`] is the way in. A [`Form`] says which kind of command the server takes, [`script_of`]
//! picks the script, and [`write_arguments`] has the table of what each script is given.

use std::cell::RefCell;
use std::sync::Arc;
use std::thread::LocalKey;

use redis::{Cmd, RedisWrite, ToRedisArgs};

use crate::quorum::fencing::{counter_of, retention};
use crate::quorum::lock_value::LockValue;
use crate::quorum::membership::{Assertion, Durability};
use crate::quorum::message::{Access, Fence, NodeRequest, Verb, bar_of};
use crate::quorum::node::Mode;
use crate::redis_node::protocol::scripts;
use crate::redis_node::protocol::scripts::{Script, loaded};
use crate::resources::Name;
use crate::runtime::clock::millis;

/// Sent right behind an acquire, to learn which server process has run it. Older servers return one
/// section per `INFO`.
const INFO: &[u8] =
    b"*2\r\n$4\r\nINFO\r\n$6\r\nserver\r\n*2\r\n$4\r\nINFO\r\n$11\r\nreplication\r\n";
/// How many answers an acquire gets with that.
pub(crate) const ANSWERS_WITH_INFO: usize = 3;

/// How many bytes [`PackedReleases`] keeps allocated for the next command.
const KEPT_BYTES: usize = 16 << 10;

/// What is sent for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// The server's own compare-and-delete: for a plain release, which is that of a held lock on
    /// one resource.
    Native(NativeDelete),
    /// One `EVALSHA` for all plain releases that are sent at the same moment.
    Together,
    /// `EVALSHA`, for every kind of request. Only a plain acquire of one resource is `SET NX`,
    /// unless the node has to compare its membership record.
    SetOrEvalsha,
    /// `EVAL`, which also loads the script: the node has answered `NOSCRIPT`.
    Eval,
}

impl Form {
    /// The first form of plain releases on a server with this compare-and-delete.
    pub(crate) fn plain_release(native: Option<NativeDelete>) -> Self {
        native.map_or(Self::Together, Self::Native)
    }

    /// The first form of a request on a connection where plain releases have the form
    /// `plain_release`.
    pub(crate) fn first(request: &NodeRequest, plain_release: Self) -> Self {
        // An undo is sent by itself, since its reply has to say whether a key never expires.
        let is_plain_release = request.verb == Verb::Release
            && request.access == Access::Exclusive
            && request.keys().len() == 1;
        if is_plain_release { plain_release } else { Self::SetOrEvalsha }
    }

    /// The form in which a request is sent again after the node did nothing for this one.
    pub(crate) fn fallback(self) -> Self {
        match self {
            Self::Native(_) | Self::Together => Self::SetOrEvalsha,
            Self::SetOrEvalsha | Self::Eval => Self::Eval,
        }
    }

    /// The form of later plain releases on a server that refuses this one.
    pub(crate) fn after_refusal(self) -> Self {
        if self.is_native() { Self::Together } else { Self::SetOrEvalsha }
    }

    /// The form of a request that is sent by itself.
    pub(crate) fn for_one(self) -> Self {
        if self == Self::Together { Self::SetOrEvalsha } else { self }
    }

    pub(crate) fn is_native(self) -> bool {
        matches!(self, Self::Native(_))
    }
}

/// A server's own compare-and-delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NativeDelete {
    /// `DELEX key IFEQ lock_value`: Redis since 8.4.
    Delex,
    /// `DELIFEQ key lock_value`: Valkey since 9.0.
    Delifeq,
}

impl NativeDelete {
    pub(crate) const ALL: [Self; 2] = [Self::Delex, Self::Delifeq];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Delex => "DELEX",
            Self::Delifeq => "DELIFEQ",
        }
    }
}

/// The membership record that a node must still hold when it grants a lock. The node compares it
/// with each acquire, unless the server notifies this connection of every change of the record.
#[derive(Clone, Debug)]
pub(crate) struct ExpectedRecord {
    pub(crate) key: String,
    pub(crate) value: String,
    /// The server forbids `INFO` in scripts: the client sends it behind each acquire.
    pub(crate) info_follows: bool,
}

impl ToRedisArgs for Name {
    fn write_redis_args<W: ?Sized + RedisWrite>(&self, out: &mut W) {
        out.write_arg(self.as_bytes());
    }
}

/// A membership record that a client has read on a node, and what it knows of it. Without effect if
/// the record has changed since.
pub(crate) enum Claim {
    /// Applies to any record: this connection is new and is about to track it, so the script may
    /// first remove the tracking entries of closed connections.
    NewTracker,
    /// This client has written it: the quarantine may be counted from the start of the server
    /// process.
    Own(String),
    /// Another server was the node after it was written: the quarantine is counted from now on.
    Outdated(String),
    /// It has another `max_ttl`, and no client is connected that may use it: it is replaced when
    /// their locks are over.
    Unused(String),
}

/// `EVALSHA`, or with [`Form::Eval`] `EVAL`, of the script that looks at a node before it may grant
/// locks.
///
/// `info`: what `INFO` has returned, where the server forbids it in scripts.
pub(crate) fn join(
    form: Form,
    assertion: &Assertion,
    claim: Option<&Claim>,
    info: Option<&str>,
) -> Cmd {
    let mut eval = Cmd::new();
    call(&mut eval, &loaded::JOIN, form);
    let durable = match assertion.durability {
        Durability::MayForget => "",
        Durability::AllOrNothing => "durable",
    };
    let (mode, record) = match claim {
        None => (durable, ""),
        Some(Claim::NewTracker) => (durable, "track"),
        // The script tells these two apart by the `max_ttl` in the record.
        Some(Claim::Own(record) | Claim::Unused(record)) => (durable, &**record),
        Some(Claim::Outdated(record)) => ("outdated", &**record),
    };
    with_record(&mut eval, assertion).arg(mode).arg(record).arg(info);
    eval
}

/// Calls the script that tracks `keys` and reads each of their values up to the byte `last`.
pub(crate) fn watch(form: Form, keys: &[Name], last: &str) -> Cmd {
    let mut eval = Cmd::new();
    call(&mut eval, &loaded::WATCH, form);
    eval.arg(keys.len()).arg(keys).arg(last);
    eval
}

/// `EVAL` of the script that lets a new node grant locks at once; `db` is the number of its
/// database.
pub(crate) fn bootstrap(mode: Mode, assertion: &Assertion, db: i64) -> Cmd {
    let mut eval = Cmd::new();
    eval.arg("EVAL").arg(scripts::BOOTSTRAP);
    with_record(&mut eval, assertion).arg(db).arg(if mode == Mode::DryRun { "look" } else { "" });
    eval
}

/// Writes what `join.lua` and `bootstrap.lua` begin with: the key of the membership record, the
/// names of the nodes, and `max_ttl`.
fn with_record<'a>(eval: &'a mut Cmd, assertion: &Assertion) -> &'a mut Cmd {
    let max_ttl = millis(assertion.max_ttl);
    eval.arg(1).arg(&assertion.marker).arg(assertion.nodes.to_string()).arg(max_ttl)
}

/// Begins the call of a script: by its hash, or with [`Form::Eval`] by its text.
fn call(cmd: &mut Cmd, script: &Script, form: Form) {
    let (text, hash) = &**script;
    if form == Form::Eval {
        cmd.arg("EVAL").arg(text);
    } else {
        cmd.arg("EVALSHA").arg(hash);
    }
}

/// Appends the command for a request to `out`. The nodes usually all get the same form, so the
/// first node's command is cached in the request.
pub(crate) fn pack(
    request: &NodeRequest,
    form: Form,
    expected: Option<&ExpectedRecord>,
    out: &mut Vec<u8>,
) {
    let encode = |out: &mut Vec<u8>| {
        with_local(&BUILDER, |cmd| {
            cmd.clear();
            write(cmd, request, form, expected);
            cmd.write_packed_command(out);
        });
    };
    let variant = match (form, expected) {
        (Form::SetOrEvalsha, None) => Some(0),
        (Form::Native(delete), None) => Some(1 + delete as u8),
        _ => None,
    };
    let cached = variant.and_then(|variant| {
        request.packed.get_or_pack(variant, || {
            let mut bytes = Vec::new();
            encode(&mut bytes);
            bytes
        })
    });
    match cached {
        Some(bytes) => out.extend_from_slice(bytes),
        None => encode(out),
    }
    if expected.is_some_and(|record| record.info_follows) {
        out.extend_from_slice(INFO);
    }
}

/// Appends the one command for several plain releases to `out`.
pub(crate) fn pack_together<'a>(
    releases: impl ExactSizeIterator<Item = &'a NodeRequest> + Clone,
    out: &mut Vec<u8>,
) {
    with_local(&LAST_TOGETHER, |last| out.extend_from_slice(last.bytes_of(releases.clone())));
}

/// The script that carries a request, if it is not a plain `SET`.
fn script_of(request: &NodeRequest, expected: Option<&ExpectedRecord>) -> Option<&'static Script> {
    if request.access == Access::Shared {
        return Some(if request.is_release() { &loaded::LEAVE } else { &loaded::READ });
    }
    match request.verb {
        Verb::Acquire if request.fence.is_some() => Some(&loaded::ACQUIRE_FENCED),
        Verb::Acquire if request.keys().len() == 1 && expected.is_none() => None,
        Verb::Look | Verb::Record => None,
        Verb::Acquire => Some(&loaded::ACQUIRE),
        Verb::Certify => Some(&loaded::CERTIFY),
        Verb::Extend => Some(&loaded::EXTEND),
        Verb::Repair => Some(&loaded::REPAIR),
        Verb::Release | Verb::Undo => Some(&loaded::RELEASE),
        Verb::Expire { .. } => Some(&loaded::EXPIRE),
        Verb::HoldBack | Verb::LetIn => Some(&loaded::HOLD_BACK),
        Verb::Enqueue { .. } => Some(&loaded::ENQUEUE),
        Verb::Dequeue { .. } => Some(&loaded::DEQUEUE),
    }
}

/// Whether a script carries the request, unless its form is native.
pub(crate) fn is_by_script(request: &NodeRequest, expected: Option<&ExpectedRecord>) -> bool {
    script_of(request, expected).is_some()
}

/// Writes the command for one request. Only an acquire has an `expected` record.
fn write(cmd: &mut Cmd, request: &NodeRequest, form: Form, expected: Option<&ExpectedRecord>) {
    let (keys, lock_value) = (request.keys(), &request.lock_value.bytes()[..]);
    if let Form::Native(delete) = form {
        let condition = (delete == NativeDelete::Delex).then_some("IFEQ");
        cmd.arg(delete.name()).arg(keys).arg(condition).arg(lock_value);
        return;
    }
    let ttl = millis(request.ttl);
    let Some(script) = script_of(request, expected) else {
        match (request.verb, &request.record) {
            (Verb::Look, _) => cmd.arg("GET").arg(keys),
            (_, Some(record)) => cmd.arg("SET").arg(keys).arg(&**record).arg("PX").arg(ttl),
            _ => cmd.arg("SET").arg(keys).arg(lock_value).arg("NX").arg("PX").arg(ttl),
        };
        return;
    };
    call(cmd, script, form);
    write_arguments(cmd, request, lock_value, ttl, expected);
}

/// Writes `KEYS` and `ARGV` of a script, as the head of its file describes them.
///
/// | script | keys after those of the request | arguments after the token |
/// |---|---|---|
/// | `acquire` | | TTL |
/// | `acquire_fenced` | counters | TTL, proposal, retention |
/// | `certify` | counters | granted counter, fencing token, retention |
/// | `extend`, `repair` | if fenced: counters | TTL; if fenced: fencing token, retention |
/// | `release` | | |
/// | `expire` | | time left |
/// | `read` | to acquire: bars | TTL, verb |
/// | `leave` | | to expire: time left |
/// | `hold_back` | bars | TTL, or 0 to let readers in |
/// | `enqueue` | | TTL, place |
/// | `dequeue` | | place, whether those ahead lose theirs |
///
/// An `expected` record adds its key to the keys, and its value to the arguments; then `behind`, if
/// the client reads `INFO` behind the script because scripts may not.
fn write_arguments(
    cmd: &mut Cmd,
    request: &NodeRequest,
    lock_value: &[u8],
    ttl: u64,
    expected: Option<&ExpectedRecord>,
) {
    let keys = request.keys();
    let more_keys: Vec<_> = match request.verb {
        Verb::HoldBack | Verb::LetIn => keys.iter().map(bar_of).collect(),
        Verb::Acquire if request.access == Access::Shared => keys.iter().map(bar_of).collect(),
        _ if request.fence.is_some() => keys.iter().map(counter_of).collect(),
        _ => Vec::new(),
    };
    cmd.arg(keys.len() + more_keys.len() + usize::from(expected.is_some()));
    cmd.arg(keys).arg(more_keys).arg(expected.map(|record| &record.key)).arg(lock_value);
    match request.verb {
        Verb::Acquire | Verb::Extend | Verb::Repair | Verb::HoldBack => _ = cmd.arg(ttl),
        Verb::Expire { within_ms } => _ = cmd.arg(within_ms),
        Verb::Enqueue { place } => _ = cmd.arg(ttl).arg(place),
        Verb::Dequeue { place, evicts_ahead } => _ = cmd.arg(place).arg(u8::from(evicts_ahead)),
        Verb::LetIn => _ = cmd.arg(0),
        Verb::Certify | Verb::Release | Verb::Undo | Verb::Look | Verb::Record => {}
    }
    if request.access == Access::Shared && !request.is_release() {
        cmd.arg(match request.verb {
            Verb::Extend => "extend",
            Verb::Repair => "repair",
            _ => "acquire",
        });
    }
    if let Some(fence) = request.fence {
        match fence {
            Fence::Count(number) | Fence::Lift(number) => cmd.arg(number),
            Fence::Raise { granted, to } => cmd.arg(granted).arg(to),
        };
        cmd.arg(millis(retention(request.ttl)));
    }
    cmd.arg(expected.map(|record| &record.value));
    cmd.arg(expected.filter(|record| record.info_follows).map(|_| "behind"));
}

thread_local! {
    /// Each thread builds its commands in the same place, which saves two allocations for each.
    static BUILDER: RefCell<Cmd> = RefCell::new(Cmd::new());
    static LAST_TOGETHER: RefCell<PackedReleases> = RefCell::default();
}

/// Runs `work` with a value of this thread; with a new one where the thread is ending, since a
/// guard may be dropped then.
fn with_local<T: Default, R>(
    local: &'static LocalKey<RefCell<T>>,
    mut work: impl FnMut(&mut T) -> R,
) -> R {
    local.try_with(|it| work(&mut it.borrow_mut())).unwrap_or_else(|_| work(&mut T::default()))
}

/// The last command for several releases. The nodes of a lock are mostly sent the same releases one
/// after the other: packing them once saves 8 % of a client's instructions at eight locks at once.
#[derive(Default)]
struct PackedReleases {
    /// The tokens of the released locks, in order: no two locks share one.
    lock_values: Vec<Arc<LockValue>>,
    bytes: Vec<u8>,
}

impl PackedReleases {
    fn bytes_of<'a>(
        &mut self,
        releases: impl ExactSizeIterator<Item = &'a NodeRequest> + Clone,
    ) -> &[u8] {
        let lock_values = || releases.clone().map(|release| &release.lock_value);
        let is_same = releases.len() == self.lock_values.len()
            && self
                .lock_values
                .iter()
                .zip(lock_values())
                .all(|(one, other)| Arc::ptr_eq(one, other));
        if !is_same {
            self.lock_values.clear();
            self.bytes.clear();
            self.bytes.shrink_to(KEPT_BYTES);
            with_local(&BUILDER, |cmd| {
                cmd.clear();
                call(cmd, &loaded::RELEASE_TOGETHER, Form::Together);
                cmd.arg(releases.len());
                releases.clone().for_each(|release| _ = cmd.arg(release.keys()));
                lock_values().for_each(|lock_value| _ = cmd.arg(&lock_value.bytes()[..]));
                cmd.write_packed_command(&mut self.bytes);
            });
            self.lock_values.extend(lock_values().map(Arc::clone));
        }
        &self.bytes
    }
}

#[cfg(test)]
mod tests;
