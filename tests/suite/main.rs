//! The integration suite, which uses the library as an application does. It runs on whichever kind
//! of node this machine supports, and is one binary with one directory per topic.

mod acquire;
mod api;
mod bounded;
mod connections;
mod faults;
mod fencing;
mod groups;
mod healthy;
mod host;
mod membership;
mod project;
mod readers;
mod release;
mod renewal;
mod scripts;
mod support;
mod waiting;
