//! Fuzzes the files of a journal.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    drop(driftless_journal::fuzzing::journal_frames(input));
});
