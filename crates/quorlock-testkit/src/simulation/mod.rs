//! Runs the real library in virtual time, with simulated nodes and networks and with faults, all
//! drawn from one seed.
//!
//! The [`checker`](crate::checker) judges the history of each run. The same [`Plan`] always gives
//! the same history, byte for byte. The program `simulate` runs many seeds, and runs one again.
//!
//! | question | file |
//! |---|---|
//! | What does a seed decide? | `plan`, `names`, `deal` |
//! | How does one simulation run? | `run` |
//! | What does a client do? | `worker`, `holding`, `once`; `process` has its tasks and clocks |
//! | Which faults happen, and when? | `fault`, `nemesis` |
//! | Does a held lock survive an outage? | `outage` |
//! | Does a client cope with thousands of locks? | `burst` |
//! | What are nodes and networks? | `world`, `route` |
//! | How are broken promises found? | `record`, `ground_truth`, `results`; each is a `Finding` |
//! | How is a run shown? | `timeline`; `shrink` makes a failing plan smaller |

mod burst;
mod deal;
mod fault;
mod ground_truth;
mod holding;
mod names;
mod nemesis;
mod once;
mod outage;
mod outcome;
mod plan;
mod process;
mod record;
mod results;
mod route;
mod run;
mod shrink;
mod timeline;
mod worker;
mod world;

pub use self::fault::{Assumptions, Faults, Kind};
pub use self::outcome::{Census, Finding, Outcome, Struck};
pub use self::plan::{Dice, Plan};
pub use self::record::FencedStore;
pub use self::run::run;
pub use self::shrink::shrink;
pub use self::timeline::{Extent, html, timeline};
