//! Lists the segments of a journal for an operator, and checks whether everything in them is sound.
//!
//! Unlike a reader, the check does not stop at damage: it continues with the next segment.

use std::sync::Arc;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{ChangeBatch, commit_time};
use jiff::Timestamp;

use crate::frame_encryption::JournalKeyring;
use crate::header_format::segment_name;
use crate::journal_disk::JournalDisk;
use crate::journal_reader::{JournalReadOutcome, JournalReader};
use crate::segment_reader::{SegmentReadResult, SegmentReader, head_of, segment_size, segments};

/// LIMIT: a run is read in pieces of about this many bytes.
const FILL: usize = 1 << 20;

/// A summary of one segment, for an operator.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SegmentInfo {
    /// The name of the segment's file.
    pub name: String,
    /// What the journal was captured from: the name of the source's backend.
    pub lineage: String,
    /// The sequence of the segment's first frame.
    pub first: u64,
    /// The sequence of the segment's last frame; one less than `first` if the segment holds no frame.
    pub last: u64,
    /// Size of the segment's file, in bytes.
    pub bytes: u64,
    /// Size of the segment's records after decryption and unpacking, in bytes.
    pub unpacked: u64,
    /// When the segment was begun, by the writer's clock.
    pub made: Option<Timestamp>,
    /// The earliest known commit time in the segment.
    pub earliest: Option<Timestamp>,
    /// The latest known commit time in the segment.
    pub latest: Option<Timestamp>,
    /// The id of the key that encrypts the segment, if any.
    pub key: Option<u64>,
    /// What is wrong with the segment, in one sentence.
    pub damage: Option<String>,
}

/// The result of reading a whole journal.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct JournalVerifyReport {
    /// Number of undamaged frames.
    pub frames: u64,
    /// Number of changes in these frames.
    pub changes: u64,
    /// Number of snapshot items in these frames.
    pub items: u64,
    /// What is damaged or missing, a sentence each.
    pub damage: Vec<String>,
    /// Whether the last write is incomplete: still in progress, or interrupted by a crash. This is not damage.
    pub torn: bool,
}

/// Returns the segments of a journal, oldest first. Reads only the heads of segments and frames. So it needs no key,
/// even for the sizes and times of encrypted segments.
///
/// # Errors
/// Config, when the folder cannot be read.
pub fn list(disk: &Arc<dyn JournalDisk>) -> Result<Vec<SegmentInfo>> {
    let disk = &**disk;
    segments(disk)?
        .into_iter()
        .map(|first| info(disk, first))
        .collect()
}

/// Returns when a journal begins, by its writer's clock, and the time of its last commit; `None` if it is empty.
///
/// # Errors
/// Config, when the folder cannot be read.
pub fn time_range(disk: &Arc<dyn JournalDisk>) -> Result<Option<(Timestamp, Timestamp)>> {
    let all = segments(&**disk)?;
    let made = all
        .iter()
        .filter_map(|first| commit_time(head_of(&**disk, *first).ok()??.made))
        .min();
    let latest = all
        .iter()
        .rev()
        .find_map(|first| info(&**disk, *first).ok()?.latest);
    Ok(made.map(|made| (made, latest.unwrap_or(made).max(made))))
}

fn info(disk: &dyn JournalDisk, first: u64) -> Result<SegmentInfo> {
    let name = segment_name(first);
    let bytes = segment_size(disk, first)?;
    let mut info = SegmentInfo {
        name,
        first,
        last: first - 1,
        bytes,
        ..SegmentInfo::default()
    };
    info.damage = skim(disk, &mut info).err().map(|error| error.to_string());
    Ok(info)
}

fn skim(disk: &dyn JournalDisk, info: &mut SegmentInfo) -> Result<()> {
    let Some(head) = head_of(disk, info.first)? else {
        return Err(Error::corrupt("the segment's header is incomplete"));
    };
    info.lineage = head.lineage;
    info.made = commit_time(head.made);
    info.key = head.key;
    let Some(mut segment) = SegmentReader::open(disk, info.first, None)? else {
        return Ok(());
    };
    while let SegmentReadResult::Frame(frame) = segment.skim(disk)? {
        info.last = frame.sequence;
        info.unpacked += u64::from(frame.records);
        info.earliest = info
            .earliest
            .into_iter()
            .chain(commit_time(frame.earliest))
            .min();
        info.latest = info.latest.max(commit_time(frame.latest));
    }
    Ok(())
}

/// Reads a whole journal, and reports everything that is wrong with it. If any process is writing to the journal,
/// checks only the frames that were durable when the call began.
///
/// # Errors
/// Config, when the folder cannot be read or a key is missing.
pub fn verify_beside(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
) -> Result<JournalVerifyReport> {
    verify_through(disk, keys, JournalReader::settled(&**disk), true)
}

/// Reads a journal up to the frame `through`, and reports everything that is wrong with it. If `read_beyond` is set and
/// no writer is active, also reads the later frames.
pub(crate) fn verify_through(
    disk: &Arc<dyn JournalDisk>,
    keys: &JournalKeyring,
    through: u64,
    read_beyond: bool,
) -> Result<JournalVerifyReport> {
    let mut found = JournalVerifyReport::default();
    let mut at = segments(&**disk)?.first().copied().unwrap_or(1);
    loop {
        let mut reader = JournalReader::at_segment(Arc::clone(disk), keys.clone(), at);
        let mut end = read(&mut reader, &mut found, through);
        // If the mark file has changed, a writer is at work, and later frames may be half written.
        let is_idle = || JournalReader::settled(&**disk) == through;
        if read_beyond && matches!(end, Ok(JournalReadOutcome::End)) && is_idle() {
            let more = read(&mut reader, &mut found, u64::MAX);
            end = if more.is_err() && !is_idle() {
                Ok(JournalReadOutcome::End)
            } else {
                more
            };
        }
        found.frames += (reader.sequence() + 1).saturating_sub(at);
        match end {
            Ok(JournalReadOutcome::Torn(_)) => found.torn = true,
            Ok(_) => {}
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::PositionLost) => {
                let all = segments(&**disk)?;
                // If all remaining segments begin later, retention has removed this one. That is no damage.
                let removed = all.first().is_some_and(|first| *first > at);
                if !removed && error.kind() == ErrorKind::Corrupt {
                    found.damage.push(error.to_string());
                }
                // Continue with the next segment that exists.
                let stopped = reader.stopped_at().0;
                if let Some(next) = all
                    .into_iter()
                    .find(|first| *first > stopped || (removed && *first == stopped))
                {
                    at = next;
                    continue;
                }
            }
            Err(error) => return Err(error),
        }
        return Ok(found);
    }
}

fn read(
    reader: &mut JournalReader,
    found: &mut JournalVerifyReport,
    through: u64,
) -> Result<JournalReadOutcome> {
    loop {
        let mut batch = ChangeBatch::unpooled();
        match reader.next(&mut batch, FILL, through)? {
            JournalReadOutcome::Run => found.changes += batch.len() as u64,
            JournalReadOutcome::Page(_) => found.items += batch.len() as u64,
            JournalReadOutcome::Note(_) => {}
            end @ (JournalReadOutcome::End | JournalReadOutcome::Torn(_)) => return Ok(end),
        }
    }
}
