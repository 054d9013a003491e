//! Formats and parses an export: JSON Lines with a header, the records, and their count.

use std::io::{self, BufRead, Read};

use quorlock::seam::cli::MAX_KEY_BYTES;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::record::{BATCH_SIZE, Kind, Record, split_key};
use crate::output::print::{escape_json, shell_word};

const VERSION: u64 = 1;
/// The length limit of a line without its ending. A full batch fits even if it is all escapes.
const MAX_LINE_BYTES: usize = 2 << 20;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The first line.
#[derive(Deserialize, Serialize)]
pub(super) struct Header {
    quorlock_export: u64,
    prefix: String,
}

impl Header {
    pub(super) fn new(prefix: &str) -> Self {
        Self { quorlock_export: VERSION, prefix: prefix.to_owned() }
    }
}

/// The last line, which shows that the file is complete.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Trailer {
    pub(super) count: usize,
}

pub(super) fn to_line(value: &impl Serialize) -> io::Result<String> {
    Ok(escape_json(&serde_json::to_string(value)?) + "\n")
}

/// Consecutive records of a file.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) strings: Vec<(Kind, Record)>,
    /// A sorted set, which needs its own request and therefore ends the batch.
    pub(super) set: Option<(Kind, Record)>,
    /// Why there are no more batches: the file is complete, or has the given problem.
    pub(super) end: Option<Result<(), String>>,
}

/// Validates the lines of a file, and moves its records to the configured prefix.
pub(super) struct Reader {
    input: Box<dyn BufRead + Send>,
    file_prefix: String,
    prefix: String,
    line_number: usize,
    count: usize,
}

impl Reader {
    /// Reads the header, whose prefix must be `from_prefix` if that is given, and otherwise `prefix`.
    pub(super) fn new(
        input: Box<dyn BufRead + Send>,
        prefix: &str,
        from_prefix: Option<&str>,
    ) -> Result<Self, String> {
        let file_prefix = from_prefix.unwrap_or(prefix).to_owned();
        let mut reader =
            Self { input, file_prefix, prefix: prefix.to_owned(), line_number: 0, count: 0 };
        let found = reader.header().map_err(|why| reader.at_line(&why))?.prefix;
        if found != reader.file_prefix {
            return Err(prefix_mismatch(&found, prefix, from_prefix));
        }
        Ok(reader)
    }

    pub(super) fn batch(&mut self) -> Batch {
        let mut batch = Batch::default();
        while batch.strings.len() < BATCH_SIZE && batch.set.is_none() && batch.end.is_none() {
            match self.record() {
                Ok(Some((kind, record))) if kind.is_sorted_set() => {
                    batch.set = Some((kind, record))
                }
                Ok(Some(string)) => batch.strings.push(string),
                Ok(None) => batch.end = Some(Ok(())),
                Err(why) => batch.end = Some(Err(self.at_line(&why))),
            }
        }
        batch
    }

    fn at_line(&self, why: &str) -> String {
        format!("line {}: {why}", self.line_number)
    }

    fn header(&mut self) -> Result<Header, String> {
        let line = self.line()?.ok_or("the file is empty")?;
        if line.contains(&0) || str::from_utf8(&line).is_err() {
            return Err("expected uncompressed UTF-8 text from `quorlock export`".to_owned());
        }
        let value: Value = serde_json::from_slice(&line).unwrap_or_default();
        if let Some(version) = value["quorlock_export"].as_u64().filter(|it| *it > VERSION) {
            return Err(format!(
                "the file has the newer format version {version}; upgrade quorlock"
            ));
        }
        Header::deserialize(value)
            .ok()
            .filter(|it| it.quorlock_export == VERSION && it.prefix.len() <= MAX_KEY_BYTES)
            .ok_or_else(|| "expected the header of `quorlock export` on its own line".to_owned())
    }

    /// Returns the next record, or `None` at the end of a complete file.
    fn record(&mut self) -> Result<Option<(Kind, Record)>, String> {
        let line = self.line()?.ok_or("the file is truncated, because it lacks the final count")?;
        let mut record: Record = match serde_json::from_slice(&line) {
            Ok(record) => record,
            Err(error) => {
                // The parser's own message can quote the whole line.
                let why = format!("the line is damaged or truncated at column {}", error.column());
                self.check_end(&serde_json::from_slice(&line).map_err(|_| why)?)?;
                return Ok(None);
            }
        };
        let kind = record.check(&self.file_prefix)?;
        let key = self.moved(record.key.as_slice()).ok_or_else(|| {
            format!("the configured prefix and the name are longer than {MAX_KEY_BYTES} bytes")
        })?;
        record.key = key.into();
        self.count += 1;
        Ok(Some((kind, record)))
    }

    /// Returns `key` with the configured prefix, if the result is a valid key.
    fn moved(&self, key: &[u8]) -> Option<Vec<u8>> {
        let (namespace, rest) = split_key(key, &self.file_prefix)?;
        let key = [namespace.as_bytes(), self.prefix.as_bytes(), rest].concat();
        Kind::of(&key, &self.prefix).map(|_| key)
    }

    fn check_end(&mut self, trailer: &Trailer) -> Result<(), String> {
        if trailer.count != self.count {
            return Err(format!("the count is {}, but the file has {}", trailer.count, self.count));
        }
        if self.count == 0 {
            return Err("the file has no records".to_owned());
        }
        if self.line()?.is_some() {
            return Err(
                "the file continues after its count; import one export at a time".to_owned()
            );
        }
        Ok(())
    }

    /// Returns the next line that is not blank.
    fn line(&mut self) -> Result<Option<Vec<u8>>, String> {
        loop {
            self.line_number += 1;
            let mut line = Vec::new();
            let mut input = self.input.by_ref().take((MAX_LINE_BYTES + "\r\n".len()) as u64);
            if input.read_until(b'\n', &mut line).map_err(|error| error.to_string())? == 0 {
                return Ok(None);
            }
            line.pop_if(|byte| *byte == b'\n');
            line.pop_if(|byte| *byte == b'\r');
            if line.len() > MAX_LINE_BYTES {
                return Err(format!("the line is longer than {} MiB", MAX_LINE_BYTES >> 20));
            }
            if line.starts_with(BYTE_ORDER_MARK) {
                line.drain(..BYTE_ORDER_MARK.len());
            }
            if !line.trim_ascii().is_empty() {
                return Ok(Some(line));
            }
        }
    }
}

/// Explains how to import a file that has the unexpected prefix `found`.
fn prefix_mismatch(found: &str, prefix: &str, from_prefix: Option<&str>) -> String {
    if let Some(given) = from_prefix {
        return format!(
            "it was exported with the prefix {found:?}, but --from-prefix is {given:?}"
        );
    }
    // Every shell understands plain single quotes.
    let word = if found.contains(|char: char| char == '\'' || !char.is_ascii_graphic()) {
        shell_word(found)
    } else {
        format!("'{found}'")
    };
    format!(
        "it was exported with the prefix {found:?}, not {prefix:?}, and another environment's \
         records would make jobs skip their runs. To restore the records under their original \
         keys, import with the file's prefix, as in `QUORLOCK_PREFIX={word}`. If the jobs' own \
         prefix has changed from {found:?} to {prefix:?}, rename the records with \
         `--from-prefix {word}` instead"
    )
}
