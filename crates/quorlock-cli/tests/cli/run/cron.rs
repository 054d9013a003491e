//! Simulates three hosts whose cron daemons start the same short job within two seconds. Exactly
//! one of them must run it each time.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Duration;

use quorlock_testkit::scaled;

use crate::support::{Nodes, Started, rounds};

/// The start times of the three hosts, in milliseconds.
const STARTS: [[u64; 3]; 4] = [[0, 0, 0], [0, 2, 700], [0, 30, 1_900], [0, 1_000, 1_000]];

#[test]
fn exactly_one_of_three_hosts_runs_the_job_while_nodes_freeze() {
    let timeouts: fn(Nodes) -> Nodes = scaled(Nodes::with_long_ttl, Nodes::with_default_timeout);
    let nodes = &timeouts(Nodes::with(5, ""));
    let mut outcomes = BTreeMap::new();
    let rounds: Vec<_> = (0..rounds(STARTS.len())).collect();
    for at_once in rounds.chunks(scaled(2, STARTS.len())) {
        std::thread::scope(|scope| {
            let begin = |round: &usize| {
                scope.spawn({
                    let round = *round;
                    move || run_round(nodes, round)
                })
            };
            let running: Vec<_> = at_once.iter().map(begin).collect();
            // Two of the five nodes are frozen at any time, and the pair keeps changing.
            for first in (0..5).cycle().take_while(|_| !running.iter().all(|it| it.is_finished())) {
                nodes.freeze_only(&[first, (first + 2) % 5]);
                sleep(Duration::from_millis(150));
            }
            for round in running {
                *outcomes.entry(round.join().unwrap()).or_insert(0) += 1;
            }
        });
    }
    println!("number of rounds for each combination of exit codes: {outcomes:?}");
    assert!(outcomes.keys().all(|codes| *codes == [0, 75, 75]), "{outcomes:?}");
}

/// Starts the job on three hosts and returns their sorted exit codes.
fn run_round(nodes: &Nodes, round: usize) -> [i32; 3] {
    // The lock must outlast the slowest host's start, which takes many seconds on a busy machine.
    let hold = scaled("55s", "5s");
    let name = format!("-n --hold-at-least {hold} job-{round}");
    let mut begun = 0;
    let hosts = STARTS[round % STARTS.len()].map(|start| {
        sleep(Duration::from_millis(start - begun));
        begun = start;
        Started::new(&mut nodes.script(&name, "echo ran"))
    });
    let mut codes = hosts.map(|mut host| {
        let code = host.wait().code().unwrap();
        assert_eq!(host.line() == "ran", code == 0);
        code
    });
    codes.sort_unstable();
    codes
}
