//! Checks the small variants of the group model.

use quorlock_model::group::variants;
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
#[cfg_attr(not(full_scale), ignore = "needs QUORLOCK_SCALE=full")]
fn exclusion_holds_through_failovers() {
    check(|expected| expected == Expected::Holds);
}

#[test]
#[cfg_attr(not(full_scale), ignore = "needs QUORLOCK_SCALE=full")]
fn exclusion_breaks_without_each_rule() {
    check(|expected| expected != Expected::Holds);
}
