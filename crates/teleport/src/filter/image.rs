//! Applies a filter to single rows. The *image* is the source as the filter changes it. Pure.
//!
//! The filter may leave out a row because of its contents. The sink may still hold an earlier version of that row. So
//! if the row comes from the tail, the filter turns it into a delete. If it comes from a scan, the filter skips it.
//!
//! A patch has only part of a row. If a rule needs a missing part, the filter returns an error rather than guess. With
//! Teleport's own schema the source logs whole rows and sends no patches.

use std::collections::BTreeSet;
use std::sync::Arc;

use driftless_core::convert::Bodies;
use driftless_core::error::{Error, Result};
use driftless_core::model::{Batch, Draft, Edit, Op, Row};

use super::{Filter, Needs, Reason, Verdict};

/// LIMIT: how many unknown key prefixes, such as `/foo/`, to name in the log. Teleport has about a hundred prefixes.
pub(super) const FAMILIES: usize = 64;

/// A filter, together with the codecs for the row bodies of the source and the sink.
pub(super) struct Image {
    pub(super) filter: Filter,
    /// Whether the filter has any rule.
    pub(super) has_rules: bool,
    pub(super) source: Arc<dyn Bodies>,
    pub(super) sink: Arc<dyn Bodies>,
}

/// Counts of the changes that were left out, and scratch space.
#[derive(Debug, Default)]
pub(super) struct Pass {
    pub(super) counts: Vec<(Reason, u64)>,
    pub(super) families: BTreeSet<String>,
    key: Vec<u8>,
    value: Vec<u8>,
}

impl Pass {
    fn count(&mut self, why: Reason, key: &[u8]) {
        match self.counts.iter_mut().find(|(known, _)| *known == why) {
            Some((_, count)) => *count += 1,
            None => self.counts.push((why, 1)),
        }
        if why == Reason::Unknown
            && let Some(family) = family(key)
            && self.families.len() < FAMILIES
            && !self.families.contains(family)
        {
            self.families.insert(family.to_owned());
        }
    }
}

/// Returns the first component of a key, such as `/roles/`. It is safe to log, because it names only the kind of item.
fn family(key: &[u8]) -> Option<&str> {
    let rest = key.strip_prefix(b"/")?;
    let len = rest.iter().position(|&byte| byte == b'/')?;
    let plain = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.');
    let named = (1..=40).contains(&len) && rest[..len].iter().all(plain);
    if named {
        std::str::from_utf8(&key[..len + 2]).ok()
    } else {
        None
    }
}

impl Image {
    /// Returns whether a batch can pass unchanged. That requires a filter without rules, and a batch free of the items
    /// that driftless always leaves out, such as Teleport's internal locks.
    pub(super) fn passes(&self, batch: &Batch) -> bool {
        let never =
            |row: Row<'_>| row.op != Op::Clear && self.filter.verdict(row.key) != Verdict::Take;
        !self.has_rules && !batch.rows().any(never)
    }

    /// Returns the edit that the filter makes to a change. `from_tail` is false if the row comes from a store.
    pub(super) fn of(
        &self,
        row: Row<'_>,
        from_tail: bool,
        draft: &mut Draft,
        pass: &mut Pass,
    ) -> Result<Edit> {
        if row.op == Op::Clear {
            return if self.has_rules {
                Err(cleared())
            } else {
                Ok(Edit::Keep)
            };
        }
        let verdict = self.filter.verdict(row.key);
        if let Verdict::Leave(why) = verdict {
            pass.count(why, row.key);
            return Ok(Edit::LeaveOut);
        }
        pass.key.clear();
        let renamed = self.filter.rekey(row.key, &mut pass.key)?;
        if renamed {
            draft.key(&pass.key);
        }
        if row.op == Op::Delete {
            return Ok(if renamed { Edit::Draft } else { Edit::Keep });
        }
        match self.in_image(row, verdict, pass)? {
            Ok(masked) => {
                let drafted = self.draft(row, renamed, masked, draft, pass)?;
                Ok(if drafted { Edit::Draft } else { Edit::Keep })
            }
            Err(Reason::PartOfName) => Err(part_of_name(row.key)),
            Err(why) => {
                pass.count(why, row.key);
                Ok(if from_tail {
                    Edit::Remove
                } else {
                    Edit::LeaveOut
                })
            }
        }
    }

    /// Applies the remaining rules to a row whose key has passed the filter. If the row must be left out, returns the
    /// reason. Otherwise returns whether the row's value was masked; `pass` then holds the masked value.
    fn in_image(
        &self,
        row: Row<'_>,
        verdict: Verdict,
        pass: &mut Pass,
    ) -> Result<Result<bool, Reason>> {
        let needs = self.filter.needs(row.key);
        if let Some(from) = row.from {
            let plain = |key: &[u8]| {
                self.filter.verdict(key) == Verdict::Take
                    && self.filter.needs(key) == Needs::Nothing
            };
            if !(plain(row.key) && plain(from)) {
                return Err(unknown_row());
            }
        }
        if verdict == Verdict::TakeUnlessItExpires {
            match self.source.expires(row)? {
                None => return Err(unknown_row()),
                Some(true) => return Ok(Err(Reason::Class(super::classes::Class::Presence))),
                Some(false) => {}
            }
        }
        if needs == Needs::Nothing {
            return Ok(Ok(false));
        }
        match self.source.value(row)? {
            Some(value) => Ok(self.filter.mask(row.key, &value, &mut pass.value)),
            // The patch does not change the value, and the sink's row already has the replacement.
            None if needs == Needs::Presence => Ok(Ok(false)),
            None => Err(unknown_row()),
        }
    }

    /// Writes the renamed key and the masked value from `pass` into `draft`. Returns false if the row stays unchanged.
    fn draft(
        &self,
        row: Row<'_>,
        renamed: bool,
        masked: bool,
        draft: &mut Draft,
        pass: &mut Pass,
    ) -> Result<bool> {
        let mut drafted = renamed || masked;
        if drafted {
            let (key, value) = (
                renamed.then_some(&pass.key[..]),
                masked.then_some(&pass.value[..]),
            );
            draft.body(|out| self.source.rewrite(row, key, value, out))?;
        }
        if let Some(from) = row.from {
            pass.key.clear();
            if self.filter.rekey(from, &mut pass.key)? {
                draft.from(&pass.key);
                drafted = true;
            }
        }
        Ok(drafted)
    }

    /// Returns whether `row`, a row of the sink, could have come through the filter.
    pub(super) fn holds(&self, row: Row<'_>, pass: &mut Pass) -> Result<bool> {
        match self.filter.verdict_of_image(row.key, &mut pass.key) {
            None | Some(Verdict::Leave(_)) => Ok(false),
            Some(Verdict::Take) => Ok(true),
            Some(Verdict::TakeUnlessItExpires) => Ok(self.sink.expires(row)? != Some(true)),
        }
    }
}

fn cleared() -> Error {
    Error::position_lost(
        "cannot follow the source: it was emptied with TRUNCATE; driftless does not truncate the destination, because \
         that would also remove items outside the filter",
    )
}

fn part_of_name(key: &[u8]) -> Error {
    let prefix = if crate::resource::is_public(key) {
        String::from_utf8_lossy(key)
    } else {
        family(key).unwrap_or_default().into()
    };
    Error::config(format!(
        "cannot give pseudonyms to {prefix}: it has a part of a word in a name, as in `adm*`, \
         which would match nobody; add `exclude: [{prefix:?}]`"
    ))
}

fn unknown_row() -> Error {
    Error::rejected(
        "cannot filter a change: it lacks a part of the row that a rule needs; make the source log whole rows (`alter \
         table kv replica identity full`), then make the replica again",
    )
}

#[cfg(test)]
#[path = "image_tests.rs"]
mod tests;
