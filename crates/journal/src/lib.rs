//! The journal: a durable log of a source's changes on the local disk.
//!
//! A journal is a folder of *segments*. Each segment is a file of *frames*. Each frame has checksums and a *sequence*:
//! its number in the journal, counted from 1. A frame holds records: *runs* of changes, *pages* of snapshots, and
//! *notes* about events such as gaps.
//!
//! A [`JournalWriter`] appends batches, with one fsync for all buffered data. A [`JournalReader`] returns them,
//! beginning at a sequence, a position, a checkpoint or a time. It never returns damaged data, and reports everything
//! that is missing. If a crash cut the last write short, the next writer removes the incomplete end and reports it.
//! *Retention* removes old segments. It keeps those that a registered reader (see [`JournalReaderCursor`]) still needs,
//! unless the journal is too large and [`JournalRetention::outrun`] allows their removal.
//!
//! A snapshot holds all rows of the source. In the journal, its pages alternate with the changes that happened while
//! driftless read the rows. A snapshot and the changes after it restore every later state, up to the next gap.
//!
//! The writer and the reader have no clock and start no thread: callers pass the time.
//!
//! `header_format` defines the bytes of segments and frames, `record_codec` those of records, and `frame_encryption`
//! their encryption.
//!
//! Of driftless, this crate uses only `driftless-core`.
//! Start at [`JournalWriter`] and [`JournalReader`].
#![warn(unreachable_pub)]

mod batch_subranges;
mod crash_recovery;
#[cfg(test)]
mod crash_recovery_tests;
#[cfg(test)]
mod damage_tests;
mod durable_offset;
#[cfg(any(test, feature = "fuzzing"))]
#[cfg_attr(not(test), expect(dead_code, reason = "only the tests make it fail"))]
mod faulty_disk;
mod frame_codec;
mod frame_encryption;
#[cfg(test)]
mod fuzz_tests;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
#[cfg(test)]
mod golden_tests;
mod header_format;
mod item_reader;
mod journal_disk;
mod journal_inspection;
mod journal_reader;
mod journal_records;
mod journal_writer;
mod options;
pub mod pitr;
pub mod preflight_checks;
mod reader_cursors;
mod record_codec;
pub mod relay;
mod retention;
#[cfg(test)]
mod retention_tests;
#[cfg(test)]
mod roundtrip_tests;
mod seek;
#[cfg(test)]
mod seek_tests;
mod segment_index;
mod segment_reader;
mod segment_writer;
mod snapshot_coverage;
#[cfg(test)]
mod tests;
mod write_buffer;

pub use crash_recovery::RecoveredJournal;
pub use frame_encryption::{JournalEncryptionKey, JournalKeyring, KEY};
pub use header_format::SegmentSalt;
pub use item_reader::JournalItemReader;
pub use journal_disk::{JournalDisk, JournalDiskFile, LocalJournalDisk};
pub use journal_inspection::{JournalVerifyReport, SegmentInfo, list, time_range, verify_beside};
pub use journal_reader::{JournalReadOutcome, JournalReader, TornJournalTail};
pub use journal_records::JournalEventRecord;
pub use journal_writer::JournalWriter;
pub use options::{Compression, JournalDamageAction, JournalOptions, generate_key};
pub use reader_cursors::JournalReaderCursor;
pub use record_codec::JournalSnapshot;
pub use retention::{
    EvictionPolicy, JournalRetention, RetentionBlocker, RetentionHolder, RetentionReport,
};
pub use seek::{PositionAlias, aliases, reached, snapshots, unbroken};
pub use segment_index::QuietStretch;
pub use snapshot_coverage::{SnapshotTableCoverage, TableDifferences};
