//! Tests the dashboard's layout at different terminal sizes, and the timeline's calculations.

use quorlock_testkit::checker::Ended;
use ratatui::{Terminal, backend::TestBackend};

use super::*;

const SIZES: [(u16, u16); 3] = [MIN_SIZE, (120, 40), (200, 50)];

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
    let dead = |node| Fault { node, condition: Condition::Dead, from: secs(97), until: None };
    let node = |(index, name)| Node {
        name,
        port: None,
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
        resource: "r",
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
    for (width, height) in SIZES {
        let lines = lines(width, height, &snapshot());
        let text = lines.join("\n");
        for label in [
            "one lock on 5 nodes (containers), 9 s",
            "from 60 s to 2 s.",
            "A client needs 3 of 5 votes to hold the lock.",
            "2 of 9: kill two nodes",
            "expected: the workers continue",
            "  node-0  up                 vote: worker-2",
            "▶ node-1",
            "  node-4  dead",
            "acquisitions/s",
            "handover",
            "▾ dead #3, #4",
            "worker-4",
            "others",
            "ok  1 of 9: all is well: 153 acquisitions",
            "node-1 is up",
            HELP,
        ] {
            assert!(text.contains(label), "{width}x{height} does not show {label:?}:\n{text}");
        }
    }
}

#[test]
fn an_attached_node_shows_its_port() {
    let mut snapshot = snapshot();
    snapshot.nodes[0].port = Some(17001);
    for (width, height) in SIZES {
        let text = lines(width, height, &snapshot).join("\n");
        assert!(text.contains("node-0  :17001 up                 vote: worker-2"), "{text}");
    }
}

/// Returns the last second of each lane, from the line that has the lane's name.
fn last_second((width, height): (u16, u16), holds: &[Hold]) -> [String; 3] {
    let snapshot = Snapshot { now: ms(990), holds: holds.to_vec(), ..snapshot() };
    let lines = lines(width, height, &snapshot);
    ["  worker-1", "  worker-2", "  others"].map(|name| {
        let line = lines.iter().find(|line| line.starts_with(name));
        let line = line.expect("the client should have a lane");
        line.chars().skip(usize::from(width) - 5).collect()
    })
}

#[test]
fn clients_that_take_turns_never_share_a_column() {
    let holds = [
        hold("worker-1", 10, 100),
        hold("worker-2", 100, 250),
        hold("worker-1", 260, 270),
        hold("step 8 client", 700, 5000),
    ];
    for size in SIZES {
        assert_eq!(last_second(size, &holds), [" █   ", "█    ", "   ██"], "{size:?}");
    }
}

#[test]
fn the_holder_of_another_lock_is_not_shown() {
    let other = Hold { resource: "another".to_owned(), ..hold("step 6 client", 200, 1000) };
    let holds = [hold("worker-1", 10, 600), other];
    for size in SIZES {
        assert_eq!(last_second(size, &holds), ["███  ", "     ", "     "], "{size:?}");
    }
}

#[test]
fn two_holders_of_the_workers_lock_are_both_shown() {
    let holds = [hold("worker-1", 10, 500), hold("worker-2", 450, 800)];
    assert_eq!(last_second(MIN_SIZE, &holds), ["███  ", "  ██ ", "     "]);
}

#[test]
fn a_slow_handover_is_shown_with_its_unit() {
    let next = Hold { asked: ms(0), ..hold("worker-2", 12_100, 12_200) };
    let holds = vec![hold("worker-1", 0, 100), next];
    let text = lines(80, 24, &Snapshot { holds, ..snapshot() }).join("\n");
    assert!(text.contains("12000.00 / 12000.00 ms"), "{text}");
}

#[test]
fn a_long_outcome_is_shown_with_its_unit() {
    for length in 40..60 {
        let mut snapshot = snapshot();
        let outcome = format!("{} 696 ms", "x".repeat(length));
        snapshot.steps[0].outcome = Some(Outcome::Expected(outcome));
        let text = lines(80, 24, &snapshot).join("\n");
        assert!(text.contains("696\u{a0}ms"), "{text}");
    }
}

#[test]
fn an_outcome_that_does_not_fit_ends_after_a_whole_clause() {
    for length in 1..20 {
        let mut snapshot = snapshot();
        let outcome = "x".repeat(length) + &"; 115 acquisitions".repeat(20);
        snapshot.steps[0].outcome = Some(Outcome::Expected(outcome));
        let small = lines(80, 24, &snapshot).join("\n");
        assert!(small.contains("acquisitions…"), "{small}");
        let large = lines(120, 40, &snapshot).join("\n");
        assert_eq!(large.matches("115").count(), 20, "{large}");
        assert!(!large.contains('…'), "{large}");
    }
}

#[test]
fn earlier_outcomes_follow_the_latest_and_each_has_one_verdict() {
    let mut snapshot = snapshot();
    let reason = "x".repeat(70);
    snapshot.steps[1].outcome = Some(Outcome::Skipped(reason.clone()));
    let lines = lines(80, 24, &snapshot);
    let outcomes: Vec<_> = lines[19..22].iter().map(|line| line.trim_end()).collect();
    let earlier = "ok  1 of 9: all is well: 153 acquisitions";
    assert_eq!(outcomes, ["SKIPPED  2 of 9: kill two nodes:", &reason, earlier]);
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

fn hold(client: &str, from: u64, until: u64) -> Hold {
    Hold {
        client: client.to_owned(),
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
    let labels = [(0, "▾ frozen #1".to_owned()), (5, "▾ dead #3, #4".to_owned())];
    assert_eq!(window.labels(&faults), labels);
}
