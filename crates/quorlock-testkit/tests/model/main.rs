//! The library's scripts held to a model of them: random questions at random moments, the same
//! replies, and the same keys with the same expiry after each.

mod keyspace;

use std::time::Duration;

use proptest::prelude::*;
use proptest::sample::subsequence;
use quorlock::seam;
use quorlock::seam::{Access, Fence, Name, Verb, text};
use quorlock_testkit::embedded::{ClockJump, EmbeddedNode, Reply};
use tokio::runtime::{Builder, Runtime};

use self::keyspace::{Ask, Keyspace, Readers};

const KEYS: [&str; 3] = ["a", "b", "c"];
const TOKENS: [&str; 3] = ["one", "two", "three"];
const MS: i64 = 1000;

#[derive(Clone, Debug)]
enum Step {
    Ask {
        verb: Verb,
        keys: Vec<Name>,
        token: &'static str,
        ttl: i64,
        access: Access,
        fence: Option<Fence>,
    },
    /// Plain releases that go out together: keys and tokens.
    Together(Vec<(usize, &'static str)>),
    /// Moves the clock by so many microseconds.
    Passes(i64),
    /// Moves it to where the expiry of a key is so many microseconds ago.
    ToExpiry { key: usize, after: i64 },
    /// As an operator does, or a server that evicts.
    Forgets { key: usize },
}

fn name(key: &str) -> Name {
    key.to_owned().into()
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let verb = prop_oneof![
        Just(Verb::Acquire),
        Just(Verb::Certify),
        Just(Verb::Extend),
        Just(Verb::Repair),
        Just(Verb::Release),
        Just(Verb::Undo),
        Just(Verb::HoldBack),
        Just(Verb::LetIn),
        (1..=50u64).prop_map(|within_ms| Verb::Expire { within_ms })
    ];
    // The library sorts the names of a set, and so does this.
    let keys = subsequence(KEYS.map(name).to_vec(), 1..=KEYS.len());
    let number = prop_oneof![
        8 => 0..6u64,
        2 => Just(AHEAD),
        1 => Just(TOO_FAR_AHEAD),
        1 => Just(A_MINUTE_BEYOND),
        1 => Just(MORE_THAN_A_MINUTE_BEYOND),
    ];
    let fence = prop::option::of((number.clone(), number));
    let access = prop_oneof![Just(Access::Exclusive), Just(Access::Shared)];
    let ask = (verb, keys, prop::sample::select(&TOKENS), 1..=50i64, access, fence).prop_map(
        |(verb, keys, token, ttl, access, fence)| match (verb, access) {
            // Readers have no fencing tokens.
            (Verb::Certify | Verb::HoldBack | Verb::LetIn, _) | (_, Access::Exclusive) => {
                let (access, fence) = (Access::Exclusive, fence_of(verb, fence));
                Step::Ask { verb, keys, token, ttl, access, fence }
            }
            _ => Step::Ask { verb, keys, token, ttl, access, fence: None },
        },
    );
    let to_expiry =
        (0..KEYS.len(), prop_oneof![Just(-MS), Just(-1), Just(0), Just(MS - 1), Just(MS)])
            .prop_map(|(key, after)| Step::ToExpiry { key, after });
    let together = prop::collection::vec((0..KEYS.len(), prop::sample::select(&TOKENS)), 2..6);
    let step = prop_oneof![
        12 => ask,
        2 => together.prop_map(Step::Together),
        2 => (0..30i64).prop_map(|ms| Step::Passes(ms * MS)),
        1 => (-20 * MS..20 * MS).prop_map(Step::Passes),
        2 => to_expiry,
        1 => (0..KEYS.len()).prop_map(|key| Step::Forgets { key }),
    ];
    prop::collection::vec(step, 1..80)
}

/// Where the clock of the node begins, in microseconds.
const BEGIN: i64 = 1_700_000_000_000_000;
/// A number that a node still takes for a time of day, until its clock is moved back a little; and
/// one that it does not.
const AHEAD: u64 = (BEGIN as u64) + 86_400_000_000;
const TOO_FAR_AHEAD: u64 = AHEAD + 1_000_000;
/// The last one that it takes behind the first, and the one after that.
const A_MINUTE_BEYOND: u64 = AHEAD + 60_000_000;
const MORE_THAN_A_MINUTE_BEYOND: u64 = A_MINUTE_BEYOND + 1;

/// What can be asked together.
fn fence_of(verb: Verb, numbers: Option<(u64, u64)>) -> Option<Fence> {
    let (one, other) = numbers.unwrap_or((1, 2));
    match verb {
        Verb::Certify => Some(Fence::Raise { granted: one, to: other }),
        _ if numbers.is_none() => None,
        Verb::Acquire => Some(Fence::Count(one)),
        Verb::Extend | Verb::Repair => Some(Fence::Lift(one)),
        _ => None,
    }
}

/// A node that runs the scripts and the model beside it, on one clock.
struct Pair {
    /// The node's clock is this runtime's.
    _runtime: Runtime,
    node: EmbeddedNode,
    model: Keyspace,
    now_us: i64,
}

impl Pair {
    fn new() -> Self {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without I/O needs nothing that could be missing");
        let node = {
            let _inside = runtime.enter();
            EmbeddedNode::pipe("node")
        };
        Self { _runtime: runtime, node, model: Keyspace::default(), now_us: BEGIN }
    }

    fn now(&self) -> i64 {
        self.now_us.div_euclid(MS)
    }

    fn pass(&mut self, us: i64) {
        if us < 0 {
            self.sweep();
        }
        let direction = if us < 0 { ClockJump::Backward } else { ClockJump::Forward };
        self.node.jump_clock(Duration::from_micros(us.unsigned_abs()), direction);
        self.now_us += us;
    }

    /// When a server lets go of what has expired is its own affair, and shows where its clock goes
    /// back: a key that is still in memory lives again. Both let go now.
    fn sweep(&mut self) {
        for key in KEYS {
            drop(self.run(&["GET", key]));
            drop(self.run(&["GET", &format!("quorlock:fence:{key}")]));
            drop(self.run(&["GET", &format!("quorlock:bar:{key}")]));
        }
        self.model.sweep(self.now());
    }

    fn expiry(&self, key: usize) -> Option<i64> {
        let mut live = self.model.live(self.now());
        live.find(|(name, _)| name.as_str() == KEYS[key]).map(|(_, entry)| entry.expires_at)
    }

    fn run(&self, words: &[&str]) -> Reply {
        self.node.run(words)
    }

    /// What the library sends, and how it reads the answer.
    fn ask_scripts(&self, ask: &Ask<'_>) -> seam::Reply {
        let Ask { verb, keys, token, access, fence, .. } = *ask;
        let ttl = ask.ttl.to_string();
        if let (Verb::Acquire, [key], None, Access::Exclusive) = (verb, keys, fence, access) {
            return match self.run(&["SET", key.as_str(), token, "NX", "PX", &ttl]) {
                Reply::Status(_) => seam::Reply::Granted,
                Reply::Nil => seam::Reply::Denied,
                other => panic!("SET answered {other:?}"),
            };
        }
        let script = match verb {
            _ if access == Access::Shared && verb.is_release() => text::LEAVE,
            _ if access == Access::Shared => text::READ,
            Verb::HoldBack | Verb::LetIn => text::HOLD_BACK,
            Verb::Acquire if fence.is_some() => text::ACQUIRE_FENCED,
            Verb::Acquire => text::ACQUIRE,
            Verb::Certify => text::CERTIFY,
            Verb::Extend => text::EXTEND,
            Verb::Repair => text::REPAIR,
            Verb::Release | Verb::Undo => text::RELEASE,
            Verb::Expire { .. } => text::EXPIRE,
            _ => panic!("{verb:?} is not compared"),
        };
        let mut all_keys: Vec<_> = keys.iter().map(|key| key.as_str().to_owned()).collect();
        let beside = match (verb, access) {
            (Verb::HoldBack | Verb::LetIn, _) | (Verb::Acquire, Access::Shared) => Some("bar"),
            _ => fence.map(|_| "fence"),
        };
        if let Some(beside) = beside {
            all_keys.extend(keys.iter().map(|key| format!("quorlock:{beside}:{key}")));
        }
        let mut words = vec!["EVAL".to_owned(), script.to_owned(), all_keys.len().to_string()];
        words.extend(all_keys);
        words.push(token.to_owned());
        match verb {
            Verb::Acquire | Verb::Extend | Verb::Repair | Verb::HoldBack => words.push(ttl),
            Verb::Expire { within_ms } => words.push(within_ms.to_string()),
            Verb::LetIn => words.push("0".to_owned()),
            _ => {}
        }
        if access == Access::Shared && !verb.is_release() {
            words.push(format!("{verb:?}").to_lowercase());
        }
        match fence {
            None => {}
            Some(Fence::Count(number) | Fence::Lift(number)) => words.push(number.to_string()),
            Some(Fence::Raise { granted, to }) => {
                words.extend([granted.to_string(), to.to_string()]);
            }
        }
        if fence.is_some() {
            words.push("86400000".to_owned());
        }
        read(ask, &self.run(&words.iter().map(String::as_str).collect::<Vec<_>>()))
    }

    /// What is said of each of these releases, which go out together.
    fn release_together(&self, locks: &[(usize, &str)]) -> Vec<i64> {
        let count = locks.len().to_string();
        let mut words = vec!["EVAL", text::RELEASE_TOGETHER, &count];
        words.extend(locks.iter().map(|(key, _)| KEYS[*key]));
        words.extend(locks.iter().map(|(_, token)| *token));
        match self.run(&words) {
            Reply::Int(1) => vec![1; locks.len()],
            Reply::Array(parts) => parts.iter().filter_map(Reply::int).collect(),
            other => panic!("releases together were answered {other:?}"),
        }
    }

    /// The keys that are there, whose they are, and how long they last.
    fn in_the_node(&self) -> Vec<(String, String, i64)> {
        let keys = self.node.keys().into_iter();
        keys.map(|key| {
            let token = self.run(&["GET", &key]).text().map(str::to_owned);
            let left = self.run(&["PTTL", &key]).int();
            // A server lists readers in any order.
            let token = token.unwrap_or_default();
            let readers = Readers::parse(&token, i64::MIN).map(|readers| readers.to_string());
            (key, readers.unwrap_or(token), left.unwrap_or(i64::MIN))
        })
        .collect()
    }

    fn in_the_model(&self) -> Vec<(String, String, i64)> {
        let live = self.model.live(self.now());
        let locks = live.map(|(key, entry)| {
            (key.as_str().to_owned(), entry.token.to_string(), entry.expires_at - self.now())
        });
        let counters = self.model.counters(self.now()).map(|(key, counter)| {
            let left = counter.expires_at - self.now();
            (format!("quorlock:fence:{key}"), counter.number.to_string(), left)
        });
        // As the node lists them: the locks first, whose names are short here.
        locks.chain(counters).collect()
    }

    /// Both do it. What they said, in that order, where they said something.
    fn step(&mut self, step: &Step) -> Option<[String; 2]> {
        match step {
            Step::Ask { verb, keys, token, ttl, access, fence } => {
                let (access, fence) = (*access, *fence);
                let ask = Ask { verb: *verb, keys, token, ttl: *ttl, access, fence };
                let scripts = self.ask_scripts(&ask);
                let model = self.model.ask(&ask, self.now());
                return Some([format!("{scripts:?}"), format!("{model:?}")]);
            }
            Step::Together(locks) => {
                let scripts = self.release_together(locks);
                let live = self.model.live(self.now());
                let held: Vec<_> =
                    live.map(|(key, entry)| (key.as_str(), entry.token.to_string())).collect();
                let model = locks.iter().map(|(key, token)| {
                    let by = held.iter().find(|(held, _)| *held == KEYS[*key]);
                    by.map_or(0, |(_, by)| if by == token { 1 } else { 2 })
                });
                let model: Vec<i64> = model.collect();
                for (key, token) in locks {
                    let keys = [name(KEYS[*key])];
                    let (verb, access, fence) = (Verb::Release, Access::Exclusive, None);
                    let ask = Ask { verb, keys: &keys, token, ttl: 0, access, fence };
                    self.model.ask(&ask, self.now());
                }
                return Some([format!("{scripts:?}"), format!("{model:?}")]);
            }
            Step::Passes(us) => self.pass(*us),
            Step::ToExpiry { key, after } => {
                if let Some(at) = self.expiry(*key) {
                    self.pass(at * MS + after - self.now_us);
                }
            }
            Step::Forgets { key } => {
                self.run(&["DEL", KEYS[*key]]);
                self.model.remove(&name(KEYS[*key]));
            }
        }
        None
    }
}

fn read(ask: &Ask<'_>, reply: &Reply) -> seam::Reply {
    let verb = ask.verb;
    let numbers = |parts: &[Reply]| parts.iter().filter_map(Reply::int).collect::<Vec<_>>();
    let said = match reply {
        Reply::Int(number) => vec![*number],
        Reply::Array(parts) => numbers(parts),
        other => panic!("{verb:?} answered {other:?}"),
    };
    match (verb, said.as_slice()) {
        (Verb::Acquire | Verb::Repair, [1, _]) if ask.access == Access::Shared => {
            seam::Reply::Granted
        }
        (Verb::Acquire | Verb::Repair, [-1, _]) => seam::Reply::Denied,
        (Verb::Acquire, [0, left]) if ask.access == Access::Shared => {
            seam::Reply::HeldBack { left: Duration::from_millis(left.unsigned_abs()) }
        }
        (Verb::HoldBack, [1]) => seam::Reply::Granted,
        (Verb::LetIn, [1]) => seam::Reply::Released { deleted: 0, others: 0 },
        // Counted as was proposed.
        (Verb::Acquire, [1]) if ask.fence.is_some() => match ask.fence {
            Some(Fence::Count(proposal)) => seam::Reply::Counted(proposal),
            other => panic!("an acquire with {other:?}"),
        },
        (Verb::Acquire, [1, counter]) => seam::Reply::Counted(counter.unsigned_abs()),
        (Verb::Acquire, [0, 0]) => seam::Reply::Denied,
        (Verb::Acquire | Verb::Certify | Verb::Repair, [1]) => seam::Reply::Granted,
        (Verb::Acquire | Verb::Certify | Verb::Repair, [0]) => seam::Reply::Denied,
        (Verb::Extend, [1, found]) => {
            let found = u64::try_from(*found).expect("a key that is there has some time left");
            seam::Reply::Kept { found: Duration::from_millis(found) }
        }
        (Verb::Extend, [0, _]) => seam::Reply::Missing,
        (Verb::Extend, [-1, _]) => seam::Reply::HeldByAnother,
        (Verb::Release | Verb::Undo, [1]) => seam::Reply::Released { deleted: 1, others: 0 },
        (Verb::Release | Verb::Undo | Verb::Expire { .. }, [deleted, others, foreign]) => {
            let count = |number: i64| usize::try_from(number).expect("a script counts from 0");
            let (deleted, others, is_foreign) = (count(*deleted), count(*others), *foreign > 0);
            match reply {
                Reply::Array(parts) if verb == Verb::Undo && deleted == 0 && others > 0 => {
                    let by = parts.last().and_then(Reply::text).expect("it says by whom");
                    seam::Reply::Occupied { by: by.into(), is_foreign }
                }
                _ => seam::Reply::Released { deleted, others },
            }
        }
        _ => panic!("{verb:?} answered {reply:?}"),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn the_model_does_and_says_what_the_scripts_do_and_say(steps in steps()) {
        let mut pair = Pair::new();
        for (number, step) in steps.iter().enumerate() {
            if let Some([scripts, model]) = pair.step(step) {
                prop_assert_eq!(scripts, model, "step {}: {:?}", number, step);
            }
            let (node, model) = (pair.in_the_node(), pair.in_the_model());
            prop_assert_eq!(node, model, "after step {}: {:?}", number, step);
        }
    }
}

/// The moments at which expiry and the rule "only ever longer" could be off by one, each on its
/// own.
#[test]
fn the_model_agrees_with_the_scripts_at_every_boundary() {
    let key = vec![name("a")];
    for before in [0, 9 * MS, 10 * MS - 1, 10 * MS, 10 * MS + 999, 11 * MS] {
        let expire = |within_ms| Verb::Expire { within_ms };
        let asked = [Verb::Acquire, Verb::Extend, Verb::Repair, Verb::Release];
        for verb in asked.into_iter().chain([1, 9, 10, 11].map(expire)) {
            for (token, ttl) in [("one", 1), ("one", 10), ("one", 11), ("two", 50)] {
                let mut pair = Pair::new();
                let keys = key.clone();
                let (fence, access, verb_before) = (None, Access::Exclusive, Verb::Acquire);
                pair.step(&Step::Ask {
                    verb: verb_before,
                    keys,
                    token: "one",
                    ttl: 10,
                    access,
                    fence,
                });
                pair.pass(before);
                let [scripts, model] = pair
                    .step(&Step::Ask { verb, keys: key.clone(), token, ttl, access, fence })
                    .expect("a question is answered");
                let case = format!("{verb:?} by {token} for {ttl} ms after {before} us");
                assert_eq!(scripts, model, "{case}");
                assert_eq!(pair.in_the_node(), pair.in_the_model(), "{case}");
            }
        }
    }
}
