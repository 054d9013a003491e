//! Read locks, and how they interact with writers.

mod exclusion;
mod scripts;
mod shared_leases;
