//! Decides which items of a source reach a sink, under which keys and with which values.
//!
//! A filter turns one store into another: the *image* of the source. Some items are missing in it, some have other
//! keys, and some have other values. The filter is applied where the source is read ([`transforms()`]), so the engine
//! sees the image as if it were the source. Nothing that is left out or masked ever reaches a lane, a comparison or a
//! log.
//!
//! The engine sees the sink through the same filter. If the filter could never have copied an item of the sink, that
//! item belongs to another program. driftless neither removes nor counts it.
//!
//! The filter looks only at an item's source key, its expiry and, to replace a field, its value. It never looks at
//! earlier changes. So the tail, a scan and a comparison all decide alike.
//!
//! If several rules match a key, the longest prefix wins. `exclude` wins over classes. An `include` prefix wins over a
//! class only if the prefix covers all of the key's bytes that determine the class.
//!
//! All of this is pure, except [`transforms()`] and [`PseudonymizedKeyStore`].

mod expression_names;
pub mod filter_rules;
mod filter_transforms;
pub mod item_classes;
mod json_edit;
pub(crate) mod prefix_map;
mod prefix_rename;
mod pseudonymized_source;
pub mod pseudonyms;
mod range_merge;
mod row_filter;
pub mod unmatched_fields;

use driftless_core::error::{Error, Result};
use filter_rules::{FilterProfile, FilterRules, NEVER, ValueSubstitution};
pub use filter_transforms::transforms;
use item_classes::ItemClass;
use json_edit::NotJson;
use prefix_map::PrefixMap;
use prefix_rename::PrefixRenamer;
pub use pseudonymized_source::PseudonymizedKeyStore;
use pseudonyms::Pseudonymizer;

use crate::vital_items::is_vital;

/// The rules of a stream, prepared for fast decisions.
#[derive(Debug)]
pub struct ItemFilter {
    /// The prefixes in `include` (true) and `exclude` (false).
    named: PrefixMap<bool>,
    /// Whether the filter copies a key that matches no prefix in `include` or `exclude`.
    others: bool,
    drop: Vec<ItemClass>,
    profile: Option<FilterProfile>,
    masks: PrefixMap<ValueMask>,
    removed: Vec<(ItemClass, MaskedField)>,
    renaming: PrefixRenamer,
    pseudonyms: Option<Pseudonymizer>,
}

/// Whether the filter copies an item, judged by its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterDecision {
    /// The item is copied to the sink.
    Take,
    /// The item is copied to the sink, unless it expires.
    TakeUnlessItExpires,
    /// The item is left out.
    Leave(ExclusionReason),
}

/// Why an item is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ExclusionReason {
    /// The item is never replicated, whatever the configuration: its key is empty, or is one of Teleport's internal
    /// locks.
    Never,
    /// The item's prefix is excluded, or not included.
    Prefix,
    /// The item's class is excluded.
    Class(ItemClass),
    /// The item has no known class, and the profile copies only known classes.
    Unknown,
    /// A field of the value should be replaced, but the value is not JSON.
    NotJson,
    /// The value has a part of a word in a name, as in `adm*`, which would match no pseudonym.
    PartOfName,
}

impl ExclusionReason {
    /// Returns the name of the reason, in one word.
    pub fn name(self) -> &'static str {
        match self {
            Self::Never => "never",
            Self::Prefix => "prefix",
            Self::Class(class) => class.name(),
            Self::Unknown => "unknown",
            Self::NotJson => "not_json",
            Self::PartOfName => "part_of_name",
        }
    }
}

/// The replacement for values under a prefix.
#[derive(Clone, Debug)]
enum ValueMask {
    Value(Vec<u8>),
    Fields(Vec<MaskedField>),
}

#[derive(Clone, Debug)]
struct MaskedField {
    path: Vec<String>,
    json: Option<String>,
}

/// What a filter must know about an item's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterValueRequirement {
    /// The filter needs no part of the value.
    Nothing,
    /// The filter replaces the whole value, so it needs to know only whether the change includes a value.
    Presence,
    /// The filter needs the whole value.
    Value,
}

impl ItemFilter {
    /// Prepares the rules of a stream.
    ///
    /// # Errors
    /// Config, if the rules contradict each other.
    pub fn new(rules: &FilterRules) -> Result<Self> {
        rules.check().map_err(|(key, what)| {
            Error::config(format!("cannot use the filter: `{key}` {what}"))
        })?;
        let named = |prefixes: &[String], taken| {
            prefixes
                .iter()
                .map(move |prefix| (prefix.as_bytes().to_vec(), taken))
                .collect::<Vec<_>>()
        };
        let removed = rules.profile.iter().flat_map(|profile| {
            ItemClass::ALL.into_iter().filter_map(|class| {
                let path = profile
                    .removes(class)?
                    .iter()
                    .map(|&name| name.to_owned())
                    .collect();
                Some((class, MaskedField { path, json: None }))
            })
        });
        Ok(Self {
            named: PrefixMap::new(
                [named(&rules.include, true), named(&rules.exclude, false)].concat(),
            ),
            others: rules.profile.is_some() || rules.include.is_empty(),
            drop: rules.drop.clone(),
            profile: rules.profile,
            masks: masks(rules),
            removed: removed.collect(),
            renaming: PrefixRenamer::new(&rules.rename),
            pseudonyms: rules.pseudonyms.clone(),
        })
    }

    /// Decides whether to copy the item that has `key` at the source.
    pub fn verdict(&self, key: &[u8]) -> FilterDecision {
        if key.starts_with(NEVER.as_bytes()) || key.is_empty() {
            return FilterDecision::Leave(ExclusionReason::Never);
        }
        let named = self.named.longest(key);
        if let Some((_, false)) = named {
            return FilterDecision::Leave(ExclusionReason::Prefix);
        }
        if self.profile.is_some() || !self.drop.is_empty() {
            let classified = item_classes::of(key);
            let kind_len = match classified {
                Some(classified) => classified.len,
                // Its first component.
                None => 1 + key[1..].iter().take_while(|byte| **byte != b'/').count(),
            };
            let is_forbidden = self.profile.is_some() && is_vital(key);
            let is_named = !is_forbidden && named.is_some_and(|(len, _)| len >= kind_len);
            if !is_named
                && let Some(verdict) =
                    self.verdict_of_class(classified.map(|classified| classified.class))
            {
                return verdict;
            }
        }
        if named.is_some() || self.others {
            FilterDecision::Take
        } else {
            FilterDecision::Leave(ExclusionReason::Prefix)
        }
    }

    /// Decides about the items of a class. Returns `None` if no rule covers the class.
    fn verdict_of_class(&self, class: Option<ItemClass>) -> Option<FilterDecision> {
        match (class, self.profile) {
            (None, None) => None,
            (None, Some(_)) => Some(FilterDecision::Leave(ExclusionReason::Unknown)),
            (Some(class), Some(profile)) if !profile.takes(class) => {
                Some(FilterDecision::Leave(ExclusionReason::Class(class)))
            }
            (Some(ItemClass::Presence), _) if self.drop.contains(&ItemClass::Presence) => {
                Some(FilterDecision::TakeUnlessItExpires)
            }
            (Some(class), _) if self.drop.contains(&class) => {
                Some(FilterDecision::Leave(ExclusionReason::Class(class)))
            }
            (Some(_), _) => None,
        }
    }

    /// Like [`Self::verdict`], but for `image`, a key at the sink: undoes the renaming first. Returns `None` if no
    /// source key maps to `image`.
    pub fn verdict_of_image(&self, image: &[u8], scratch: &mut Vec<u8>) -> Option<FilterDecision> {
        Some(self.verdict(self.renaming.reverse(image, scratch)?))
    }

    /// Appends the sink's key for `key` to `out`. Returns false if the key stays.
    pub(crate) fn rekey(&self, key: &[u8], out: &mut Vec<u8>) -> Result<bool> {
        let Some(key) = self
            .pseudonyms
            .as_ref()
            .and_then(|pseudonyms| pseudonyms.key(key))
        else {
            return self.renaming.forward(key, out);
        };
        if !self.renaming.forward(&key, out)? {
            out.extend(key);
        }
        Ok(true)
    }

    /// Returns what the filter must know about the value of `key`. Call this only for a key that the filter takes.
    pub fn needs(&self, key: &[u8]) -> FilterValueRequirement {
        match self.masks.longest(key) {
            Some((_, ValueMask::Value(_))) => FilterValueRequirement::Presence,
            Some((_, ValueMask::Fields(_))) => FilterValueRequirement::Value,
            None if self.pseudonyms.is_some() || self.removed(key).is_some() => {
                FilterValueRequirement::Value
            }
            None => FilterValueRequirement::Nothing,
        }
    }

    /// Applies the replacement rules to the `value` of `key`. Returns true if `out` now holds a changed value. Returns
    /// false if the value stays; then ignore `out`. Call this only for a key that the filter takes.
    ///
    /// # Errors
    /// The reason, if the item must be left out.
    pub fn mask(
        &self,
        key: &[u8],
        value: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<bool, ExclusionReason> {
        let fields = match self.masks.longest(key) {
            Some((_, ValueMask::Value(fixed))) => {
                out.clear();
                out.extend_from_slice(fixed);
                return Ok(value != fixed);
            }
            Some((_, ValueMask::Fields(fields))) => fields.as_slice(),
            None => &[],
        };
        let mut masked = self
            .pseudonyms
            .as_ref()
            .map_or(Ok(false), |pseudonyms| pseudonyms.value(value, out))?;
        let mut next = Vec::new();
        for MaskedField { path, json } in self.removed(key).into_iter().chain(fields) {
            let now = if masked { out.as_slice() } else { value };
            next.clear();
            match json_edit::set(now, path, json.as_deref(), &mut next) {
                Ok(true) => {
                    std::mem::swap(out, &mut next);
                    masked = true;
                }
                Ok(false) => {}
                Err(NotJson) => return Err(ExclusionReason::NotJson),
            }
        }
        Ok(masked)
    }

    /// Returns the field that the profile removes from the item with this key.
    fn removed(&self, key: &[u8]) -> Option<&MaskedField> {
        let class = if self.removed.is_empty() {
            None
        } else {
            item_classes::of(key)
        }?
        .class;
        self.removed
            .iter()
            .find(|(removed, _)| *removed == class)
            .map(|(_, field)| field)
    }
}

/// Combines the `replace` rules into one mask for each prefix. Several rules can match one prefix. A rule that replaces
/// the whole value wins; among such rules, the longest prefix wins. Otherwise each matching rule replaces its field, in
/// the order of the configuration.
fn masks(rules: &FilterRules) -> PrefixMap<ValueMask> {
    PrefixMap::new(rules.replace.iter().map(|named| {
        let over = rules
            .replace
            .iter()
            .filter(|rule| named.prefix.starts_with(&rule.prefix));
        let whole = over.clone().filter_map(|rule| match &rule.with {
            ValueSubstitution::Value(value) => Some((rule.prefix.len(), value)),
            ValueSubstitution::Field { .. } => None,
        });
        let fields = over.filter_map(|rule| match &rule.with {
            ValueSubstitution::Value(_) => None,
            ValueSubstitution::Field { path, json } => Some(MaskedField {
                path: path.clone(),
                json: json.clone(),
            }),
        });
        let mask = match whole.max_by_key(|(len, _)| *len) {
            Some((_, value)) => ValueMask::Value(value.clone()),
            None => ValueMask::Fields(fields.collect()),
        };
        (named.prefix.clone().into_bytes(), mask)
    }))
}

#[cfg(test)]
mod tests;
