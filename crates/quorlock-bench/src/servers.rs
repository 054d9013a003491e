//! Limits the servers' memory, and reads their command counts and CPU time from `INFO`.

use std::collections::BTreeMap;

use quorlock_testkit::Node;

use crate::Outcome;

/// How the nodes limit their memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Memory {
    Unlimited,
    /// The nodes have a cloud's default eviction policy, but never reach their limit.
    MayEvict,
    /// The nodes have that policy, and a cache has filled them long ago.
    Full,
}

/// The commands that are attributed to the benchmark itself, and not to a contender.
const BENCHMARK_COMMANDS: [&str; 2] = ["ping", "config|resetstat"];
/// The sections of `INFO` that a snapshot reads from each server.
const SECTIONS: [&str; 2] = ["commandstats", "cpu"];
/// The commands that are normally run by scripts. `SET` is too, if the contender acquires locks
/// with a script.
#[rustfmt::skip]
const SCRIPT_COMMANDS: &[&str] = &[
    "get", "del", "pexpire", "pexpireat", "pttl", "exists", "time", "type", "incr", "incrby",
    "hdel", "hget", "hgetall", "hlen", "hmget", "hset", "hsetnx",
    "zadd", "zcard", "zcount", "zrange", "zrank", "zrem", "zremrangebyrank", "zremrangebyscore",
    "zscore", "publish",
];

/// Writes 20 MB of cached pages.
const FILL: &str =
    "for i = 1, 20000 do redis.call('SET', 'page:' .. i, string.rep('x', 1000), 'EX', 3600) end";
/// Records that clients began to keep copies of their locks an hour ago, which skips the quarantine.
const START_COPIES: &str = "local now = redis.call('TIME')[1] * 1000 \
    redis.call('ZADD', 'quorlock:queue::copies', 3600000 - now, '') \
    redis.call('SET', 'quorlock:queue::evictions', string.format('01 %.0f', now))";

/// Gives a bootstrapped node its memory limit.
pub(crate) async fn limit_memory(node: &Node, memory: Memory) -> Outcome {
    let limit = match memory {
        Memory::Unlimited => return Ok(()),
        Memory::MayEvict => "1gb",
        Memory::Full => {
            node.command(&["EVAL", FILL, "0"]).await?;
            node.command(&["EVAL", START_COPIES, "0"]).await?;
            "16mb"
        }
    };
    node.command(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]).await?;
    node.command(&["CONFIG", "SET", "maxmemory", limit]).await?;
    Ok(())
}

/// A snapshot of command counts and CPU time, summed over several servers.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ServerStats {
    calls: BTreeMap<String, u64>,
    cpu: f64,
    /// How many `INFO` commands this snapshot has taken, which only a later snapshot includes.
    own_infos: u64,
}

impl ServerStats {
    /// Queries each of `nodes` in turn, and sums their statistics.
    pub(crate) async fn at(nodes: &[&Node]) -> Outcome<Self> {
        let mut sum = Self::default();
        for node in nodes {
            for section in SECTIONS {
                sum.add(&info(node, section).await?);
                sum.own_infos += 1;
            }
        }
        Ok(sum)
    }

    fn add(&mut self, info: &str) {
        for (command, calls) in commandstats(info) {
            *self.calls.entry(command).or_default() += calls;
        }
        self.cpu += cpu(info);
    }

    /// Returns the CPU seconds that the servers have used since `before`.
    pub(crate) fn cpu_since(&self, before: &Self) -> f64 {
        self.cpu - before.cpu
    }

    /// Returns the number of commands that clients have sent since `before`.
    ///
    /// Commands that scripts have run are excluded, as far as they can be identified by name. Set
    /// `scripts_run_set` if that includes `SET`.
    pub(crate) fn sent_since(&self, before: &Self, scripts_run_set: bool) -> u64 {
        let inside =
            |name: &str| SCRIPT_COMMANDS.contains(&name) || (scripts_run_set && name == "set");
        self.since(before).filter(|(name, _)| !inside(name)).map(|(_, calls)| calls).sum()
    }

    /// Returns the number of commands that the servers have executed since `before`, including
    /// those in scripts.
    pub(crate) fn executed_since(&self, before: &Self) -> u64 {
        self.since(before).map(|(_, calls)| calls).sum()
    }

    fn since(&self, before: &Self) -> impl Iterator<Item = (&str, u64)> {
        self.calls.iter().filter(|(name, _)| !BENCHMARK_COMMANDS.contains(&name.as_str())).map(
            |(name, calls)| {
                let already = before.calls.get(name).copied().unwrap_or(0);
                let own = if name == "info" { before.own_infos } else { 0 };
                (name.as_str(), calls.saturating_sub(already + own))
            },
        )
    }
}

async fn info(node: &Node, section: &str) -> Outcome<String> {
    Ok(redis::from_redis_value(node.command(&["INFO", section]).await?)?)
}

/// Parses the call count of each command from the output of `INFO commandstats`.
pub(crate) fn commandstats(info: &str) -> BTreeMap<String, u64> {
    let calls = |line: &str| {
        let (name, rest) = line.trim().strip_prefix("cmdstat_")?.split_once(':')?;
        let calls = rest.split(',').find_map(|field| field.strip_prefix("calls="))?;
        Some((name.to_lowercase(), calls.parse().ok()?))
    };
    info.lines().filter_map(calls).collect()
}

/// Parses the CPU seconds of the server process, excluding its children, from the output of `INFO`.
pub(crate) fn cpu(info: &str) -> f64 {
    sum(info, &["used_cpu_sys", "used_cpu_user"])
}

/// Adds up the values of `fields` in the output of `INFO`.
pub(crate) fn sum(info: &str, fields: &[&str]) -> f64 {
    let number = |line: &str| {
        let (name, value) = line.trim().split_once(':')?;
        fields.contains(&name).then(|| value.parse::<f64>().ok())?
    };
    info.lines().filter_map(number).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEFORE: &str = "# Commandstats\r\ncmdstat_set:calls=10,usec=55,usec_per_call=5.50\r\ncmdstat_info:calls=3,usec=9\r\n";
    const AFTER: &str = "# Commandstats\r\ncmdstat_set:calls=30,usec=99\r\ncmdstat_evalsha:calls=20,usec=1,rejected_calls=0\r\ncmdstat_get:calls=20\r\ncmdstat_del:calls=20\r\ncmdstat_client|setinfo:calls=2\r\ncmdstat_info:calls=9\r\nno line\r\n";

    #[test]
    fn commandstats_are_read_by_name() {
        let calls = commandstats(AFTER);
        assert_eq!(calls["set"], 30);
        assert_eq!(calls["client|setinfo"], 2);
        assert_eq!(calls.len(), 6);
        assert!(commandstats("").is_empty());
        assert!(commandstats("cmdstat_set:calls=many\r\ncmdstat_get").is_empty());
    }

    #[test]
    fn sent_commands_exclude_those_of_scripts_and_of_the_benchmark() {
        let stats = |info: &str| {
            let mut stats = ServerStats::default();
            stats.add(info);
            stats
        };
        let (before, after) = (ServerStats { own_infos: 2, ..stats(BEFORE) }, stats(AFTER));
        assert_eq!(after.sent_since(&before, false), 20 + 20 + 2 + 4);
        assert_eq!(after.sent_since(&before, true), 20 + 2 + 4);
        assert_eq!(after.executed_since(&before), 4 * 20 + 2 + 4);
        assert_eq!(before.sent_since(&after, false), 0);
    }

    #[test]
    fn server_cpu_time_excludes_child_processes() {
        let info = "used_cpu_sys:1.5\r\nused_cpu_user:2.25\r\nused_cpu_sys_children:9\r\nused_cpu_user_children:9\r\n";
        assert_eq!(cpu(info), 3.75);
    }
}
