//! Tests how settings from several sources are merged, and which combinations are rejected.

use super::*;

/// A combination of configuration sources, and the expected result.
#[derive(Clone, Copy)]
struct Case {
    options: &'static [&'static str],
    /// The contents of the file given with `--config`.
    config: &'static str,
    variables: &'static [(&'static str, &'static str)],
    /// The contents of the default configuration file.
    found: &'static str,
    /// The expected nodes, prefix and `user:password`, or a substring of the expected error.
    expected: Result<(&'static str, &'static str, &'static str), &'static str>,
}

const EMPTY: Case = Case { options: &[], config: "", variables: &[], found: "", expected: Err("") };

const PRODUCTION: &str =
    "nodes = 'redis://a,redis://b,redis://c'\nprefix = 'cron:'\nusername = 'u'\npassword = 'p'";

const SAME: (&str, &str) = ("QUORLOCK_NODES", "redis://c,redis://b,redis://a");
const OTHER: (&str, &str) = ("QUORLOCK_NODES", "redis://x");
const CONFIG: (&str, &str) = ("QUORLOCK_CONFIG", "production");
const NO_PREFIX: (&str, &str) = ("QUORLOCK_PREFIX", "");
const LOGIN: [(&str, &str); 2] = [("QUORLOCK_USERNAME", "v"), ("QUORLOCK_PASSWORD", "q")];

const fn case(expected: Result<(&'static str, &'static str, &'static str), &'static str>) -> Case {
    Case { expected, ..EMPTY }
}

const CASES: &[Case] = &[
    // One host also exports `QUORLOCK_NODES`, while the others have only the file.
    Case { found: PRODUCTION, ..case(Ok(("a b c", "cron:", "u:p"))) },
    Case { found: PRODUCTION, variables: &[SAME], ..case(Ok(("c b a", "cron:", "u:p"))) },
    Case { found: "prefix = 'p:'", variables: &[SAME], ..case(Ok(("c b a", "p:", ""))) },
    Case { found: PRODUCTION, variables: &[SAME, LOGIN[1]], ..case(Ok(("c b a", "cron:", ":q"))) },
    Case {
        found: PRODUCTION,
        variables: &[("QUORLOCK_NODES", "redis://v:q@a,redis://v:q@b,redis://v:q@c")],
        ..case(Ok(("a b c", "cron:", "")))
    },
    Case {
        found: PRODUCTION,
        variables: &[("QUORLOCK_NODES", "redis://a,redis://x")],
        ..case(Err("QUORLOCK_NODES and ~/.config/quorlock.toml:1: `nodes` list different nodes"))
    },
    // `--nodes` may be a tunnel to the default file's nodes, so dropping its prefix is an error.
    Case {
        found: PRODUCTION,
        options: &["redis://x"],
        ..case(Err("only the second has a prefix (~/.config/quorlock.toml:2: `prefix`)"))
    },
    // The environment lists different nodes than the default file.
    Case {
        found: PRODUCTION,
        variables: &[OTHER],
        ..case(Err("only the second has a prefix (~/.config/quorlock.toml:2: `prefix`)"))
    },
    Case { found: PRODUCTION, variables: &[OTHER, NO_PREFIX], ..case(Ok(("x", "", ""))) },
    Case {
        found: "nodes = ",
        variables: &[OTHER],
        ..case(Err("to ignore this file, set QUORLOCK_PREFIX"))
    },
    Case { found: "nodes = ", variables: &[OTHER, NO_PREFIX], ..case(Ok(("x", "", ""))) },
    Case { found: "prefix = 'p:'\ntll = 5", variables: &[OTHER], ..case(Err("`tll`: unknown")) },
    // The command line takes priority, and credentials are never sent to other nodes.
    Case { config: PRODUCTION, variables: &[OTHER], ..case(Ok(("a b c", "cron:", "u:p"))) },
    Case {
        config: "nodes = 'redis://a'",
        variables: &[OTHER, LOGIN[0], LOGIN[1], ("QUORLOCK_PREFIX", "v:")],
        ..case(Ok(("a", "", "")))
    },
    Case { config: "nodes = 'redis://a'", variables: &LOGIN, ..case(Ok(("a", "", "v:q"))) },
    Case {
        config: PRODUCTION,
        variables: &[("QUORLOCK_PREFIX", "v:")],
        ..case(Err("~/named.toml:2: `prefix` and QUORLOCK_PREFIX differ"))
    },
    Case {
        options: &["redis://a"],
        variables: &[OTHER, LOGIN[0], LOGIN[1], ("QUORLOCK_PREFIX", "v:")],
        ..case(Err("only the second has a prefix (QUORLOCK_PREFIX)"))
    },
    Case {
        options: &["redis://a"],
        variables: &[OTHER, LOGIN[0], LOGIN[1], NO_PREFIX],
        ..case(Ok(("a", "", "")))
    },
    Case {
        options: &["redis://a"],
        variables: &[SAME, LOGIN[0], LOGIN[1], ("QUORLOCK_PREFIX", "v:")],
        ..case(Ok(("a", "v:", "v:q")))
    },
    Case { options: &["redis://a"], variables: &LOGIN, ..case(Ok(("a", "", "v:q"))) },
    Case {
        options: &["redis://x"],
        variables: &[CONFIG],
        ..case(Err("only the second has a prefix (~/production:2: `prefix`)"))
    },
    Case { options: &["redis://x"], variables: &[CONFIG, NO_PREFIX], ..case(Ok(("x", "", ""))) },
    // An explicitly named file and another source both list nodes.
    Case {
        options: &["redis://x"],
        config: PRODUCTION,
        ..case(Err("--nodes and ~/named.toml:1: `nodes` list different nodes"))
    },
    Case {
        variables: &[OTHER, CONFIG],
        ..case(Err("QUORLOCK_NODES and ~/production:1: `nodes` list different nodes"))
    },
    Case { variables: &[SAME, CONFIG], ..case(Ok(("c b a", "cron:", "u:p"))) },
];

#[test]
fn node_specific_settings_are_merged_only_for_the_same_nodes() {
    for (index, case) in CASES.iter().enumerate() {
        let Case { options, config, variables, found, expected } = *case;
        let mut host = Host::new();
        if !found.is_empty() {
            host = host.with_default_file(found);
        }
        let production = host.write("production", PRODUCTION).display().to_string();
        for (name, value) in variables {
            host = host.with(name, if *value == CONFIG.1 { &production } else { value });
        }
        let named = (!config.is_empty()).then(|| host.write("named.toml", config));
        let options = ConfigArgs { config: named, ..nodes(options) };
        let home = host.home.path().display().to_string();
        match (options.resolve_in(host.environment(), None), expected) {
            (Ok((config, warnings)), Ok((nodes, prefix, login))) => {
                let names = names(&config).join(" ").replace(":6379/0", "");
                assert_eq!(warnings, [""; 0], "{index}");
                let data = data(&config);
                let text = |value: Option<&serde_json::Value>| {
                    value.and_then(|value| value.as_str()).unwrap_or_default().to_owned()
                };
                let user = data.get("login").map(|login| {
                    format!("{}:{}", text(login.get("user")), text(login["password"].get("Text")))
                });
                let found = (names, text(data.get("prefix")), user.unwrap_or_default());
                assert_eq!(found, (nodes.into(), prefix.into(), login.into()), "{index}");
            }
            (Err(error), Err(part)) => {
                let error = error.replace(&home, "~");
                assert!(error.contains(part), "{index}: {error}");
            }
            (Err(error), _) => panic!("{index}: {error}"),
            (Ok(_), _) => panic!("{index}: the settings should be rejected"),
        }
    }
}

#[test]
fn misspelled_and_quoted_variables_are_rejected() {
    let error = |name: &str, value: &str| {
        let host = Host::new().with("QUORLOCK_NODES", THREE).with(name, value);
        host.resolve(&nodes(&[])).err().unwrap_or_default()
    };
    for (name, right) in [
        ("QUORLOCK_MAXTTL", "QUORLOCK_MAX_TTL"),
        ("QUORLOCK_MAX_TLL", "QUORLOCK_MAX_TTL"),
        ("QUORLOCK_PREFX", "QUORLOCK_PREFIX"),
        ("QUORLOCK_KEY_PREFIX", "QUORLOCK_PREFIX"),
        ("QUORLOCK_prefix", "QUORLOCK_PREFIX"),
        ("QUORLOCK_USER", "QUORLOCK_USERNAME"),
        ("QUORLOCK_DURABLE", "QUORLOCK_DURABLE_NODES"),
        ("QUORLOCK_CONFIG_FILE", "QUORLOCK_CONFIG"),
    ] {
        let expected = format!("{name}: unknown setting; did you mean {right}?");
        assert_eq!(error(name, "60"), expected);
    }
    // Variables set by `quorlock run`, by Kubernetes for a service, or by other tools are accepted.
    for name in [
        "QUORLOCK_NAME",
        "QUORLOCK_VALID_UNTIL",
        "QUORLOCK_FENCING_TOKEN",
        "QUORLOCK_ONCE",
        "QUORLOCK_NODES_SERVICE_HOST",
        "QUORLOCK_NODES_PORT",
        "QUORLOCK_VERSION",
        "QUORLOCK_BACKEND",
        "QUORLOCK",
    ] {
        assert_eq!(error(name, "'60'"), "", "{name}");
    }
    for (name, value) in
        [("QUORLOCK_PREFIX", "'cron:'"), ("QUORLOCK_TTL", "\"30s\""), ("QUORLOCK_CONFIG", "'/a'")]
    {
        let error = error(name, value);
        assert!(error.starts_with(&format!("{name} has quotes around its value")), "{error}");
    }
}

#[test]
fn a_limit_for_jobs_is_not_corrected_to_max_ttl() {
    for name in ["max_hold", "max_runtime", "max_wait"] {
        let in_file = Host::new().with_default_file(format!("{name} = '4h'"));
        let in_variable = Host::new().with(&variable_name(name), "4h");
        for host in [in_file, in_variable] {
            let error = host.error(&nodes(&[])).to_lowercase();
            assert!(error.contains("--max-hold") && !error.contains("max_ttl"), "{error}");
        }
    }
}

#[test]
fn a_comment_in_the_prefix_is_reported_and_kept() {
    for (prefix, expected) in
        [("shop: # production", 1), ("shop:\t#production", 1), ("shop#1:", 0), ("my shop:", 0)]
    {
        let host = Host::new().with("QUORLOCK_NODES", THREE).with("QUORLOCK_PREFIX", prefix);
        let (config, warnings) = nodes(&[]).resolve_in(host.environment(), None).unwrap();
        assert_eq!(config.key(""), prefix);
        let reports = warnings.iter().filter(|warning| warning.contains("comment"));
        assert_eq!(reports.count(), expected, "{prefix}: {warnings:?}");
    }
}

#[cfg(unix)]
#[test]
fn a_nested_command_inherits_the_settings_unless_it_specifies_nodes() {
    let caller = Host::new().with("QUORLOCK_NODES", "redis://y").with("QUORLOCK_TTL", "20s");
    let file = caller.write("production", PRODUCTION);
    let (config, _) = named(file)
        .resolve_in(caller.environment(), None)
        .unwrap_or_else(|error| panic!("{error}"));
    let withheld = Withheld::new(config.settings, &caller.environment());
    let nested = |variables: &[(&str, &str)], options: &[&str], withheld: &Withheld| {
        let mut host = Host::new().with_default_file("nodes = 'redis://z'");
        for (name, value) in variables {
            host = host.with(name, value);
        }
        let resolved = nodes(options).resolve_in(host.environment(), Some(withheld.clone()));
        let (config, _) = resolved.unwrap_or_else(|error| panic!("{error}"));
        let data = data(&config);
        let login = data.get("login").map(|login| login["password"]["Text"].clone());
        let prefix = data.get("prefix").and_then(|prefix| prefix.as_str()).unwrap_or_default();
        (names(&config).len(), prefix.to_owned(), login)
    };
    let (own, production) =
        (("QUORLOCK_NODES", "redis://y"), (3, "cron:".into(), Some("p".into())));
    // The result is the same whether the variable is inherited or removed by `sudo`.
    assert_eq!(nested(&[own], &[], &withheld), production);
    assert_eq!(nested(&[], &[], &withheld), production);
    assert_eq!(nested(&[own, ("QUORLOCK_PREFIX", "p:")], &[], &withheld).1, "p:");
    let other =
        nested(&[("QUORLOCK_NODES", "redis://x"), ("QUORLOCK_PREFIX", "p:")], &[], &withheld);
    assert_eq!(other, (1, "p:".into(), None));
    assert_eq!(nested(&[own, NO_PREFIX], &["redis://x"], &withheld), (1, String::new(), None));
    assert_eq!(nested(&[], &["redis://a"], &withheld), (1, "cron:".into(), Some("p".into())));
}
