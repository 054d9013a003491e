//! `quorlock doctor` on servers that are misconfigured on purpose: it finds what is wrong, and what
//! it tells to type mends it.

use std::net::TcpStream;
use std::process::{Command, Output};
use std::time::Duration;

use quorlock_testkit::embedded::{ClockJump, Mode};
use quorlock_testkit::{Backend, Cluster, Node, rights};
use serde_json::Value;

/// The nodes have names of their own, so that they stay the same nodes behind other URLs.
const NAMES: [&str; 3] = ["a", "b", "c"];

/// The default of `max_ttl`.
const MAX_TTL: Duration = Duration::from_secs(60);

/// Three nodes that grant locks.
struct Machine(Cluster);

/// The exit code, and what was printed with `--json`.
struct Diagnosis(i32, Value);

impl Diagnosis {
    fn findings(&self) -> &[Value] {
        self.1["findings"].as_array().expect("there is a list")
    }

    fn rules(&self) -> Vec<&str> {
        self.findings().iter().filter_map(|finding| finding["rule"].as_str()).collect()
    }
}

impl Machine {
    /// `None` where no server is installed.
    async fn with_servers() -> Option<Self> {
        match Backend::Processes.check().await {
            Ok(()) => Some(Self::start(Backend::Processes).await),
            Err(error) => {
                eprintln!("skipped: {error}");
                None
            }
        }
    }

    async fn start(backend: Backend) -> Self {
        let cluster = Cluster::builder(NAMES.len()).backend(backend).unpooled().start().await;
        let machine = Self(cluster.expect("the nodes start"));
        let names = NAMES.map(str::to_owned);
        machine.0.bootstrap_named(&names, "", MAX_TTL).await.expect("they are new");
        machine
    }

    /// By their sockets, since nodes on one address are reported.
    fn sockets(&self) -> Vec<String> {
        let socket = |node: &Node| node.socket().expect("it is a process").display().to_string();
        self.0.nodes().iter().map(|node| format!("unix://{}", socket(node))).collect()
    }

    fn addresses(&self) -> Vec<String> {
        self.0.nodes().iter().map(Node::url).collect()
    }

    async fn doctor(&self, urls: &[String], settings: Settings, args: &[&str]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorlock"));
        command.env_clear().env("QUORLOCK_NODES", urls.join(","));
        command.env("QUORLOCK_NODE_NAMES", NAMES.join(",")).envs(settings.iter().copied());
        command.arg("doctor").args(args);
        let run = tokio::task::spawn_blocking(move || command.output());
        run.await.expect("it does not panic").expect("the program was built")
    }

    async fn examine(&self, urls: &[String], settings: Settings) -> Diagnosis {
        let Output { status, stdout, stderr } = self.doctor(urls, settings, &["--json"]).await;
        let json = serde_json::from_slice(&stdout);
        let json = json.unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&stderr)));
        Diagnosis(status.code().expect("no signal has ended it"), json)
    }

    /// Types what mends a finding into each node that it concerns. Returns whether it is something
    /// to type.
    fn mend(&self, finding: &Value) -> bool {
        let fix = finding["fix"].as_str().expect("each finding has one");
        let is_command = ["CONFIG ", "ACL "].iter().any(|command| fix.starts_with(command));
        for concerned in finding["nodes"].as_array().into_iter().flatten().filter(|_| is_command) {
            let node = NAMES.iter().position(|name| concerned["node"] == *name);
            Cli::of(self.0.node(node.expect("it has a name"))).run(fix);
        }
        is_command
    }
}

/// Types into a node what an operator would, also while it refuses even a `PING`.
struct Cli(redis::Connection);

impl Cli {
    fn of(node: &Node) -> Self {
        let client = redis::Client::open(node.url()).expect("the URL is right");
        Self(client.get_connection().expect("the node runs"))
    }

    /// Runs the command on each line. Words with blanks stand in quotes. Returns the last answer.
    fn run(&mut self, line: &str) -> redis::Value {
        let mut answer = redis::Value::Nil;
        for text in line.lines() {
            let mut command = redis::Cmd::new();
            for (index, part) in text.split('\'').enumerate() {
                match index % 2 {
                    0 => command.arg(part.split_whitespace().collect::<Vec<_>>()),
                    _ => command.arg(part),
                };
            }
            answer = command.query(&mut self.0).unwrap_or_else(|error| panic!("{text}: {error}"));
        }
        answer
    }

    fn info(&mut self) -> String {
        redis::from_redis_value(self.run("INFO")).expect("it is a text")
    }

    fn wait_for(&mut self, line: &str) {
        while !self.info().contains(line) {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// The memory that the server uses, and a bit more.
    fn slightly_more(&mut self) -> String {
        let info = self.info();
        let used = info.lines().find_map(|line| line.strip_prefix("used_memory:"));
        let used: u64 = used.and_then(|used| used.parse().ok()).expect("it says so");
        (used + used / 16).to_string()
    }
}

type Settings = &'static [(&'static str, &'static str)];

/// Something that is wrong: on the node `a`, or in the settings of the clients.
struct Planted {
    /// Typed into the node.
    plant: &'static str,
    /// What the node says of itself from then on.
    until: &'static str,
    urls: fn(&Machine) -> Vec<String>,
    settings: Settings,
    found: (i32, &'static [&'static str]),
    /// Typed into the node where the doctor has found no command that mends it.
    undo: &'static str,
    /// Whether only `CONFIG GET` shows it, which the doctor does not ask Redis 6.
    is_setting: bool,
}

const PLANTED: Planted = Planted {
    plant: "TIME",
    until: "",
    urls: Machine::sockets,
    settings: &[],
    found: (0, &[]),
    undo: "TIME",
    is_setting: false,
};

/// The URLs with a login for the first node.
fn as_user(machine: &Machine, login: &str) -> Vec<String> {
    let mut urls = machine.sockets();
    urls[0].push_str(login);
    urls
}

fn as_app(machine: &Machine) -> Vec<String> {
    as_user(machine, "?user=app&pass=pw")
}

/// Found on the server by what it says or does.
fn of_the_server() -> Vec<Planted> {
    let typed = |plant, code, rule| Planted { plant, found: (code, rule), ..PLANTED };
    vec![
        typed(
            "CONFIG SET maxmemory 100mb\nCONFIG SET maxmemory-policy allkeys-lru",
            2,
            &["eviction"],
        ),
        typed("CONFIG SET maxmemory {slightly more}", 1, &["memory"]),
        typed("CONFIG SET maxmemory 10mb", 1, &["full"]),
        Planted {
            undo: "CONFIG SET min-replicas-to-write 0",
            ..typed("CONFIG SET min-replicas-to-write 1", 1, &["needs-replicas"])
        },
        Planted {
            until: "rdb_last_bgsave_status:err",
            undo: "CONFIG SET save ''",
            ..typed("CONFIG SET save '3600 1'\nBGSAVE", 1, &["cannot-save"])
        },
        typed("CONFIG SET maxclients 100", 1, &["clients"]),
        Planted { is_setting: true, ..typed("CONFIG SET timeout 60", 0, &["timeout"]) },
        Planted {
            plant: "EVAL 'for i = 1, 200 do redis.call(\"SET\", \"other\" .. i, \"\") end' 0",
            found: (0, &["other-data"]),
            undo: "EVAL 'for i = 1, 200 do redis.call(\"DEL\", \"other\" .. i) end' 0",
            ..PLANTED
        },
    ]
}

/// Found in what the clients' user may do.
fn of_the_user() -> Vec<Planted> {
    let typed = |plant, code, rule| Planted { plant, urls: as_app, found: (code, rule), ..PLANTED };
    vec![
        // As docs/servers.md has it: the doctor must not need more than the clients.
        typed("ACL SETUSER app reset on >pw {rights}", 0, &[]),
        typed("ACL SETUSER app reset on >pw ~* &* +@all -get", 1, &["rights"]),
        typed("ACL SETUSER app reset on >pw ~* &* +@all -pexpire -del", 2, &["rights"]),
        typed("ACL SETUSER app reset on >pw ~other:* &* +@all", 1, &["rights"]),
        // Enough for a lock, and not for readers or jobs that succeed once.
        Planted {
            settings: &[("QUORLOCK_PREFIX", "keys:")],
            ..typed(
                "ACL SETUSER app reset on >pw ~keys:* ~quorlock:marker:keys: &* +@all",
                2,
                &["quarantine", "rights"],
            )
        },
        Planted {
            urls: |machine| as_user(machine, "?user=app&pass=wrong"),
            found: (1, &["password"]),
            ..PLANTED
        },
    ]
}

/// Found by comparing the settings of the clients with the servers.
fn of_the_settings() -> Vec<Planted> {
    let set = |settings, code, rules| Planted { settings, found: (code, rules), ..PLANTED };
    let durable: Settings = &[("QUORLOCK_DURABLE_NODES", "true")];
    vec![
        // Nobody else is connected, so the new value is taken when the locks of the old one are
        // over.
        set(&[("QUORLOCK_MAX_TTL", "30s")], 2, &["quarantine"]),
        set(&[("QUORLOCK_PREFIX", "new:")], 2, &["quarantine"]),
        Planted { is_setting: true, ..set(durable, 1, &["durability"]) },
        Planted {
            plant: "CONFIG SET appendfsync everysec",
            is_setting: true,
            ..set(durable, 2, &["durability"])
        },
        Planted {
            urls: |machine| machine.sockets().split_off(1),
            ..set(
                &[("QUORLOCK_NODE_NAMES", "b,c"), ("QUORLOCK_PREFIX", "two:")],
                2,
                &["quarantine", "number"],
            )
        },
    ]
}

/// Found in the URLs of the nodes.
fn of_the_urls() -> Vec<Planted> {
    /// The usual URLs, but for the second one.
    fn with_second(machine: &Machine, url: String) -> Vec<String> {
        let mut urls = machine.sockets();
        urls[1] = url;
        urls
    }
    let given = |urls, code, rule| Planted { urls, found: (code, rule), ..PLANTED };
    vec![
        given(Machine::addresses, 0, &["one-host"]),
        given(|machine| with_second(machine, machine.0.node(0).url()), 1, &["same-server"]),
        given(|machine| with_second(machine, "unix:///missing".to_owned()), 1, &["unreachable"]),
        given(
            |machine| with_second(machine, machine.0.node(1).url().replace("redis:", "rediss:")),
            1,
            &["unreachable"],
        ),
    ]
}

#[tokio::test]
async fn each_misconfiguration_is_found_and_mended_by_what_the_doctor_says() {
    let Some(machine) = Machine::with_servers().await else { return };
    let (node, usual) = (machine.0.node(0), machine.sockets());
    // A snapshot cannot take the place of a folder.
    let folder = node.socket().and_then(|socket| Some(socket.parent()?.join("dump.rdb/x")));
    std::fs::create_dir_all(folder.expect("it has a folder")).expect("there is a disk");
    let _clients: Vec<_> = (0..93).map(|_| TcpStream::connect(node.addr()).unwrap()).collect();
    let mut cli = Cli::of(node);
    // In quorlock's namespace, so that the server still counts as dedicated.
    cli.run("SETRANGE quorlock:pad 20000000 x");
    let limit = cli.slightly_more();
    let is_old = cli.info().contains("redis_version:6.");
    let all = [of_the_server(), of_the_user(), of_the_settings(), of_the_urls()];
    for planted in all.into_iter().flatten() {
        let Planted { plant, until: state, urls, settings, found, undo, is_setting } = planted;
        if is_setting && is_old {
            eprintln!("skipped on Redis 6: {plant} {settings:?}");
            continue;
        }
        cli.run(&plant.replace("{slightly more}", &limit).replace("{rights}", rights()));
        cli.wait_for(state);
        let urls = urls(&machine);
        let diagnosis = machine.examine(&urls, settings).await;
        let context = format!("{plant} {settings:?}: {}", diagnosis.1);
        assert_eq!((diagnosis.0, &*diagnosis.rules()), found, "{context}");
        if diagnosis.findings().first().is_some_and(|finding| machine.mend(finding)) {
            let diagnosis = machine.examine(&urls, settings).await;
            assert_eq!((diagnosis.0, &*diagnosis.rules()), (0, &[][..]), "mended: {context}");
        }
        cli.run(undo);
    }
    let Output { status, stdout, .. } = machine.doctor(&usual, &[], &[]).await;
    let printed = String::from_utf8_lossy(&stdout);
    let expected = "All 3 nodes grant locks.\nSettings: `nodes` from QUORLOCK_NODES, ";
    assert!(status.code() == Some(0) && printed.starts_with(expected), "{printed}");
}

#[tokio::test]
async fn several_troubles_at_once_are_all_found() {
    let Some(machine) = Machine::with_servers().await else { return };
    let [a, b, c] = machine.0.nodes() else { panic!("there are three") };
    Cli::of(a).run(&format!("REPLICAOF 127.0.0.1 {}", b.addr().port()));
    Cli::of(b).wait_for("connected_slaves:1");
    c.crash().await.unwrap();
    let diagnosis = machine.examine(&machine.sockets(), &[]).await;
    let found = ["replica", "quarantine", "unreachable", "replicas"];
    assert_eq!((diagnosis.0, &*diagnosis.rules()), (2, &found[..]), "{}", diagnosis.1);
}

#[tokio::test]
async fn a_cluster_a_wrong_clock_and_a_slow_server_are_found() {
    let machine = Machine::start(Backend::Embedded).await;
    let [a, b, c] = machine.0.nodes() else { panic!("there are three") };
    a.embedded().unwrap().set_mode(Mode::Cluster);
    b.embedded().unwrap().jump_clock(Duration::from_secs(5), ClockJump::Forward);
    c.embedded().unwrap().slow(Duration::from_millis(300));
    let diagnosis = machine.examine(&machine.addresses(), &[]).await;
    // Embedded nodes have no `CONFIG`, like many managed services.
    let found = ["cluster", "slow", "clock", "one-host", "hidden"];
    assert_eq!((diagnosis.0, &*diagnosis.rules()), (1, &found[..]), "{}", diagnosis.1);
}
