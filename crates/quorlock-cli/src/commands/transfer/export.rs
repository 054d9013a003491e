//! Implements `quorlock export`, which streams each node's copy of the records into a file.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, IsTerminal, stdout};
use std::mem::take;
use std::path::PathBuf;

use clap::Args;
use quorlock::NodeError;
use quorlock::seam::cli::describe_file_error;
use quorlock::seam::cli::history::{HISTORY_PREFIX, JOB_INDEX_PREFIX, MAX_JOBS};
use quorlock::seam::cli::transfer::RecordStore;
use quorlock::seam::cli::{MAX_KEY_BYTES, RESERVED_PREFIX, majority};

use super::destination::Destination;
use super::format::{Header, Trailer, to_line};
use super::node::{Node, argument, number};
use super::record::{
    BATCH_SIZE, Entry, Kind, MAX_NUMBER, MAX_VALUE_BYTES, NAMESPACES, Record, split_key,
};
use super::report::{Omission, Progress, counted};
use crate::commands::locks::PAGE_SIZE;
use crate::config::ConfigArgs;
use crate::failure::{Failure, node_failure};
use crate::nodes::with_handle;
use crate::output::print::{is_stderr_watched, say};

const SCAN: &str = include_str!("lua/scan.lua");
const READ_STRINGS: &str =
    concat!(include_str!("lua/common.lua"), include_str!("lua/read_strings.lua"));
const READ_SET: &str = concat!(include_str!("lua/common.lua"), include_str!("lua/read_set.lua"));

/// The amount of output that is collected before it is written.
const BUFFER_BYTES: usize = 64 << 10;

/// Save the records of jobs and the fencing counters to a file
///
/// Saves every node's completion records, latest runs, histories, lists of jobs and fencing
/// counters, but no locks. The configured prefix also matches longer prefixes, so an empty one
/// covers the whole database. Jobs can keep running, and the nodes may be in quarantine. Use
/// `quorlock import` to restore the records, or to move them to other servers.
///
/// If a minority of the nodes cannot be read, quorlock prints a warning. It exits with status 69 if
/// it cannot read a majority, and with status 125 if it finds no records or cannot write them.
#[derive(Args, Debug)]
pub(crate) struct ExportArgs {
    /// The file to write, or - for standard output
    ///
    /// An existing file is replaced only if the export succeeds. A new file is readable only by its
    /// owner.
    file: PathBuf,
}

pub(crate) fn export(config: &ConfigArgs, args: &ExportArgs) -> Result<(), Failure> {
    let config = config.resolve()?.for_reading();
    let prefix = config.key("");
    let unwritable = |error: io::Error| match error.kind() {
        ErrorKind::BrokenPipe => Failure::from(error),
        _ => format!("cannot write {}", describe_file_error(&args.file, error)).into(),
    };
    let destination = Destination::open(&args.file).map_err(unwritable)?;
    with_handle(&config, async |redlock| {
        let stores = RecordStore::connect(redlock).await?;
        let mut nodes: Vec<_> = stores.into_iter().map(|it| Node::new(it, &prefix)).collect();
        let mut output = Output::new(&destination, &prefix)?;
        let mut failures = Vec::new();
        for node in &mut nodes {
            match export_node(node, &mut output).await {
                Ok(()) => {}
                Err(Stop::Node(error)) => failures.push(error),
                Err(Stop::Output(error)) => return Err(unwritable(error)),
            }
        }
        let Output { buffer, count, progress, .. } = output;
        drop(progress);
        for node in &nodes {
            node.omissions.report(node.store.node_name());
        }
        let read = nodes.len() - failures.len();
        if read < majority(nodes.len()) {
            return Err(node_failure("cannot export from a majority of the nodes", &failures));
        }
        if !failures.is_empty() {
            say(node_failure(
                "the export may lack records that only the failed nodes have",
                &failures,
            ));
        }
        if count == 0 {
            return Err(Failure::from(format!(
                "found no records with the prefix {prefix:?}, so nothing was written; check the \
                 nodes, the database and the prefix"
            )));
        }
        destination.write(buffer + &to_line(&Trailer { count })?).await.map_err(unwritable)?;
        destination.finish().map_err(unwritable)?;
        if is_stderr_watched() {
            say(format_args!(
                "exported {} from {}",
                counted(count, "record"),
                counted(read, "node")
            ));
        }
        Ok(())
    })
}

/// Why the export of a node has stopped early.
enum Stop {
    Node(NodeError),
    Output(io::Error),
}

impl From<NodeError> for Stop {
    fn from(error: NodeError) -> Self {
        Self::Node(error)
    }
}

/// Buffers and counts the records on their way to the destination.
struct Output<'a> {
    destination: &'a Destination,
    buffer: String,
    count: usize,
    progress: Progress,
}

impl<'a> Output<'a> {
    fn new(destination: &'a Destination, prefix: &str) -> io::Result<Self> {
        let is_on_terminal = matches!(destination, Destination::Stdout) && stdout().is_terminal();
        let buffer = to_line(&Header::new(prefix))?;
        Ok(Self { destination, buffer, count: 0, progress: Progress::new(!is_on_terminal) })
    }

    async fn add(&mut self, record: &Record) -> Result<(), Stop> {
        self.buffer += &to_line(record).map_err(Stop::Output)?;
        self.count += 1;
        self.progress.show(self.count);
        if self.buffer.len() >= BUFFER_BYTES {
            self.destination.write(take(&mut self.buffer)).await.map_err(Stop::Output)?;
        }
        Ok(())
    }

    /// Adds as many lines as the entries of `set` need.
    async fn add_set(&mut self, mut set: Record) -> Result<(), Stop> {
        for entries in take(&mut set.entries).chunks(BATCH_SIZE) {
            set.entries = entries.to_vec();
            self.add(&set).await?;
        }
        Ok(())
    }
}

async fn export_node(node: &mut Node<'_>, output: &mut Output<'_>) -> Result<(), Stop> {
    let identity = node.identity().await?;
    let mut lists = BTreeSet::new();
    let mut scheduled_histories = BTreeSet::new();
    // These come first, because the scan would miss one that is evicted while it runs.
    let copied = node.store.copied_keys(RESERVED_PREFIX).await?;
    let mut copied_jobs = BTreeMap::new();
    let mut keys = Vec::from_iter(copied.iter().cloned());
    let mut cursor = Some(argument(0));
    loop {
        let mut strings = Vec::new();
        for key in &keys {
            match Kind::of(key, node.prefix) {
                Some(Kind::History) => {
                    let history = read_set(node, key, Kind::History).await?;
                    if history.entries.iter().filter_map(Entry::attempt).any(|it| it.plan.is_some())
                    {
                        scheduled_histories.insert(key.clone());
                    }
                    if copied.contains(key) {
                        copied_jobs.extend(list_entry(&history, node.prefix));
                    }
                    output.add_set(history).await?;
                }
                Some(Kind::JobList) => {
                    lists.insert(key.clone());
                }
                Some(_) => strings.push(key.as_slice()),
                None => {}
            }
        }
        for keys in strings.chunks(BATCH_SIZE) {
            for record in read_strings(node, keys).await? {
                output.add(&record).await?;
            }
        }
        output.progress.show(output.count);
        let Some(start) = cursor else { break };
        let mut reply = scan(node, start).await?.into_iter();
        let next = reply.next().ok_or_else(|| node.unexpected_reply())?;
        cursor = Some(next).filter(|it| it != b"0");
        keys = reply.filter(|key| !copied.contains(key)).collect();
    }
    // The list of jobs has no copy, so a cache may have evicted it.
    let own_list = [JOB_INDEX_PREFIX, node.prefix].concat().into_bytes();
    if !copied_jobs.is_empty() {
        lists.insert(own_list.clone());
    }
    for key in lists {
        let mut list = read_set(node, &key, Kind::JobList).await?;
        if key == own_list {
            add_missing_jobs(&mut list, take(&mut copied_jobs));
        }
        for part in split_list(list, &scheduled_histories) {
            output.add_set(part).await?;
        }
    }
    node.check_identity(&identity).await?;
    Ok(())
}

/// Returns the name of the job that has this `history`, and when the history expires.
fn list_entry(history: &Record, prefix: &str) -> Option<(String, u64)> {
    let (_, name) = split_key(history.key.as_slice(), prefix)?;
    Some((str::from_utf8(name).ok()?.to_owned(), history.expires_at_ms?))
}

/// Adds those of `jobs` that `list` lacks, and makes the list last as long as their histories.
fn add_missing_jobs(list: &mut Record, mut jobs: BTreeMap<String, u64>) {
    for Entry(name, _) in &list.entries {
        jobs.remove(name);
    }
    for (name, expiry) in jobs {
        let entry = Entry(name, expiry.cast_signed());
        if entry.is_valid(Kind::JobList) {
            list.entries.push(entry);
            list.expires_at_ms = list.expires_at_ms.max(Some(expiry));
        }
    }
}

/// Splits a list into the jobs without a schedule and those with one. An import needs them in this
/// order, because only the latter may use the last places of a list.
fn split_list(mut list: Record, scheduled_histories: &BTreeSet<Vec<u8>>) -> [Record; 2] {
    let prefix = &list.key.as_slice()[JOB_INDEX_PREFIX.len()..];
    let is_scheduled = |Entry(name, _): &Entry| {
        scheduled_histories.contains(&[HISTORY_PREFIX.as_bytes(), prefix, name.as_bytes()].concat())
    };
    let (scheduled, others) = take(&mut list.entries).into_iter().partition(is_scheduled);
    [
        Record { entries: others, ..list.clone() },
        Record { entries: scheduled, scheduled: true, ..list },
    ]
}

async fn scan(node: &Node<'_>, cursor: Vec<u8>) -> Result<Vec<Vec<u8>>, NodeError> {
    // A record's key is a lock's key with a short namespace and run ID.
    let mut args = vec![cursor, argument(PAGE_SIZE), argument(2 * MAX_KEY_BYTES)];
    args.extend(NAMESPACES.map(|namespace| argument(format_args!("{namespace}{}", node.prefix))));
    node.store.run_script(SCAN, &[&node.membership_key()], &args).await
}

async fn read_strings(node: &mut Node<'_>, keys: &[&[u8]]) -> Result<Vec<Record>, NodeError> {
    let reply = node.store.run_script(READ_STRINGS, keys, &[argument(MAX_VALUE_BYTES)]).await?;
    if reply.len() != 2 * keys.len() {
        return Err(node.unexpected_reply());
    }
    let mut records = Vec::new();
    for (key, [state, value]) in keys.iter().zip(reply.as_chunks().0) {
        if state == b"missing" {
            continue;
        }
        let record =
            Record { value: Some(value.clone().into()), ..Record::new(key, expiry(state)) };
        if state == b"damaged" || record.check(node.prefix).is_err() {
            node.omissions.add(Omission::Damaged, key);
        } else {
            records.push(record);
        }
    }
    Ok(records)
}

/// Reads the valid entries of a history or a list of jobs.
async fn read_set(node: &mut Node<'_>, key: &[u8], kind: Kind) -> Result<Record, NodeError> {
    let mut set = Record::new(key, None);
    let mut after = None;
    loop {
        let mut args = Vec::from([MAX_JOBS, BATCH_SIZE, MAX_VALUE_BYTES].map(argument));
        args.extend(after.take());
        let reply = match node.store.run_script(READ_SET, &[key], &args).await {
            Err(error) if node.is_denied_list(key, &error) => {
                node.omissions.add(Omission::DeniedList, key);
                return Ok(set);
            }
            reply => reply?,
        };
        let [state, health, page, pairs @ ..] = &reply[..] else {
            return Err(node.unexpected_reply());
        };
        if health == b"damaged" {
            node.omissions.add(Omission::Damaged, key);
        }
        if state == b"missing" {
            return Ok(Record::new(key, None));
        }
        set.expires_at_ms = expiry(state);
        for [member, score] in pairs.as_chunks().0 {
            match parse_entry(member, score).filter(|entry| entry.is_valid(kind)) {
                Some(entry) => set.entries.push(entry),
                None => node.omissions.add(Omission::Damaged, key),
            }
            after = Some(member.clone());
        }
        if page != b"more" {
            return Ok(set);
        }
    }
}

fn parse_entry(member: &[u8], score: &[u8]) -> Option<Entry> {
    // Some servers format whole scores with an exponent.
    let score = number::<f64>(score)? as i64;
    Some(Entry(str::from_utf8(member).ok()?.to_owned(), score))
}

fn expiry(state: &[u8]) -> Option<u64> {
    number(state).map(|millis| MAX_NUMBER.min(millis))
}
