//! Fuzzes the control records of two sites.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    drop(driftless_lifecycle::fuzzing::site_records(input));
});
