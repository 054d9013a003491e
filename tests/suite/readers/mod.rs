//! Read locks, and how they interact with writers.

mod exclusion;
mod joining;
mod scripts;
mod shared_leases;
mod waiting_writers;
