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
//! All of this is pure, except [`transforms()`] and [`OneWayKeys`].

pub mod classes;
mod expression;
pub mod fields;
mod image;
mod json;
mod one_way;
pub(crate) mod prefixes;
pub mod pseudonyms;
mod ranges;
mod rename;
pub mod rules;
mod transforms;

use classes::Class;
use driftless_core::error::{Error, Result};
use json::NotJson;
pub use one_way::OneWayKeys;
use prefixes::Prefixes;
use pseudonyms::Pseudonyms;
use rename::Renaming;
use rules::{NEVER, Profile, Rules, Substitute};
pub use transforms::transforms;

use crate::vital::is_vital;

/// The rules of a stream, prepared for fast decisions.
#[derive(Debug)]
pub struct Filter {
    /// The prefixes in `include` (true) and `exclude` (false).
    named: Prefixes<bool>,
    /// Whether the filter copies a key that matches no prefix in `include` or `exclude`.
    others: bool,
    drop: Vec<Class>,
    profile: Option<Profile>,
    masks: Prefixes<Mask>,
    removed: Vec<(Class, Field)>,
    renaming: Renaming,
    pseudonyms: Option<Pseudonyms>,
}

/// Whether the filter copies an item, judged by its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The item is copied to the sink.
    Take,
    /// The item is copied to the sink, unless it expires.
    TakeUnlessItExpires,
    /// The item is left out.
    Leave(Reason),
}

/// Why an item is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reason {
    /// The item is never replicated, whatever the configuration: its key is empty, or is one of Teleport's internal
    /// locks.
    Never,
    /// The item's prefix is excluded, or not included.
    Prefix,
    /// The item's class is excluded.
    Class(Class),
    /// The item has no known class, and the profile copies only known classes.
    Unknown,
    /// A field of the value should be replaced, but the value is not JSON.
    NotJson,
    /// The value has a part of a word in a name, as in `adm*`, which would match no pseudonym.
    PartOfName,
}

impl Reason {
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
enum Mask {
    Value(Vec<u8>),
    Fields(Vec<Field>),
}

#[derive(Clone, Debug)]
struct Field {
    path: Vec<String>,
    json: Option<String>,
}

/// What a filter must know about an item's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// The filter needs no part of the value.
    Nothing,
    /// The filter replaces the whole value, so it needs to know only whether the change includes a value.
    Presence,
    /// The filter needs the whole value.
    Value,
}

impl Filter {
    /// Prepares the rules of a stream.
    ///
    /// # Errors
    /// Config, if the rules contradict each other.
    pub fn new(rules: &Rules) -> Result<Self> {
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
            Class::ALL.into_iter().filter_map(|class| {
                let path = profile
                    .removes(class)?
                    .iter()
                    .map(|&name| name.to_owned())
                    .collect();
                Some((class, Field { path, json: None }))
            })
        });
        Ok(Self {
            named: Prefixes::new(
                [named(&rules.include, true), named(&rules.exclude, false)].concat(),
            ),
            others: rules.profile.is_some() || rules.include.is_empty(),
            drop: rules.drop.clone(),
            profile: rules.profile,
            masks: masks(rules),
            removed: removed.collect(),
            renaming: Renaming::new(&rules.rename),
            pseudonyms: rules.pseudonyms.clone(),
        })
    }

    /// Decides whether to copy the item that has `key` at the source.
    pub fn verdict(&self, key: &[u8]) -> Verdict {
        if key.starts_with(NEVER.as_bytes()) || key.is_empty() {
            return Verdict::Leave(Reason::Never);
        }
        let named = self.named.longest(key);
        if let Some((_, false)) = named {
            return Verdict::Leave(Reason::Prefix);
        }
        if self.profile.is_some() || !self.drop.is_empty() {
            let classified = classes::of(key);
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
            Verdict::Take
        } else {
            Verdict::Leave(Reason::Prefix)
        }
    }

    /// Decides about the items of a class. Returns `None` if no rule covers the class.
    fn verdict_of_class(&self, class: Option<Class>) -> Option<Verdict> {
        match (class, self.profile) {
            (None, None) => None,
            (None, Some(_)) => Some(Verdict::Leave(Reason::Unknown)),
            (Some(class), Some(profile)) if !profile.takes(class) => {
                Some(Verdict::Leave(Reason::Class(class)))
            }
            (Some(Class::Presence), _) if self.drop.contains(&Class::Presence) => {
                Some(Verdict::TakeUnlessItExpires)
            }
            (Some(class), _) if self.drop.contains(&class) => {
                Some(Verdict::Leave(Reason::Class(class)))
            }
            (Some(_), _) => None,
        }
    }

    /// Like [`Self::verdict`], but for `image`, a key at the sink: undoes the renaming first. Returns `None` if no
    /// source key maps to `image`.
    pub fn verdict_of_image(&self, image: &[u8], scratch: &mut Vec<u8>) -> Option<Verdict> {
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
    pub fn needs(&self, key: &[u8]) -> Needs {
        match self.masks.longest(key) {
            Some((_, Mask::Value(_))) => Needs::Presence,
            Some((_, Mask::Fields(_))) => Needs::Value,
            None if self.pseudonyms.is_some() || self.removed(key).is_some() => Needs::Value,
            None => Needs::Nothing,
        }
    }

    /// Applies the replacement rules to the `value` of `key`. Returns true if `out` now holds a changed value. Returns
    /// false if the value stays; then ignore `out`. Call this only for a key that the filter takes.
    ///
    /// # Errors
    /// The reason, if the item must be left out.
    pub fn mask(&self, key: &[u8], value: &[u8], out: &mut Vec<u8>) -> Result<bool, Reason> {
        let fields = match self.masks.longest(key) {
            Some((_, Mask::Value(fixed))) => {
                out.clear();
                out.extend_from_slice(fixed);
                return Ok(value != fixed);
            }
            Some((_, Mask::Fields(fields))) => fields.as_slice(),
            None => &[],
        };
        let mut masked = self
            .pseudonyms
            .as_ref()
            .map_or(Ok(false), |pseudonyms| pseudonyms.value(value, out))?;
        let mut next = Vec::new();
        for Field { path, json } in self.removed(key).into_iter().chain(fields) {
            let now = if masked { out.as_slice() } else { value };
            next.clear();
            match json::set(now, path, json.as_deref(), &mut next) {
                Ok(true) => {
                    std::mem::swap(out, &mut next);
                    masked = true;
                }
                Ok(false) => {}
                Err(NotJson) => return Err(Reason::NotJson),
            }
        }
        Ok(masked)
    }

    /// Returns the field that the profile removes from the item with this key.
    fn removed(&self, key: &[u8]) -> Option<&Field> {
        let class = if self.removed.is_empty() {
            None
        } else {
            classes::of(key)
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
fn masks(rules: &Rules) -> Prefixes<Mask> {
    Prefixes::new(rules.replace.iter().map(|named| {
        let over = rules
            .replace
            .iter()
            .filter(|rule| named.prefix.starts_with(&rule.prefix));
        let whole = over.clone().filter_map(|rule| match &rule.with {
            Substitute::Value(value) => Some((rule.prefix.len(), value)),
            Substitute::Field { .. } => None,
        });
        let fields = over.filter_map(|rule| match &rule.with {
            Substitute::Value(_) => None,
            Substitute::Field { path, json } => Some(Field {
                path: path.clone(),
                json: json.clone(),
            }),
        });
        let mask = match whole.max_by_key(|(len, _)| *len) {
            Some((_, value)) => Mask::Value(value.clone()),
            None => Mask::Fields(fields.collect()),
        };
        (named.prefix.clone().into_bytes(), mask)
    }))
}

#[cfg(test)]
mod tests;
