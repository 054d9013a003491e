//! Detects settings that are valid but probably unintended. They are never corrected.

use crate::config::settings::{NODES, PASSWORDS, SettingError, Settings};

pub const NOT_EXPANDED: &str = "quorlock does not expand variables";

/// Returns warnings about likely mistakes that would not otherwise cause an error.
pub fn warnings(settings: &Settings) -> Vec<String> {
    ["prefix", "node_names", "label"].iter().filter_map(|name| mistake(settings, name)).collect()
}

/// Describes the likely mistake in the setting `name`.
pub fn mistake(settings: &Settings, name: &str) -> Option<String> {
    let raw = settings.get(name)?;
    let value = raw.values.join(",");
    let mistake = if has_placeholder(&value) {
        format!("`{value}` contains an unexpanded placeholder; {NOT_EXPANDED}")
    } else if name == "prefix" && value.trim() != value {
        format!("{value:?} starts or ends with whitespace")
    } else if name == "prefix" && value.contains('#') && value.contains(char::is_whitespace) {
        format!("{value:?} seems to include a comment")
    } else {
        return None;
    };
    Some(format!("{}: {mistake}", raw.source))
}

/// If `error` is about a setting that contains a placeholder, names the placeholder as the cause.
/// Does not add the value, which may be a password.
pub fn explain(error: SettingError, settings: &Settings) -> String {
    let SettingError { source: Some(source), why } = &error else { return error.into() };
    for (name, raw) in &settings.0 {
        let may_be_secret = name == NODES || PASSWORDS.iter().any(|it| name == it.text);
        if raw.source == *source
            && !may_be_secret
            && raw.values.iter().any(|value| has_placeholder(value))
        {
            return format!("{source}: unexpanded placeholder ({NOT_EXPANDED}): {why}");
        }
    }
    error.into()
}

/// Returns whether `text` contains `${VAR}`, `$(VAR)`, `$VAR`, `%VAR%` or `{{ var }}`.
///
/// A Redis hash tag (`{app}`), a JVM class name (`Outer$Inner`) and percent-encoded text do not
/// count.
pub fn has_placeholder(text: &str) -> bool {
    let is_word = |char: char| char.is_ascii_alphanumeric() || char == '_';
    let is_name = |word: &str| word.starts_with(|char: char| is_word(char) && !char.is_numeric());
    let is_uppercase = |word: &str| is_name(word) && !word.contains(char::is_lowercase);
    let has_dollar = text.match_indices('$').any(|(at, _)| {
        let before = &text[..at];
        let after = &text[at + 1..];
        let word = after.split(|char| !is_word(char)).next().unwrap_or_default();
        after.starts_with(['{', '('])
            || (is_name(word) && !before.ends_with(is_word))
            || (is_uppercase(word) && word.len() > 1)
    });
    let mut between_percents = text.rsplit_once('%').unwrap_or_default().0.split('%').skip(1);
    let is_variable = |word: &str| {
        let is_escape = word.bytes().take(2).all(|byte| byte.is_ascii_hexdigit()) && word.len() < 4;
        is_uppercase(word) && word.chars().all(is_word) && !is_escape
    };
    has_dollar
        || between_percents.any(is_variable)
        || text.split_once("{{").is_some_and(|(_, rest)| rest.contains("}}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_of_shells_and_templates_are_recognized() {
        for text in [
            "${STAGE}:",
            "${stage:-dev}",
            "$STAGE:",
            "app$STAGE",
            "app:$stage",
            "$(STAGE)",
            "%STAGE%:",
            "%ENV%",
            "{{ .Values.stage }}:",
        ] {
            assert!(has_placeholder(text), "{text}");
        }
        for text in ["", "{app}:", "Outer$Inner", "US$", "$5", "caf%C3%A9%20", "50%-60%", "é$é"] {
            assert!(!has_placeholder(text), "{text}");
        }
    }
}
