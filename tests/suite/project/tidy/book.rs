//! Reads the repository's Markdown pages and extracts their links.

use std::fs;
use std::path::{Path, PathBuf};

const INTERNALS_INDEX: &str = "docs/internals/README.md";

/// A Markdown page. Its path is relative to the repository root.
pub(super) struct Page {
    pub(super) path: String,
    pub(super) text: String,
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the pages in the repository root, the pages in `docs/`, and every README.
pub(super) fn pages() -> Vec<Page> {
    let mut pages = Vec::new();
    collect("", &mut pages);
    pages.sort_by(|a, b| a.path.cmp(&b.path));
    pages
}

/// Adds the pages under `directory`, which is either empty or ends with a slash.
fn collect(directory: &str, pages: &mut Vec<Page>) {
    for entry in fs::read_dir(root().join(directory)).expect("the directory should be readable") {
        let entry = entry.expect("the directory should be readable");
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = format!("{directory}{name}");
        // `file_type` does not follow symbolic links, so each page is found only once.
        let file_type = entry.file_type().expect("the file type should be readable");
        let is_page = name == "README.md"
            || name.ends_with(".md") && (directory.is_empty() || directory.starts_with("docs/"));
        if file_type.is_dir() && name != "target" && !name.starts_with('.') {
            collect(&format!("{path}/"), pages);
        } else if file_type.is_file() && is_page {
            let text = fs::read_to_string(entry.path()).expect("the page should be UTF-8");
            pages.push(Page { path, text });
        }
    }
}

/// Returns the lines that are outside code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    text.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// Returns the targets of the relative links outside code blocks, from both inline links
/// (`[text](target)`) and link definitions (`[label]: target`).
fn links(text: &str) -> impl Iterator<Item = &str> {
    let targets = prose(text).flat_map(|line| {
        let inline = line.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
        inline.chain(definition(line))
    });
    // Remove the optional title and angle brackets.
    let targets = targets.filter_map(|target| target.split_whitespace().next());
    targets.map(|target| target.trim_matches(['<', '>'])).filter(|link| !link.contains("://"))
}

/// Returns the text after `[label]:` if the line is a link definition.
fn definition(line: &str) -> Option<&str> {
    let (label, rest) = line.trim_start().strip_prefix('[')?.split_once(']')?;
    let is_footnote = label.starts_with('^');
    rest.strip_prefix(':').filter(|_| !is_footnote)
}

/// Reports the links from pages in `docs/` to files outside that directory.
pub(super) fn links_out_of_docs(pages: &[Page]) -> Vec<String> {
    let manual = pages.iter().filter(|page| page.path.starts_with("docs/"));
    let violations = manual.flat_map(|page| {
        links(&page.text)
            .filter(|link| !Path::new(&resolve(&page.path, link)).starts_with("docs"))
            .map(|link| format!("{}: {link} is outside docs/", page.path))
    });
    violations.collect()
}

/// Returns the file that a link on `page` points to, relative to the repository root.
fn resolve(page: &str, link: &str) -> String {
    let file = link.split('#').next().unwrap_or_default();
    if file.is_empty() {
        return page.to_owned();
    }
    let mut parts: Vec<_> = page.split('/').collect();
    parts.pop();
    for part in file.split('/') {
        match part {
            ".." if parts.last().is_some_and(|last| *last != "..") => drop(parts.pop()),
            "." | "" => {}
            part => parts.push(part),
        }
    }
    parts.join("/")
}

/// Reports the pages in `docs/` that their index does not link to. The pages for contributors have
/// their own index, and the top-level README is the index of all others.
pub(super) fn unlisted_pages(pages: &[Page]) -> Vec<String> {
    let mut violations = Vec::new();
    for page in pages.iter().filter(|page| page.path.starts_with("docs/")) {
        let is_internal = page.path.starts_with("docs/internals/") && page.path != INTERNALS_INDEX;
        let index = if is_internal { INTERNALS_INDEX } else { "README.md" };
        let index_pages = pages.iter().filter(|page| page.path == index);
        let mut listed = index_pages.flat_map(|page| links(&page.text));
        if !listed.any(|link| resolve(index, link) == page.path) {
            violations.push(format!("{index} does not list {}", page.path));
        }
    }
    violations
}

/// Reports the pages that `text` mentions as `docs/NAME.md` but that do not exist, and the quoted
/// headings that such a page lacks.
pub(super) fn dead_references(text: &str, pages: &[Page]) -> Vec<String> {
    let mut violations = Vec::new();
    for (start, _) in text.match_indices("docs/") {
        let is_in_path = |c: char| c.is_ascii_lowercase() || "/-".contains(c);
        let after = text[start..].trim_start_matches(is_in_path);
        let Some(after) = after.strip_prefix(".md") else { continue };
        let path = &text[start..text.len() - after.len()];
        let Some(page) = pages.iter().find(|page| page.path == path) else {
            violations.push(format!("{path} does not exist"));
            continue;
        };
        if let Some(heading) = quoted_heading(&text[..start], after)
            && !page.text.contains(&format!("# {heading}\n"))
        {
            violations.push(format!("{path} has no heading \"{heading}\""));
        }
    }
    violations
}

/// Returns the heading in `"HEADING" in PATH` or `PATH, "HEADING"`, given the text around `PATH`.
/// The quotes may be escaped, as they are in a string literal.
fn quoted_heading<'a>(before: &'a str, after: &'a str) -> Option<&'a str> {
    let heading = match before.trim_end_matches('`').strip_suffix("\" in ") {
        Some(before) => before.rsplit_once('"')?.1,
        None => after.strip_prefix(", \\\"")?.split_once('"')?.0,
    };
    Some(heading.trim_end_matches('\\'))
}
