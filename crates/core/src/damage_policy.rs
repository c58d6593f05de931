//! The contract of a damage policy: says what a row is worth to the application that stores it. Pure.
//!
//! The brake and the checks of a source ask it, and know nothing else about the application. The defaults are those
//! for plain tables, in which each row counts and none is special. `from_sink` says in whose encoding a row is.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::convert::RowConverter;
use crate::error::Result;
use crate::model::{ChangeOp, RowChange};

/// The values of a store's vital items, by their keys.
pub type VitalItems = BTreeMap<Vec<u8>, Vec<u8>>;

/// What a put or a patch makes of its item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ItemImportance {
    /// Its deletion counts toward the brake's threshold.
    Counted,
    /// Its deletion never trips the brake. It only shows when a disaster began.
    Uncounted,
    /// It is as good as deleted, because it expires or cannot be read.
    Void,
}

/// Tells a disaster from ordinary changes.
pub trait DamagePolicy: Send + Sync {
    /// Returns the class of the item in `row`; `None` if the census leaves it out. Reads no body.
    fn class<'a>(&'a self, row: RowChange<'a>) -> Option<&'a str> {
        (!row.table.is_pseudo()).then_some(&row.table.name)
    }

    /// Whether any item of `class` can be [counted](ItemImportance::Counted).
    fn counts(&self, _class: &str) -> bool {
        true
    }

    /// Returns the weight that a put or a patch gives its item; `None` if the patch does not say.
    fn weight(&self, _row: RowChange<'_>, _from_sink: bool) -> Option<ItemImportance> {
        Some(ItemImportance::Counted)
    }

    /// Returns the groups of classes that must each keep one counted item, whatever the threshold.
    fn essential_classes(&self) -> &[&[&str]] {
        &[]
    }

    /// Returns whether a put or a patch of the source leaves a value that its application cannot read.
    fn is_garbled(&self, _row: RowChange<'_>) -> bool {
        false
    }

    /// Returns whether a put of the source leaves a value that is known to be readable. Some are neither that nor garbled.
    fn is_readable(&self, _row: RowChange<'_>) -> bool {
        false
    }

    /// Returns the value of `row`, if it has one and the application may depend on that one item.
    fn vital_value(&self, _row: RowChange<'_>, _from_sink: bool) -> Option<Vec<u8>> {
        None
    }

    /// Says what is lost if `key` had the [vital value](Self::vital_value) `old`, and only `now` is left. The text
    /// follows "the source". `None` if the application survives.
    fn loss(&self, _key: &[u8], _old: &[u8], _now: &VitalItems) -> Option<String> {
        None
    }

    /// Returns what tells whether a source that went back in time has lost anything. Without it, each has.
    fn rollback_policy(&self) -> Option<&dyn RollbackLossPolicy> {
        None
    }

    /// Returns the key under which the application records its identity, if it does.
    fn identity_key(&self) -> Option<&'static [u8]> {
        None
    }

    /// Returns the identity in a row under [`Self::identity_key`], if that has one.
    fn identity(&self, _row: RowChange<'_>, _from_sink: bool) -> Result<Option<String>> {
        Ok(None)
    }

    /// Returns keys of vital items, for a check that reads nothing else. `row` is the sink's row under
    /// [`Self::identity_key`]. The keys are no secrets.
    fn vital_keys(&self, _row: RowChange<'_>) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Returns whether a row under one of [`Self::vital_keys`] holds what the application needs.
    fn is_intact(&self, _row: RowChange<'_>, _from_sink: bool) -> Result<bool> {
        Ok(true)
    }
}

/// Compares the content of a source that went back in time with that of its replica.
pub trait RollbackLossPolicy: Send + Sync {
    /// Whether it is a loss if the other side lacks `row`, or differs in it.
    fn is_lasting(&self, row: RowChange<'_>, from_sink: bool) -> bool;

    /// Whether the item under `key` takes access away. A copy that lacks it is never taken at its word.
    fn is_revocation(&self, key: &[u8]) -> bool;

    /// Whether the source's put `row` cannot equal an earlier one.
    fn is_unrepeatable(&self, row: RowChange<'_>) -> bool;

    /// Whether two rows of one key differ in nothing that matters.
    fn is_equivalent(&self, source: RowChange<'_>, sink: RowChange<'_>) -> bool;

    /// Returns the name of the item under `key`, without secrets.
    fn name(&self, key: &[u8]) -> String;
}

/// The policy for the rows of any application: each counts, unless this converter finds an expiry in it.
pub struct RawDamagePolicy(pub Arc<dyn RowConverter>);

impl DamagePolicy for RawDamagePolicy {
    fn weight(&self, row: RowChange<'_>, from_sink: bool) -> Option<ItemImportance> {
        let stays =
            row.op == ChangeOp::Patch || matches!(self.0.expires(row, from_sink), Ok(false));
        Some(if stays {
            ItemImportance::Counted
        } else {
            ItemImportance::Void
        })
    }
}
