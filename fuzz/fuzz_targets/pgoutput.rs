//! Fuzzes PostgreSQL's replication stream.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    drop(driftless_postgres::fuzzing::pgoutput(input));
});
