//! Decides where a capture begins.
//!
//! A capture reads the source into the journal. It begins where the journal ends, if the source still has the later
//! changes. Otherwise the journal records a gap, and the start depends on the [`CaptureRequester`]. If a stream has
//! requested the capture, the start is that stream's checkpoint, or a new pin. If no stream has, the capture begins as
//! early as the source allows, because destinations that connect later may need all changes.

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{ChangeBatch, ChangePositionScheme, Checkpoint, PartitionId, Position};
use driftless_core::source::{BoxedFuture, ChangeStream};

use super::shared_capture_state::copy_of;
use super::{JournalRelay, RunningCapture, blocking};
use crate::crash_recovery::ASIDE;
use crate::{JournalEventRecord, JournalSnapshot, JournalWriter};

/// The caller that needs a capture. It determines where the capture begins after a gap, or in an empty journal.
#[derive(Clone, Copy)]
pub(super) enum CaptureRequester<'a> {
    /// A destination that reads the journal now: the name of its stream, and its checkpoint. The capture then starts
    /// even if the source is unreachable, so that this destination still gets the changes in the journal.
    Follower(&'a str, &'a Checkpoint),
    /// A destination that does not read the journal now: the name of its stream, and its checkpoint. The journal stores
    /// changes for it.
    Absent(&'a str, &'a Checkpoint),
    /// A stream that asks for a pin. `again` is set if the stream was pinned before.
    Pin { again: bool },
    /// The journal itself: the capture runs without a destination.
    Journal,
}

/// Knows how far the captures of other machines have come.
pub trait OtherCaptures: Send + Sync {
    /// Returns positions of the source that some capture has reached, which may be this machine's own.
    fn positions(&self) -> BoxedFuture<'_, Vec<Checkpoint>>;
}

impl JournalRelay {
    /// Opens the source's stream where the journal ends, at `reached`.
    ///
    /// # Errors
    /// Also PositionLost, if its backlog would hide changes that another machine has captured one by one.
    async fn follow_journal_end(&self, reached: &Checkpoint) -> Result<Box<dyn ChangeStream>> {
        let tail = self.follow(reached).await?;

        if let Some(others) = &self.settings.other_captures {
            let positions = others.positions().await?;
            if positions.iter().any(|other| other.is_ahead_of(reached)) {
                return Err(Error::position_lost(
                    "the replica or the backup has changes after the journal's end",
                ));
            }
        }
        Ok(tail)
    }

    /// Returns whether the last capture ended because the source no longer had the next changes. Some sources report
    /// such a gap only on a read, not when their stream is opened.
    fn was_lost(&self) -> bool {
        let ended = self.last_hub().as_ref().and_then(|hub| hub.ended());
        ended.is_some_and(|error| {
            error.kind() == ErrorKind::PositionLost && !self.left_out.isolates(&error)
        })
    }

    /// Starts a capture for `requester` where the journal ends. If that is impossible, records a gap first.
    pub(super) async fn start_capture(
        &self,
        requester: CaptureRequester<'_>,
    ) -> Result<RunningCapture> {
        let (writer, mut snapshot) = self.open().await?;
        let reached = writer.reached();
        let sink = match requester {
            CaptureRequester::Follower(name, from) | CaptureRequester::Absent(name, from) => {
                Some((name, from))
            }
            CaptureRequester::Pin { .. } | CaptureRequester::Journal => None,
        };
        if let Some(sink) = sink {
            // Fail if the source's history was replaced since this checkpoint, because the code below relies on it.
            self.check_history(sink).await?;
        }
        // Whether the journal ends before the destination's checkpoint. Then only the journal has lost data: the
        // source's history was not replaced, and checkpoints stay valid.
        let is_short =
            !reached.is_empty() && sink.is_some_and(|(_, from)| ends_before(&reached, from));
        let mut gap = None;
        if !reached.is_empty() {
            let joined = match is_short {
                false if sink.is_none() && self.was_lost() => Err(Error::position_lost(
                    "the source no longer has the changes after the journal's end",
                )),
                false => self.follow_journal_end(&reached).await,
                true => Err(Error::position_lost(
                    "the journal ends before the position of a destination",
                )),
            };
            match joined {
                Ok(tail) => return self.continue_capture(writer, snapshot, tail).await,
                Err(error) if error.kind() == ErrorKind::PositionLost => {
                    gap = Some(error.to_string())
                }
                // Begin anyway: the destination gets what the journal holds, even if the source never answers again.
                Err(error)
                    if error.kind().is_recoverable()
                        && matches!(requester, CaptureRequester::Follower(..)) =>
                {
                    return self.begin(writer, snapshot, Box::new(FailingChangeStream(error)));
                }
                Err(error) => return Err(error),
            }
        }
        // Open the new stream before the gap is written. If that fails, the other destinations can still read the
        // journal.
        let (from, tail) = match requester {
            CaptureRequester::Follower(_, from) | CaptureRequester::Absent(_, from) => {
                (from.clone(), self.follow(from).await?)
            }
            CaptureRequester::Pin { again }
                if again || gap.is_some() || self.settings.names.len() < 2 =>
            {
                self.follow_snapshot_position(again || gap.is_some())
                    .await?
            }
            // A new destination may ask before an old one, which still needs what the source has kept.
            CaptureRequester::Pin { .. } | CaptureRequester::Journal => {
                match self.follow_kept().await? {
                    Some(kept) => kept,
                    None => self.follow_snapshot_position(gap.is_some()).await?,
                }
            }
        };
        if let Some(why) = gap {
            tracing::error!(
                why,
                "recording a gap in the journal: cannot continue where the journal ended"
            );
            if !is_short {
                self.invalidate_readers(sink).await?;
            }
            // A journal that has lost its end has observed more than it still has.
            if !is_short
                && let Some(until) = self
                    .settings
                    .observations
                    .as_ref()
                    .and_then(|log| log.complete())
                && self.is_undamaged()?
            {
                writer
                    .front()
                    .note(&JournalEventRecord::Observed(until), (self.settings.now)())?;
            }
            writer.gap(&partitions(&reached), &why, (self.settings.now)())?;
            // A snapshot from before the gap cannot restore anything after it.
            snapshot = None;
        }
        self.write_positions(&writer, from, false).await?;
        self.begin(writer, snapshot, tail)
    }

    /// Whether no part of the journal was ever set aside.
    fn is_undamaged(&self) -> Result<bool> {
        Ok(self
            .disk()?
            .names()
            .is_ok_and(|names| names.iter().all(|name| !name.ends_with(ASIDE))))
    }

    /// Starts a capture of `tail`, which begins where the journal ends. Records a gap if it has other tables.
    pub(super) async fn continue_capture(
        &self,
        writer: JournalWriter,
        snapshot: Option<JournalSnapshot>,
        tail: Box<dyn ChangeStream>,
    ) -> Result<RunningCapture> {
        let now = self.left_out.now.lock().clone();
        let next = self.left_out.next.lock().clone();
        if now == next {
            return self.begin(writer, snapshot, tail);
        }
        let reached = writer.reached();
        let tables = Vec::from_iter(now.union(&next).map(String::as_str)).join(", ");
        let why = format!("the source's schema has changed in {tables}");
        writer.gap(&partitions(&reached), &why, (self.settings.now)())?;
        self.write_positions(&writer, reached, true).await?;
        self.begin(writer, None, tail)
    }

    async fn follow_snapshot_position(
        &self,
        again: bool,
    ) -> Result<(Checkpoint, Box<dyn ChangeStream>)> {
        let snapshot_position = self.source_snapshot_position(again).await?;
        let tail = self.follow(&snapshot_position).await?;
        *self.fresh_position.lock() = Some(snapshot_position.clone());
        Ok((snapshot_position, tail))
    }

    /// Opens the source's stream at the oldest position that the source has kept for driftless. Returns `None` if there
    /// is no such position, or if the source cannot continue from it.
    async fn follow_kept(&self) -> Result<Option<(Checkpoint, Box<dyn ChangeStream>)>> {
        let Some(kept) = self.source.kept().await? else {
            return Ok(None);
        };
        match self.follow(&kept).await {
            Err(error) if error.kind() == ErrorKind::PositionLost => Ok(None),
            tail => tail.map(|tail| Some((kept, tail))),
        }
    }

    /// Writes the position of each partition in `from` into the journal. So a reader knows these positions even before
    /// the first change. `is_continued` says that the journal has ended there before its gap.
    async fn write_positions(
        &self,
        writer: &JournalWriter,
        from: Checkpoint,
        is_continued: bool,
    ) -> Result<()> {
        let writer = writer.clone();
        let now = (self.settings.now)();
        let next = self.left_out.next.lock().clone();
        let without = Vec::from_iter(next.iter().cloned());
        blocking("begin the journal", move || {
            if is_continued || !without.is_empty() {
                writer.continued(from.clone(), without, now)?;
            }
            for (partition, position) in from
                .iter()
                .filter(|(_, position)| **position != Position::End)
            {
                let mut batch = ChangeBatch::unpooled();
                batch.begin(partition, position.clone(), ChangePositionScheme::Ordinal);
                batch.resume_at(position.clone());
                writer.append(&batch, now)?;
            }
            writer.commit()
        })
        .await?;
        *self.left_out.now.lock() = next;
        Ok(())
    }

    /// Pins the underlying source, not the journal. Set `again` if the source was pinned before.
    pub(super) async fn source_snapshot_position(&self, again: bool) -> Result<Checkpoint> {
        if again {
            self.source.resync_position().await
        } else {
            self.source.snapshot_position().await
        }
    }
}

fn partitions(checkpoint: &Checkpoint) -> Vec<PartitionId> {
    checkpoint
        .iter()
        .map(|(partition, _)| partition.clone())
        .collect()
}

/// The tail of a source that does not answer: fails at once, with the reason.
struct FailingChangeStream(Error);

impl ChangeStream for FailingChangeStream {
    fn next(&mut self) -> BoxedFuture<'_, ChangeBatch> {
        Box::pin(async { Err(copy_of(&self.0)) })
    }

    fn release<'a>(&'a mut self, _upto: &'a Checkpoint) -> BoxedFuture<'a, ()> {
        Box::pin(async { Ok(()) })
    }
}

/// Returns whether a destination's checkpoint, `sink`, is ahead of the journal's end, `reached`. That happens only if
/// the journal has lost its newest frames. Compares only the partitions that both checkpoints list, because either may
/// have forgotten ended partitions. If they share no partition, the destination counts as ahead unless `reached` covers
/// `sink`.
fn ends_before(reached: &Checkpoint, sink: &Checkpoint) -> bool {
    match reached.iter().any(|(partition, _)| sink.names(partition)) {
        true => reached
            .iter()
            .any(|(partition, at)| sink.get(partition) > at),
        false => !reached.covers(sink),
    }
}
