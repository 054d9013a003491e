//! Checks the small variants of the group model, and that the README matches it.

use quorlock_model::group::variants::{self, Variant};
use quorlock_model::variants::{Expected, Size};

fn check(which: impl Fn(Expected) -> bool) {
    let mut small = variants::all();
    small.retain(|variant| variant.size == Size::Small && which(variant.expected));
    assert!(small.len() > 3, "expected more than 3 variants, but found {}", small.len());
    for variant in small {
        let outcome = variant.check();
        assert!(outcome.matches(variant.expected), "{}: {outcome}", variant.name);
    }
}

#[test]
fn exclusion_holds_through_failovers() {
    check(|expected| expected == Expected::Holds);
}

#[test]
fn exclusion_breaks_without_each_rule() {
    check(|expected| expected != Expected::Holds);
}

#[test]
fn the_readme_lists_every_variant_once() {
    let readme = include_str!("../../README.md");
    for Variant { name, description, .. } in variants::all() {
        assert!(readme.contains(&format!("| `{name}` | {description} |")), "{name}");
        assert_eq!(readme.matches(&format!("\n| `{name}` |")).count(), 1, "{name}");
    }
}
