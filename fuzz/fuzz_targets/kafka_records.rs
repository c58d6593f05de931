//! Fuzzes the records of a topic.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    drop(driftless_kafka::fuzzing::kafka_records(input));
});
