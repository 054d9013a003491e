//! Describes an error about a file without quoting a secret that was given in place of its path.

use std::fmt::Display;
use std::path::Path;

/// Parts of a PEM file, a lease and a configuration, in lowercase and without whitespace or quotes.
const SECRET_MARKERS: [&str; 8] = [
    "-----begin",
    "{token:",
    ",token:",
    "{password:",
    ",password:",
    "password=",
    "?pass=",
    "&pass=",
];
/// The length of the longest file name on common file systems.
const MAX_NAME_CHARS: usize = 255;
/// How many consecutive characters must look like Base64. A short configuration has this many.
const BASE64_CHARS: usize = 40;

/// Returns `PATH: ERROR`, which follows a verb such as "cannot read". If `path` is plainly a file's
/// contents, returns an explanation instead, because `error` may repeat the path.
///
/// This may block while it checks whether the file exists.
pub fn describe_file_error(path: &Path, error: impl Display) -> String {
    let shown = path.to_string_lossy();
    if is_file_contents(&shown) && !path.exists() {
        return "<hidden>: expected a path, but the value looks like a file's contents or a secret"
            .to_owned();
    }
    format!("{shown}: {error}")
}

/// Returns whether `value` is plainly not a path, but text that may include a secret. The text may
/// follow a directory, against which it has been resolved.
pub fn is_file_contents(value: &str) -> bool {
    // A path may have kept the line break at its end.
    let has_several_lines = value.trim().contains(['\n', '\r']);
    let is_too_long = value.split(['/', '\\']).any(|name| name.chars().count() > MAX_NAME_CHARS);
    has_several_lines || is_too_long || has_marker(value) || has_login(value) || is_base64(value)
}

fn has_marker(value: &str) -> bool {
    // A shell may have removed the quotes, or escaped them.
    let is_ignored = |char: char| char.is_whitespace() || matches!(char, '"' | '\'' | '\\');
    let compact = value.replace(is_ignored, "").to_lowercase();
    SECRET_MARKERS.iter().any(|marker| compact.contains(marker))
}

/// Returns whether `value` has a URL with credentials. Resolving a path merges the URL's slashes.
fn has_login(value: &str) -> bool {
    let Some((before, after)) = value.split_once(":/") else { return false };
    let is_drive_letter = before.len() == 1;
    !is_drive_letter && after.contains('@')
}

/// Returns whether `value` looks like Base64. A long path can consist of the same characters, but
/// it has far fewer capital letters, or has them only in words without lowercase ones.
fn is_base64(value: &str) -> bool {
    let is_encoded = |part: &[u8]| {
        let has_alphabet = part.iter().all(|it| it.is_ascii_alphanumeric() || b"+/".contains(it));
        let capitals = part.iter().filter(|it| it.is_ascii_uppercase()).count();
        let pairs = part.iter().zip(part.iter().skip(1));
        let inner_capitals =
            pairs.filter(|(a, b)| a.is_ascii_lowercase() && b.is_ascii_uppercase());
        has_alphabet && capitals > BASE64_CHARS / 4 && inner_capitals.count() >= 2
    };
    let has_extension = Path::new(value).extension().is_some();
    !has_extension && value.as_bytes().windows(BASE64_CHARS).any(is_encoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ordinary_path_is_quoted() {
        for path in [
            "client.key",
            "/missing/client.key\r\n",
            "/missing/${NAME}/token",
            "/missing/date=2027-01-03/redis password",
            "/missing/backup@daily.service/12:00",
            "C:/Users/backup@example/client.key",
            "/Missing/Library/ApplicationSupport/ExampleCompany/BillingService/Certificates/Key",
            "/MISSING/PRODUCTION/applications/billing/certificates/redis/client/key",
            "/missing/jobs/01ARZ3NDEKTSV4RRFFQ69G5FAV/workspace/secrets/redis/lease",
            "/missing/jobs/aGVsbG8gd29ybGQgaGVsbG8gd29ybGQgaGVsbG8g/client.key",
            "/missing/reset-password:42.lease",
            &format!("/missing/docker/volumes/{}/key", "0123456789abcdef".repeat(4)),
            &format!("/missing/{}", "a".repeat(MAX_NAME_CHARS)),
        ] {
            assert_eq!(describe_file_error(path.as_ref(), "why"), format!("{path}: why"));
        }
    }

    #[test]
    fn contents_are_hidden_together_with_the_error() {
        for contents in [
            "first line\nsecond line",
            "-----BEGIN PRIVATE KEY----- secret",
            r#"{"version": 1, "token": "secret"}"#,
            r#"{\"version\":1,\"token\":\"secret\"}"#,
            "{version:1,token:secret}",
            "Password = 'secret'",
            r#"{"password": "secret"}"#,
            r#"{"token": "secret", "version": 1}"#,
            "redis://:secret@host",
            "nodes = 'redis://host?pass=secret'",
            "bm9kZXMgPSBbInJlZGlzOi8vOmh1bnRlcjJAcmVkaXM6NjM3OSJdCg==",
            // Every Ed25519 key starts like this, and the rest may have no capital letter.
            &format!("MC4CAQAwBQYDK2VwBCIEI//{}", "a".repeat(41)),
            &"a".repeat(MAX_NAME_CHARS + 1),
        ] {
            for path in [contents.into(), std::path::absolute(contents).unwrap()] {
                let message = describe_file_error(&path, "why");
                assert!(message.starts_with("<hidden>") && !message.contains("why"), "{message}");
            }
        }
    }
}
