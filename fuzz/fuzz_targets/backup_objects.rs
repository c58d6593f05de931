//! Fuzzes the objects of a backup.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    drop(driftless_backup::fuzzing::backup_objects(input));
});
