//! Reads commands from the manual.

use quorlock_testkit::manual_page;

use super::server::client_program;

fn section(page: &str, heading: &str) -> &'static str {
    let found = manual_page(page).split_once(&format!("# {heading}\n"));
    let (_, rest) = found.unwrap_or_else(|| panic!("{page} has no heading {heading:?}"));
    rest.split("\n##").next().unwrap()
}

/// Returns the code block with the given index under `heading`.
pub(super) fn listing(page: &str, heading: &str, index: usize) -> &'static str {
    let block = section(page, heading).split("```").nth(2 * index + 1).unwrap();
    let (_language, block) = block.split_once('\n').unwrap();
    block
}

/// Returns the first inline code under `heading` that begins with `start`.
pub(crate) fn code(page: &str, heading: &str, start: &str) -> &'static str {
    let mut spans = section(page, heading).split('`').skip(1).step_by(2);
    spans.find(|span| span.starts_with(start)).unwrap_or_else(|| panic!("{heading}: no `{start}`"))
}

/// Makes `script` call the installed client with `options`.
pub(super) fn with_options(script: &str, options: &str) -> String {
    script.replace("redis-cli", &format!("{:?} {options}", client_program().unwrap()))
}
