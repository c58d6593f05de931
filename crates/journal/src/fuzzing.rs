//! The harness with which `make fuzz` tests the files of a journal.

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangePositionScheme, Checkpoint, PartitionId, Position};

use crate::batch_subranges::BatchSubrange;
use crate::faulty_disk::FaultyDisk;
use crate::frame_codec::FrameEncoder;
use crate::header_format::{
    FIXED, FRAME, FrameHeader, SegmentHeader, SegmentSalt, salted, segment_name,
};
use crate::journal_records::{self, CommitTimeRange, JournalRecord, SegmentTableRegistry};
use crate::{
    JournalDamageAction, JournalDisk, JournalEncryptionKey, JournalEventRecord, JournalKeyring,
    JournalOptions, JournalReadOutcome, JournalReader, JournalWriter, KEY,
};

const LINEAGE: &str = "fuzz";
/// LIMIT: bytes of a batch. So few that most runs come in pieces.
const FILL: usize = 16;

/// Returns an empty folder in memory.
pub fn memory_disk() -> Arc<dyn JournalDisk> {
    Arc::new(FaultyDisk::default())
}

/// Reads a journal, seeks in it, and opens it for writing. The input is a letter, and then the journal's files, one
/// after the other.
///
/// | letter | the files are |
/// |---|---|
/// | `c` | given right lengths and checksums |
/// | `e` | the same, and then packed and encrypted |
/// | any other | as they are |
///
/// # Errors
/// If the journal is damaged.
///
/// # Panics
/// That is a finding.
pub fn journal_frames(input: &[u8]) -> Result<()> {
    let (letter, files) = input.split_first().unwrap_or((&0, &[]));
    let keys = match letter {
        b'e' => JournalKeyring::new(JournalEncryptionKey::new(&[7; KEY])),
        _ => JournalKeyring::default(),
    };

    let folder = FaultyDisk::default();
    for file in split_before(files, b"drift") {
        let mut file = file.to_vec();
        if matches!(letter, b'c' | b'e') {
            repair(&mut file);
        }
        let name = file_name(&file);
        folder.put(&name, encrypted(&file, &keys).unwrap_or(file));
    }

    let disk: Arc<dyn JournalDisk> = Arc::new(folder);
    drop(crate::list(&disk));
    drop(crate::time_range(&disk));
    drop(crate::verify_beside(&disk, &keys));
    let read = read_and_seek(&disk, &keys);
    let written = continue_writing(disk, keys);
    read.and(written)
}

/// Cuts `bytes` before each `mark`.
fn split_before<'a>(mut bytes: &'a [u8], mark: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    std::iter::from_fn(move || {
        let next = bytes
            .get(1..)?
            .windows(mark.len())
            .position(|window| window == mark);
        bytes.split_off(..next.map_or(bytes.len(), |at| at + 1))
    })
}

/// Returns the name that a file's own bytes ask for.
fn file_name(file: &[u8]) -> String {
    if file.starts_with(b"driftmrk") {
        return "mark".to_owned();
    }
    let first = file.get(16..).and_then(<[u8]>::first_chunk);
    segment_name(first.copied().map_or(1, u64::from_le_bytes))
}

fn set(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

/// Sets the lengths and the checksums of a file, at the offsets that `format` and `durable_offset` list. The lineage
/// and each payload reach up to the next frame.
fn repair(file: &mut Vec<u8>) {
    if file.starts_with(b"driftmrk") {
        file.truncate(32);
        let sum = crc32c::crc32c(file);
        file.extend(sum.to_le_bytes());
        return;
    }

    let mut parts: Vec<_> = split_before(file, b"dlf1").map(<[u8]>::to_vec).collect();
    let Some((head, frames)) = parts
        .split_first_mut()
        .filter(|(head, _)| head.len() >= FIXED + 4)
    else {
        return;
    };
    let mut salt = SegmentSalt::default();
    salt.copy_from_slice(&head[40..56]);

    let lineage_end = head.len() - 4;
    set(head, 12, (lineage_end - FIXED) as u32);
    let sum = crc32c::crc32c(&head[..FIXED - 4]);
    set(head, FIXED - 4, sum);
    let sum = salted(&salt, &head[FIXED..lineage_end]);
    set(head, lineage_end, sum);

    for frame in frames.iter_mut().filter(|frame| frame.len() >= FRAME) {
        let length = (frame.len() - FRAME) as u32;
        set(frame, 4, length);
        let is_packed = frame[12] != 0;
        if !is_packed {
            set(frame, 8, length);
        }
        let sum = salted(&salt, &frame[FRAME..]);
        set(frame, FRAME - 8, sum);
        let sum = salted(&salt, &frame[..FRAME - 4]);
        set(frame, FRAME - 4, sum);
    }
    *file = parts.concat();
}

/// Returns the segment that a writer with `keys` makes of the same records; `None` without a key or sound heads.
fn encrypted(segment: &[u8], keys: &JournalKeyring) -> Option<Vec<u8>> {
    let key = keys.current()?;
    let (mut head, length) = SegmentHeader::decode(segment).ok()?;
    head.key = Some(key.id());

    let mut out = head.encode().ok()?;
    let mut encoder = FrameEncoder::new(&head, &out, keys).ok()?;
    for frame in split_before(&segment[length..], b"dlf1") {
        let frame_head = FrameHeader::decode(frame, &head.salt)?;
        encoder.seal(&frame[FRAME..], frame_head, true, &mut out);
    }
    Some(out)
}

/// Reads all records, and then seeks to the middle of them in each way.
fn read_and_seek(disk: &Arc<dyn JournalDisk>, keys: &JournalKeyring) -> Result<()> {
    let mut reader = JournalReader::at_beginning(Arc::clone(disk), keys.clone())?;
    let mut passed = Vec::new();
    loop {
        let mut batch = ChangeBatch::unpooled();
        match reader.next(&mut batch, FILL, u64::MAX)? {
            JournalReadOutcome::Run | JournalReadOutcome::Page(_) => check_run_round_trip(&batch),
            JournalReadOutcome::Note(note) => check_note_round_trip(&note),
            JournalReadOutcome::End | JournalReadOutcome::Torn(_) => break,
        }
        passed.push((
            reader.sequence(),
            reader.state.latest,
            reader.reached().clone(),
        ));
    }
    let Some((sequence, time, reached)) = passed.get(passed.len() / 2) else {
        return Err(Error::corrupt("the journal has no record"));
    };

    drop(crate::snapshots(disk, keys));
    drop(crate::unbroken(disk, keys, 1, *sequence));
    drop(crate::aliases(disk, keys, reached, u64::MAX));
    drop(JournalReader::at_time(
        Arc::clone(disk),
        keys.clone(),
        *time,
    ));
    drop(JournalReader::at_sequence(
        Arc::clone(disk),
        keys.clone(),
        *sequence,
    ));
    if let Some((partition, position)) = reached.iter().next() {
        drop(JournalReader::at_position(
            Arc::clone(disk),
            keys.clone(),
            partition,
            position,
        ));
    }

    let mut reader = JournalReader::at_beginning(Arc::clone(disk), keys.clone())?;
    loop {
        reader.skip_heartbeats(u64::MAX, |_| true);
        let outcome = reader.next(&mut ChangeBatch::unpooled(), usize::MAX, u64::MAX)?;
        if matches!(
            outcome,
            JournalReadOutcome::End | JournalReadOutcome::Torn(_)
        ) {
            return Ok(());
        }
    }
}

fn check_note_round_trip(note: &JournalEventRecord) {
    let mut bytes = Vec::new();
    journal_records::encode_note(&mut bytes, note);

    let again = journal_records::decode(&bytes, &mut 0, &mut SegmentTableRegistry::default());
    assert!(matches!(again, Ok(JournalRecord::Note(again)) if again == *note));
}

fn check_run_round_trip(batch: &ChangeBatch) {
    let mut bytes = Vec::new();
    let written = journal_records::encode_run(
        &mut bytes,
        &mut SegmentTableRegistry::default(),
        &mut CommitTimeRange::default(),
        None,
        batch,
        &BatchSubrange::whole(batch),
    );
    written.expect("a run that was read must be writable");

    let mut used = 0;
    let mut tables = SegmentTableRegistry::default();
    let Ok(JournalRecord::Run(mut run)) = journal_records::decode(&bytes, &mut used, &mut tables)
    else {
        panic!("a written run must be readable");
    };
    let mut again = ChangeBatch::unpooled();
    let is_whole = run.fill(&bytes, &mut used, &tables, &mut again, usize::MAX);

    assert_eq!(is_whole.ok(), Some(true));
    assert_eq!(again.resume_points(), batch.resume_points());
    assert_eq!(again.reached(), batch.reached());
    assert_eq!(again.len(), batch.len());
    for (read, written) in again.rows().zip(batch.rows()) {
        assert_eq!(
            (read.op, read.table, read.at),
            (written.op, written.table, written.at)
        );
        assert_eq!(
            (read.key, read.body, read.from),
            (written.key, written.body, written.from)
        );
    }
}

/// Recovers the journal as a capture does after a crash, and appends to it.
fn continue_writing(disk: Arc<dyn JournalDisk>, keys: JournalKeyring) -> Result<()> {
    let options = JournalOptions {
        keys,
        on_damage: JournalDamageAction::Cut,
        salt: Box::new(SegmentSalt::default),
        ..JournalOptions::new(LINEAGE)
    };
    let (writer, _) = JournalWriter::open(disk, options)?;

    let mut batch = ChangeBatch::unpooled();
    batch.begin(
        &PartitionId::new("next"),
        Position::Start,
        ChangePositionScheme::Ordinal,
    );
    batch.resume_at(Position::at("1"));
    writer.append(&batch, 0)?;
    writer.begin_snapshot(&Checkpoint::default(), 0)?;
    writer.close().map(drop)
}

#[cfg(test)]
mod tests {
    use driftless_testkit::fuzz_corpus::replay;

    use super::*;

    #[test]
    fn no_journal_of_the_corpus_causes_a_panic() {
        replay("journal_frames", "valid", journal_frames);
    }
}
