//! A pass: lists both sides, and copies the objects that the destination lacks.
//!
//! An object that cannot be copied does not hold up the others. The pass fails at its end, and the next pass begins
//! with that object.

use std::collections::BTreeMap;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use futures_util::TryStreamExt as _;
use tokio::task::JoinSet;

use crate::compare::pairs;
use crate::layout::is_portable;
use crate::store::Object;
use crate::transfer::{Copier, Outcome};

/// LIMIT: after this many failures in a row, a pass assumes that a side is down, and ends.
const MAX_FAILURES: u32 = 32;
/// LIMIT: how many objects a [`Count`] names.
const MAX_NAMES: usize = 20;

/// Counts objects and their bytes, and keeps the first names as examples.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// Number of objects.
    pub objects: u64,
    /// Total size of the objects in bytes.
    pub bytes: u64,
    /// The names of the first twenty objects, with control characters escaped.
    pub names: Vec<String>,
}

impl Count {
    /// Counts one object.
    pub fn add(&mut self, object: &Object) {
        (self.objects, self.bytes) = (self.objects + 1, self.bytes.saturating_add(object.size));
        if self.names.len() < MAX_NAMES {
            self.names.push(object.name.escape_debug().to_string());
        }
    }

    /// Returns the first three names, for a message.
    pub fn examples(&self) -> String {
        self.names[..self.names.len().min(3)].join(", ") + if self.objects > 3 { ", …" } else { "" }
    }
}

/// What a pass or a comparison has found so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The objects of the source.
    pub listed: Count,
    /// Objects that the destination lacked. A pass counts an object here only after it has copied the object.
    pub missing: Count,
    /// Objects whose copy differs. driftless does not replace these copies.
    pub different: Count,
    /// Objects that cannot be copied, because they are unreadable or their names are not portable.
    pub left_out: Count,
    /// Objects that were overwritten at the source, so that they have several versions. Also log files whose copy has
    /// diverged from the source.
    pub rewritten: Count,
    /// The pass has finished with every object up to this name.
    pub done: String,
}

impl Tally {
    /// Counts an object of the source, given its `copy` in the destination. Returns whether it must be copied.
    pub fn needs_copy(&mut self, object: &Object, copy: Option<&Object>) -> bool {
        self.listed.add(object);
        if object.has_later_versions {
            self.rewritten.add(object);
        }
        match copy {
            Some(copy) if copy.size != object.size => self.different.add(object),
            Some(_) => {}
            None if object.is_unreadable || !is_portable(&object.name) => self.left_out.add(object),
            None => return true,
        }
        false
    }
}

/// The copies that a pass has started.
#[derive(Default)]
struct Copies {
    running: JoinSet<(u64, Object, Result<Outcome>)>,
    /// The running copies. Maps an object's number in the listing to the name of the object listed before it.
    open: BTreeMap<u64, String>,
    /// The first object in the listing whose copy failed: its number, the name listed before it, and the error.
    failed: Option<(u64, String, Error)>,
    failures_in_a_row: u32,
}

impl Copies {
    fn finish(&mut self, number: u64, object: &Object, outcome: Result<Outcome>, tally: &mut Tally) {
        let before = self.open.remove(&number).unwrap_or_default();
        self.failures_in_a_row = if outcome.is_ok() { 0 } else { self.failures_in_a_row + 1 };
        match outcome {
            Ok(Outcome::Copied) => tally.missing.add(object),
            Ok(Outcome::Different) => tally.different.add(object),
            Ok(Outcome::Exists) => {}
            Err(_) if self.failed.as_ref().is_some_and(|(earlier, ..)| *earlier < number) => {}
            Err(error) => self.failed = Some((number, before, error)),
        }
    }

    /// Returns the name after which a new pass must resume: the last object before any running or failed copy.
    fn before_unfinished(&self) -> Option<&String> {
        let failed = self.failed.as_ref().map(|(number, before, _)| (number, before));
        self.open.first_key_value().into_iter().chain(failed).min().map(|(_, before)| before)
    }
}

/// Copies the missing objects whose names begin with `prefix` and come after `tally.done`. Adds to `tally`, and calls
/// `progress` after each object. Dropping the future ends all its copies.
///
/// # Errors
/// The error of a listing, or of the earliest object that could not be copied.
pub async fn pass(
    copier: &Arc<Copier>,
    prefix: &str,
    tally: &mut Tally,
    progress: &(dyn Fn(&Tally) + Sync),
) -> Result<()> {
    let after = tally.done.clone();
    let mut pairs = pairs(copier.layout, copier.source.list(prefix, &after), copier.sink.list(prefix, &after));
    let (mut copies, mut last, mut is_listed) = (Copies::default(), after.clone(), false);
    while copies.failures_in_a_row < MAX_FAILURES && !(is_listed && copies.running.is_empty()) {
        tokio::select! {
            biased;
            Some(ended) = copies.running.join_next() => {
                let panicked = |_| Error::bug("cannot copy an object: its task has panicked");
                let (number, object, outcome) = ended.map_err(panicked)?;
                copies.finish(number, &object, outcome, tally);
            }
            pair = pairs.try_next(), if !is_listed && copies.running.len() < copier.parallel => {
                let Some((object, copy)) = pair? else {
                    is_listed = true;
                    continue;
                };
                let before = std::mem::replace(&mut last, object.name.clone());
                if tally.needs_copy(&object, copy.as_ref()) {
                    let (copier, number) = (Arc::clone(copier), tally.listed.objects);
                    copies.open.insert(number, before);
                    copies.running.spawn(async move {
                        let outcome = copier.copy(&object).await;
                        (number, object, outcome)
                    });
                }
            }
        }
        tally.done.clone_from(copies.before_unfinished().unwrap_or(&last));
        progress(tally);
    }
    copies.failed.map_or(Ok(()), |(.., error)| Err(error))
}
