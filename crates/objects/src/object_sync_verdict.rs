//! Decides what one object needs, and does it. Most objects are judged by the listings alone.

use std::collections::HashMap;
use std::hash::BuildHasher as _;

use driftless_core::error::{Error, ErrorKind, Result};
use jiff::{SignedDuration, Timestamp};

use crate::object_layout::is_portable;
use crate::object_storage::{ARCHIVED, CONFLICT, ListedObject, ObjectSkipReason, find};
use crate::object_transfer::{ObjectCopier, TransferFailure};

/// LIMIT: by how much the times of two stores may mislead: their clocks differ, and a copy is written after it was read.
/// Also how long [`ObjectSyncVerdictCache`] are kept.
const RECENT: SignedDuration = SignedDuration::from_hours(1);
/// LIMIT: entries in [`ObjectSyncVerdictCache`], about 2 MB.
const MAX_VERDICTS: usize = 100_000;
/// LIMIT: after this many archived objects have refused a read, only those that a listing shows as restored are tried.
const MAX_ARCHIVED: usize = 100;
/// LIMIT: bytes of an object that is replaced. A summary has some kilobytes.
const MAX_REPLACED: u64 = 16 << 20;

/// What a pass does.
#[derive(Clone, Copy, Debug)]
pub struct ObjectSyncMode {
    /// Whether it writes what the destination lacks, or only counts it.
    pub writes: bool,
    /// Whether it reads all bytes of objects that both sides have.
    pub contents: bool,
    /// If set, it skips the objects that were last written before this time.
    pub since: Option<Timestamp>,
}

impl ObjectSyncMode {
    /// Brings the destination up to date.
    pub const COPY: Self = Self {
        writes: true,
        contents: false,
        since: None,
    };
}

/// What a pass has found out about an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObjectSyncVerdict {
    /// The destination has it, or the final version of a pending one.
    Present,
    /// The destination has its name and size, but one side cannot be read.
    Uncompared,
    Missing,
    Outdated,
    /// The copy differs, and must not be replaced.
    Different,
    LeftOut(ObjectSkipReason),
}

/// The verdicts that have cost requests, so that the next listing need not repeat these.
#[derive(Default)]
pub struct ObjectSyncVerdictCache {
    since: Timestamp,
    known: HashMap<u64, ObjectSyncVerdict>,
    archived: usize,
}

impl ObjectSyncVerdictCache {
    fn key(&self, object: &ListedObject, copy: Option<&ListedObject>) -> u64 {
        self.known.hasher().hash_one((
            &object.name,
            &object.tag,
            object.obstacle,
            copy.map(|copy| &copy.tag),
        ))
    }
}

fn is_recent(object: &ListedObject, now: Timestamp) -> bool {
    object
        .modified
        .is_none_or(|at| now.duration_since(at) < RECENT)
}

impl ObjectCopier {
    /// Returns the verdict, unless it needs requests.
    pub(crate) fn judge(
        &self,
        object: &ListedObject,
        copy: Option<&ListedObject>,
        task: ObjectSyncMode,
        now: Timestamp,
    ) -> Option<ObjectSyncVerdict> {
        let mut verdicts = self.verdicts.lock();
        if now.duration_since(verdicts.since).abs() > RECENT || verdicts.known.len() > MAX_VERDICTS
        {
            *verdicts = ObjectSyncVerdictCache {
                since: now,
                ..ObjectSyncVerdictCache::default()
            };
        }
        let obstacle = if is_portable(&object.name) {
            object.obstacle
        } else {
            Some(ObjectSkipReason::Name)
        };
        let blocking = obstacle
            .filter(|one| *one != ObjectSkipReason::Archived || verdicts.archived >= MAX_ARCHIVED);
        let listed = match (copy, blocking) {
            (Some(copy), Some(ObjectSkipReason::Archived)) if copy.size == object.size => {
                Some(if task.contents {
                    ObjectSyncVerdict::Uncompared
                } else {
                    ObjectSyncVerdict::Present
                })
            }
            (_, Some(obstacle)) => Some(ObjectSyncVerdict::LeftOut(obstacle)),
            (None, None) => {
                let is_new = object
                    .modified
                    .is_some_and(|at| now.duration_since(at).as_secs() < 5);
                (!task.writes && obstacle.is_none() && !is_new)
                    .then_some(ObjectSyncVerdict::Missing)
            }
            (Some(copy), None) if self.may_change(object, copy) => {
                let is_settled = copy.size == object.size
                    && object.modified < copy.modified
                    && !is_recent(object, now);
                (is_settled && !task.contents).then_some(ObjectSyncVerdict::Present)
            }
            (Some(copy), None) if copy.size != object.size => Some(ObjectSyncVerdict::Different),
            (Some(_), None) => {
                (task.writes || !task.contents).then_some(ObjectSyncVerdict::Present)
            }
        };
        listed.or_else(|| verdicts.known.get(&verdicts.key(object, copy)).copied())
    }

    fn may_change(&self, object: &ListedObject, copy: &ListedObject) -> bool {
        let is_mutable = self.source.is_mutable(&object.name) || self.sink.is_mutable(&object.name);
        is_mutable && object.size.max(copy.size) <= MAX_REPLACED
    }

    /// Finds the verdict with requests. If `task` writes, an object that was missing or outdated no longer is.
    pub(crate) async fn examine(
        &self,
        object: &ListedObject,
        copy: Option<&ListedObject>,
        task: ObjectSyncMode,
    ) -> Result<ObjectSyncVerdict> {
        let _turn = self.turn(&object.name).await;
        let found = match copy {
            None if task.writes => self.copy(object).await,
            None => self.confirm_missing(object).await,
            Some(copy) if self.may_change(object, copy) => self.refresh(object, copy, task).await,
            Some(copy) => self.compare(object, copy).await,
        };
        let has = |error: &Error, code| error.code() == Some(code);
        let verdict = match found {
            Ok(verdict) if copy.is_none() || verdict == ObjectSyncVerdict::Outdated => {
                return Ok(verdict);
            }
            Ok(verdict) => verdict,
            Err(TransferFailure::Source(error) | TransferFailure::Sink(error))
                if has(&error, ARCHIVED) && copy.is_some_and(|copy| copy.size == object.size) =>
            {
                ObjectSyncVerdict::Uncompared
            }
            Err(TransferFailure::Source(error)) if has(&error, ARCHIVED) => {
                ObjectSyncVerdict::LeftOut(ObjectSkipReason::Archived)
            }
            // Not remembered: an operator who has granted the permission is waiting.
            Err(TransferFailure::Source(error)) if error.kind() == ErrorKind::Refused => {
                return Ok(ObjectSyncVerdict::LeftOut(ObjectSkipReason::Denied));
            }
            Err(TransferFailure::Sink(error)) if has(&error, CONFLICT) => {
                ObjectSyncVerdict::LeftOut(ObjectSkipReason::Conflict)
            }
            Err(TransferFailure::Source(error) | TransferFailure::Sink(error)) => {
                return Err(error);
            }
        };
        let mut verdicts = self.verdicts.lock();
        let key = verdicts.key(object, copy);
        verdicts.known.insert(key, verdict);
        verdicts.archived +=
            usize::from(verdict == ObjectSyncVerdict::LeftOut(ObjectSkipReason::Archived));
        Ok(verdict)
    }

    /// The object may be archived, or so new that a running pipeline has copied it since the listing.
    async fn confirm_missing(
        &self,
        object: &ListedObject,
    ) -> Result<ObjectSyncVerdict, TransferFailure> {
        if object.obstacle.is_some() {
            self.source
                .read(object, 0..object.size.min(1))
                .await
                .map_err(TransferFailure::Source)?;
        }
        let has_arrived = matches!(find(&*self.sink, &object.name).await, Ok(Some(copy)) if copy.size == object.size);
        Ok(if has_arrived {
            ObjectSyncVerdict::Present
        } else {
            ObjectSyncVerdict::Missing
        })
    }

    /// Compares an object that Teleport overwrites, and replaces an outdated copy.
    async fn refresh(
        &self,
        object: &ListedObject,
        copy: &ListedObject,
        task: ObjectSyncMode,
    ) -> Result<ObjectSyncVerdict, TransferFailure> {
        let _memory = self.budget.take(object.size + copy.size).await;
        let (ours, theirs) = tokio::join!(
            self.source.open(object, object.size),
            self.sink.open(copy, copy.size)
        );
        let (bytes, attributes) = ours.map_err(TransferFailure::Source)?;
        let (old_bytes, old) = theirs?;
        // A promoted cluster may have written the copy.
        let is_superseded =
            copy.modified.map(Timestamp::as_second) > object.modified.map(Timestamp::as_second);
        let [is_truncated, was_truncated] = [&bytes, &old_bytes]
            .map(|one| bytes != old_bytes && self.layout.is_truncated(&object.name, one));
        let loses_more = is_truncated && (!was_truncated || bytes.len() < old_bytes.len());
        let verdict = match (attributes.is_pending(), old.is_pending()) {
            (true, false) => ObjectSyncVerdict::Present,
            _ if loses_more => ObjectSyncVerdict::LeftOut(ObjectSkipReason::Superseded),
            (false, true) if self.layout.is_summary(&object.name) => ObjectSyncVerdict::Outdated,
            _ if bytes == old_bytes => ObjectSyncVerdict::Present,
            _ if self.source.is_mutable(&object.name) != self.sink.is_mutable(&object.name) => {
                ObjectSyncVerdict::LeftOut(ObjectSkipReason::Overwritten)
            }
            (false, false) if is_superseded && !was_truncated => {
                ObjectSyncVerdict::LeftOut(ObjectSkipReason::Superseded)
            }
            _ => ObjectSyncVerdict::Outdated,
        };
        if verdict == ObjectSyncVerdict::Outdated && task.writes {
            self.sink.replace(copy, bytes, &attributes).await?;
            (self.created)(object);
        }
        Ok(verdict)
    }
}
