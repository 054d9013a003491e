//! Tests Sentinel groups and clusters of real servers. Without a real server, each test prints that
//! it was skipped.

mod kit;
mod scenarios;

type TestResult = Result<(), Box<dyn std::error::Error>>;
