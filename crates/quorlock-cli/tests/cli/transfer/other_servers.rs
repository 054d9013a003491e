//! Restores records on imitations of proxies and of servers other than Redis and Valkey.

use std::net::SocketAddr;

use quorlock_testkit::command_proxy::{Action, CommandProxy};
use quorlock_testkit::{Backend, Cluster};
use redis::Value;
use tokio::runtime::Runtime;

use super::restores::assert_restores;
use super::site::PREFIX;

/// Gives the script that follows it scores and times as numbers, as Dragonfly does.
const NUMERIC_REPLIES: &str = "
    local function numeric(call)
      return function(...)
        local words, reply = { ... }, call(...)
        if words[1] == 'ZSCORE' then
          return tonumber(reply) or reply
        elseif words[1] == 'TIME' then
          return { tonumber(reply[1]), tonumber(reply[2]) }
        elseif words[#words] == 'WITHSCORES' then
          for i = 2, #reply, 2 do
            reply[i] = tonumber(reply[i])
          end
        end
        return reply
      end
    end
    local redis = { call = numeric(redis.call), pcall = numeric(redis.pcall) }
";

/// Restores records through a proxy whose `rule` gets the server's address and each command.
fn assert_restores_through(rule: fn(SocketAddr, &[String]) -> Action) {
    let runtime = Runtime::new().unwrap();
    let nodes = runtime.block_on(Cluster::builder(1).backend(Backend::Embedded).start()).unwrap();
    let server = nodes.node(0).addr();
    let proxy = CommandProxy::start(server, move |words: &[String]| rule(server, words));
    assert_restores(&format!("redis://{}?quarantine=off", proxy.addr()), PREFIX);
}

fn encode(reply: &Value) -> Vec<u8> {
    match reply {
        Value::Int(number) => format!(":{number}\r\n").into_bytes(),
        Value::BulkString(bytes) => {
            [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat()
        }
        Value::Array(items) => {
            let mut bytes = format!("*{}\r\n", items.len()).into_bytes();
            bytes.extend(items.iter().flat_map(encode));
            bytes
        }
        other => panic!("unexpected reply: {other:?}"),
    }
}

#[test]
fn jobs_continue_on_a_server_that_gives_scores_to_scripts_as_numbers() {
    assert_restores_through(|server, words| {
        if words[0] != "EVAL" || !words[1].contains("SCORE") {
            return Action::Forward;
        }
        let client = redis::Client::open(format!("redis://{server}")).unwrap();
        let mut connection = client.get_connection().unwrap();
        let script = format!("{NUMERIC_REPLIES}{}", words[1]);
        let reply = redis::cmd("EVAL").arg(script).arg(&words[2..]).query(&mut connection);
        Action::Reply(encode(&reply.unwrap()))
    });
}

#[test]
fn jobs_continue_behind_a_proxy_that_routes_only_by_key() {
    assert_restores_through(|_, words| {
        let keyless = ["HELLO", "INFO", "TIME", "CONFIG", "CLIENT", "COMMAND", "SCRIPT", "SCAN"];
        let is_keyless_script = words[0].starts_with("EVAL") && words[2] == "0";
        if keyless.contains(&&*words[0]) || is_keyless_script {
            return Action::reject("ERR unknown command");
        }
        Action::Forward
    });
}
