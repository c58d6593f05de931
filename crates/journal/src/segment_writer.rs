//! The disk side of a writer: writes groups of frames, with one fsync for each segment in a group.
//!
//! Invariant: a group is done only when an fsync has succeeded. A failed fsync stops the writer permanently, because
//! the kernel may have dropped the data. A full disk only pauses the writer: it removes the incomplete write, keeps the
//! group in memory, and later continues where the last fsync ended. A segment file gets its final name only when its
//! header and all earlier segments are durable. So a named segment has a whole header, and no earlier frame is missing.

use std::io;
use std::sync::Arc;

use driftless_core::error::{Error, ErrorKind, Result, is_full, is_shortage};

use crate::durable_offset::{DurableOffset, DurableOffsetFile};
use crate::header_format::segment_name;
use crate::journal_disk::{JournalDisk, JournalDiskFile};
use crate::write_buffer::FrameWriteGroup;

/// Why a write to the disk failed.
enum SegmentWriteFailure {
    /// The disk is full. The writer may try again later.
    Full(io::Error),
    /// Any other error.
    Broken(io::Error),
}

impl From<io::Error> for SegmentWriteFailure {
    fn from(error: io::Error) -> Self {
        if is_full(error.kind()) {
            Self::Full(error)
        } else {
            Self::Broken(error)
        }
    }
}

/// The segment that is being written.
struct ActiveSegment {
    file: Box<dyn JournalDiskFile>,
    first: u64,
    /// How many bytes of the segment are durable.
    at: u64,
}

/// The disk side of a writer.
pub(crate) struct SegmentWriter {
    pub(crate) disk: Arc<dyn JournalDisk>,
    active: Option<ActiveSegment>,
    /// The group that is being written.
    pub(crate) group: Option<FrameWriteGroup>,
    /// How many bytes of the group are durable.
    done: usize,
    /// How many of the group's segment files were already created.
    begun: usize,
    /// Empty buffers for the next group.
    pub(crate) spare: FrameWriteGroup,
    /// LIMIT: the size of the write buffer, in bytes. After a write, the group keeps at most twice this much memory.
    keep: usize,
    durable_offset: DurableOffsetFile,
    /// Set if a write has failed, so that this writer can write nothing more.
    pub(crate) dead: Option<ErrorKind>,
}

impl SegmentWriter {
    /// Creates the disk side of a writer. `keep` is the size of the write buffer in bytes.
    pub(crate) fn new(disk: Arc<dyn JournalDisk>, keep: usize) -> Self {
        let spare = FrameWriteGroup::default();
        let durable_offset = DurableOffsetFile::default();
        Self {
            disk,
            active: None,
            group: None,
            done: 0,
            begun: 0,
            spare,
            keep,
            durable_offset,
            dead: None,
        }
    }

    /// Makes the current group durable. Returns the sequence of its last frame, or `None` if there is no group.
    ///
    /// # Errors
    /// Transient, when the disk is full: nothing is lost, call again. Config, when the disk failed: this writer can
    /// write nothing more.
    pub(crate) fn write(&mut self) -> Result<Option<u64>> {
        if let Some(error_kind) = self.dead {
            return Err(Error::new(
                error_kind,
                "cannot write to the journal: its disk failed earlier; check the disk, then restart driftless",
            ));
        }
        let Some(mut group) = self.group.take() else {
            return Ok(None);
        };
        if let Err(failure) = self.write_segments(&group) {
            let left = group.bytes.len() - self.done;
            self.group = Some(group);
            return Err(match failure {
                SegmentWriteFailure::Full(error) => Error::transient(format!(
                    "cannot write to the journal: its disk has no room for {left} more bytes"
                ))
                .because(error),
                SegmentWriteFailure::Broken(error) => {
                    let may_pass = is_shortage(&error) || error.kind() == io::ErrorKind::NotFound;
                    let error_kind = *self.dead.insert(if may_pass {
                        ErrorKind::NeedsRestart
                    } else {
                        ErrorKind::Config
                    });
                    let advice = if may_pass {
                        ""
                    } else {
                        ": its disk failed; check the disk, then restart driftless"
                    };
                    Error::new(error_kind, format!("cannot write to the journal{advice}"))
                        .because(error)
                }
            });
        }
        let active = self
            .active
            .as_ref()
            .expect("a segment must be open after a write");
        self.durable_offset.write(
            &*self.disk,
            DurableOffset {
                sequence: group.last,
                segment: active.first,
                end: active.at,
            },
        );
        self.done = 0;
        self.begun = 0;
        let last = group.last;
        group.bytes.clear();
        group.bytes.shrink_to(2 * self.keep);
        group.begins.clear();
        self.spare = group;
        Ok(Some(last))
    }

    /// Makes the durable offset file durable. This is the last step of a writer.
    pub(crate) fn close(&mut self) {
        self.durable_offset.sync(&*self.disk);
    }

    /// Writes the rest of the group, segment by segment.
    fn write_segments(&mut self, group: &FrameWriteGroup) -> Result<(), SegmentWriteFailure> {
        while self.done < group.bytes.len() {
            if let Some(begin) = group
                .begins
                .get(self.begun)
                .filter(|begin| begin.at == self.done)
            {
                let file = create(&*self.disk, &segment_name(begin.first), &begin.head)?;
                self.active = Some(ActiveSegment {
                    file,
                    first: begin.first,
                    at: begin.head.len() as u64,
                });
                self.begun += 1;
            }
            let end = group
                .begins
                .get(self.begun)
                .map_or(group.bytes.len(), |begin| begin.at);
            let active = self
                .active
                .as_mut()
                .expect("a segment must be open before frames are written");
            append(active, &group.bytes[self.done..end])?;
            self.done = end;
        }
        Ok(())
    }
}

fn append(active: &mut ActiveSegment, bytes: &[u8]) -> Result<(), SegmentWriteFailure> {
    if let Err(error) = active.file.write(active.at, bytes) {
        let failure = SegmentWriteFailure::from(error);
        if matches!(failure, SegmentWriteFailure::Full(_)) {
            // If truncation fails, the next attempt overwrites the partial write. Until then, readers see a torn tail.
            let cut = active.file.cut(active.at);
            cut.or_else(|error| {
                if is_full(error.kind()) {
                    Ok(())
                } else {
                    Err(SegmentWriteFailure::Broken(error))
                }
            })?;
        }
        return Err(failure);
    }
    // Never retry a failed fsync: it may have dropped the data, and the next one could still report success.
    active.file.sync().map_err(SegmentWriteFailure::Broken)?;
    active.at += bytes.len() as u64;
    Ok(())
}

/// Creates the file of the segment `name`. The file gets this name only when its `head` is durable.
fn create(
    disk: &dyn JournalDisk,
    name: &str,
    head: &[u8],
) -> Result<Box<dyn JournalDiskFile>, SegmentWriteFailure> {
    let unnamed = format!("{name}.new");
    let mut file = disk.create(&unnamed)?;
    file.write(0, head)?;
    file.sync().map_err(SegmentWriteFailure::Broken)?;
    disk.rename(&unnamed, name)?;
    disk.sync_names().map_err(SegmentWriteFailure::Broken)?;
    Ok(file)
}
