//! Reads small text files and pipes.

use std::fmt::Display;
use std::fs::File;
use std::io::{Read, stdin};
use std::path::Path;

use crate::error::file::describe_file_error;

/// Reads a file of up to the given number of KiB. The CLI and the library treat pipes differently.
pub type ReadBytes = fn(&Path, usize) -> Result<Vec<u8>, String>;

/// The size limit for configuration and password files.
const MAX_KIB: usize = 64;
/// The size limit for PEM files. A system's certificate bundle is about 200 KiB.
const MAX_PEM_KIB: usize = 4096;

/// Reads a file as UTF-8, or in the encoding that its byte-order mark names.
///
/// # Errors
///
/// Returns a message that names the file if it is unreadable, too large or in another encoding.
pub fn read(path: &Path, bytes: ReadBytes) -> Result<String, String> {
    read_up_to(path, MAX_KIB, bytes)
}

/// Like [`read`], with another size limit.
pub fn read_up_to(path: &Path, max_kib: usize, bytes: ReadBytes) -> Result<String, String> {
    to_text(&bytes(path, max_kib)?, path.display())
}

/// Reads a PEM file, which may be a large certificate bundle with comments in any encoding.
///
/// # Errors
///
/// Returns a message that names the file if it is unreadable or too large.
pub fn read_pem(path: &Path, bytes: ReadBytes) -> Result<String, String> {
    Ok(String::from_utf8_lossy_owned(bytes(path, MAX_PEM_KIB)?))
}

/// Reads text from an open file, like [`read_up_to`]. Errors refer to the file as `shown`.
pub fn read_from(file: impl Read, shown: impl Display, max_kib: usize) -> Result<String, String> {
    to_text(&read_limited(file, &shown, max_kib)?, shown)
}

/// Reads a file, and blocks until the writer closes it if it is a pipe.
pub fn read_bytes(path: &Path, max_kib: usize) -> Result<Vec<u8>, String> {
    match File::open(path) {
        Ok(file) => read_limited(file, path.display(), max_kib),
        // Linux cannot reopen a socket, or a pipe that belongs to another user.
        Err(_) if path == Path::new("/dev/stdin") => read_limited(stdin(), path.display(), max_kib),
        Err(error) => Err(unreadable(path, error)),
    }
}

pub fn unreadable(path: &Path, error: impl Display) -> String {
    format!("cannot read {}", describe_file_error(path, error))
}

/// Returns whether opening `path` again, possibly in another process, could block or yield
/// different data.
pub fn is_one_shot(path: &Path) -> bool {
    is_descriptor(path) || is_stream(path)
}

/// Returns whether `path` is a pipe, a socket or a device.
pub fn is_stream(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| !file.is_file() && !file.is_dir())
}

/// Returns whether `path` names a file descriptor of this process, directly or through a symlink.
pub fn is_descriptor(path: &Path) -> bool {
    const DESCRIPTORS: [&str; 5] =
        ["/dev/stdin", "/dev/stdout", "/dev/stderr", "/dev/fd", "/proc/self/fd"];
    let matches = |path: &Path| DESCRIPTORS.iter().any(|prefix| path.starts_with(prefix));
    matches(path) || path.read_link().is_ok_and(|target| matches(&target))
}

fn read_limited(file: impl Read, shown: impl Display, max_kib: usize) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let limit = max_kib * 1024 + 1;
    file.take(limit as u64)
        .read_to_end(&mut bytes)
        .map_err(|error| format!("cannot read {shown}: {error}"))?;
    if bytes.len() == limit {
        return Err(format!(
            "{shown} is larger than {max_kib} KiB; check that it is the right file"
        ));
    }
    Ok(bytes)
}

fn to_text(bytes: &[u8], shown: impl Display) -> Result<String, String> {
    let (text, is_valid) = match bytes {
        [0xff, 0xfe, rest @ ..] => {
            (String::from_utf16le_lossy(rest), String::from_utf16le(rest).is_ok())
        }
        [0xfe, 0xff, rest @ ..] => {
            (String::from_utf16be_lossy(rest), String::from_utf16be(rest).is_ok())
        }
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => {
            (String::from_utf8_lossy(rest).into_owned(), str::from_utf8(rest).is_ok())
        }
    };
    if !is_valid || text.contains('\0') {
        let line = line_at(&text, text.find(['\u{fffd}', '\0']));
        return Err(format!("{shown}:{line}: invalid character encoding; save the file as UTF-8"));
    }
    Ok(text)
}

/// Returns the one-based number of the line that contains the byte offset `at`.
pub fn line_at(text: &str, at: Option<usize>) -> usize {
    let before = at.and_then(|at| text.as_bytes().get(..at)).unwrap_or_default();
    1 + before.iter().filter(|byte| **byte == b'\n').count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_encoding_other_than_utf_8_needs_a_byte_order_mark() {
        let utf_16 = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        for bytes in ["é".into(), "\u{feff}é".into(), utf_16("\u{feff}é")] {
            assert_eq!(to_text(&bytes, "file").as_deref(), Ok("é"), "{bytes:?}");
        }
        for (bytes, line) in [(utf_16("a"), 1), (b"a\nb\n# caf\xe9\n".into(), 3)] {
            let error = to_text(&bytes, "file").unwrap_err();
            assert!(error.starts_with(&format!("file:{line}: invalid character")), "{error}");
        }
    }

    #[test]
    fn the_error_for_a_missing_or_oversized_file_names_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("large");
        let error = read(&path, read_bytes).unwrap_err();
        assert!(error.starts_with(&format!("cannot read {}: ", path.display())), "{error}");
        std::fs::write(&path, "#".repeat(MAX_KIB * 1024)).unwrap();
        assert!(read(&path, read_bytes).is_ok());
        std::fs::write(&path, "#".repeat(MAX_KIB * 1024 + 1)).unwrap();
        assert!(read(&path, read_bytes).unwrap_err().contains("is larger than 64 KiB"));
    }
}
