//! The settings as people write and save them, in each place where they may stand.

use std::collections::BTreeMap;

use tempfile::TempDir;

use super::*;

mod places;

const THREE: &str = "redis://a,redis://b,redis://c";

/// A machine of its own: a home folder, and some environment variables.
struct Machine {
    home: TempDir,
    variables: BTreeMap<String, String>,
}

impl Machine {
    fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        let variables = [("HOME".to_owned(), home.path().display().to_string())].into();
        Self { home, variables }
    }

    fn with(mut self, name: &str, value: &str) -> Self {
        self.variables.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Saves the settings file in its usual place.
    fn saved(self, text: impl AsRef<[u8]>) -> Self {
        self.write(".config/quorlock.toml", text);
        self
    }

    fn write(&self, name: &str, text: impl AsRef<[u8]>) -> PathBuf {
        let path = self.home.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, text).unwrap();
        path
    }

    fn environment(&self) -> Environment {
        self.variables.iter().map(|(name, value)| (name.clone(), value.into())).collect()
    }

    fn resolve(&self, options: &ClusterArgs) -> Result<Cluster, String> {
        options.resolve_in(self.environment(), None).map(|(cluster, _)| cluster)
    }

    /// The settings as data, without those that have no value.
    fn read(&self) -> BTreeMap<String, serde_json::Value> {
        data(&self.resolve(&nodes(&[])).unwrap())
    }

    /// The error, with the home folder as `~`.
    fn error(&self, options: &ClusterArgs) -> String {
        let Err(error) = self.resolve(options) else { panic!("it is accepted") };
        error.replace(&self.home.path().display().to_string(), "~")
    }
}

fn data(cluster: &Cluster) -> BTreeMap<String, serde_json::Value> {
    let serde_json::Value::Object(all) = serde_json::to_value(cluster).unwrap() else {
        panic!("a cluster is an object")
    };
    all.into_iter().filter(|(_, value)| !value.is_null()).collect()
}

fn nodes(urls: &[&str]) -> ClusterArgs {
    ClusterArgs { nodes: urls.iter().map(|&url| url.to_owned()).collect(), config: None }
}

fn named(path: PathBuf) -> ClusterArgs {
    ClusterArgs { nodes: Vec::new(), config: Some(path) }
}

/// What `Redlock` makes of the URLs.
fn names(cluster: &Cluster) -> Vec<String> {
    let redlock = cluster.builder().build().unwrap();
    redlock.nodes().into_iter().map(|(name, _)| name).collect()
}

#[test]
fn a_file_means_the_same_however_it_was_saved() {
    let plain = "nodes = ['redis://a', 'redis://b', 'redis://c']\nttl = '30s'\nprefix = 'é/'\n";
    let utf_16: Vec<u8> = plain.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let expected = ["a:6379/0", "b:6379/0", "c:6379/0"];
    for text in [
        plain.as_bytes().to_vec(),
        format!("\u{feff}{}", plain.replace('\n', "\r\n")).into(),
        [b"\xff\xfe", &*utf_16].concat(),
        plain.replace("nodes", "Nodes").replace("ttl", "TTL").replace("redis:", "REDIS:").into(),
        plain.replace("'30s'", "30").into(),
        plain.replace("'30s'", "\"30 s\"").into(),
        plain.replace("'c']", "'c' , ]").into(),
        plain.replace("['redis://a', 'redis://b', 'redis://c']", &format!("'{THREE}'")).into(),
        plain
            .replace(
                "['redis://a', 'redis://b', 'redis://c']",
                "' redis://a redis://b, redis://c '",
            )
            .into(),
    ] {
        let machine = Machine::new().saved(&text);
        let cluster = machine.resolve(&nodes(&[])).unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(names(&cluster), expected, "{}", String::from_utf8_lossy(&text));
        let read = machine.read();
        assert_eq!((&read["ttl"]["secs"], &read["prefix"]), (&30.into(), &"é/".into()));
    }
}

#[test]
fn an_option_comes_before_a_variable_and_that_before_the_file() {
    let machine = Machine::new().with("QUORLOCK_PREFIX", "variable/");
    let file =
        machine.write("own.toml", format!("nodes = '{THREE}'\nprefix = 'file/'\nlabel = 'file'"));
    let machine = machine.with("QUORLOCK_CONFIG", &file.display().to_string());
    let read = machine.read();
    assert_eq!((&read["prefix"], &read["label"]), (&"variable/".into(), &"file".into()));
    let machine = machine.with("QUORLOCK_NODES", "redis://variable");
    let of = |options: &ClusterArgs| names(&machine.resolve(options).unwrap());
    assert_eq!(of(&nodes(&[])), ["variable:6379/0"]);
    assert_eq!(of(&nodes(&["redis://option", "redis://b"])), ["option:6379/0", "b:6379/0"]);
    let missing = machine.error(&named("/nowhere/a.toml".into()));
    assert!(missing.starts_with("/nowhere/a.toml cannot be read: "), "{missing}");
}

#[test]
fn a_file_that_nobody_named_is_not_for_other_nodes() {
    let machine = Machine::new().saved(format!("nodes = '{THREE}'\nprefix = 'file/'"));
    assert_eq!(machine.read()["prefix"], "file/");
    let machine = machine.with("QUORLOCK_NODES", "redis://variable");
    assert!(!machine.read().contains_key("prefix"));
}

#[test]
fn the_file_is_looked_for_in_the_places_of_the_system() {
    let of = |variables: &[(&str, &str)]| {
        let variables: BTreeMap<_, _> = variables.iter().copied().collect();
        usual_places(|name| variables.get(name).map(OsString::from))
    };
    let etc = PathBuf::from("/etc/quorlock.toml");
    assert_eq!(of(&[]), std::slice::from_ref(&etc));
    assert_eq!(of(&[("HOME", "/h")]), [PathBuf::from("/h/.config/quorlock.toml"), etc.clone()]);
    let both = [("HOME", "/h"), ("XDG_CONFIG_HOME", "/x")];
    assert_eq!(of(&both), [PathBuf::from("/x/quorlock.toml"), etc]);
}

/// What `quorlock run` keeps from its command on this machine.
fn withheld(machine: &Machine) -> Withheld {
    let cluster = machine.resolve(&nodes(&[])).unwrap_or_else(|error| panic!("{error}"));
    Withheld::new(cluster.settings, &machine.environment())
}

/// The variables that a command does not get.
fn secret(machine: &Machine) -> Vec<String> {
    let all = withheld(machine).variables.into_iter();
    all.filter_map(|(name, value)| value.is_none().then_some(name)).collect()
}

#[test]
fn a_password_comes_from_a_variable_or_a_file_and_is_kept_from_commands() {
    let machine = Machine::new().with("QUORLOCK_NODES", "redis://locker@a,redis://b");
    machine.write("secret", "hunter2\r\n");
    let direct = machine.with("QUORLOCK_PASSWORD", "hunter2");
    assert_eq!(direct.read()["login"]["user"], "locker");
    assert_eq!(secret(&direct), ["QUORLOCK_PASSWORD"]);
    let file = format!("nodes = '{THREE}'\npassword_file = '../secret'");
    let machine = Machine::new().saved(file);
    machine.write("secret", "hunter2\r\n");
    let login = serde_json::from_value::<cluster::Login>(machine.read()["login"].clone()).unwrap();
    assert_eq!(login.read(), Ok((String::new(), "hunter2".to_owned())));
    let machine = Machine::new()
        .saved(format!("nodes = '{THREE}'\npassword_env = 'REDIS_PW'"))
        .with("REDIS_PW", "hunter2");
    assert_eq!(secret(&machine), ["QUORLOCK_PASSWORD", "REDIS_PW"]);
    let machine = Machine::new().with("QUORLOCK_NODES", "unix:///a?pass=hunter2");
    assert_eq!(secret(&machine), ["QUORLOCK_NODES", "QUORLOCK_PASSWORD"]);
    let machine = Machine::new().with("QUORLOCK_NODES", "redis://:hunter2@a");
    let inherited = &withheld(&machine).variables["QUORLOCK_NODES"];
    assert_eq!(inherited.as_deref(), Some("redis://a"));
}

#[cfg(unix)]
#[test]
fn other_users_do_not_get_a_password_that_was_read_from_a_pipe() {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(b"hunter2").unwrap();
    drop(writer);
    let machine = Machine::new().with("QUORLOCK_NODES", THREE);
    let own = withheld(
        &machine.with("QUORLOCK_PASSWORD_FILE", &format!("/dev/fd/{}", reader.as_raw_fd())),
    );
    let others = own.clone().without_logins();
    let has_password = |it: &Withheld| serde_json::to_string(it).unwrap().contains("hunter2");
    assert!(has_password(&own) && !has_password(&others));
    let error = nodes(&[]).resolve_in(Machine::new().environment(), Some(others)).err().unwrap();
    assert!(error.ends_with("is not shared with other users"), "{error}");
}

/// What is wrong in a file that begins with the nodes in line 1.
fn wrong(line: &str) -> String {
    let machine = Machine::new().saved(format!("nodes = '{THREE}'\n{line}\n"));
    let error = machine.error(&nodes(&[]));
    let place = error.strip_prefix("~/.config/quorlock.toml:2: ");
    place.unwrap_or_else(|| panic!("it names the line: {error}")).to_owned()
}

#[test]
fn an_error_names_the_line_and_what_would_be_right() {
    for (line, error) in [
        ("tll = 30", "`tll`: there is no such setting: did you mean `ttl`?"),
        (
            "password-flie = 'x'",
            "`password-flie`: there is no such setting: did you mean `password_file`?",
        ),
        ("ttl = 'soon'", "`ttl`: \"soon\" is no duration: write 500ms, 30s, 2m or 1h"),
        ("ttl = ' '", "`ttl`: is empty: give a value, or remove it"),
        ("ttl = [1, 2]", "`ttl`: takes one value, not a list"),
        ("ttl = 1e9", "`ttl`: \"1e9\" is no duration: write 500ms, 30s, 2m or 1h"),
        ("durable_nodes = 'perhaps'", "`durable_nodes`: write true or false"),
        ("drift_factor = 'much'", "`drift_factor`: write a number such as 0.01"),
        ("username = 'locker'", "`username`: set `password_file` as well"),
        (
            "password_env = 'REDIS_PW'",
            "`password_env`: the environment variable that it names is not set",
        ),
        ("Nodes = 'redis://a'", "`Nodes` is given twice: remove one"),
    ] {
        assert_eq!(wrong(line), error);
    }
    for (line, part) in [
        ("ttl = 2m", "string values must be quoted"),
        ("ttl\u{a0}= 5", "a no-break space"),
        ("zzz = 1", "`zzz`: there is no such setting. There are: nodes, "),
        (
            "[redis]",
            "`redis`: no value that a setting can have. All settings stand at the top level",
        ),
        ("ttl = '2m'", "`ttl`: a TTL of 120s is above `max_ttl`, which is 60s"),
        ("max_ttl = '5s'", "`max_ttl`: a TTL of 10s is above `max_ttl`, which is 5s"),
        ("max_ttl = '1000 days'", "`max_ttl`: "),
        ("time_limit = 0", "`time_limit`: `time_limit` is zero"),
        ("drift_factor = 7", "`drift_factor`: "),
        ("node_names = 'a, b'", "`node_names`: 2 names for 3 nodes"),
        ("prefix = 'quorlock:'", "`prefix`: "),
        ("password_file = 'missing'", "`password_file`: ~/.config/missing cannot be read: "),
    ] {
        let error = wrong(line);
        assert!(error.contains(part), "{line}: {error}");
    }
}

#[test]
fn an_error_says_where_else_it_comes_from() {
    let error = |machine: &Machine| machine.error(&nodes(&[]));
    let none = error(&Machine::new().with("XDG_CONFIG_HOME", "/nowhere"));
    assert!(none.starts_with("no nodes are configured: set QUORLOCK_NODES="), "{none}");
    let none = error(&Machine::new().saved("ttl = 5"));
    assert!(none.ends_with("to ~/.config/quorlock.toml"), "{none}");
    let scheme = error(&Machine::new().with("QUORLOCK_NODES", "redis://a,b:6379"));
    assert!(scheme.starts_with("QUORLOCK_NODES: node 0 has a bad URL: "), "{scheme}");
    let machine = Machine::new().with("QUORLOCK_NODES", THREE).with("QUORLOCK_TTL", "x");
    assert!(error(&machine).starts_with("QUORLOCK_TTL: \"x\" is no duration"));
    let empty = error(&Machine::new().with("QUORLOCK_CONFIG", ""));
    assert_eq!(empty, "--config or QUORLOCK_CONFIG is empty: name a file");
    let one = Machine::new().with("QUORLOCK_NODES", THREE).with("QUORLOCK_TLS_KEY", "/key");
    assert_eq!(error(&one), "`tls_certificate` and `tls_key` need one another: set both");
}

#[test]
fn no_error_shows_a_password() {
    let machine = Machine::new();
    let in_option = machine.error(&nodes(&["redis://:hunter2@a"]));
    assert!(in_option.contains("put it into QUORLOCK_PASSWORD"), "{in_option}");
    for text in [
        "password = hunter2",
        "password = \"hunter2",
        "password = ['hunter2', 'hunter2']",
        "password_env = 'hunter2'",
        "password = 'hunter2'\npassword_file = 'x'",
        "nodes = 'redis://u:hunter2@a'\npassword = 'hunter2'",
        "nodes = 'redis://u@a,redis://v@b'\npassword = 'hunter2'",
        "nodes = 'redis://:hun/ter2@a'",
        "nodes = ['redis://:hunter2@a', 'redis://:hunter2@a']",
    ] {
        let nodes_missing = !text.starts_with("nodes");
        let first = if nodes_missing { format!("nodes = '{THREE}'\n") } else { String::new() };
        let error = Machine::new().saved(first + text).error(&nodes(&[]));
        assert!(!error.contains("ter2") && error.contains("quorlock.toml:"), "{error}");
    }
}

#[cfg(unix)]
#[test]
fn nodes_lose_their_logins_and_nothing_else() {
    for (urls, expected) in [
        ("redis://a:1,redis://b", Some("redis://a:1,redis://b")),
        ("redis://:p@a:1/2 redis://u:p%2F@[::1]/", Some("redis://a:1/2 redis://[::1]/")),
        ("redis://u:p@a,unix:///a?pass=p", None),
    ] {
        assert_eq!(settings::without_logins(urls).as_deref(), expected);
    }
}
