//! Follows the manual's procedures for users and passwords, through a restart or a failover.

use std::fs;

use super::listings::{code, listing};
use super::production::{Client, EarlierRun, PASSWORD};
use super::server::{ADMIN_PASSWORD, Server, client_program, query, text, wait_until};

const PAGE: &str = "servers.md";
const NEW_PASSWORD: &str = "second-password";

/// Returns the listings that add a password and remove the old one.
fn rotation() -> [&'static str; 2] {
    [0, 1].map(|index| listing(PAGE, "Change the password", index))
}

/// Returns whether `server` accepts the old and the new password of `user`.
fn accepted(server: &Server, user: &str) -> [bool; 2] {
    [PASSWORD, NEW_PASSWORD].map(|it| query::<()>(&server.url(), &["AUTH", user, it]).is_ok())
}

/// Runs a listing of the rotation on a server that cannot rewrite its configuration.
#[track_caller]
fn run_without_saving(server: &Server, step: &str) {
    let step = step.replace(code(PAGE, "Change the password", "'CONFIG"), "");
    assert_eq!(text(&server.shell(&step)), "OK\n", "{step}");
}

#[test]
fn each_step_of_a_change_of_password_survives_a_restart() {
    let Some(mut servers) = Server::several(1) else { return };
    let client = Client::of(&servers);
    let earlier = EarlierRun::record(&client, &servers);
    fs::write(servers[0].path().join("new.password"), format!("{NEW_PASSWORD}\r\n")).unwrap();
    for (step, expected) in rotation().into_iter().zip([[true, true], [false, true]]) {
        servers[0].change_user(step);
        servers[0].restart();
        assert_eq!(accepted(&servers[0], "quorlock"), expected);
    }
    earlier.assert_remembered(&client.with_password(NEW_PASSWORD));
    client.assert_refused();
}

#[test]
fn the_password_can_be_changed_with_requirepass_and_with_an_acl_file() {
    let users = tempfile::NamedTempFile::new().unwrap();
    fs::write(&users, format!("user default on >{PASSWORD} ~* &* +@all\n")).unwrap();
    for (config, save) in [
        (format!("requirepass {PASSWORD}"), "CONFIG REWRITE"),
        (format!("aclfile {:?}", users.path()), "ACL SAVE"),
    ] {
        let Some(mut server) = Server::start(&config) else { return };
        let Some(_) = client_program() else { return };
        fs::write(server.path().join("new.password"), NEW_PASSWORD).unwrap();
        for (step, expected) in rotation().into_iter().zip([[true, true], [false, true]]) {
            let step = step.replace("quorlock", "default").replace("CONFIG REWRITE", save);
            server.change_user(&format!("export REDISCLI_AUTH={PASSWORD}\n{step}"));
            server.restart();
            assert_eq!(accepted(&server, "default"), expected, "{config}");
        }
    }
}

#[test]
fn a_password_that_is_an_argument_can_be_changed_with_and_without_a_configuration_file() {
    for has_file in [false, true] {
        println!("with a configuration file: {has_file}");
        let Some(mut server) = Server::start("") else { return };
        let Some(_) = client_program() else { return };
        let file = server.config_file();
        let settings = if has_file { vec![&*file] } else { vec!["--include", &file] };
        let args = |password| [&settings[..], &["--requirepass", password]].concat();
        server.restart_with(&args(PASSWORD));

        fs::write(server.path().join("new.password"), NEW_PASSWORD).unwrap();
        for (step, expected) in rotation().into_iter().zip([[true, true], [false, true]]) {
            let step = step.replace("quorlock", "default");
            let step = format!("export REDISCLI_AUTH={PASSWORD}\n{step}");
            if has_file {
                server.change_user(&step);
            } else {
                run_without_saving(&server, &step);
            }
            assert_eq!(accepted(&server, "default"), expected);
        }
        server.restart_with(&args(NEW_PASSWORD));
        assert_eq!(accepted(&server, "default"), [false, true]);
    }
}

#[test]
fn the_password_of_a_user_in_an_included_file_can_be_changed() {
    let users = tempfile::NamedTempFile::new().unwrap();
    let declare = |password| fs::write(&users, format!("user quorlock on >{password}\n")).unwrap();
    declare(PASSWORD);
    let Some(mut server) = Server::start(&format!("include {:?}", users.path())) else { return };
    let Some(_) = client_program() else { return };

    fs::write(server.path().join("new.password"), NEW_PASSWORD).unwrap();
    for (step, expected) in rotation().into_iter().zip([[true, true], [false, true]]) {
        run_without_saving(&server, step);
        assert_eq!(accepted(&server, "quorlock"), expected);
    }
    declare(NEW_PASSWORD);
    server.restart();
    assert_eq!(accepted(&server, "quorlock"), [false, true]);
}

#[test]
fn a_missing_or_blank_password_file_changes_nothing() {
    let Some(server) = Server::production("") else { return };
    let users = || server.query::<Vec<String>>(&["ACL", "LIST"]).unwrap();
    let before = users();
    let assert_listings_stop = |case: &str| {
        for script in rotation().into_iter().chain([listing(PAGE, "ACL permissions", 0)]) {
            assert!(!server.shell(script).status.success(), "{case:?}: {script}");
            assert_eq!(users(), before, "{case:?}: {script}");
        }
    };
    fs::remove_file(server.path().join("quorlock.password")).unwrap();
    assert_listings_stop("missing");
    for contents in ["", "\n", " \r\n"] {
        for file in ["quorlock.password", "new.password"] {
            fs::write(server.path().join(file), contents).unwrap();
        }
        assert_listings_stop(contents);
    }
}

#[test]
fn the_keys_of_an_existing_user_can_be_restricted() {
    let Some(mut server) = Server::production("") else { return };
    let url = server.url().replace("//", &format!("//quorlock:{PASSWORD}@"));
    let can_read = |key| query::<()>(&url, &["GET", key]).is_ok();
    server.change_user(listing(PAGE, "ACL permissions", 0));
    assert!(can_read("application"));
    server.create_user();
    server.restart();
    assert!(can_read("lock:job") && !can_read("application"));
}

#[test]
fn a_user_without_dangerous_commands_needs_only_the_documented_additions() {
    let Some(mut servers) = Server::several(1) else { return };
    let heading = "What must I add to `+@all -@dangerous`?";
    let grant = |rules| servers[0].run_line(&format!("ACL SETUSER quorlock {rules}"));
    grant("+@all -@dangerous");
    grant(code(PAGE, heading, "+info "));
    if servers[0].has_info("redis_version:6.") {
        grant(code(PAGE, heading, "+client|id"));
        // Redis 6 lacks this optional subcommand, but would log it as rejected.
        grant("+client|setinfo");
    }
    servers[0].run_line("CONFIG REWRITE");
    let client = Client::of(&servers);
    EarlierRun::record(&client, &servers).assert_survives_restart(&client, &mut servers);
    assert_eq!(text(&servers[0].shell("redis-cli ACL LOG")).trim(), "");
}

/// Follows "Require a password" on a primary, its replica and their sentinels.
fn require_password(servers: &mut [Server], sentinels: &[Server]) {
    let step = |start| code(PAGE, "Require a password", start).replace("PASSWORD", ADMIN_PASSWORD);
    for server in &*servers {
        server.create_user();
        server.run_line(&step("ACL SETUSER admin"));
        let rules = step("+psync");
        server.run_line(&format!("ACL SETUSER replication on >{ADMIN_PASSWORD} {rules}"));
        server.run_line(&step("CONFIG SET masteruser"));
        server.run_line(&step("CONFIG SET masterauth"));
    }
    for sentinel in sentinels {
        sentinel.run_line(&step("SENTINEL SET").replace("GROUP", "main").replace("USER", "admin"));
    }
    for server in servers {
        server.has_admin = true;
        server.run_line(&step("ACL SETUSER default"));
        server.run_line(&step("CONFIG REWRITE"));
    }
}

fn primary_and_replica() -> Option<[Server; 2]> {
    let primary = Server::start("appendonly yes")?;
    client_program()?;
    primary.fill(&[]);
    let replica = primary.replica();
    Some([primary, replica])
}

#[test]
fn requiring_a_password_keeps_the_data_and_the_replica_through_a_restart() {
    let Some(mut servers) = primary_and_replica() else { return };
    servers[0].create_user();
    let client = Client::of(&servers[..1]);
    let anonymous = client.with("USERNAME", "default");
    let earlier = EarlierRun::record(&anonymous, &servers[..1]);
    require_password(&mut servers, &[]);
    earlier.assert_survives_restart(&client, &mut servers);
    servers[0].assert_unharmed(&servers[1]);
    anonymous.assert_refused();
}

#[test]
fn a_group_fails_over_after_its_password_has_been_required_and_changed() {
    let Some(mut servers) = primary_and_replica() else { return };
    let config = format!(
        "sentinel monitor main 127.0.0.1 {} 2\nuser quorlock on >{PASSWORD} +@all",
        servers[0].port
    );
    let mut sentinels = [(); 3].map(|()| Server::sentinel(&config).unwrap());
    for sentinel in &sentinels {
        wait_until("the sentinel knows the group", || sentinel.has_info("slaves=1,sentinels=3"));
    }
    require_password(&mut servers, &sentinels);
    let url = format!("redis+sentinel://127.0.0.1:{}/main/3", sentinels[0].port);
    let client = Client::of(&[]).with("NODES", &url);
    let earlier = EarlierRun::record(&client, &servers[..1]);

    let on_sentinels = code(PAGE, "Change the password", "SENTINEL");
    for step in rotation() {
        for (members, save) in [(&servers[..], "CONFIG REWRITE"), (&sentinels, on_sentinels)] {
            for member in members {
                fs::write(member.path().join("new.password"), NEW_PASSWORD).unwrap();
                member.change_user(&step.replace("CONFIG REWRITE", save));
            }
        }
    }
    sentinels[2].restart();
    assert_eq!(accepted(&sentinels[2], "quorlock"), [false, true]);

    servers[0].assert_unharmed(&servers[1]);
    wait_until("the failover starts", || {
        sentinels[0].query::<()>(&["SENTINEL", "FAILOVER", "main"]).is_ok()
    });
    let promoted = format!("address=127.0.0.1:{},", servers[1].port);
    wait_until("the failover ends", || sentinels.iter().all(|it| it.has_info(&promoted)));
    earlier.assert_remembered(&client.with_password(NEW_PASSWORD));
    client.assert_refused();
}
