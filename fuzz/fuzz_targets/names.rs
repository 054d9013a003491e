//! Fuzzes the parsing of key prefixes and resource names. The test kit defines the checks.

#![no_main]

use libfuzzer_sys::fuzz_target;
use quorlock_testkit::fuzz::Target;

fuzz_target!(|input: &[u8]| {
    if let Err(wrong) = Target::Names.check(input) {
        panic!("{wrong}");
    }
});
