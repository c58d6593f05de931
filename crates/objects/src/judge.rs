//! Decides what one object needs, and does it. Most objects are judged by the listings alone.

use std::collections::HashMap;
use std::hash::BuildHasher as _;

use driftless_core::error::{Error, Fault, Result};
use jiff::{SignedDuration, Timestamp};

use crate::layout::is_portable;
use crate::store::{ARCHIVED, CONFLICT, Object, Obstacle, find};
use crate::transfer::{Copier, Failure};

/// LIMIT: by how much the times of two stores may mislead: their clocks differ, and a copy is written after it was read.
/// Also how long [`Verdicts`] are kept.
const RECENT: SignedDuration = SignedDuration::from_hours(1);
/// LIMIT: entries in [`Verdicts`], about 2 MB.
const MAX_VERDICTS: usize = 100_000;
/// LIMIT: after this many archived objects have refused a read, only those that a listing shows as restored are tried.
const MAX_ARCHIVED: usize = 100;
/// LIMIT: bytes of an object that is replaced. A summary has some kilobytes.
const MAX_REPLACED: u64 = 16 << 20;

/// What a pass does.
#[derive(Clone, Copy, Debug)]
pub struct Task {
    /// Whether it writes what the destination lacks, or only counts it.
    pub writes: bool,
    /// Whether it reads all bytes of objects that both sides have.
    pub contents: bool,
}

impl Task {
    /// Brings the destination up to date.
    pub const COPY: Self = Self {
        writes: true,
        contents: false,
    };
}

/// What a pass has found out about an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The destination has it, or the final version of a pending one.
    Present,
    /// The destination has its name and size, but one side cannot be read.
    Uncompared,
    Missing,
    Outdated,
    /// The copy differs, and must not be replaced.
    Different,
    LeftOut(Obstacle),
}

/// The verdicts that have cost requests, so that the next listing need not repeat these.
#[derive(Default)]
pub struct Verdicts {
    since: Timestamp,
    known: HashMap<u64, Verdict>,
    archived: usize,
}

impl Verdicts {
    fn key(&self, object: &Object, copy: Option<&Object>) -> u64 {
        self.known.hasher().hash_one((
            &object.name,
            &object.tag,
            object.obstacle,
            copy.map(|copy| &copy.tag),
        ))
    }
}

fn is_recent(object: &Object, now: Timestamp) -> bool {
    object
        .modified
        .is_none_or(|at| now.duration_since(at) < RECENT)
}

impl Copier {
    /// Returns the verdict, unless it needs requests.
    pub(crate) fn judge(
        &self,
        object: &Object,
        copy: Option<&Object>,
        task: Task,
        now: Timestamp,
    ) -> Option<Verdict> {
        let mut verdicts = self.verdicts.lock();
        if now.duration_since(verdicts.since).abs() > RECENT || verdicts.known.len() > MAX_VERDICTS
        {
            *verdicts = Verdicts {
                since: now,
                ..Verdicts::default()
            };
        }
        let obstacle = if is_portable(&object.name) {
            object.obstacle
        } else {
            Some(Obstacle::Name)
        };
        let blocking =
            obstacle.filter(|one| *one != Obstacle::Archived || verdicts.archived >= MAX_ARCHIVED);
        let listed = match (copy, blocking) {
            (Some(copy), Some(Obstacle::Archived)) if copy.size == object.size => {
                Some(if task.contents {
                    Verdict::Uncompared
                } else {
                    Verdict::Present
                })
            }
            (_, Some(obstacle)) => Some(Verdict::LeftOut(obstacle)),
            (None, None) => {
                let is_new = object
                    .modified
                    .is_some_and(|at| now.duration_since(at).as_secs() < 5);
                (!task.writes && obstacle.is_none() && !is_new).then_some(Verdict::Missing)
            }
            (Some(copy), None) if self.may_change(object, copy) => {
                let is_settled = copy.size == object.size
                    && object.modified < copy.modified
                    && !is_recent(object, now);
                (is_settled && !task.contents).then_some(Verdict::Present)
            }
            (Some(copy), None) if copy.size != object.size => Some(Verdict::Different),
            (Some(_), None) => (task.writes || !task.contents).then_some(Verdict::Present),
        };
        listed.or_else(|| verdicts.known.get(&verdicts.key(object, copy)).copied())
    }

    fn may_change(&self, object: &Object, copy: &Object) -> bool {
        let is_mutable = self.source.is_mutable(&object.name) || self.sink.is_mutable(&object.name);
        is_mutable && object.size.max(copy.size) <= MAX_REPLACED
    }

    /// Finds the verdict with requests. If `task` writes, an object that was missing or outdated no longer is.
    pub(crate) async fn examine(
        &self,
        object: &Object,
        copy: Option<&Object>,
        task: Task,
    ) -> Result<Verdict> {
        let _turn = self.turn(&object.name).await;
        let found = match copy {
            None if task.writes => self.copy(object).await,
            None => self.confirm_missing(object).await,
            Some(copy) if self.may_change(object, copy) => self.refresh(object, copy, task).await,
            Some(copy) => self.compare(object, copy).await,
        };
        let has = |error: &Error, code| error.code() == Some(code);
        let verdict = match found {
            Ok(verdict) if copy.is_none() || verdict == Verdict::Outdated => return Ok(verdict),
            Ok(verdict) => verdict,
            Err(Failure::Source(error) | Failure::Sink(error))
                if has(&error, ARCHIVED) && copy.is_some_and(|copy| copy.size == object.size) =>
            {
                Verdict::Uncompared
            }
            Err(Failure::Source(error)) if has(&error, ARCHIVED) => {
                Verdict::LeftOut(Obstacle::Archived)
            }
            // Not remembered: an operator who has granted the permission is waiting.
            Err(Failure::Source(error)) if error.fault() == Fault::Refused => {
                return Ok(Verdict::LeftOut(Obstacle::Denied));
            }
            Err(Failure::Sink(error)) if has(&error, CONFLICT) => {
                Verdict::LeftOut(Obstacle::Conflict)
            }
            Err(Failure::Source(error) | Failure::Sink(error)) => return Err(error),
        };
        let mut verdicts = self.verdicts.lock();
        let key = verdicts.key(object, copy);
        verdicts.known.insert(key, verdict);
        verdicts.archived += usize::from(verdict == Verdict::LeftOut(Obstacle::Archived));
        Ok(verdict)
    }

    /// The object may be archived, or so new that a running pipeline has copied it since the listing.
    async fn confirm_missing(&self, object: &Object) -> Result<Verdict, Failure> {
        if object.obstacle.is_some() {
            self.source
                .read(object, 0..object.size.min(1))
                .await
                .map_err(Failure::Source)?;
        }
        let has_arrived = matches!(find(&*self.sink, &object.name).await, Ok(Some(copy)) if copy.size == object.size);
        Ok(if has_arrived {
            Verdict::Present
        } else {
            Verdict::Missing
        })
    }

    /// Compares an object that Teleport overwrites, and replaces an outdated copy.
    async fn refresh(
        &self,
        object: &Object,
        copy: &Object,
        task: Task,
    ) -> Result<Verdict, Failure> {
        let _memory = self.budget.take(object.size + copy.size).await;
        let (ours, theirs) = tokio::join!(
            self.source.open(object, object.size),
            self.sink.open(copy, copy.size)
        );
        let ((bytes, attributes), (old_bytes, old)) = (ours.map_err(Failure::Source)?, theirs?);
        // A promoted cluster may have written the copy.
        let is_superseded =
            copy.modified.map(Timestamp::as_second) > object.modified.map(Timestamp::as_second);
        let [is_truncated, was_truncated] = [&bytes, &old_bytes]
            .map(|one| bytes != old_bytes && self.layout.is_truncated(&object.name, one));
        let loses_more = is_truncated && (!was_truncated || bytes.len() < old_bytes.len());
        let verdict = match (attributes.is_pending(), old.is_pending()) {
            (true, false) => Verdict::Present,
            _ if loses_more => Verdict::LeftOut(Obstacle::Superseded),
            (false, true) if self.layout.is_summary(&object.name) => Verdict::Outdated,
            _ if bytes == old_bytes => Verdict::Present,
            _ if self.source.is_mutable(&object.name) != self.sink.is_mutable(&object.name) => {
                Verdict::LeftOut(Obstacle::Overwritten)
            }
            (false, false) if is_superseded && !was_truncated => {
                Verdict::LeftOut(Obstacle::Superseded)
            }
            _ => Verdict::Outdated,
        };
        if verdict == Verdict::Outdated && task.writes {
            self.sink.replace(copy, bytes, &attributes).await?;
            (self.created)(object);
        }
        Ok(verdict)
    }
}
