//! Checks that `Builder::from_env` has the settings of `quorlock run`, or refuses as it does.

use quorlock::seam::cli::config::load;
use quorlock_testkit::seed;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;

const SECRET: &str = "hunter2";

/// Each setting, with values of which the last is a mistake.
const VALUES: [(&str, &[&str]); 15] = [
    ("nodes", &[THREE, "redis://c redis://B,redis://a", "redis://:hunter2@d", "a:hunter2@"]),
    ("node_names", &["x,y,z", "x"]),
    ("prefix", &["app:", "é/", "", "${STAGE}:"]),
    ("ttl", &["7s", "30", "2h"]),
    ("max_ttl", &["2m", "90", "soon"]),
    ("time_limit", &["1s", "0"]),
    ("durable_nodes", &["true", "FALSE", "yes"]),
    ("certify_on", &["2", " 3", "1"]),
    ("drift_factor", &["0.05", "2"]),
    ("username", &["app", ""]),
    ("password", &[SECRET, ""]),
    ("password_env", &["SECRET", SECRET]),
    ("sentinel_password", &[SECRET, ""]),
    ("label", &["web-1", "$HOSTNAME", "\u{7}"]),
    ("lable", &["web-1", "web-1"]),
];

fn random_settings(random: &mut StdRng) -> Vec<(&'static str, &'static str)> {
    let mut settings = Vec::new();
    for (name, values) in VALUES {
        let chance = match name {
            "nodes" => 0.7,
            "prefix" => 0.4,
            "lable" => 0.01,
            _ => 0.1,
        };
        if random.random_bool(chance) {
            let (mistake, valid) = values.split_last().unwrap();
            let is_mistaken = random.random_bool(0.05);
            settings
                .push((name, *if is_mistaken { mistake } else { valid.choose(random).unwrap() }));
        }
    }
    settings
}

fn random_file(random: &mut StdRng) -> Vec<u8> {
    let end = ["\n", "\r\n"].choose(random).unwrap();
    let line = |(name, value)| format!("{name} = {}{end}", serde_json::Value::from(value));
    let text: String = random_settings(random).into_iter().map(line).collect();
    let marked = format!("\u{feff}{text}");
    match random.random_range(0..4) {
        0 => text.into(),
        1 => marked.into(),
        2 => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        _ => marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    }
}

fn random_host(random: &mut StdRng) -> Host {
    // The default file hides the one in `/etc`, so it always exists.
    let mut host = Host::new().with("SECRET", SECRET).with_default_file(random_file(random));
    for (name, value) in random_settings(random) {
        host = host.with(&variable_name(name), value);
    }
    if random.random_bool(0.3) {
        let path = host.write("named.toml", random_file(random));
        host = host.with(CONFIG_VARIABLE, path.to_str().unwrap());
    }
    host
}

/// Returns the settings of a builder, without the observer that the CLI adds.
fn settings(builder: &quorlock::Builder) -> String {
    format!("{builder:?}").split(", has_dedicated_runtime").next().unwrap().to_owned()
}

fn in_library(host: &Host) -> Result<String, String> {
    load(&host.environment()).map(|values| settings(&values.builder()))
}

#[test]
fn generated_configurations_give_the_same_settings_or_the_same_refusal() {
    let mut random = StdRng::seed_from_u64(seed());
    let mut accepted = 0;
    for _ in 0..400 {
        let host = random_host(&mut random);
        let in_cli = host.resolve(&nodes(&[])).and_then(|config| {
            mistake(&config.settings, "prefix").map_or_else(|| Ok(settings(&config.builder())), Err)
        });
        assert_eq!(in_library(&host), in_cli, "{:?}", host.variables);
        assert!(!format!("{in_cli:?}").contains(SECRET), "{in_cli:?}");
        accepted += usize::from(in_cli.is_ok());
    }
    assert!((80..320).contains(&accepted), "{accepted} of 400 were accepted");
}

#[test]
fn a_later_setter_overrides_the_configuration() {
    let host = Host::new().with("QUORLOCK_NODES", THREE).with("QUORLOCK_PREFIX", "a:");
    let builder = load(&host.environment()).unwrap().builder().prefix("b:");
    assert_eq!(Ok(settings(&builder)), in_library(&host.with("QUORLOCK_PREFIX", "b:")));
}

#[test]
fn only_variables_that_resemble_certify_on_are_refused() {
    let with = |name| {
        let host = Host::new().with("QUORLOCK_NODES", THREE).with("QUORLOCK_PREFIX", "");
        in_library(&host.with(name, "3"))
    };
    for name in ["QUORLOCK_CERT_DIR", "QUORLOCK_CERTS", "QUORLOCK_CERT"] {
        assert!(with(name).is_ok(), "{name}");
    }
    assert!(with("QUORLOCK_CERTIFYON").unwrap_err().contains("did you mean QUORLOCK_CERTIFY_ON"));
}

#[test]
fn an_unreadable_default_file_is_refused_because_it_may_have_a_prefix() {
    let host = Host::new().with("QUORLOCK_NODES", THREE);
    // Even `root` cannot read a directory.
    host.write(".config/quorlock.toml/file", "");
    assert!(in_library(&host).unwrap_err().contains("to ignore this file, set QUORLOCK_PREFIX"));
    assert!(in_library(&host.with("QUORLOCK_PREFIX", "")).is_ok());
}

#[test]
fn another_home_directory_does_not_supply_the_nodes() {
    let host = Host::new().with_default_file(format!("nodes = '{THREE}'\nprefix = 'app:'"));
    assert!(in_library(&host).unwrap().contains("app:"));
    let other = Host::new().with_default_file("prefix = ''");
    assert!(in_library(&other).unwrap_err().starts_with("no nodes are configured"));
}

#[cfg(unix)]
#[test]
fn a_pipe_is_refused_without_waiting_for_a_writer() {
    for variable in [CONFIG_VARIABLE, "QUORLOCK_PASSWORD_FILE", "QUORLOCK_TLS_ROOTS"] {
        let host = Host::new().with("QUORLOCK_NODES", "rediss://a").with("QUORLOCK_PREFIX", "");
        let pipe = host.home.path().join("pipe");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        let error = in_library(&host.with(variable, pipe.to_str().unwrap())).unwrap_err();
        assert!(error.contains("only the CLI accepts a pipe"), "{variable}: {error}");
    }
}
