//! Applies a filter to single rows. The *image* is the source as the filter changes it. Pure.
//!
//! The filter may leave out a row because of its contents. The sink may still hold an earlier version of that row. So
//! if the row comes from the tail, the filter turns it into a delete. If it comes from a scan, the filter skips it.
//!
//! A patch has only part of a row. If a rule needs a missing part, the filter returns an error rather than guess. With
//! Teleport's own schema the source logs whole rows and sends no patches.

use std::collections::BTreeSet;
use std::sync::Arc;

use driftless_core::convert::ItemBodyEditor;
use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangeEdit, ChangeOp, ChangeReplacementParts, RowChange};

use super::{ExclusionReason, FilterDecision, FilterValueRequirement, ItemFilter};

/// LIMIT: how many unknown key prefixes, such as `/foo/`, to name in the log. Teleport has about a hundred prefixes.
pub(super) const FAMILIES: usize = 64;

/// A filter, together with the codecs for the row bodies of the source and the sink.
pub(super) struct RowFilter {
    pub(super) filter: ItemFilter,
    /// Whether the filter has any rule.
    pub(super) has_rules: bool,
    pub(super) source: Arc<dyn ItemBodyEditor>,
    pub(super) sink: Arc<dyn ItemBodyEditor>,
}

/// Counts of the changes that were left out, and scratch space.
#[derive(Debug, Default)]
pub(super) struct FilterPassCounters {
    pub(super) counts: Vec<(ExclusionReason, u64)>,
    pub(super) families: BTreeSet<String>,
    key: Vec<u8>,
    value: Vec<u8>,
}

impl FilterPassCounters {
    fn count(&mut self, why: ExclusionReason, key: &[u8]) {
        match self.counts.iter_mut().find(|(known, _)| *known == why) {
            Some((_, count)) => *count += 1,
            None => self.counts.push((why, 1)),
        }
        if why == ExclusionReason::Unknown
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

impl RowFilter {
    /// Returns whether a batch can pass unchanged. That requires a filter without rules, and a batch free of the items
    /// that driftless always leaves out, such as Teleport's internal locks.
    pub(super) fn passes(&self, batch: &ChangeBatch) -> bool {
        let never = |row: RowChange<'_>| {
            row.op != ChangeOp::Clear && self.filter.verdict(row.key) != FilterDecision::Take
        };
        !self.has_rules && !batch.rows().any(never)
    }

    /// Returns the edit that the filter makes to a change. `from_tail` is false if the row comes from a store.
    pub(super) fn of(
        &self,
        row: RowChange<'_>,
        from_tail: bool,
        draft: &mut ChangeReplacementParts,
        pass: &mut FilterPassCounters,
    ) -> Result<ChangeEdit> {
        if row.op == ChangeOp::Clear {
            return if self.has_rules {
                Err(cleared())
            } else {
                Ok(ChangeEdit::Keep)
            };
        }
        let verdict = self.filter.verdict(row.key);
        if let FilterDecision::Leave(why) = verdict {
            pass.count(why, row.key);
            return Ok(ChangeEdit::LeaveOut);
        }
        pass.key.clear();
        let renamed = self.filter.rekey(row.key, &mut pass.key)?;
        if renamed {
            draft.key(&pass.key);
        }
        if row.op == ChangeOp::Delete {
            return Ok(if renamed {
                ChangeEdit::Draft
            } else {
                ChangeEdit::Keep
            });
        }
        match self.in_image(row, verdict, pass)? {
            Ok(masked) => {
                let drafted = self.draft(row, renamed, masked, draft, pass)?;
                Ok(if drafted {
                    ChangeEdit::Draft
                } else {
                    ChangeEdit::Keep
                })
            }
            Err(ExclusionReason::PartOfName) => Err(part_of_name(row.key)),
            Err(why) => {
                pass.count(why, row.key);
                Ok(if from_tail {
                    ChangeEdit::Remove
                } else {
                    ChangeEdit::LeaveOut
                })
            }
        }
    }

    /// Applies the remaining rules to a row whose key has passed the filter. If the row must be left out, returns the
    /// reason. Otherwise returns whether the row's value was masked; `pass` then holds the masked value.
    fn in_image(
        &self,
        row: RowChange<'_>,
        verdict: FilterDecision,
        pass: &mut FilterPassCounters,
    ) -> Result<Result<bool, ExclusionReason>> {
        let needs = self.filter.needs(row.key);
        if let Some(from) = row.from {
            let plain = |key: &[u8]| {
                self.filter.verdict(key) == FilterDecision::Take
                    && self.filter.needs(key) == FilterValueRequirement::Nothing
            };
            if !(plain(row.key) && plain(from)) {
                return Err(unknown_row());
            }
        }
        if verdict == FilterDecision::TakeUnlessItExpires {
            match self.source.expires(row)? {
                None => return Err(unknown_row()),
                Some(true) => {
                    return Ok(Err(ExclusionReason::Class(
                        super::item_classes::ItemClass::Presence,
                    )));
                }
                Some(false) => {}
            }
        }
        if needs == FilterValueRequirement::Nothing {
            return Ok(Ok(false));
        }
        match self.source.value(row)? {
            Some(value) => Ok(self.filter.mask(row.key, &value, &mut pass.value)),
            // The patch does not change the value, and the sink's row already has the replacement.
            None if needs == FilterValueRequirement::Presence => Ok(Ok(false)),
            None => Err(unknown_row()),
        }
    }

    /// Writes the renamed key and the masked value from `pass` into `draft`. Returns false if the row stays unchanged.
    fn draft(
        &self,
        row: RowChange<'_>,
        renamed: bool,
        masked: bool,
        draft: &mut ChangeReplacementParts,
        pass: &mut FilterPassCounters,
    ) -> Result<bool> {
        let mut drafted = renamed || masked;
        if drafted {
            let key = renamed.then_some(&pass.key[..]);
            let value = masked.then_some(&pass.value[..]);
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
    pub(super) fn holds(&self, row: RowChange<'_>, pass: &mut FilterPassCounters) -> Result<bool> {
        match self.filter.verdict_of_image(row.key, &mut pass.key) {
            None | Some(FilterDecision::Leave(_)) => Ok(false),
            Some(FilterDecision::Take) => Ok(true),
            Some(FilterDecision::TakeUnlessItExpires) => Ok(self.sink.expires(row)? != Some(true)),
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
    let prefix = if crate::resource_name::is_public(key) {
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
#[path = "row_filter_tests.rs"]
mod tests;
