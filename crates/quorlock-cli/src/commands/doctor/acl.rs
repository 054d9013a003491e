//! Writes the `ACL SETUSER` commands that the report suggests.

use quorlock::tools::key_patterns;

/// Returns the ACL rules that grant the keys of `prefix`, in the order of [`key_patterns`].
pub(super) fn key_rules(prefix: &str) -> Vec<String> {
    key_patterns(&escape(prefix))
}

/// Returns the ACL rule that grants the wait queues of `prefix`, and the key that records evictions.
pub(super) fn queue_rule(prefix: &str) -> String {
    format!("~quorlock:queue:{}*", escape(prefix))
}

/// Returns an ACL pattern that matches `prefix`.
fn escape(prefix: &str) -> String {
    let mut pattern = String::new();
    for char in prefix.chars() {
        match char {
            '*' | '?' | '[' | ']' | '\\' => pattern.extend(['\\', char]),
            // The server rejects a pattern that contains whitespace or a null byte.
            ' ' | '\t'..='\r' | '\0' => pattern.push('?'),
            // `CONFIG REWRITE` saves a quote unescaped, after which the server cannot start. These
            // ranges match the quote and its two neighbors in ASCII.
            '"' => pattern.push_str("[!-#]"),
            '\'' => pattern.push_str("[&-(]"),
            _ => pattern.push(char),
        }
    }
    pattern
}

/// Returns the command that adds `rules` to `user`, for the prompt of `redis-cli`.
pub(super) fn grant_command(user: &str, rules: &[String]) -> String {
    let rules: Vec<_> = rules.iter().map(|rule| quote(rule)).collect();
    format!("ACL SETUSER {} {}", quote(user), rules.join(" "))
}

/// Quotes a word that `redis-cli` would misread, or that the report might not print unchanged.
fn quote(word: &str) -> String {
    let escaped = word.as_bytes().escape_ascii().to_string();
    if escaped == word { escaped } else { format!("\"{escaped}\"") }
}
