//! Tests the dashboard's layout at different terminal sizes, and the timeline's calculations.

use quorlock_testkit::checker::Ended;
use ratatui::{Terminal, backend::TestBackend};

use super::*;

fn snapshot() -> Snapshot {
    let secs = Duration::from_secs;
    let names = |what: &str, numbers: std::ops::Range<usize>| {
        numbers.map(|n| format!("{what}-{n}")).collect()
    };
    let hold = |client: &str, from, until| Hold {
        client: client.to_owned(),
        attempt: 1,
        resource: "r".to_owned(),
        asked: secs(from),
        from: secs(from),
        until: secs(until),
        ended: Ended::Released,
        token: None,
    };
    let nodes: Vec<String> = names("node", 0..5);
    let dead = |node| Fault { node, condition: Condition::Dead, from: secs(98), until: None };
    let node = |(index, name)| Node {
        name,
        condition: if index > 2 { Condition::Dead } else { Condition::Up },
        quarantine_left: None,
        key_owner: (index < 3).then(|| "worker-2".to_owned()),
    };
    let outcome = Outcome::Expected("153 acquisitions".to_owned());
    let step = |title: &str, outcome| StepView {
        title: title.to_owned(),
        expected: "the workers continue",
        outcome,
    };
    Snapshot {
        now: secs(100),
        elapsed: secs(9),
        backend: "containers".to_owned(),
        quorum: 3,
        nodes: nodes.into_iter().enumerate().map(node).collect(),
        workers: names("worker", 1..5),
        paused: BTreeSet::new(),
        holds: vec![hold("worker-1", 95, 97), hold("worker-2", 99, 101)],
        compared: None,
        faults: vec![dead(3), dead(4)],
        steps: vec![
            step("1 of 9: all is well", Some(outcome)),
            step("2 of 9: kill two nodes", None),
        ],
        selected: 1,
        message: "node-1 is up".to_owned(),
    }
}

fn lines(width: u16, height: u16, snapshot: &Snapshot) -> Vec<String> {
    let mut terminal =
        Terminal::new(TestBackend::new(width, height)).expect("the test backend cannot fail");
    terminal.draw(|frame| draw(frame, snapshot)).expect("the test backend cannot fail");
    let cells = terminal.backend().buffer().content();
    let line =
        |cells: &[ratatui::buffer::Cell]| cells.iter().map(ratatui::buffer::Cell::symbol).collect();
    cells.chunks(usize::from(width)).map(line).collect()
}

#[test]
fn everything_fits_on_small_and_large_terminals() {
    for (width, height) in [MIN_SIZE, (200, 50)] {
        let lines = lines(width, height, &snapshot());
        let text = lines.join("\n");
        for label in [
            "one lock on 5 nodes (containers), 9 s",
            "2 of 9: kill two nodes",
            "expected: the workers continue",
            "  node-0  up                 held by worker-2",
            "▶ node-1",
            "  node-4  dead",
            "acquisitions/s",
            "handover",
            "▾ dead 3, 4",
            "worker-4",
            "others",
            "ok  1 of 9: all is well: 153 acquisitions",
            "node-1 is up",
            HELP,
        ] {
            assert!(text.contains(label), "{width}x{height} does not show {label:?}:\n{text}");
        }
        let lane = |name: &str| {
            lines
                .iter()
                .find(|line| line.get(2..).is_some_and(|line| line.starts_with(name)))
                .expect("the worker should have a lane")
        };
        assert_eq!(lane("worker-1").matches('█').count(), 10, "two seconds");
        assert_eq!(lane("worker-3").matches('█').count(), 0);
    }
}

#[test]
fn two_holders_on_one_redis_are_red() {
    let hold = |client: &str, from, until| Hold {
        client: client.to_owned(),
        from: Duration::from_secs(from),
        until: Duration::from_secs(until),
        ..snapshot().holds[0].clone()
    };
    let [a, b] = CLIENTS;
    let compared = Some(vec![hold(a, 94, 96), hold(b, 96, 99), hold(a, 98, 100)]);
    let mut terminal = Terminal::new(TestBackend::new(MIN_SIZE.0, MIN_SIZE.1))
        .expect("the test backend cannot fail");
    let snapshot = Snapshot { compared, ..snapshot() };
    terminal.draw(|frame| draw(frame, &snapshot)).expect("the test backend cannot fail");
    let cells = terminal.backend().buffer().content();
    let red = cells.iter().filter(|cell| cell.fg == TWO_HOLDERS && cell.symbol() == "█");
    assert_eq!(red.count(), 2 * 5, "one second, in both lanes");
}

#[test]
fn with_64_workers_the_keys_are_still_explained() {
    let workers = (1..=64).map(|number| format!("worker-{number}")).collect();
    let lines = lines(80, 24, &Snapshot { workers, ..snapshot() });
    assert!(lines[23].contains("quit"), "{}", lines.join("\n"));
}

#[test]
fn a_small_terminal_shows_the_required_size() {
    assert!(lines(60, 30, &snapshot())[0].starts_with("The dashboard needs 80 columns"));
    assert!(lines(120, 10, &snapshot())[0].starts_with("The dashboard needs 80 columns"));
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn hold(from: u64, until: u64) -> Hold {
    Hold {
        client: "worker-1".to_owned(),
        attempt: 1,
        resource: "r".to_owned(),
        asked: ms(from),
        from: ms(from),
        until: ms(until),
        ended: Ended::Released,
        token: None,
    }
}

#[test]
fn a_column_shows_the_share_of_its_time_in_which_the_lock_was_held() {
    let window = Window::until(ms(990), 3);
    let shares = window.shares([hold(100, 450), hold(700, 710), hold(950, 5000)].iter());
    let rounded: Vec<f64> = shares.iter().map(|share| (share * 100.0).round() / 100.0).collect();
    assert_eq!(rounded, [0.25, 0.05, 0.25], "the columns start at 400, 600 and 800 ms");
}

#[test]
fn simultaneous_faults_share_a_label() {
    let fault = |node, condition, from, until: Option<u64>| Fault {
        node,
        condition,
        from: ms(from),
        until: until.map(ms),
    };
    let faults = [
        fault(0, Condition::Frozen, 0, Some(100)),
        fault(1, Condition::Frozen, 100, Some(700)),
        fault(3, Condition::Dead, 1500, None),
        fault(4, Condition::Dead, 1510, None),
    ];
    let window = Window::until(ms(1999), 8);
    assert_eq!(window.failed(&faults), [1, 1, 0, 0, 0, 2, 2, 2]);
    let labels = [(0, "▾ frozen 1".to_owned()), (5, "▾ dead 3, 4".to_owned())];
    assert_eq!(window.labels(&faults), labels);
}
