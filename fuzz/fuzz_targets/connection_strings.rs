//! Fuzzes PostgreSQL's connection strings, and the URIs of the command line.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    drop(driftless_postgres::fuzzing::connection_string(input));
    drop(driftless::config::fuzzing::uris(input));
});
