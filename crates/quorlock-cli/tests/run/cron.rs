//! Three machines whose cron starts the same short job within two seconds: each round, exactly one
//! of them runs it.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Duration;

use crate::support::{Nodes, Started, rounds};

/// When the machines start the job, in milliseconds.
const STARTS: [[u64; 3]; 4] = [[0, 0, 0], [0, 2, 700], [0, 30, 1_900], [0, 1_000, 1_000]];

#[test]
fn of_three_machines_one_runs_the_job_while_nodes_freeze() {
    let nodes = &Nodes::start();
    let mut ends = BTreeMap::new();
    let rounds: Vec<_> = (0..rounds(STARTS.len())).collect();
    for at_once in rounds.chunks(STARTS.len()) {
        std::thread::scope(|scope| {
            let begin = |round: &usize| {
                scope.spawn({
                    let round = *round;
                    move || run_round(nodes, round)
                })
            };
            let running: Vec<_> = at_once.iter().map(begin).collect();
            // Two of the five nodes are frozen at any time, and others a moment later.
            for first in (0..5).cycle().take_while(|_| !running.iter().all(|it| it.is_finished())) {
                nodes.freeze_only(&[first, (first + 2) % 5]);
                sleep(Duration::from_millis(150));
            }
            for round in running {
                *ends.entry(round.join().unwrap()).or_insert(0) += 1;
            }
        });
    }
    println!("exit codes of the three, and in how many rounds: {ends:?}");
    assert!(ends.keys().all(|codes| *codes == [0, 75, 75]), "{ends:?}");
}

/// Returns the exit codes, sorted.
fn run_round(nodes: &Nodes, round: usize) -> [i32; 3] {
    let name = format!("-n --hold-at-least 5s job-{round}");
    let mut begun = 0;
    let machines = STARTS[round % STARTS.len()].map(|start| {
        sleep(Duration::from_millis(start - begun));
        begun = start;
        Started::new(&mut nodes.script(&name, "echo ran"))
    });
    let mut codes = machines.map(|mut machine| {
        let code = machine.wait().code().unwrap();
        assert_eq!(machine.line() == "ran", code == 0);
        code
    });
    codes.sort_unstable();
    codes
}
