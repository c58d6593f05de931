//! Builds a conditional change of one item, as an action of a transaction.
//!
//! Expressions name attributes by placeholders only, because some names are reserved words. Pure.

use std::collections::BTreeMap;

use aws_sdk_dynamodb::types::{
    AttributeValue, ReturnValuesOnConditionCheckFailure, TransactWriteItem, Update,
};
use driftless_core::error::Result;

use crate::checkpoint_records;
use crate::row_body::ItemAttributes;
use crate::transaction_builder::incomplete;

/// An update of one item: the attributes that it sets, and the conditions under which it applies.
#[derive(Default)]
pub(crate) struct ConditionalUpdate {
    key: ItemAttributes,
    names: BTreeMap<String, String>,
    values: ItemAttributes,
    sets: Vec<String>,
    conditions: Vec<String>,
}

impl ConditionalUpdate {
    /// Begins a change of the item with this `key`.
    pub(crate) fn of(key: ItemAttributes) -> Self {
        Self {
            key,
            ..Self::default()
        }
    }

    fn name(&mut self, name: &str) -> String {
        let short = format!("#{name}");
        self.names.insert(short.clone(), name.to_owned());
        short
    }

    pub(crate) fn set(&mut self, name: &str, value: AttributeValue) {
        let short = self.name(name);
        self.values.insert(format!(":to{name}"), value);
        self.sets.push(format!("{short} = :to{name}"));
    }

    /// Requires that the attribute `name` equals `value`.
    pub(crate) fn require(&mut self, name: &str, value: AttributeValue) {
        let short = self.name(name);
        self.values.insert(format!(":is{name}"), value);
        self.conditions.push(format!("{short} = :is{name}"));
    }

    /// Requires that the item does not exist.
    pub(crate) fn require_absent(&mut self) {
        let short = self.name(checkpoint_records::RECORD);
        self.conditions
            .push(format!("attribute_not_exists({short})"));
    }

    /// Requires that the item does not exist, or that the attribute `name` equals one of `texts`.
    pub(crate) fn require_absent_or(&mut self, name: &str, texts: &[&str]) {
        let record = self.name(checkpoint_records::RECORD);
        let short = self.name(name);
        let values: Vec<String> = (0..texts.len())
            .map(|index| format!(":or{index}"))
            .collect();
        self.values.extend(
            values
                .iter()
                .cloned()
                .zip(texts.iter().map(|text| checkpoint_records::s(text))),
        );
        self.conditions.push(format!(
            "(attribute_not_exists({record}) OR {short} IN ({}))",
            values.join(", ")
        ));
    }

    /// Returns the change as an action of a transaction on `table`. If a condition does not hold, DynamoDB's error
    /// includes the current item.
    pub(crate) fn action(self, table: &str) -> Result<TransactWriteItem> {
        let update = Update::builder()
            .table_name(table)
            .set_key(Some(self.key))
            .update_expression(format!("SET {}", self.sets.join(", ")))
            .condition_expression(self.conditions.join(" AND "))
            .set_expression_attribute_names(Some(self.names.into_iter().collect()))
            .set_expression_attribute_values(Some(self.values))
            .return_values_on_condition_check_failure(ReturnValuesOnConditionCheckFailure::AllOld)
            .build()
            .map_err(|_| incomplete())?;
        Ok(TransactWriteItem::builder().update(update).build())
    }
}
