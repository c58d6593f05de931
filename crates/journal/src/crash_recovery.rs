//! Prepares a journal for a new writer: finds out how far it reaches, and cuts off what a crash left.
//!
//! Invariants: recovery makes the end of the journal durable before any reader or writer relies on it. Recovery cuts
//! off data that was never durable. It never deletes a damaged end, which may hold the only copy of later changes: it
//! sets those segments aside, under names that no reader opens. It reads only the newest segment that has frames,
//! because every segment begins with the positions of all partitions. Readers report damage in older segments.

use std::sync::Arc;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::Checkpoint;

use crate::durable_offset::{DurableOffset, DurableOffsetFile};
use crate::header_format::{SegmentSalt, segment_name};
use crate::journal_disk::{JournalDisk, JournalDiskFile, failed};
use crate::journal_reader::{JournalReadOutcome, JournalReader, TornJournalTail};
use crate::journal_records::JournalState;
use crate::options::{JournalDamageAction, JournalOptions};
use crate::record_codec::JournalSnapshot;
use crate::segment_reader::{head_of, segment_size, segments, unreadable};

/// The result of crash recovery, which runs when a writer opens a journal.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct RecoveredJournal {
    /// The sequence of the oldest frame that is left; `last` + 1 if there is none.
    pub oldest: u64,
    /// The sequence of the last frame; 0 if there is none.
    pub last: u64,
    /// The position that each partition has reached. If the source has released a later position, the journal has lost
    /// its newest frames. Normally the durable offset file reveals such a loss too, but a power loss can destroy that
    /// file.
    pub reached: Checkpoint,
    /// The interrupted write that recovery has removed from the end. That data was never durable.
    pub cut: Option<TornJournalTail>,
    /// Describes the damage that recovery has set aside, in one sentence. Those frames had been durable.
    pub damage: Option<String>,
    /// The complete snapshots that the journal holds, oldest first.
    pub snapshots: Vec<JournalSnapshot>,
}

/// How the name of a segment ends that was set aside.
pub(crate) const ASIDE: &str = ".aside";

/// LIMIT: how many bytes of a segment are copied at a time.
const PIECE: usize = 1 << 20;

/// Prepares the journal on `disk` for a new writer. Returns what was found, the state of the journal, and the salt of
/// the segment that holds the last frame.
///
/// # Errors
/// Config, when the folder has another lineage, a key is missing, or the disk fails; Transient, when the disk is full;
/// Corrupt, when the newest segment is damaged and may not be cut.
pub(crate) fn recover(
    disk: &Arc<dyn JournalDisk>,
    options: &JournalOptions,
) -> Result<(RecoveredJournal, JournalState, SegmentSalt)> {
    remove_unnamed(&**disk)?;
    let mut found = RecoveredJournal::default();
    let mut last_cut = None;
    loop {
        refuse_other_lineage(&**disk, &options.lineage)?;
        sync_end(&**disk)?;
        match read_newest(disk, options, &mut found) {
            Ok((state, salt)) => {
                let oldest = segments(&**disk)?.first().copied();
                found.oldest = oldest
                    .filter(|first| *first <= found.last)
                    .unwrap_or(found.last + 1);
                let whole = state
                    .whole()
                    .filter(|snapshot| snapshot.began >= found.oldest);
                found.snapshots = whole.copied().collect();
                return Ok((found, state, salt));
            }
            // Cut only once at the same offset: if damage is still there, another cut will not remove it.
            Err((error, end))
                if error.kind() == ErrorKind::Corrupt
                    && options.on_damage == JournalDamageAction::Cut
                    && last_cut.replace(end) != Some(end) =>
            {
                found.damage.get_or_insert_with(|| error.to_string());
                cut_damage(&**disk, end)?;
            }
            Err((error, _)) => return Err(error),
        }
    }
}

/// Where the undamaged part of a journal ends: the segment's first sequence, the offset in it, and the last frame.
type SoundEnd = (u64, u64, u64);

/// Reads the newest segment that holds frames, and cuts off a write that a crash left incomplete. Returns the state of
/// the journal and the segment's salt.
fn read_newest(
    disk: &Arc<dyn JournalDisk>,
    options: &JournalOptions,
    found: &mut RecoveredJournal,
) -> Result<(JournalState, SegmentSalt), (Error, SoundEnd)> {
    let nowhere = |error| (error, (1, 0, 0));
    let all = segments(&**disk).map_err(nowhere)?;
    // The newest segment may be empty. Then the previous one tells how far the journal reaches.
    let candidates = all.iter().rev().copied().take(2);
    for first in candidates.chain(all.is_empty().then_some(1)) {
        let mut reader = JournalReader::at_segment(Arc::clone(disk), options.keys.clone(), first);
        let end = reader
            .skip_until(u64::MAX, |_, _| false)
            .map_err(|error| (error, reader.stopped_at()))?;
        if let (Some(JournalReadOutcome::Torn(cut)), None) = (end, &found.cut) {
            cut_torn(&**disk, &cut).map_err(nowhere)?;
            found.cut = Some(cut);
        }
        if reader.sequence() >= first {
            found.last = reader.sequence();
            found.reached = reader.reached().clone();
            advance_durable_offset(&**disk, first, found.last).map_err(nowhere)?;
            let salt = reader.salt();
            return Ok((reader.state, salt));
        }
    }
    // There is no frame. If a segment was begun, the next frame gets the number in that segment's name.
    found.last = all.last().map_or(0, |first| first - 1);
    Ok((JournalState::default(), SegmentSalt::default()))
}

/// Lets the durable offset file name the frame `last`, with which `segment` ends. The previous writer may have stopped
/// just before it did that. Other readers, such as the backup, would then miss these frames until the next write.
fn advance_durable_offset(disk: &dyn JournalDisk, segment: u64, last: u64) -> Result<()> {
    if JournalReader::settled(disk) < last {
        let durable_offset = DurableOffset {
            sequence: last,
            segment,
            end: segment_size(disk, segment)?,
        };
        DurableOffsetFile::default().write(disk, durable_offset);
    }
    Ok(())
}

fn refuse_other_lineage(disk: &dyn JournalDisk, lineage: &str) -> Result<()> {
    for first in segments(disk)?.into_iter().rev() {
        // Skip a head that cannot be read: reading the segment reports it.
        let Ok(Some(head)) = head_of(disk, first) else {
            continue;
        };
        if head.lineage == lineage {
            return Ok(());
        }
        let other = head.lineage;
        return Err(Error::config(format!(
            "cannot open the journal: the folder holds the journal of {other}, not of {lineage}; set another `name` \
             or `state_dir`"
        )));
    }
    Ok(())
}

/// Makes the end of the newest segment durable before any reader sees it: the previous writer may have stopped before
/// its fsync. Older segments need no sync, because a writer gives a segment its name only when all earlier segments are
/// durable.
fn sync_end(disk: &dyn JournalDisk) -> Result<()> {
    let Some(newest) = segments(disk)?.pop() else {
        return Ok(());
    };
    let name = segment_name(newest);
    let known = DurableOffset::read(disk)
        .filter(|durable_offset| durable_offset.segment == newest)
        .map_or(0, |durable_offset| durable_offset.end);
    let attempt =
        format!("rewrite the end of journal segment {name}, which may not have reached the disk");
    rewrite_from(disk, &name, known).map_err(|error| failed(attempt, error))
}

/// Rewrites everything after the offset `at` in the file `name`, and syncs the file. A new fsync alone is not enough:
/// after a failed fsync, the kernel may treat pages as clean that never reached the disk.
fn rewrite_from(disk: &dyn JournalDisk, name: &str, at: u64) -> std::io::Result<()> {
    let file = disk.open(name)?;
    if at >= file.length()? {
        return Ok(());
    }
    copy(&*file, &mut *disk.open(name)?, at)?;
    disk.sync_names()
}

/// Copies everything after the offset `at` to the same offset of `to`, and syncs that file.
fn copy(
    from: &dyn JournalDiskFile,
    to: &mut dyn JournalDiskFile,
    mut at: u64,
) -> std::io::Result<()> {
    let mut piece = vec![0; PIECE];
    loop {
        let read = from.read(at, &mut piece)?;
        if read == 0 {
            return to.sync();
        }
        to.write(at, &piece[..read])?;
        at += read as u64;
    }
}

/// Gives the segment `first` an unused name that ends with [`ASIDE`], durably. If it `stays`, a copy gets that name.
fn set_aside(disk: &dyn JournalDisk, first: u64, stays: bool) -> Result<()> {
    let name = segment_name(first);
    let from = if stays {
        format!("{name}.new")
    } else {
        name.clone()
    };
    let moved = disk.names().and_then(|names| {
        let unused = (1..=names.len() + 1)
            .map(|n| format!("{name}.{n}{ASIDE}"))
            .find(|to| !names.contains(to));
        if stays {
            // Half a copy must not keep the disk full.
            copy(&*disk.open(&name)?, &mut *disk.create(&from)?, 0)
                .inspect_err(|_| drop(disk.remove(&from)))?;
        }
        disk.rename(
            &from,
            &unused.expect("there must be more numbers than files"),
        )?;
        disk.sync_names()
    });
    moved.map_err(|error| {
        failed(
            format!("set the damaged journal segment {name} aside"),
            error,
        )
    })
}

/// Removes the segment files that a crash left without their final names.
fn remove_unnamed(disk: &dyn JournalDisk) -> Result<()> {
    let names = disk.names().map_err(|error| unreadable("folder", error))?;
    for name in names.iter().filter(|name| name.ends_with(".segment.new")) {
        disk.remove(name).map_err(|error| unreadable(name, error))?;
    }
    Ok(())
}

fn cut_torn(disk: &dyn JournalDisk, cut: &TornJournalTail) -> Result<()> {
    // A segment without a complete head stays: the next segment has the same name and replaces it.
    if cut.at > 0 {
        let done = disk
            .open(&cut.segment)
            .and_then(|mut file| file.cut(cut.at).and_then(|()| file.sync()));
        done.map_err(|error| unreadable(&cut.segment, error))?;
    }
    Ok(())
}

/// Sets aside everything after the last sound frame, `last`, which ends at the offset `at` of `segment`. Moves the
/// newest segment first, so that the remaining segments stay contiguous even after a crash.
fn cut_damage(disk: &dyn JournalDisk, (segment, at, last): SoundEnd) -> Result<()> {
    for first in segments(disk)?
        .into_iter()
        .rev()
        .filter(|first| *first > segment.min(last))
    {
        set_aside(disk, first, false)?;
    }
    if last >= segment && segment_size(disk, segment)? > at {
        set_aside(disk, segment, true)?;
        cut_torn(
            disk,
            &TornJournalTail {
                segment: segment_name(segment),
                at,
                bytes: 0,
            },
        )?;
    }
    // The durable offset file names frames that are gone now. Remove it last: if a crash interrupts the cut, the
    // durable offset still shows that frames are missing.
    if DurableOffset::read(disk).is_some() {
        DurableOffset::remove(disk).map_err(|error| unreadable("mark", error))?;
    }
    Ok(())
}
