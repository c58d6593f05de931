//! Finds `replace` rules whose `field` no item has. Such a rule masks nothing, and is probably mistyped. Pure.
//!
//! Only the data can tell: Teleport's fields differ between its versions, and traits and labels have any name.

use driftless_core::convert::ItemBodyEditor;
use driftless_core::model::{ChangeOp, RowChange};

use super::filter_rules::{FilterRules, ValueSubstitution};
use super::json_edit;

/// The rules whose field has not been found yet.
pub struct UnmatchedReplaceRules(Vec<UnmatchedReplaceRule>);

struct UnmatchedReplaceRule {
    prefix: String,
    path: Vec<String>,
    has_items: bool,
}

impl UnmatchedReplaceRules {
    /// Begins with all rules that name a field.
    pub fn new(rules: &FilterRules) -> Self {
        let fields = rules.replace.iter().filter_map(|rule| {
            let ValueSubstitution::Field { path, .. } = &rule.with else {
                return None;
            };
            Some(UnmatchedReplaceRule {
                prefix: rule.prefix.clone(),
                path: path.clone(),
                has_items: false,
            })
        });
        Self(fields.collect())
    }

    /// Looks for the fields in a row of the source.
    pub fn note(&mut self, row: RowChange<'_>, bodies: &dyn ItemBodyEditor) {
        self.0.retain_mut(|rule| {
            if row.op != ChangeOp::Put || !row.key.starts_with(rule.prefix.as_bytes()) {
                return true;
            }
            let Ok(Some(value)) = bodies.value(row) else {
                return true;
            };
            let found = json_edit::set(&value, &rule.path, None, &mut Vec::new());
            rule.has_items |= found.is_ok();
            found != Ok(true)
        });
    }

    /// Describes each rule that has met items, but never its field. Reports a rule only once.
    pub fn take(&mut self) -> Vec<String> {
        let describe = |UnmatchedReplaceRule { prefix, path, .. }| {
            format!(
                "`replace` has found the field {:?} in no item under {prefix:?}",
                path.join(".")
            )
        };
        self.0
            .extract_if(.., |rule| rule.has_items)
            .map(describe)
            .collect()
    }
}
