//! A pass: lists both sides, and copies the objects that the destination lacks.
//!
//! An object that cannot be copied does not hold up the others. It is counted, and the next pass tries it again.

use std::collections::BTreeMap;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use jiff::Timestamp;
use tokio::task::JoinSet;

use crate::listing_merge::pairs;
use crate::object_storage::{ListedObject, ObjectSkipReason};
use crate::object_sync_verdict::{ObjectSyncMode, ObjectSyncVerdict};
use crate::object_transfer::ObjectCopier;

/// LIMIT: after this many failures in a row, a pass asks whether a side is down.
const MAX_FAILURES: u64 = 32;
/// LIMIT: it also ends if they have this many bytes. A full destination would waste a download of the whole source.
const MAX_FAILED_BYTES: u64 = 4 << 30;
/// LIMIT: how many objects an [`ObjectCount`] names.
const MAX_NAMES: usize = 20;

/// Counts objects and their bytes, and keeps the first names as examples.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObjectCount {
    /// Number of objects.
    pub objects: u64,
    /// Total size of the objects in bytes.
    pub bytes: u64,
    /// The names of the first twenty objects, with control characters escaped.
    pub names: Vec<String>,
}

impl ObjectCount {
    /// Counts one object.
    fn add(&mut self, object: &ListedObject) {
        self.objects += 1;
        self.bytes = self.bytes.saturating_add(object.size);
        if self.names.len() < MAX_NAMES {
            self.names.push(object.name.escape_debug().to_string());
        }
    }

    /// Returns the first three names, for a message.
    pub fn examples(&self) -> String {
        self.names[..self.names.len().min(3)].join(", ")
            + if self.objects > 3 { ", …" } else { "" }
    }
}

/// What a pass has found so far.
#[derive(Debug, Default)]
pub struct ObjectSyncCounts {
    /// The objects of the source.
    pub listed: ObjectCount,
    /// Objects that the destination lacked. A pass that writes counts them after it has copied them.
    pub missing: ObjectCount,
    /// The same for objects that Teleport has overwritten since they were copied.
    pub outdated: ObjectCount,
    /// Objects whose copy differs. driftless does not replace these copies.
    pub different: ObjectCount,
    /// Objects of which only name and size could be compared.
    pub uncompared: ObjectCount,
    /// Objects that cannot be copied.
    pub left_out: BTreeMap<ObjectSkipReason, ObjectCount>,
    /// Objects whose requests have failed.
    pub failed: ObjectCount,
    /// The error of the last of them.
    pub error: Option<Error>,
    /// Objects that have several versions at the source, although Teleport writes them once.
    pub rewritten: ObjectCount,
    /// The pass has finished with every object up to this name.
    pub done: String,
}

impl ObjectSyncCounts {
    fn add(&mut self, object: &ListedObject, verdict: Result<ObjectSyncVerdict>) {
        self.listed.add(object);
        if object.has_later_versions {
            self.rewritten.add(object);
        }
        match verdict {
            Ok(ObjectSyncVerdict::Present) => {}
            Ok(ObjectSyncVerdict::Uncompared) => self.uncompared.add(object),
            Ok(ObjectSyncVerdict::Missing) => self.missing.add(object),
            Ok(ObjectSyncVerdict::Outdated) => self.outdated.add(object),
            Ok(ObjectSyncVerdict::Different) => self.different.add(object),
            Ok(ObjectSyncVerdict::LeftOut(obstacle)) => {
                self.left_out.entry(obstacle).or_default().add(object)
            }
            Err(error) => {
                self.failed.add(object);
                self.error = Some(error);
            }
        }
    }

    /// Returns the number of objects that were left out or have failed, and their bytes.
    pub fn uncopied(&self) -> (u64, u64) {
        let all = self.left_out.values().chain([&self.failed]);
        all.fold((0, 0), |(objects, bytes), count| {
            (objects + count.objects, count.bytes.saturating_add(bytes))
        })
    }
}

/// Does `task` for the objects whose names begin with `prefix` and come after `tally.done`. Adds to `tally`, and calls
/// `progress` after each object. Dropping the future ends all its copies.
///
/// # Errors
/// If a side is down. A later pass with the same tally goes on after the objects that have failed.
pub async fn pass(
    copier: &Arc<ObjectCopier>,
    task: ObjectSyncMode,
    prefix: &str,
    tally: &mut ObjectSyncCounts,
    progress: &(dyn Fn(&ObjectSyncCounts) + Sync),
) -> Result<()> {
    let ObjectCopier { source, sink, .. } = &**copier;
    let after = tally.done.clone();
    let now = Timestamp::now();
    let copies = if task.writes || sink.exists().await? {
        sink.list(prefix, &after)
    } else {
        stream::empty().boxed()
    };
    let mut pairs = pairs(copier.layout, source.list(prefix, &after), copies);
    // `open` maps the number of each running object to the name that was listed before it.
    let mut running = JoinSet::<(u64, ListedObject, Result<ObjectSyncVerdict>)>::new();
    let mut open = BTreeMap::new();
    let mut last = after.clone();
    let mut number = 0;
    let mut is_listed = false;
    let mut failures = ObjectCount::default();
    while !(is_listed && running.is_empty()) {
        tokio::select! {
            biased;
            Some(ended) = running.join_next() => {
                let panicked = |_| Error::bug("cannot copy an object: its task has panicked");
                let (number, object, verdict) = ended.map_err(panicked)?;
                open.remove(&number);
                if verdict.is_ok() { failures = ObjectCount::default() } else { failures.add(&object) }
                if let Err(error) = &verdict && failures.objects.is_multiple_of(MAX_FAILURES) {
                    let exist = tokio::try_join!(source.exists(), sink.exists())?;
                    if exist != (true, true) || failures.bytes > MAX_FAILED_BYTES {
                        return Err(Error::new(error.kind(), error.to_string()));
                    }
                }
                tally.add(&object, verdict);
            }
            pair = pairs.try_next(), if !is_listed && running.len() < copier.parallel => {
                let Some((object, copy)) = pair? else {
                    is_listed = true;
                    continue;
                };
                let before = std::mem::replace(&mut last, object.name.clone());
                if object.modified.is_some() && object.modified < task.since {
                    tally.add(&object, Ok(ObjectSyncVerdict::Present));
                } else if let Some(verdict) = copier.judge(&object, copy.as_ref(), task, now) {
                    tally.add(&object, Ok(verdict));
                } else {
                    let copier = Arc::clone(copier);
                    number += 1;
                    open.insert(number, before);
                    running.spawn(async move {
                        let verdict = copier.examine(&object, copy.as_ref(), task).await;
                        (number, object, verdict)
                    });
                }
            }
        }
        tally.done.clone_from(open.values().next().unwrap_or(&last));
        progress(tally);
    }
    Ok(())
}
