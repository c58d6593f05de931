//! Shows the items of a raw table as columns. Each key attribute has its own column. The column `item` holds all other
//! attributes as DynamoDB JSON, because the items of one table may have different attributes. Pure.

use std::sync::Arc;

use aws_sdk_dynamodb::types::AttributeValue;
use driftless_core::convert::column_reader::{ColumnReader, ColumnType, TableColumns, bytes};
use driftless_core::error::Result;
use driftless_core::model::{RowChange, SourceTable};
use parking_lot::Mutex;
use serde_json::{Map, Value, json};

use crate::key_codec::DynamoKeyCodec;
use crate::row_body::{
    ItemAttributes, {self},
};
use crate::table_definition::DynamoTableDefinition;

/// Reads the items of a raw table as columns. Caches the key schema of the table that it read last.
#[derive(Default)]
pub struct DynamoColumnReader(Mutex<Option<(Arc<SourceTable>, DynamoKeyCodec)>>);

impl ColumnReader for DynamoColumnReader {
    fn describe(&self, table: &Arc<SourceTable>) -> Result<TableColumns> {
        let shape = DynamoTableDefinition::decode(&table.shape)?;
        let parts = [Some(&shape.hash), shape.range.as_ref()]
            .into_iter()
            .flatten();
        let mut columns: Vec<_> = parts
            .map(|part| {
                (
                    part.name.clone(),
                    if part.kind == 'B' {
                        ColumnType::Bytes
                    } else {
                        ColumnType::Text
                    },
                )
            })
            .collect();
        let key = (0..columns.len()).collect();
        let is_taken = columns.iter().any(|(name, _)| name == "item");
        columns.push((
            if is_taken { "__item" } else { "item" }.to_owned(),
            ColumnType::Json,
        ));
        Ok(TableColumns {
            columns,
            key,
            signature: shape.key(),
            ..TableColumns::default()
        })
    }

    fn key(&self, table: &Arc<SourceTable>, key: &[u8]) -> Result<Vec<Value>> {
        let mut last = self.0.lock();
        let (_, keys) = match &mut *last {
            Some(known) if Arc::ptr_eq(&known.0, table) => known,
            other => other.insert((
                Arc::clone(table),
                DynamoKeyCodec::raw(&DynamoTableDefinition::decode(&table.shape)?),
            )),
        };
        let attributes = keys.attributes(key)?;
        let plain = |name| match attributes.get(name) {
            Some(AttributeValue::S(text) | AttributeValue::N(text)) => text.as_str().into(),
            Some(AttributeValue::B(blob)) => bytes(blob.as_ref()),
            _ => Value::Null,
        };
        Ok(keys.names().into_iter().map(plain).collect())
    }

    fn values(&self, row: RowChange<'_>) -> Result<Vec<Value>> {
        let mut values = self.key(row.table, row.key)?;
        values.push(typed_map(&row_body::decode(row.body)?).to_string().into());
        Ok(values)
    }

    fn fill(&self, _: RowChange<'_>, _: RowChange<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Err(super::item_codec::no_patches())
    }
}

fn typed_map(attributes: &ItemAttributes) -> Value {
    attributes
        .iter()
        .map(|(name, value)| (name.clone(), typed(value)))
        .collect::<Map<_, _>>()
        .into()
}

fn typed(value: &AttributeValue) -> Value {
    match value {
        AttributeValue::S(text) => json!({ "S": text }),
        AttributeValue::N(text) => json!({ "N": text }),
        AttributeValue::B(blob) => json!({ "B": bytes(blob.as_ref()) }),
        AttributeValue::Bool(truth) => json!({ "BOOL": truth }),
        AttributeValue::M(map) => json!({ "M": typed_map(map) }),
        AttributeValue::L(list) => json!({ "L": list.iter().map(typed).collect::<Vec<_>>() }),
        AttributeValue::Ss(texts) => json!({ "SS": texts }),
        AttributeValue::Ns(texts) => json!({ "NS": texts }),
        AttributeValue::Bs(blobs) => {
            json!({ "BS": blobs.iter().map(|blob| bytes(blob.as_ref())).collect::<Vec<_>>() })
        }
        _ => json!({ "NULL": true }),
    }
}
