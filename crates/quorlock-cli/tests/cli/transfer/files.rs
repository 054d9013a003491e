//! Tests the file format, damaged files, and the kinds of file that the commands accept.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::process::Stdio;

use nix::pty::openpty;
use quorlock_testkit::skip;
use rustix::process::Signal;
use serde_json::json;

use super::site::{FAR, Site, VERSION_1, contents, file, large_file, set, string};
use crate::support::Started;

const DONE: &str = "quorlock:done:lock:a 1";

#[test]
fn version_1_is_read_in_every_spelling_and_written_unchanged() {
    let site = Site::new(1);
    let mut expected = contents(&VERSION_1.replace("\"count\":9", "\"count\":8"));
    expected.retain(|line| !line.contains("migrate v0"));
    for spelling in [
        VERSION_1.to_owned(),
        format!("\u{feff}{}", VERSION_1.replace('\n', "\r\n")),
        VERSION_1.replace('\n', " \n\n"),
        VERSION_1.trim_end().to_owned(),
    ] {
        site.nodes.flush();
        assert_eq!(site.import(&spelling, 0), "");
        assert_eq!(contents(&site.run("quorlock export -", 0)), expected, "{spelling:?}");
    }
}

#[test]
fn a_file_that_is_not_a_usable_export_changes_nothing() {
    let site = Site::new(1);
    let before = site.keys();
    let (header, rest) = VERSION_1.split_once('\n').unwrap();
    let cases: [(Vec<u8>, &str); 8] = [
        (Vec::new(), "line 1:"),
        (rest.into(), "line 1:"),
        (header.into(), "line 2:"),
        (file(&[]).into(), "line 2:"),
        (VERSION_1.replacen('1', "2", 1).into(), "version 2"),
        (VERSION_1.encode_utf16().flat_map(u16::to_le_bytes).collect(), "UTF-8"),
        (VERSION_1.replace("lock:\"", "staging:\"").into(), "--from-prefix 'staging:'"),
        (VERSION_1.replace("lock:\"", "\"").into(), "--from-prefix ''"),
    ];
    for (file, expected) in cases {
        let message = site.import(file, 125);
        assert!(message.contains(expected), "{expected}: {message}");
    }
    for arguments in ["--from-prefix wrong: input", "/dev/zero", "missing", "."] {
        site.run(&format!("quorlock import {arguments}"), 125);
    }
    assert_eq!(site.keys(), before);
}

#[test]
fn the_first_hint_for_a_backup_of_the_whole_database_restores_the_same_keys() {
    let mut site = Site::new(1);
    site.urls = site.nodes.urls();
    site.import(VERSION_1, 0);
    site.run("QUORLOCK_PREFIX= quorlock export backup", 0);
    let before = site.run("quorlock export -", 0);
    site.nodes.flush();

    let message = site.run("quorlock import backup", 125);
    let hint = message.split('`').nth(1).unwrap();
    site.run(&format!("{hint} quorlock import backup"), 0);
    assert_eq!(contents(&site.run("quorlock export -", 0)), contents(&before));
}

#[test]
fn an_import_stops_at_a_line_that_is_damaged_too_large_or_for_another_key() {
    let site = Site::new(1);
    let other = "quorlock:done:lock:b 1";
    let foreign_keys = [
        "lock:a",
        "quorlock:marker:lock:",
        "quorlock:queue:lock:a",
        "quorlock:done:lock: ",
        "quorlock:done:lock:longer: ",
        "quorlock:done:other:a 1",
        &format!("quorlock:fence:lock:{}", "x".repeat(1_020)),
    ];
    let mut lines = Vec::from(foreign_keys.map(|key| string(key, "1")));
    lines.extend(
        ["9007199254740992", "+1", "1e3", ""].map(|it| string("quorlock:fence:lock:a", it)),
    );
    lines.extend([
        string(other, &"x".repeat(1_025)),
        string("quorlock:history:lock:a", "1"),
        set(other, &[("a".to_owned(), 1)]),
        set("quorlock:history:lock:a", &[("junk".to_owned(), 1)]),
        set("quorlock:jobs:lock:", &[("x".repeat(1_025), FAR)]),
        set("quorlock:jobs:lock:", &[("a".to_owned(), i64::MIN)]),
        set("quorlock:jobs:lock:", &vec![("a".to_owned(), FAR); 251]),
        json!({ "key": other, "value": "1" }),
        json!({ "key": other, "expires_at_ms": 1_u64 << 53, "value": "1" }),
        json!({ "count": 2 }),
    ]);
    let good = string(DONE, &"x".repeat(1_024));
    let mut files: Vec<_> = lines.into_iter().map(|line| file(&[good.clone(), line])).collect();
    let complete = file(&[good, string(other, "1")]);
    let third_line = complete.match_indices('\n').nth(1).unwrap().0 + 1;
    let (start, rest) = complete.split_at(third_line);
    files.extend([start.to_owned(), format!("{start}{}", &rest[..20])]);
    files.push(format!("{start}{}{rest}", " ".repeat(2 << 20)));

    for (case, file) in files.iter().enumerate() {
        site.nodes.query(&["DEL", DONE]);
        let message = site.import(file, 125);
        assert!(message.contains("line 3:") && message.contains(" 1 record "), "{case}: {message}");
        assert_eq!(site.keys(), [DONE.as_bytes(), b"quorlock:marker:lock:"], "{case}");
    }
    assert!(site.import(complete.repeat(2), 125).contains("line 5:"));
}

#[test]
fn a_name_that_is_too_long_for_the_new_prefix_is_refused() {
    let site = Site::new(1);
    let records =
        [1_019, 1_020].map(|it| string(&format!("quorlock:fence:{}", "x".repeat(it)), "1"));
    fs::write(site.path("old"), file(&records).replace("\"lock:\"", "\"\"")).unwrap();
    assert!(site.run("quorlock import --from-prefix '' old", 125).contains("line 3:"));
}

#[test]
fn an_import_says_so_if_every_record_has_expired() {
    let site = Site::new(1);
    let message = site.import(file(&[json!({ "key": DONE, "expires_at_ms": 1, "value": "1" })]), 0);
    assert!(message.contains(" 0 records "), "{message}");
}

#[test]
fn symlinks_pipes_and_descriptors_are_written_to_and_not_replaced() {
    let site = Site::new(1);
    site.import(large_file(), 0);
    let expected = contents(&large_file());
    for script in [
        "mkdir d; ln -s ../new d/link; quorlock export d/link && test -L d/link && cat new",
        "echo >old; chmod 640 old; ln -s old link; quorlock export link && test -L link && cat old",
        "mkfifo pipe; cat pipe & quorlock export pipe && wait && test -p pipe",
        "echo first >log; quorlock export /dev/stdout >>log && sed 1d log",
        "echo first >log; quorlock export /dev/fd/3 3>>log && sed 1d log",
    ] {
        assert!(contents(&site.run(script, 0)) == expected, "{script}");
    }
    let mode = |name| site.path(name).metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(["new", "old"].map(mode), [0o600, 0o640]);
    assert_eq!(site.run("quorlock export - | quorlock import -", 0), "");
    assert_eq!(site.run("{ quorlock export -; echo $? >&2; } | true", 0), "141\n");
}

#[test]
fn a_file_that_root_replaces_keeps_its_owner() {
    let site = Site::new(1);
    let backup = site.path("backup");
    fs::write(&backup, "old").unwrap();
    if chown(&backup, Some(1), Some(2)).is_err() {
        return skip("only root can change the owner of a file");
    }
    site.import(VERSION_1, 0);
    site.run("quorlock export backup", 0);
    let replaced = backup.metadata().unwrap();
    assert_eq!((replaced.uid(), replaced.gid()), (1, 2));
}

#[test]
fn a_signal_stops_an_import_that_waits_for_its_input() {
    let site = Site::new(1);
    let (reader, mut writer) = std::io::pipe().unwrap();
    let mut import = Started::new(site.shell("exec quorlock import -").stdin(reader));
    writer.write_all(VERSION_1.replace("{\"count\":9}", "").as_bytes()).unwrap();
    // This exceeds the pipe's capacity, so the import is then waiting for the rest of the line.
    writer.write_all(&vec![b' '; 3 << 19]).unwrap();
    import.process().signal(Signal::TERM);
    assert_eq!(import.wait().code(), Some(143));
}

#[test]
fn a_terminal_shows_a_running_count_and_then_the_totals() {
    let site = Site::new(1);
    fs::write(site.path("input"), large_file()).unwrap();
    for script in ["quorlock import input", "quorlock export output"] {
        let terminal = openpty(None, None).unwrap();
        let status = site.shell(script).stderr(Stdio::from(terminal.slave)).status().unwrap();
        assert!(status.success());
        let mut screen = File::from(terminal.master);
        let mut shown = String::new();
        while !shown.ends_with('\n') {
            let mut byte = [0];
            screen.read_exact(&mut byte).unwrap();
            shown.push(byte[0].into());
        }
        let (running, totals) = shown.trim_end().rsplit_once('\r').unwrap();
        assert!(running.contains(char::is_numeric) && totals.contains(" 1100 "), "{shown:?}");
    }
}
