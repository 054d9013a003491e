//! Checks that the configuration covers every setting that clients must share.

use super::load;
use crate::quorum::settings::Settings;

#[test]
fn every_shared_setting_of_the_builder_can_be_configured() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("quorlock.toml");
    let file = "nodes = 'redis://a,redis://b,redis://c'\nnode_names = 'x,y,z'\nprefix = 'app:'\n\
                max_ttl = '2m'\ndurable_nodes = true\ncertify_on = 3";
    std::fs::write(&path, file).unwrap();
    let builder = load(&[("QUORLOCK_CONFIG".to_owned(), path.into())].into()).unwrap().builder();
    let request = builder.build().unwrap().lock("a");

    // This pattern has no `..`, so a new setting does not compile until it is in one of the groups.
    let Settings {
        // All clients must share these.
        node_names,
        prefix,
        max_ttl,
        durability,
        certify_on,
        // This is configured with `quarantine=off` in the URLs.
        quarantine: _,
        // Each program can choose these.
        ttl: _,
        time_limit: _,
        drift_factor: _,
        retry: _,
        wait_for: _,
        max_hold: _,
        program: _,
        eviction: _,
        has_dedicated_runtime: _,
    } = &*request.options.client.settings;
    let default = Settings::default();
    assert_ne!(*node_names, default.node_names);
    assert_ne!(*prefix, default.prefix);
    assert_ne!(*max_ttl, default.max_ttl);
    assert_ne!(*durability, default.durability);
    assert_ne!(*certify_on, default.certify_on);
}
