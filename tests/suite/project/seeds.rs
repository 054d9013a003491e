//! Checks that this repository's tests are repeatable.

#[test]
fn the_seed_is_fixed_unless_the_environment_sets_one() {
    let chosen = std::env::var("QUORLOCK_SEED").ok().and_then(|seed| seed.trim().parse().ok());
    assert_eq!(quorlock_testkit::seed(), chosen.unwrap_or(1));
}
