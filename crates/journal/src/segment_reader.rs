//! Reads the frames of one segment, and decides what a broken frame means.
//!
//! Invariant: a frame is returned only if all its checksums are right, its sequence is the next one, and its payload
//! can be decoded. Anything else is the end, a torn tail, or damage. A torn tail is a write that a crash cut short:
//! nothing after it was ever durable. Damage is an error with the segment's name, the offset and the sequence. A writer
//! may append during a read. So before the reader reports an end or damage, it lists the segments again and retries at
//! the same offset.

use driftless_core::error::{Error, Result};

use crate::durable_offset::DurableOffset;
use crate::frame_codec::FrameDecoder;
use crate::frame_encryption::JournalKeyring;
use crate::header_format::{
    FIXED, FRAME, FrameHeader, LINEAGE_MAX, SegmentHeader, SegmentHeaderError, VERSION,
    segment_first, segment_name,
};
use crate::journal_disk::{JournalDisk, JournalDiskFile};
use crate::record_codec::NUMBER_MAX;

/// LIMIT: how many bytes are read from the file at a time. Small frames share one read.
const WINDOW: usize = 256 << 10;
/// LIMIT: bytes in one read if the reader needs only the heads of frames. Small, because heads are usually far apart.
const SKIM: usize = 4 << 10;

/// What a reader finds at an offset of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentReadResult {
    /// A valid frame.
    Frame(FrameHeader),
    /// The segment ends here, and the next one continues.
    Next,
    /// This is the current end of the journal.
    End,
    /// A crash cut a write short here. This many bytes from here on belong to no frame.
    Torn(u64),
}

/// What is at an offset of a segment, judged by the bytes of this segment alone.
enum SegmentOffsetContent {
    Frame(FrameHeader),
    End,
    Broken,
}

pub(crate) struct SegmentReader {
    file: Box<dyn JournalDiskFile>,
    name: String,
    opener: FrameDecoder,
    /// The offset at which the next frame begins.
    at: u64,
    /// The sequence of the next frame.
    next: u64,
    pub(crate) window: Vec<u8>,
    /// The offset of `window` in the file.
    start: u64,
    /// How many bytes to read at a time, at most.
    read_ahead: usize,
    /// Where the reader has last jumped to. It reads as far ahead as it has come since.
    sequential_from: u64,
    /// The cached length of the file.
    length: u64,
}

impl SegmentReader {
    /// Opens the segment whose first frame is `first`. Returns `None` if the file ends within the segment's head. If
    /// `keys` is `None`, only [`SegmentReader::skim`] may be called.
    ///
    /// # Errors
    /// Corrupt, for a damaged head, or a plain segment although there is a current key; Config, for another version, or
    /// a key that the caller did not give; PositionLost, when retention has removed the segment.
    pub(crate) fn open(
        disk: &dyn JournalDisk,
        first: u64,
        keys: Option<&JournalKeyring>,
    ) -> Result<Option<Self>> {
        let name = segment_name(first);
        let file = disk.open(&name).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => outrun(first),
            _ => unreadable(&name, error),
        })?;
        let Some((mut head, bytes)) = read_head(&*file, &name, first)? else {
            return Ok(None);
        };
        // Only the key proves who wrote a segment: anybody can compute its checksums.
        if head.key.is_none()
            && keys.is_some_and(|keys| keys.current().is_some() && !keys.reads_plain)
        {
            return Err(damaged(
                &name,
                0,
                "it is not encrypted, so it is older than `key`, or forged",
            ));
        }
        if keys.is_none() {
            head.key = None;
        }
        let opener = FrameDecoder::new(head, &bytes, keys.unwrap_or(&JournalKeyring::default()))?;
        let at = bytes.len() as u64;
        let window = Vec::new();
        Ok(Some(Self {
            file,
            name,
            opener,
            at,
            next: first,
            window,
            start: 0,
            read_ahead: WINDOW,
            sequential_from: 0,
            length: 0,
        }))
    }

    pub(crate) fn head(&self) -> &SegmentHeader {
        self.opener.head()
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn at(&self) -> u64 {
        self.at
    }

    /// Continues at the frame `next`, which begins at the offset `at`.
    pub(crate) fn go_to(&mut self, at: u64, next: u64) {
        self.at = at;
        self.next = next;
        self.sequential_from = at;
    }

    /// Reads the next frame, and puts its records into `out`.
    ///
    /// # Errors
    /// Corrupt, when the frame is damaged or missing. PositionLost, when retention removed it.
    pub(crate) fn next(
        &mut self,
        disk: &dyn JournalDisk,
        out: &mut Vec<u8>,
    ) -> Result<SegmentReadResult> {
        self.step(disk, &mut Some(out))
    }

    /// Whether all that the file has now is read.
    pub(crate) fn is_read(&self) -> bool {
        self.at >= self.length && self.file_length().is_ok_and(|length| length == self.at)
    }

    /// Reads little ahead from now on.
    pub(crate) fn read_sparsely(&mut self) {
        self.read_ahead = SKIM;
    }

    /// Finds the next frame like [`SegmentReader::next`], but neither reads nor checks its payload.
    pub(crate) fn skim(&mut self, disk: &dyn JournalDisk) -> Result<SegmentReadResult> {
        self.read_sparsely();
        self.step(disk, &mut None)
    }

    fn step(
        &mut self,
        disk: &dyn JournalDisk,
        out: &mut Option<&mut Vec<u8>>,
    ) -> Result<SegmentReadResult> {
        if let SegmentOffsetContent::Frame(head) = self.probe(out)? {
            return Ok(SegmentReadResult::Frame(head));
        }
        // Keep this order: read the durable offset file, list the segments, then read the offset again. That finds
        // every durable frame, either here or in a later segment.
        let settled = DurableOffset::read(disk).map_or(0, |durable_offset| durable_offset.sequence);
        let next_segment = segments(disk)?
            .into_iter()
            .find(|first| *first > self.head().first);
        self.window.clear();
        self.length = 0;
        match (self.probe(out)?, next_segment) {
            (SegmentOffsetContent::Frame(head), _) => Ok(SegmentReadResult::Frame(head)),
            (SegmentOffsetContent::End, None) if settled < self.next => Ok(SegmentReadResult::End),
            (SegmentOffsetContent::End, Some(first)) if first == self.next => {
                Ok(SegmentReadResult::Next)
            }
            (SegmentOffsetContent::End, None) => Err(self.damage(&format!(
                "frames {} to {settled} are missing at its end",
                self.next
            ))),
            (SegmentOffsetContent::End, Some(first)) => Err(self.discontinuity(disk, first)),
            (SegmentOffsetContent::Broken, None) if settled < self.next => {
                self.classify_broken_frame()
            }
            (SegmentOffsetContent::Broken, _) => {
                Err(self.damage(&format!("frame {} is damaged", self.next)))
            }
        }
    }

    /// Reads the frame at the current offset. If the frame is sound, moves past it. Checks the payload only if `out` is
    /// given.
    fn probe(&mut self, out: &mut Option<&mut Vec<u8>>) -> Result<SegmentOffsetContent> {
        if self.at.saturating_add(FRAME as u64) > self.length {
            self.length = self.file_length()?;
        }
        if self.at == self.length {
            return Ok(SegmentOffsetContent::End);
        }
        if self.at > self.length {
            return Err(damaged(
                &self.name,
                self.length,
                "the file is shorter than before",
            ));
        }
        let Some(head) = self.head_at(self.at)? else {
            return Ok(SegmentOffsetContent::Broken);
        };
        let end = self.at + FRAME as u64 + u64::from(head.length);
        if end > self.length {
            self.length = self.file_length()?;
        }
        if end > self.length {
            return Ok(SegmentOffsetContent::Broken);
        }
        if head.sequence != self.next {
            return Err(self.damage(&format!(
                "found frame {} where frame {} was expected",
                head.sequence, self.next
            )));
        }
        if let Some(out) = out {
            self.fill(self.at, FRAME + head.length as usize)?;
            let begin = (self.at - self.start) as usize + FRAME;
            let payload = self.window.get_mut(begin..begin + head.length as usize);
            if !payload.is_some_and(|payload| self.opener.open(&head, payload, out)) {
                return Ok(SegmentOffsetContent::Broken);
            }
        }
        self.at = end;
        self.next += 1;
        Ok(SegmentOffsetContent::Frame(head))
    }

    fn file_length(&self) -> Result<u64> {
        self.file
            .length()
            .map_err(|error| unreadable(&self.name, error))
    }

    /// Classifies a broken frame at the end of the journal. If a later frame's head says that the broken frame was
    /// durable, this is damage. Otherwise it is a torn tail: a write that a crash cut short.
    fn classify_broken_frame(&mut self) -> Result<SegmentReadResult> {
        let length = self.file_length()?;
        // Read the bytes from the file again: opening a frame has decrypted them in memory.
        self.window.clear();
        let mut at = self.at;
        while at + FRAME as u64 <= length {
            if self
                .head_at(at)?
                .is_some_and(|head| head.settled >= self.next)
            {
                return Err(self.damage(&format!("frame {} is damaged", self.next)));
            }
            at += 1;
        }
        Ok(SegmentReadResult::Torn(length.saturating_sub(self.at)))
    }

    /// Returns the error to report if the next segment begins at the frame `first` instead of the expected frame.
    fn discontinuity(&self, disk: &dyn JournalDisk, first: u64) -> Error {
        let next = self.next;
        if segments(disk).is_ok_and(|all| !all.contains(&self.head().first)) {
            return outrun(next);
        }
        if first < next {
            return self.damage(&format!(
                "frame {next} must follow, but the next segment begins with frame {first}"
            ));
        }
        missing(next, first - 1)
    }

    fn head_at(&mut self, at: u64) -> Result<Option<FrameHeader>> {
        self.fill(at, FRAME)?;
        let begin = (at - self.start) as usize;
        Ok(self
            .window
            .get(begin..)
            .and_then(|bytes| FrameHeader::decode(bytes, &self.head().salt)))
    }

    /// Ensures that the window holds the `count` bytes after the offset `at`, or fewer if the file ends before.
    fn fill(&mut self, at: u64, count: usize) -> Result<()> {
        let end = self.start + self.window.len() as u64;
        if at >= self.start && at + count as u64 <= end {
            return Ok(());
        }
        if self.window.capacity() > 4 * WINDOW && count <= WINDOW {
            // Free a buffer that only one large frame needed.
            self.window = Vec::new();
        }
        let length = self.file_length()?;
        let left = usize::try_from(length.saturating_sub(at)).unwrap_or(usize::MAX);
        let ahead = at
            .saturating_sub(self.sequential_from)
            .clamp(SKIM as u64, self.read_ahead as u64);
        self.window.resize(count.max(ahead as usize).min(left), 0);
        let read = self
            .file
            .read(at, &mut self.window)
            .map_err(|error| unreadable(&self.name, error))?;
        self.window.truncate(read);
        self.start = at;
        Ok(())
    }

    /// Returns the error for damage at the current offset. `what` says what is wrong there.
    fn damage(&self, what: &str) -> Error {
        damaged(&self.name, self.at, what)
    }
}

/// Reads the head of the segment in `file`, and returns it as a value and as bytes. Returns `None` if the file ends
/// within the head.
fn read_head(
    file: &dyn JournalDiskFile,
    name: &str,
    first: u64,
) -> Result<Option<(SegmentHeader, Vec<u8>)>> {
    let mut bytes = vec![0; FIXED + LINEAGE_MAX + 4];
    let length = file
        .read(0, &mut bytes)
        .map_err(|error| unreadable(name, error))?;
    bytes.truncate(length);
    match SegmentHeader::decode(&bytes) {
        Ok((head, end)) if head.first == first => {
            bytes.truncate(end);
            Ok(Some((head, bytes)))
        }
        Ok(_) => Err(damaged(name, 0, "its header does not match its name")),
        Err(SegmentHeaderError::Short) => Ok(None),
        Err(SegmentHeaderError::Damaged) => Err(damaged(name, 0, "its header is damaged")),
        Err(SegmentHeaderError::Version(found)) => Err(Error::config(format!(
            "cannot read journal segment {name}: it has format {found}, but this version of driftless reads only \
             format {VERSION}"
        ))),
    }
}

/// Returns the head of the segment whose first frame is `first`, or `None` if the file ends within the head. Needs no
/// key.
pub(crate) fn head_of(disk: &dyn JournalDisk, first: u64) -> Result<Option<SegmentHeader>> {
    let name = segment_name(first);
    let file = disk.open(&name).map_err(|error| unreadable(&name, error))?;
    Ok(read_head(&*file, &name, first)?.map(|(head, _)| head))
}

/// Returns the first sequence of each segment, in ascending order.
pub(crate) fn segments(disk: &dyn JournalDisk) -> Result<Vec<u64>> {
    let names = disk.names().map_err(|error| unreadable("folder", error))?;
    let mut found: Vec<u64> = names
        .iter()
        .filter_map(|name| segment_first(name))
        .collect();
    found.sort_unstable();

    if let Some(first) = found.iter().find(|first| !(1..=NUMBER_MAX).contains(first)) {
        return Err(Error::corrupt(format!(
            "cannot read the journal: no segment can have the name {}; move that file out of the folder",
            segment_name(*first)
        )));
    }
    Ok(found)
}

/// Returns the size of the segment whose first frame is `first`, in bytes.
pub(crate) fn segment_size(disk: &dyn JournalDisk, first: u64) -> Result<u64> {
    let name = segment_name(first);
    disk.open(&name)
        .and_then(|file| file.length())
        .map_err(|error| unreadable(&name, error))
}

/// Removes the segment whose first frame is `first`, durably.
pub(crate) fn remove_segment(disk: &dyn JournalDisk, first: u64) -> Result<()> {
    let name = segment_name(first);
    disk.remove(&name)
        .and_then(|()| disk.sync_names())
        .map_err(|error| unreadable(&name, error))
}

/// Returns the error for a reader whose next frame, `next`, was removed by retention.
pub(crate) fn outrun(next: u64) -> Error {
    Error::position_lost(format!(
        "cannot read the journal from frame {next}: retention has removed that frame"
    ))
}

/// Returns the error for the frames `from` to `to`, whose segment file is missing.
pub(crate) fn missing(from: u64, to: u64) -> Error {
    Error::corrupt(format!(
        "cannot read the journal: frames {from} to {to} are missing; their segment file is gone"
    ))
}

/// Returns the error for the damaged segment `name`. `at` is the offset of the damage.
pub(crate) fn damaged(name: &str, at: u64, what: &str) -> Error {
    Error::corrupt(format!(
        "cannot read journal segment {name} at byte {at}: {what}; driftless uses no later data"
    ))
}

/// Returns the error for the file `name`, which the disk cannot read, cut or remove.
pub(crate) fn unreadable(name: &str, error: std::io::Error) -> Error {
    crate::journal_disk::failed(format!("access journal {name}"), error)
}
