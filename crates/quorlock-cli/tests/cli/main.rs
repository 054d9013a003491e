//! Tests the CLI by running its binary. All tests are in one executable, so that they wait
//! concurrently.

#![cfg(unix)]
#![expect(clippy::unwrap_used, reason = "this crate contains only test code")]

mod advice;
mod commands;
#[cfg(target_os = "linux")]
mod confirmation;
mod doctor;
mod environment;
#[cfg(target_os = "linux")]
mod failed_extensions;
#[cfg(target_os = "linux")]
mod lease_listing;
mod manual;
#[cfg(target_os = "linux")]
mod output;
#[cfg(target_os = "linux")]
mod pipes;
#[cfg(target_os = "linux")]
mod prefixes;
#[cfg(target_os = "linux")]
mod refusals;
#[cfg(target_os = "linux")]
mod released_data;
#[cfg(target_os = "linux")]
mod rotation;
#[cfg(target_os = "linux")]
mod run;
#[cfg(target_os = "linux")]
mod secret_files;
#[cfg(target_os = "linux")]
mod services;
#[cfg(target_os = "linux")]
mod stuck_locks;
#[cfg(target_os = "linux")]
mod support;
#[cfg(target_os = "linux")]
mod tables;
#[cfg(target_os = "linux")]
mod thread_limit;
#[cfg(target_os = "linux")]
mod tls_proxy;
#[cfg(target_os = "linux")]
mod transfer;
