//! Reads Rust source files and checks the conventions that apply within a single file.

use std::collections::BTreeSet;
use std::path::Path;

/// A source file. Its path is relative to the repository root.
#[derive(Clone, Debug)]
pub(super) struct Source {
    pub(super) path: String,
    pub(super) text: String,
}

/// Returns every Rust file under the given directories of the repository, sorted by path.
pub(super) fn under(directories: &[&str]) -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the package should be in a workspace");
    let mut found = Vec::new();
    directories.iter().for_each(|directory| collect(root, &root.join(directory), &mut found));
    found.sort_by(|a: &Source, b| a.path.cmp(&b.path));
    found
}

fn collect(root: &Path, directory: &Path, found: &mut Vec<Source>) {
    for entry in std::fs::read_dir(directory).expect("the directory should be readable") {
        let path = entry.expect("the directory should be readable").path();
        if path.is_dir() {
            // Skip build output.
            if !path.ends_with("target") {
                collect(root, &path, found);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).expect("the file should be readable");
            let path = path
                .strip_prefix(root)
                .expect("the file should be in the repository")
                .display()
                .to_string();
            found.push(Source { path, text });
        }
    }
}

/// Removes the files that contain only tests, and the inline test modules of the other files.
pub(super) fn without_tests(all: &[Source]) -> Vec<Source> {
    let tests: BTreeSet<_> = all.iter().flat_map(Source::test_files).collect();
    let rest = all.iter().filter(|source| !tests.contains(&source.path));
    rest.map(Source::without_inner_tests).collect()
}

impl Source {
    /// Returns the directory of the crate's root module, or `None` if the file is not under `src`.
    /// Each program in `src/bin` is a separate crate.
    pub(super) fn crate_directory(&self) -> Option<&str> {
        let (package, inside) = self.path.split_once("/src/")?;
        let program = inside.strip_prefix("bin/").and_then(|rest| rest.split_once('/'));
        let directory = match program {
            Some((name, _)) => format!("{package}/src/bin/{name}/"),
            None => format!("{package}/src/"),
        };
        self.path.get(..directory.len())
    }

    /// Returns the module path with `/` as the separator, such as `retry` or `redis_node/pipeline`.
    pub(super) fn module(&self) -> String {
        let inside = &self.path[self.crate_directory().map_or(0, str::len)..];
        inside.trim_end_matches(".rs").trim_end_matches("/mod").to_owned()
    }

    /// Returns the names of the modules that this file declares and that have their own files.
    pub(super) fn submodules(&self) -> Vec<String> {
        let declared =
            self.code().filter_map(|(_, line)| line.split_once("mod ")?.1.strip_suffix(';'));
        declared.map(str::to_owned).collect()
    }

    /// Returns the lines that are not comments, with their line numbers.
    pub(super) fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = (1..).zip(self.text.lines());
        lines.filter(|(_, line)| !line.trim_start().starts_with("//"))
    }

    pub(super) fn at(&self, line: usize, what: &str) -> String {
        format!("{}:{line}: {what}", self.path)
    }

    pub(super) fn missing_doc_comment(&self) -> Option<String> {
        let head = self.text.strip_prefix("//! ").is_some_and(|head| !head.trim().is_empty());
        (!head).then(|| self.at(1, "does not start with a `//!` comment"))
    }

    /// Reports each line of code that contains one of `words`.
    pub(super) fn occurrences(&self, words: &[&str]) -> Vec<String> {
        let found = self.code().flat_map(|(number, line)| {
            words.iter().filter(move |word| line.contains(**word)).map(move |word| (number, word))
        });
        found.map(|(number, word)| self.at(number, &format!("contains `{word}`"))).collect()
    }

    /// Reports each line of code that uses one of `crates`.
    pub(super) fn crate_uses(&self, crates: &[&str]) -> Vec<String> {
        let named = self.code().flat_map(|(number, line)| {
            let names = move |name: &&&str| {
                line.contains(&format!("use {name};"))
                    || !paths(line, &format!("{name}::")).is_empty()
            };
            crates.iter().filter(names).map(move |name| (number, name))
        });
        named.map(|(number, name)| self.at(number, &format!("uses `{name}`"))).collect()
    }

    pub(super) fn unbiased_selects(&self) -> Vec<String> {
        let selects = self.text.match_indices("select! {").filter(|(at, found)| {
            let line = self.text[..*at].rsplit('\n').next().unwrap_or_default();
            let is_code = !line.trim_start().starts_with("//");
            is_code
                && !line.ends_with("cfg_")
                && !self.text[at + found.len()..].trim_start().starts_with("biased;")
        });
        let number = |at: usize| self.text[..at].lines().count();
        selects.map(|(at, _)| self.at(number(at), "`select!` without `biased;`")).collect()
    }

    /// Reports the enums in `exported` that lack `#[non_exhaustive]`, and their struct variants
    /// that lack it.
    pub(super) fn exhaustive_items(&self, exported: &[&str]) -> Vec<String> {
        let mut violations = Vec::new();
        let (mut current_enum, mut is_marked) = (None, false);
        for (number, line) in self.code() {
            let declared = line.strip_prefix("pub enum ").map(leading_name);
            let variant = line.strip_prefix("    ").filter(|it| it.starts_with(char::is_uppercase));
            let item = if let Some(name) = declared.filter(|name| exported.contains(name)) {
                current_enum = Some(name);
                Some(name.to_owned())
            } else {
                let with_fields = current_enum.zip(variant.filter(|it| it.contains(" {")));
                with_fields.map(|(name, variant)| format!("{name}::{}", leading_name(variant)))
            };
            if let Some(item) = item.filter(|_| !is_marked) {
                violations.push(self.at(number, &format!("`{item}` is not `#[non_exhaustive]`")));
            }
            // An attribute applies only to the next item or variant.
            let starts_item = variant.is_some() || line.starts_with("pub");
            is_marked = line.trim() == "#[non_exhaustive]" || is_marked && !starts_item;
            if line == "}" {
                current_enum = None;
            }
        }
        violations
    }

    /// Returns the paths of the `#[cfg(test)]` modules that this file declares.
    fn test_files(&self) -> Vec<String> {
        let lines: Vec<_> = self.text.lines().collect();
        let names = lines.windows(2).filter(|pair| pair[0].trim() == "#[cfg(test)]");
        let names = names.filter_map(|pair| {
            pair[1].trim_start_matches("pub(crate) ").strip_circumfix("mod ", ';')
        });
        let (directory, file) = self.path.rsplit_once('/').unwrap_or(("", &self.path));
        let inside = match file.trim_end_matches(".rs") {
            "lib" | "main" | "mod" => directory.to_owned(),
            module => format!("{directory}/{module}"),
        };
        names.map(|name| format!("{inside}/{name}.rs")).collect()
    }

    /// Replaces inline test modules with blank lines, which preserves the line numbers.
    fn without_inner_tests(&self) -> Self {
        let mut inside = false;
        let mut text = String::new();
        let mut lines = self.text.lines().peekable();
        while let Some(line) = lines.next() {
            let next = lines.peek().copied().unwrap_or_default();
            inside |= line == "#[cfg(test)]" && next.starts_with("mod ") && next.ends_with('{');
            text.push_str(if inside { "" } else { line });
            text.push('\n');
            inside &= line != "}";
        }
        Self { path: self.path.clone(), text }
    }
}

fn leading_name(code: &str) -> &str {
    code.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default()
}

/// Returns the paths in `line` that start with `prefix`, with the prefix removed and `/` as the
/// separator. For example, `crate::b::c` with the prefix `crate::` yields `b/c`.
pub(super) fn paths(line: &str, prefix: &str) -> Vec<String> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let starts = line.match_indices(prefix);
    let starts = starts.filter(|(at, _)| !line[..*at].ends_with(is_word));
    let after = starts.map(|(at, found)| &line[at + found.len()..]);
    let whole =
        after.map(|rest| rest.split(|c| !is_word(c) && c != ':').next().unwrap_or_default());
    whole.map(|path| path.trim_end_matches(':').replace("::", "/")).collect()
}
