//! Follows the advice that a client gets if its settings differ from the membership records.

use super::moves::cli;
use super::server::{Server, finding, quorlock, report, text};

const RECORD: &str = "quorlock:marker:";

fn urls(servers: [&Server; 3]) -> String {
    servers.map(Server::url).join(",")
}

fn name(server: &Server) -> String {
    format!("127.0.0.1:{}/0", server.port)
}

fn output(urls: &str, args: &str) -> String {
    text(&cli(urls, &args.split(' ').collect::<Vec<_>>()).output().unwrap())
}

fn on_one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn every_command_names_the_procedure_for_a_longer_list_once() {
    let [Some(a), Some(b), Some(c)] = [""; 3].map(Server::start) else { return };
    // Each server has a record, so that the result does not depend on which one replies first.
    for server in [&a, &b, &c] {
        output(&server.url(), "status");
    }
    for args in ["status", "doctor", "run job -- true", "bootstrap --yes"] {
        let message = on_one_line(&output(&urls([&a, &b, &c]), args));
        assert_eq!(message.matches("Change the list of nodes").count(), 1, "{message}");
        assert!(!message.contains("DEL") && !message.contains("wait"), "{message}");
    }
}

#[test]
fn a_corrected_list_of_nodes_leads_to_the_procedure_for_a_wrong_record() {
    let Some(server) = Server::start("") else { return };
    // An earlier client listed this server's replicas too.
    server.run(&["SET", RECORD, &format!("1 a:b 1 3000 {},replica-1,replica-2", name(&server))]);
    let message = on_one_line(&output(&server.url(), "run job -- true"));
    assert!(message.contains("Correct a wrong membership record"), "{message}");
    server.run(&["DEL", RECORD]);
    let mut run = cli(&server.url(), &["run", "--wait", "30s", "job", "--", "true"]);
    assert!(run.status().unwrap().success());
}

#[test]
fn the_suggested_node_names_keep_each_server_under_its_own_name() {
    let [Some(a), Some(b), Some(c), Some(d)] = [""; 4].map(Server::start) else { return };
    output(&urls([&a, &b, &c]), "status");
    // At most one of these orders is sorted.
    for (servers, named_as) in [([&b, &c, &d], [&b, &c, &a]), ([&d, &c, &b], [&a, &c, &b])] {
        println!("servers: {:?}", servers.map(|server| server.url()));
        let names = named_as.map(name).join(",");
        let message = output(&urls(servers), "status");
        assert!(message.contains(&format!("set `node_names` to `{names}`")), "{message}");
        let mut run = cli(&urls(servers), &["run", "job", "--", "true"]);
        assert!(run.env("QUORLOCK_NODE_NAMES", names).status().unwrap().success());
    }
}

#[test]
fn every_command_says_how_to_undo_a_raised_max_ttl() {
    let Some(server) = Server::start("") else { return };
    server.run(&["SET", RECORD, "1 a:b 1 10800000 node"]);
    for args in ["status", "doctor", "run job -- true", "status"] {
        let message = on_one_line(&output(&server.url(), args));
        assert!(message.contains("10800s") && message.contains("Undo an accid"), "{message}");
    }
    let listing = cli(&server.url(), &["status"]).output().unwrap().stdout;
    assert!(listing.starts_with(name(&server).as_bytes()), "scripts expect only nodes there");
}

#[test]
fn the_wait_for_a_change_of_max_ttl_is_not_called_normal() {
    let Some(server) = Server::start("") else { return };
    server.run(&["SET", RECORD, "1 a:b 1 5000 node"]);
    let mut run = cli(&server.url(), &["run", "--wait", "30s", "job", "--", "true"]);
    let message = text(&run.env("KUBERNETES_SERVICE_HOST", "set").output().unwrap());
    assert!(message.contains("waiting: `max_ttl` is 3s here"), "{message}");
}

#[test]
fn checking_one_of_three_servers_is_reported_and_can_be_undone_on_that_server() {
    let [Some(a), Some(b), Some(c)] = [""; 3].map(Server::start) else { return };
    let all = urls([&a, &b, &c]);
    let procedure = "Correct a wrong membership record";
    assert!(!output(&all, "status").contains(procedure));
    // cron would email the notice of the command that exports the metrics.
    for (args, has_notice) in [("status", true), ("doctor", true), ("jobs --prometheus", false)] {
        a.run(&["FLUSHALL"]);
        assert_eq!(output(&a.url(), args).contains(procedure), has_notice, "{args}");
    }
    let mismatch = || finding(&report(&mut cli(&all, &[])), "mismatch").cloned();
    assert!(mismatch().unwrap()["fix"].to_string().contains(procedure));
    assert!(!output(&a.url(), "status").contains(procedure), "the record is no longer new");
    a.run(&["DEL", RECORD]);
    assert_eq!(mismatch(), None);
}

#[test]
fn doctor_advises_correcting_a_record_only_if_it_has_other_settings() {
    let [Some(a), Some(b), Some(c)] = [""; 3].map(Server::start) else { return };
    let all = [&a, &b, &c].map(|server| server.url() + "?quarantine=off").join(",");
    let mut names = [&a, &b, &c].map(name);
    names.sort();
    let names = names.join(",");
    for server in [&b, &c] {
        server.run(&["SET", RECORD, &format!("1 a:b 1 60000 {names}")]);
    }
    for (record, severity, is_mistake) in [
        (format!("1 a:b 1 90000 {names}"), "warning", true),
        ("1 a:b 1 60000 x,y,z".to_owned(), "error", true),
        ("1 a:b 1 90000 x,y,z".to_owned(), "error", true),
        (format!("2 a:b 1 60000 {names} 7"), "error", false),
        ("retired".to_owned(), "error", false),
        ("9 from a later version".to_owned(), "error", false),
    ] {
        a.run(&["SET", RECORD, &record]);
        let report = report(quorlock(&all, &[]).env("QUORLOCK_TIME_LIMIT", "10s"));
        let mismatch = finding(&report, "mismatch").expect(&record);
        assert_eq!(mismatch["weight"], severity, "{record}: {report}");
        let fix = mismatch["fix"].as_str().unwrap();
        assert_eq!(fix.starts_with("most nodes agree"), is_mistake, "{record}: {fix}");
    }
}
