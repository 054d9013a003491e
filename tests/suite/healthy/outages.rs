//! Tests that the rules against false alarms do not hide a real outage.

use std::time::Duration;

use quorlock::Event;
use quorlock_testkit::embedded::EmbeddedNode;
use quorlock_testkit::sampled;
use tokio::time::sleep;

use crate::healthy::driver::{History, Service};
use crate::healthy::workload::{Call, Kind, Task, Variation, Workload, names};
use crate::support::MS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Dead,
    Frozen,
    Quarantined,
}

impl Fault {
    const ALL: [Self; 3] = [Self::Dead, Self::Frozen, Self::Quarantined];

    fn strike_majority(self, nodes: &[EmbeddedNode]) {
        for node in &nodes[nodes.len() / 2..] {
            match self {
                Self::Dead => node.crash(),
                Self::Frozen => node.pause(),
                Self::Quarantined => drop(node.run(&["FLUSHALL"])),
            }
        }
    }
}

fn failed_attempts(history: &History) -> usize {
    history.alarms.iter().filter(|event| matches!(event, Event::AcquireFailed { .. })).count()
}

/// Returns a call of each kind that acquires a lock, with and without fencing and a short wait timeout.
fn every_call() -> Vec<Call> {
    let mut calls = Vec::new();
    for kind in Kind::ALL.into_iter().filter(|kind| *kind != Kind::Holders) {
        calls.push(Call::new(kind));
        if kind.waits() {
            calls.push(Call { wait_for: Some(Duration::ZERO), ..Call::new(kind) });
            calls.push(Call { wait_for: Some(100 * MS), ..Call::new(kind) });
        }
    }
    for mut call in calls.clone() {
        call.variations.push(Variation::Fenced);
        calls.push(call);
    }
    // Some calls would keep trying indefinitely.
    for call in calls.iter_mut().filter(|call| call.wait_for.is_none()) {
        call.variations.push(Variation::Canceled);
        call.span = 1_500 * MS;
    }
    calls
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_call_reports_a_missing_quorum() {
    let calls = Vec::from_iter(sampled(11, every_call()));
    // Each call has its own handle and name, so that it learns nothing from the others.
    let mut workload = Workload::new(calls.len(), 3, 4 * MS);
    for (handle, (call, name)) in calls.iter().zip(names(calls.len())).enumerate() {
        let calls = vec![Call { names: vec![name], ..call.clone() }];
        workload.tasks.push(Task { handle, start: Duration::ZERO, calls });
    }
    for fault in Fault::ALL {
        let service = Service::start(&workload).await;
        fault.strike_majority(&service.nodes);
        let history = service.run().await;
        for call in workload.calls() {
            let reports_call = |event: &Event| match event {
                Event::AcquireFailed { resources, .. } => resources.names().eq(&call.names),
                _ => false,
            };
            assert!(history.alarms.iter().any(reports_call), "{fault:?}: {call:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_that_begins_during_a_short_wait_is_reported() {
    for fault in Fault::ALL {
        for kind in [Kind::Lock, Kind::Read, Kind::AnyOf, Kind::Job] {
            let mut workload = Workload::new(1, 3, 4 * MS);
            workload.add_burst(1, MS, &Call { wait_for: Some(100 * MS), ..Call::new(kind) });
            workload.start_with_writer(2_000 * MS);
            let service = Service::start(&workload).await;
            let nodes = service.nodes.clone();
            let outage = async {
                sleep(50 * MS).await;
                fault.strike_majority(&nodes);
            };
            let (history, ()) = tokio::join!(service.run(), outage);
            assert!(failed_attempts(&history) > 0, "{fault:?}: {kind:?}");
        }
    }
}

/// Each shared attempt after the first gets only the time that an earlier reader has left.
#[tokio::test(start_paused = true)]
async fn a_stream_of_readers_keeps_reporting_frozen_nodes() {
    let mut workload = Workload::new(1, 3, 4 * MS);
    workload.add_burst(100, 5_000 * MS, &Call::new(Kind::TryRead));
    let service = Service::start(&workload).await;
    Fault::Frozen.strike_majority(&service.nodes);
    let history = service.run().await;
    assert!(failed_attempts(&history) >= 50, "{} events", failed_attempts(&history));
}
