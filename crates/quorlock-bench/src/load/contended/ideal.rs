//! Compares the figures of a contended load with an ideal lock on the same network.
//!
//! The ideal lock hands over in two round trips. The release takes half a round trip to reach the
//! nodes, their notification takes another half to reach the next client, and that client's request
//! takes a whole one. A client that never waits needs the same time between two holds, because it
//! awaits its release and then its next request.
//!
//! One period of the ideal lock is therefore the hold time plus two round trips. Both times are
//! measured, because timers overshoot. A lock can beat this ideal if its server grants it to the
//! next client without a new request, as PostgreSQL does.

use super::competition::{Competition, LockKind};
use crate::stats::{Figures, note};

const IDEAL_HAND_OVER_ROUND_TRIPS: f64 = 2.0;

/// Adds the ideal rate and the ratios to it, if the round trip was measured.
pub(crate) fn add_figures(figures: &mut Figures, competition: &Competition) {
    let Some(&round_trip) = figures.get("round_trip_us") else { return };
    for (name, time) in [
        ("hand_over_p50_round_trips", "hand_over_p50_us"),
        ("hand_over_p99_round_trips", "hand_over_p99_us"),
    ] {
        if let Some(&time) = figures.get(time) {
            note(figures, name, time / round_trip);
        }
    }
    let period_us = figures["hold_mean_us"] + IDEAL_HAND_OVER_ROUND_TRIPS * round_trip;
    let ideal = holds_per_period(competition) / period_us * 1e6;
    let achieved = figures["holds_per_s"];
    note(figures, "ideal_holds_per_s", ideal);
    note(figures, "holds_to_ideal", achieved / ideal);
}

/// Returns how many holds the ideal lock grants in one period, on average.
fn holds_per_period(competition: &Competition) -> f64 {
    let Competition { kind, clients, .. } = *competition;
    match kind {
        // Every client gets one turn per rotation. Each writer takes one period, and all readers
        // share another. A lock that gives readers more turns than writers can exceed this rate.
        LockKind::ReadWrite { readers } => {
            let writers = clients - readers;
            let periods = writers + usize::from(readers > 0);
            clients as f64 / periods as f64
        }
        LockKind::Mutex
        | LockKind::Mutexes { .. }
        | LockKind::Slots { .. }
        | LockKind::Separate => competition.locks().min(clients) as f64,
    }
}
