//! Reads the manual for the tests that execute its listings.

use std::path::Path;

/// Returns the page at `path` in the `docs` directory. This works only in quorlock's repository.
///
/// The page is read at run time, so that editing it rebuilds nothing.
#[doc(hidden)]
pub fn manual_page(path: &str) -> &'static str {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(path);
    let page = std::fs::read_to_string(&path);
    page.unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display())).leak()
}
