//! Invalidates the journal's registered readers when the source's history was replaced.
//!
//! A source can lose the end of its log in a failover, or when it is restored from a backup. The source then reuses the
//! lost positions for new changes. A destination's old checkpoint would soon seem valid again, although the destination
//! lacks those new changes. So when the relay detects the loss, it invalidates all registered readers before it records
//! the gap. Each reader's file stores the `invalidated` flag, so the flag survives a restart.
//!
//! Invariant: after the gap, an invalidated reader may resume only at a checkpoint in [`ValidResumeCheckpoints`].

use std::collections::HashMap;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::Checkpoint;
use parking_lot::Mutex;

use super::{JournalRelay, blocking};
use crate::JournalReaderCursor;

/// A destination: the name of its stream, and its checkpoint.
pub(super) type DestinationCheckpoint<'a> = (&'a str, &'a Checkpoint);

/// The checkpoint at which each stream may resume after the last gap. Each is known to be in the source's current
/// history: either the relay has returned it as a pin, or the source has accepted it as the start of a tail.
#[derive(Clone, Default)]
pub(super) struct ValidResumeCheckpoints(Arc<Mutex<HashMap<String, Checkpoint>>>);

impl ValidResumeCheckpoints {
    /// Allows the stream `name` to resume at `start`.
    pub(super) fn allow(&self, name: &str, start: &Checkpoint) {
        self.0.lock().insert(name.to_owned(), start.tail());
    }

    /// Checks that `reader` may resume at `from`. An invalidated reader may resume only at its listed checkpoint.
    fn check(&self, reader: Option<&JournalReaderCursor>, from: &Checkpoint) -> Result<()> {
        let Some(reader) = reader.filter(|reader| reader.invalidated) else {
            return Ok(());
        };
        if self
            .0
            .lock()
            .get(&reader.name)
            .is_some_and(|start| *start == from.tail())
        {
            return Ok(());
        }
        Err(Error::position_lost(format!(
            "cannot read the journal from {from}: reader {} reached that position before a gap in the journal, so the \
             position may no longer be valid",
            reader.name
        )))
    }
}

impl JournalRelay {
    /// Invalidates all registered readers, because the source's history was replaced. Leaves out `except`, a
    /// destination whose checkpoint is also in the new history.
    pub(super) async fn invalidate_readers(
        &self,
        except: Option<DestinationCheckpoint<'_>>,
    ) -> Result<()> {
        self.valid_starts.0.lock().clear();
        if let Some((name, from)) = except {
            self.valid_starts.allow(name, from);
        }
        let disk = self.disk()?;
        let cursor_lock = Arc::clone(&self.cursor_lock);
        let except = except.map(|(name, _)| name.to_owned());
        blocking("mark the journal's readers after a gap", move || {
            let _alone = cursor_lock.lock();
            let mut readers = JournalReaderCursor::all(&*disk)?;
            readers.retain(|reader| Some(&reader.name) != except.as_ref());
            readers.into_iter().try_for_each(|reader| {
                JournalReaderCursor {
                    invalidated: true,
                    ..reader
                }
                .write(&*disk)
            })
        })
        .await
    }

    /// Checks that a destination's checkpoint belongs to the source's current history.
    ///
    /// # Errors
    /// PositionLost, when the checkpoint may belong to a history that was replaced.
    pub(super) async fn check_history(
        &self,
        (name, from): DestinationCheckpoint<'_>,
    ) -> Result<()> {
        let valid_starts = self.valid_starts.clone();
        let disk = self.disk()?;
        let name = name.to_owned();
        let from = from.clone();
        let check =
            move || valid_starts.check(JournalReaderCursor::of(&*disk, &name)?.as_ref(), &from);
        blocking("find a reader of the journal", check).await
    }

    /// Registers a destination, so that the journal keeps the frame `needs` and all later ones for it. If `needs` is
    /// `None`, the journal keeps all frames, unless the destination already has a valid registration. That registration
    /// then stays unchanged.
    ///
    /// # Errors
    /// PositionLost, when the source's history was replaced during this call.
    pub(super) async fn register(
        &self,
        (name, from): DestinationCheckpoint<'_>,
        needs: Option<u64>,
    ) -> Result<()> {
        let disk = self.disk()?;
        let cursor_lock = Arc::clone(&self.cursor_lock);
        let name = name.to_owned();
        let valid_starts = self.valid_starts.clone();
        let from = from.clone();
        blocking("register with the journal", move || {
            let _alone = cursor_lock.lock();
            let reader = JournalReaderCursor::of(&*disk, &name)?;
            valid_starts.check(reader.as_ref(), &from)?;
            if needs.is_none() && reader.is_some_and(|reader| !reader.outrun && !reader.invalidated)
            {
                return Ok(());
            }
            JournalReaderCursor::new(name, needs.unwrap_or(0), 0).write(&*disk)
        })
        .await
    }
}
