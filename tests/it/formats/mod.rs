//! Today's program reads what each release has stored. `tests/fixtures/README.md` describes the fixtures.
//!
//! If a test of `old_releases` fails, the change breaks existing installations. Never edit a fixture.

mod backup_errors;
mod fixture;
mod newer_formats;
mod old_releases;
mod unreleased_versions;
mod writer;
