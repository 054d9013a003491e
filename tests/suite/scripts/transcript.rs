//! Replays a transcript of calls to the scripts.
//!
//! Blank lines separate the cases, each of which starts on a new node whose clock shows 1700000000 seconds.
//! The first paragraph is not a case, but precedes every case. Words are quoted as in a shell.
//!
//! | Line | Meaning |
//! |---|---|
//! | `# TEXT` | States the rule that the case checks. |
//! | `> SCRIPT KEY... -- ARG...` | Calls a script. `SCRIPT+copies` runs it within `copies.lua`. |
//! | Indented | The expected reply, removed (`-`) and new or changed (`+`) data, keys that were set without a lasting change (`~`), and notices. TTLs are in milliseconds. |
//! | `clock MS` | Moves the node's clock. |
//! | `info FIELD [VALUE]` | Sets or hides a field of `INFO`. |
//! | `reject COMMAND [ERROR]` | Makes this command, and no other, fail in scripts. `'get a'` rejects it for one key. |
//! | `out-of-memory` | Makes the node reject a script's first write if that needs memory. |
//! | Anything else | Runs a Redis command. |
//!
//! `UPDATE_EXPECT=1` writes the indented lines. Check each of them against the script's documentation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorlock::seam::scripts;
use quorlock_testkit::embedded::{ClockJump, EmbeddedNode, Reply};

/// Of a longer list of changes, only the ends and the length are shown.
const MAX_CHANGES: usize = 12;

/// Returns `transcript` with the actual results in place of the expected ones.
pub(super) fn replay(transcript: &str) -> String {
    let (preamble, cases) = transcript.split_once("\n\n").expect("cases follow the preamble");
    let mut output = format!("{preamble}\n");
    for case in cases.split("\n\n") {
        let node = Node::new();
        for line in preamble.lines() {
            node.execute(line);
        }
        output.push('\n');
        for line in case.lines().filter(|line| !line.starts_with(' ')) {
            output += &format!("{line}\n");
            output.extend(node.execute(line).iter().map(|result| format!("    {result}\n")));
        }
    }
    output
}

struct Node {
    embedded: EmbeddedNode,
    /// The abbreviations that a transcript may use, with the strings that they stand for.
    abbreviations: [(&'static str, String); 9],
}

impl Node {
    fn new() -> Self {
        let embedded = EmbeddedNode::pipe("node");
        embedded.override_info("run_id", Some("run"));
        embedded.override_info("master_replid", Some("repl"));
        let readers = "00000000-0000-0000-0000-000000000000";
        let abbreviations = [
            ("$SET_READER", format!("{readers}:{:032}", 0)),
            ("$READERS", readers.to_owned()),
            ("$R2_TO_R8", (2..=8).map(|reader| format!("\n1700000001000 r{reader}")).collect()),
            ("$CLIENT1", "11111111-1111-8111-8111-111111111111".to_owned()),
            ("$CLIENT2", "22222222-2222-4222-8222-222222222222".to_owned()),
            ("$EARLY", "0123456789abcdef".repeat(2)),
            ("$LATE", "fedcba9876543210".repeat(2)),
            ("\\n", "\n".to_owned()),
            ("\\t", "\t".to_owned()),
        ];
        Self { embedded, abbreviations }
    }

    /// Executes one line of a transcript, and returns its results.
    fn execute(&self, line: &str) -> Vec<String> {
        let node = &self.embedded;
        let expand = |text: String, (short, long): &(&str, String)| text.replace(short, long);
        let line = self.abbreviations.iter().fold(line.to_owned(), expand);
        let words = shlex::split(&line).unwrap_or_else(|| panic!("unbalanced quotes: {line}"));
        let leak = |word: &str| &*word.to_owned().leak();
        match Vec::from_iter(words.iter().map(String::as_str)).as_slice() {
            [] => {}
            [">", name, rest @ ..] => return self.call(name, rest),
            ["clock", millis] => {
                let millis: f64 = millis.parse().expect("`clock` takes a number");
                let direction = if millis < 0.0 { ClockJump::Backward } else { ClockJump::Forward };
                let micros = (millis.abs() * 1000.0).round() as u64;
                node.jump_clock(Duration::from_micros(micros), direction);
            }
            ["info", field, value @ ..] => {
                node.override_info(leak(field), value.first().copied().map(leak));
            }
            ["reject", command, error @ ..] => {
                let error = error.first().unwrap_or(&"NOPERM rejected");
                node.override_reply(leak(command), Reply::Error((*error).to_owned()));
            }
            ["out-of-memory"] => node.set_out_of_memory(true),
            command => {
                let reply = node.run(command);
                assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
            }
        }
        Vec::new()
    }

    fn call(&self, name: &str, words: &[&str]) -> Vec<String> {
        let node = &self.embedded;
        let count = words.iter().position(|word| *word == "--").expect("`--` follows the keys");
        let (keys, args) = (&words[..count], &words[count + 1..]);
        let before = self.data();
        node.take_trace();
        let (script, count) = (script(name), keys.len().to_string());
        let reply = node.run_as_client(&[&["EVAL", &script, &count], keys, args].concat());
        let trace = node.take_trace();
        let after = self.data();

        let mut results = vec![show(&reply)];
        let removed = before.keys().filter(|place| !after.contains_key(*place));
        results.extend(abridge(removed.map(|place| format!("- {place}")).collect()));
        let written = after.iter().filter(|(place, value)| before.get(*place) != Some(value));
        results
            .extend(abridge(written.map(|(place, value)| format!("+ {place} {value}")).collect()));
        // Such a write still notifies the clients that track the key.
        for &key in BTreeSet::from_iter(keys) {
            let start = format!("\tSET {key} ");
            let was_denied = |set: &String| set.contains(" NX ") && before.contains_key(key);
            let was_set = trace.iter().any(|it| it.starts_with(&start) && !was_denied(it));
            if was_set && before.get(key) == after.get(key) {
                results.push(format!("~ {key}"));
            }
        }
        let notices = trace.iter().filter_map(|command| command.strip_prefix("\tPUBLISH "));
        results.extend(notices.map(|notice| format!("notice {notice}")));
        let shorten = |text: String, (short, long): &(&str, String)| text.replace(long, short);
        results.into_iter().map(|line| self.abbreviations.iter().fold(line, shorten)).collect()
    }

    /// Returns the value of each string, the score of each member of a sorted set, and the TTLs.
    fn data(&self) -> BTreeMap<String, String> {
        let run = |command: &[&str]| self.embedded.run(command);
        let mut data = BTreeMap::new();
        for key in items(run(&["KEYS", "*"])).iter().filter_map(Reply::text) {
            let ttl = run(&["PTTL", key]).int().filter(|ttl| *ttl >= 0);
            if let Reply::Array(members) = run(&["ZRANGE", key, "0", "-1", "WITHSCORES"]) {
                for [member, score] in members.as_chunks().0 {
                    let score: f64 = score.text().and_then(|it| it.parse().ok()).expect("a score");
                    data.insert(format!("{key} {}", show(member)), score.to_string());
                }
                data.extend(ttl.map(|ttl| (format!("{key} ttl"), ttl.to_string())));
            } else {
                let ttl = ttl.map(|ttl| format!(" ttl {ttl}")).unwrap_or_default();
                data.insert(key.to_owned(), show(&run(&["GET", key])) + &ttl);
            }
        }
        data
    }
}

fn items(reply: Reply) -> Vec<Reply> {
    let Reply::Array(items) = reply else { panic!("expected an array, but got {reply:?}") };
    items
}

fn abridge(mut changes: Vec<String>) -> Vec<String> {
    if changes.len() > MAX_CHANGES {
        let omitted = 1..changes.len() - 1;
        changes.splice(omitted.clone(), [format!("({} more)", omitted.len())]);
    }
    changes
}

fn show(reply: &Reply) -> String {
    match reply {
        Reply::Nil => "nil".to_owned(),
        Reply::Int(number) => number.to_string(),
        // The rest of the message has the script's hash.
        Reply::Error(error) => {
            format!("error: {}", error.split(" script: ").next().unwrap_or(error))
        }
        Reply::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(show)).join(", ")),
        reply => format!("'{}'", reply.text().expect("scripts return no maps")),
    }
}

fn script(name: &str) -> String {
    if let Some(name) = name.strip_suffix("+copies") {
        return scripts::with_copies(&script(name));
    }
    macro_rules! named {
        ($($script:ident)+) => {
            match name {
                $(stringify!($script) => scripts::$script.to_owned(),)+
                _ => panic!("there is no script named {name}"),
            }
        };
    }
    named! {
        ACQUIRE ACQUIRE_FENCED ASSIGN BATCH BOOTSTRAP CERTIFY COMMAND COPIED_KEYS EXPIRE EXTEND FORCE
        HISTORY_NAMES HISTORY_READ HISTORY_WRITE HOLDERS HOLD_BACK JOIN LEAVE PRIORITY QUEUE READ RELEASE
        RELEASE_TOGETHER REPAIR WATCH
    }
}
