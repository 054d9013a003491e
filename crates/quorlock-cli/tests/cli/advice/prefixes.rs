//! Checks that the ACL command from `quorlock doctor` grants exactly the keys of an unusual prefix.

use std::fs::{self, File};
use std::path::Path;

use super::server::{Server, client_program, query, quorlock, text};
use crate::environment::isolated;

/// Each prefix, and a similar one to which the user must not get access.
const PREFIXES: [(&str, &str); 9] = [
    ("two words:", "two  words:"),
    ("a\t\n\x0b\x0c\rb:", "ab:"),
    ("it's:", "it-s:"),
    ("\"a\":", "-a-:"),
    ("back\\slash:", "backslash:"),
    ("~star*", "~stars"),
    ("what?:", "whats:"),
    ("[a-z]:", "a:"),
    ("\x1bKäse\u{2028}:", "\x1bKöse\u{2028}:"),
];

#[test]
fn the_acl_command_grants_only_the_prefix_and_survives_a_restart() {
    let Some(mut server) = Server::start("") else { return };
    let Some(client) = client_program() else { return };
    for (index, (prefix, similar)) in PREFIXES.into_iter().enumerate() {
        let user = format!("user{index}");
        server.run(&["ACL", "SETUSER", &user, "on", ">secret", "&*", "+@all"]);
        let url = server.url().replace("//", &format!("//{user}:secret@"));
        let command = acl_command(&url, prefix).unwrap();

        // If the user may access the locks and the membership record, doctor lists only the rest.
        let words: Vec<_> = command.split(' ').collect();
        let [_, _, _, locks, rest @ .., record] = &words[..] else { panic!("{command}") };
        paste(&client, &server, &format!("ACL SETUSER {user} {locks} {record}"));
        let remainder = format!("ACL SETUSER {user} {}", rest.join(" "));
        assert_eq!(acl_command(&url, prefix).as_ref(), Some(&remainder), "{prefix:?}");
        paste(&client, &server, &remainder);
        assert_eq!(acl_command(&url, prefix), None, "{prefix:?}");

        for start in ["", "quorlock:done:", "quorlock:jobs:", "quorlock:marker:"] {
            let is_granted = |end| query::<()>(&url, &["EXISTS", &format!("{start}{end}")]).is_ok();
            assert!(is_granted(prefix), "{command}");
            assert!(!is_granted(similar), "{command}");
        }
    }
    let users: Vec<String> = server.query(&["ACL", "LIST"]).unwrap();
    server.run_line("CONFIG REWRITE");
    server.restart();
    let restored: Vec<String> = server.query(&["ACL", "LIST"]).unwrap();
    assert_eq!(key_rules(&restored), key_rules(&users));
}

/// Returns the ACL command that `quorlock doctor` prints, if there is one.
fn acl_command(url: &str, prefix: &str) -> Option<String> {
    let mut doctor = quorlock(&format!("{url}?quarantine=off"), &["doctor"]);
    doctor.env("QUORLOCK_PREFIX", prefix).env("QUORLOCK_TIME_LIMIT", "3s");
    let report = text(&doctor.output().unwrap());
    let start = report.find("ACL SETUSER user")?;
    report[start..].lines().next().map(str::to_owned)
}

#[track_caller]
fn paste(client: &Path, server: &Server, command: &str) {
    let input = server.path().join("input");
    fs::write(&input, format!("{command}\n")).unwrap();
    let mut client = isolated(client.to_str().unwrap());
    client.args(["-p", &server.port.to_string()]).stdin(File::open(input).unwrap());
    assert_eq!(text(&client.output().unwrap()), "OK\n", "{command}");
}

fn key_rules(users: &[String]) -> Vec<&str> {
    let rules = users.iter().flat_map(|user| user.split(' '));
    rules.filter(|rule| rule.starts_with('~')).collect()
}
