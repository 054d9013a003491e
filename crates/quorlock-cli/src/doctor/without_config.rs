//! Adapts the fixes to a server that does not offer `CONFIG`, as is usual for a managed service.

use crate::doctor::facts::Node;
use crate::doctor::findings::Problem;

const WHERE: &str = "in the provider's console or the server's configuration";

/// Replaces the parts of the fix that need `CONFIG`, if the node lacks that command.
pub(crate) fn adapt(problem: Problem, node: &Node) -> Problem {
    if !node.lacks_config() {
        return problem;
    }
    // The first three cases refer to procedures in the manual that use `CONFIG`.
    let fix = match problem.rule {
        "persistence" => "turn on append-only persistence in the provider's console\n\
                          do not just add it to redis.conf, because the server would start empty"
            .to_owned(),
        "open" => format!("set a password {WHERE}"),
        "plain" => format!("turn on TLS {WHERE},\nand use a `rediss://` URL"),
        _ => problem.fix.lines().map(reword).collect::<Vec<_>>().join("\n"),
    };
    Problem { fix: fix.into(), ..problem }
}

fn reword(line: &str) -> String {
    let Some((bullet, setting)) = line.split_once("CONFIG SET ") else { return line.to_owned() };
    format!("{bullet}set `{setting}`\n{}{WHERE}", " ".repeat(bullet.len()))
}
