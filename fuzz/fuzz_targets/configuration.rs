//! Fuzzes the configuration file.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    drop(driftless::config::fuzzing::configuration(input));
});
