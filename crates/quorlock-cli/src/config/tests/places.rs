//! Settings in several places: which ones are used together, and which ones are refused.

use super::*;

/// Settings in several places, and what becomes of them.
#[derive(Clone, Copy)]
struct Case {
    options: &'static [&'static str],
    /// The file that `--config` names.
    config: &'static str,
    variables: &'static [(&'static str, &'static str)],
    found: &'static str,
    /// The nodes, the prefix and the user with the password. Or a part of the error.
    expected: Result<(&'static str, &'static str, &'static str), &'static str>,
    /// A part of what the user is told.
    notice: &'static str,
}

const NOTHING: Case =
    Case { options: &[], config: "", variables: &[], found: "", expected: Err(""), notice: "" };

const PRODUCTION: &str =
    "nodes = 'redis://a,redis://b,redis://c'\nprefix = 'cron:'\nusername = 'u'\npassword = 'p'";

const SAME: (&str, &str) = ("QUORLOCK_NODES", "redis://c,redis://b,redis://a");
const OTHER: (&str, &str) = ("QUORLOCK_NODES", "redis://x");
const CONFIG: (&str, &str) = ("QUORLOCK_CONFIG", "production");
const LOGIN: [(&str, &str); 2] = [("QUORLOCK_USERNAME", "v"), ("QUORLOCK_PASSWORD", "q")];

const fn case(expected: Result<(&'static str, &'static str, &'static str), &'static str>) -> Case {
    Case { expected, ..NOTHING }
}

const CASES: &[Case] = &[
    // One machine exports the nodes, the others have the file only.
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
        ..case(Err("QUORLOCK_NODES and ~/.config/quorlock.toml:1: `nodes` name different nodes"))
    },
    // Another cluster than that of the file.
    Case {
        found: PRODUCTION,
        variables: &[OTHER],
        notice: "~/.config/quorlock.toml:2: `prefix` is not used",
        ..case(Ok(("x", "", "")))
    },
    Case {
        found: PRODUCTION,
        variables: &[OTHER, ("QUORLOCK_PREFIX", "")],
        ..case(Ok(("x", "", "")))
    },
    Case {
        found: "nodes = ",
        variables: &[OTHER],
        notice: "a settings file is not used: ~/.config/quorlock.toml:1: ",
        ..case(Ok(("x", "", "")))
    },
    // The command line comes first, and no login goes to other nodes.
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
        notice: "--nodes and QUORLOCK_NODES name different nodes, so QUORLOCK_PREFIX is not used",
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
        notice: "`prefix` is not used",
        ..case(Ok(("x", "", "")))
    },
    // Two lists beside one another.
    Case {
        options: &["redis://x"],
        config: PRODUCTION,
        ..case(Err("--nodes and ~/named.toml:1: `nodes` name different nodes"))
    },
    Case {
        variables: &[OTHER, CONFIG],
        ..case(Err("QUORLOCK_NODES and ~/production:1: `nodes` name different nodes"))
    },
    Case { variables: &[SAME, CONFIG], ..case(Ok(("c b a", "cron:", "u:p"))) },
];

#[test]
fn what_makes_one_cluster_comes_from_one_place() {
    for (index, case) in CASES.iter().enumerate() {
        let Case { options, config, variables, found, expected, notice } = *case;
        let mut machine = Machine::new();
        if !found.is_empty() {
            machine = machine.saved(found);
        }
        let production = machine.write("production", PRODUCTION).display().to_string();
        for (name, value) in variables {
            machine = machine.with(name, if *value == CONFIG.1 { &production } else { value });
        }
        let named = (!config.is_empty()).then(|| machine.write("named.toml", config));
        let options = ClusterArgs { config: named, ..nodes(options) };
        let home = machine.home.path().display().to_string();
        match (options.resolve_in(machine.environment(), None), expected) {
            (Ok((cluster, told)), Ok((nodes, prefix, login))) => {
                let names = names(&cluster).join(" ").replace(":6379/0", "");
                let told = told.concat().replace(&home, "~");
                assert!(
                    told.contains(notice) && told.is_empty() == notice.is_empty(),
                    "{index}: {told}"
                );
                let data = data(&cluster);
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
            (Ok(_), _) => panic!("{index}: it is accepted"),
        }
    }
}

#[test]
fn variables_are_checked_as_a_file_is() {
    let error = |name: &str, value: &str| {
        let machine = Machine::new().with("QUORLOCK_NODES", THREE).with(name, value);
        machine.resolve(&nodes(&[])).err().unwrap_or_default()
    };
    for (name, right) in [
        ("QUORLOCK_MAXTTL", "QUORLOCK_MAX_TTL"),
        ("QUORLOCK_PREFX", "QUORLOCK_PREFIX"),
        ("QUORLOCK_KEY_PREFIX", "QUORLOCK_PREFIX"),
        ("QUORLOCK_prefix", "QUORLOCK_PREFIX"),
        ("QUORLOCK_USER", "QUORLOCK_USERNAME"),
        ("QUORLOCK_DURABLE", "QUORLOCK_DURABLE_NODES"),
        ("QUORLOCK_CONFIG_FILE", "QUORLOCK_CONFIG"),
    ] {
        let expected = format!("{name}: there is no such setting: did you mean {right}?");
        assert_eq!(error(name, "60"), expected);
    }
    // Those of `quorlock run`, of Kubernetes for a service, and of others.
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

#[cfg(unix)]
#[test]
fn a_command_under_a_lock_has_the_settings_of_its_caller_unless_it_names_nodes() {
    let caller = Machine::new().with("QUORLOCK_NODES", "redis://y").with("QUORLOCK_TTL", "20s");
    let file = caller.write("production", PRODUCTION);
    let (cluster, _) = named(file)
        .resolve_in(caller.environment(), None)
        .unwrap_or_else(|error| panic!("{error}"));
    let withheld = Withheld::new(cluster.settings, &caller.environment());
    let below = |variables: &[(&str, &str)], options: &[&str], withheld: &Withheld| {
        let mut machine = Machine::new().saved("nodes = 'redis://z'");
        for (name, value) in variables {
            machine = machine.with(name, value);
        }
        let resolved = nodes(options).resolve_in(machine.environment(), Some(withheld.clone()));
        let (cluster, _) = resolved.unwrap_or_else(|error| panic!("{error}"));
        let data = data(&cluster);
        let login = data.get("login").map(|login| login["password"]["Text"].clone());
        let prefix = data.get("prefix").and_then(|prefix| prefix.as_str()).unwrap_or_default();
        (names(&cluster).len(), prefix.to_owned(), login)
    };
    let (own, production) =
        (("QUORLOCK_NODES", "redis://y"), (3, "cron:".into(), Some("p".into())));
    // Inherited, or dropped by `sudo`.
    assert_eq!(below(&[own], &[], &withheld), production);
    assert_eq!(below(&[], &[], &withheld), production);
    assert_eq!(below(&[own, ("QUORLOCK_PREFIX", "p:")], &[], &withheld).1, "p:");
    let other =
        below(&[("QUORLOCK_NODES", "redis://x"), ("QUORLOCK_PREFIX", "p:")], &[], &withheld);
    assert_eq!(other, (1, "p:".into(), None));
    assert_eq!(below(&[own, ("QUORLOCK_PREFIX", "p:")], &["redis://x"], &withheld).2, None);
    assert_eq!(below(&[], &["redis://a"], &withheld), (1, "cron:".into(), Some("p".into())));
}
