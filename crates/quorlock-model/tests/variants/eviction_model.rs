//! Checks the variants of the model of evictions.

use quorlock_model::eviction::variants;

#[test]
#[cfg_attr(not(full_scale), ignore = "needs QUORLOCK_SCALE=full")]
fn exclusion_holds_through_evictions_and_breaks_without_each_rule() {
    for variant in variants::all() {
        let outcome = variant.check();
        assert!(outcome.matches(variant.expected), "{}: {outcome}", variant.name);
    }
}
