//! Checks the small variants. Run `model all --long` to check the larger variants too.

use quorlock_model::report;
use quorlock_model::rules::Rules;
use quorlock_model::variants::{self, Expected, Size, Variant};

fn check(which: impl Fn(Expected) -> bool) {
    let small = variants::all()
        .into_iter()
        .filter(|variant| variant.size == Size::Small && which(variant.expected));
    let mut count = 0;
    for variant in small {
        let outcome = report::check(&variant);
        assert!(outcome.matches(variant.expected), "{}: {outcome}", variant.name);
        count += 1;
    }
    assert!(count > 3, "expected more than 3 variants, but checked {count}");
}

#[test]
#[cfg_attr(not(full_scale), ignore = "needs QUORLOCK_SCALE=full")]
fn mutated_variants_pass_with_the_correct_rules() {
    let wrong = variants::all().into_iter().filter(|variant| variant.rules != Rules::CORRECT);
    for variant in wrong.filter(|variant| variant.size == Size::Small) {
        let fixed = Variant { rules: Rules::CORRECT, expected: Expected::Holds, ..variant };
        let outcome = report::check(&fixed);
        assert!(outcome.matches(Expected::Holds), "{}: {outcome}", variant.name);
    }
}

#[test]
#[cfg_attr(not(full_scale), ignore = "needs QUORLOCK_SCALE=full")]
fn correct_variants_satisfy_every_property() {
    check(|expected| expected == Expected::Holds);
}

#[test]
#[cfg_attr(not(full_scale), ignore = "needs QUORLOCK_SCALE=full")]
fn faulty_variants_violate_the_expected_property() {
    check(|expected| expected != Expected::Holds);
}

#[test]
fn variant_names_are_unique() {
    let mut names: Vec<_> = variants::all().iter().map(|variant| variant.name).collect();
    let all = names.len();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), all);
}
