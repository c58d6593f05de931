//! Converts a commit's changes into actions of one transaction. Pure: the caller passes the clock.
//!
//! Invariant: the actions name no item twice, because DynamoDB refuses that. In Teleport's layout, an item that has
//! expired by the time of the write is deleted instead: the table's own expiry may take days, and until then the item
//! could still be read.

use std::collections::HashMap;

use aws_sdk_dynamodb::types::{AttributeValue, Delete, Put, TransactWriteItem};
use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeOp, ChangeSelection, DataLayout, RowChange, UnixMicros, shown};

use crate::errors::IndexMismatch;
use crate::key_codec::{DynamoKeyCodec, can_store};
use crate::row_body::{
    ItemAttributes, {self},
};
use crate::teleport_item::TeleportItemRef;

/// LIMIT: actions of a transaction, set by DynamoDB.
pub(crate) const ACTIONS: usize = 100;

/// LIMIT: bytes of an item, set by DynamoDB.
pub(crate) const LARGEST: usize = 400 << 10;

/// What a commit does with one item.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ItemWriteAction {
    /// Deletes the item with this key.
    Delete(ItemAttributes),
    /// Writes this item, and replaces any item with the same key.
    Put(ItemAttributes),
}

/// A commit's changes, at most one per item.
#[derive(Clone, Debug, Default)]
pub(crate) struct CoalescedItemChanges {
    /// What happens to each item, together with the item's name in messages.
    pub items: Vec<(String, ItemWriteAction)>,
    /// Set if the table must be emptied before these changes. Holds the table's key schema.
    pub clears: Option<DynamoKeyCodec>,
}

impl CoalescedItemChanges {
    /// Reduces `changes` to the last change of each item. `now` is the time of the write.
    pub(crate) fn of(
        changes: &ChangeSelection,
        layout: DataLayout,
        now: UnixMicros,
    ) -> Result<Self> {
        let mut coalesced = Self::default();
        let mut index: HashMap<&[u8], usize> = HashMap::with_capacity(changes.len());
        let mut known: Option<(*const driftless_core::model::SourceTable, DynamoKeyCodec)> = None;
        for row in changes.iter() {
            let table = std::sync::Arc::as_ptr(row.table);
            let keys = match &known {
                Some((of, keys)) if *of == table => keys,
                _ => {
                    &known
                        .insert((table, DynamoKeyCodec::of(layout, row.table)?))
                        .1
                }
            };
            if row.op == ChangeOp::Clear {
                coalesced.clears = Some(keys.clone());
                coalesced.items.clear();
                index.clear();
                continue;
            }
            // The table cannot hold an item with this key, so there is nothing to delete.
            if row.op == ChangeOp::Delete && layout == DataLayout::Cluster && !can_store(row.key) {
                continue;
            }
            let action = action_of(row, keys, layout, now)?;
            match index.get(row.key) {
                Some(&at) => coalesced.items[at].1 = action,
                None => {
                    index.insert(row.key, coalesced.items.len());
                    coalesced.items.push((name_of(row, layout), action));
                }
            }
        }
        if coalesced.clears.is_some() {
            coalesced
                .items
                .retain(|(_, action)| matches!(action, ItemWriteAction::Put(_)));
        }
        Ok(coalesced)
    }

    /// Appends the actions that make these changes in `table`.
    pub(crate) fn actions(&self, table: &str, out: &mut Vec<TransactWriteItem>) -> Result<()> {
        for (_, action) in &self.items {
            out.push(match action {
                ItemWriteAction::Put(item) => put(table, item.clone())?,
                ItemWriteAction::Delete(key) => delete(table, key.clone())?,
            });
        }
        Ok(())
    }
}

/// Returns the name of an item for messages.
fn name_of(row: RowChange<'_>, layout: DataLayout) -> String {
    // A raw key is binary, so the name shows only its hash.
    if layout == DataLayout::Raw {
        shown("item", row.key)
    } else {
        format!("item {}", shown(&row.table.name, row.key))
    }
}

/// Returns the action that writes a whole item.
pub(crate) fn put(table: &str, item: ItemAttributes) -> Result<TransactWriteItem> {
    let put = Put::builder()
        .table_name(table)
        .set_item(Some(item))
        .build()
        .map_err(|_| incomplete())?;
    Ok(TransactWriteItem::builder().put(put).build())
}

/// Returns the action that deletes the item with this `key`.
pub(crate) fn delete(table: &str, key: ItemAttributes) -> Result<TransactWriteItem> {
    let delete = Delete::builder()
        .table_name(table)
        .set_key(Some(key))
        .build()
        .map_err(|_| incomplete())?;
    Ok(TransactWriteItem::builder().delete(delete).build())
}

/// Returns the error for an action whose builder lacks a required field.
pub(crate) fn incomplete() -> Error {
    Error::bug("cannot write changes: an action is incomplete")
}

fn action_of(
    row: RowChange<'_>,
    keys: &DynamoKeyCodec,
    layout: DataLayout,
    now: UnixMicros,
) -> Result<ItemWriteAction> {
    match row.op {
        ChangeOp::Delete | ChangeOp::Clear => keys.attributes(row.key).map(ItemWriteAction::Delete),
        // A DynamoDB source sends whole items, and driftless completes the rows of other backends before this.
        ChangeOp::Patch => Err(Error::bug(
            "cannot write a partial row: DynamoDB accepts only whole items",
        )),
        ChangeOp::Put => {
            let mut item = keys.attributes(row.key)?;
            if layout == DataLayout::Cluster && TeleportItemRef::of(row.body)?.expired(now) {
                return Ok(ItemWriteAction::Delete(item));
            }
            item.extend(row_body::decode(row.body)?);
            let size: usize = item
                .iter()
                .map(|(name, value)| row_body::size(name, value))
                .sum();
            if size > LARGEST {
                Err(too_large(&name_of(row, layout), size))
            } else {
                Ok(ItemWriteAction::Put(item))
            }
        }
    }
}

/// Returns the error for an item that is larger than DynamoDB allows.
pub(crate) fn too_large(name: &str, size: usize) -> Error {
    Error::rejected(format!(
        "cannot write {name}: its size is about {} KiB, but DynamoDB allows 400 KiB; leave it out with `exclude`, or \
         make it smaller at the source",
        size.div_ceil(1 << 10)
    ))
}

/// Returns the error for an item that does not fit an index of the destination's table. The source can hold such an
/// item if the item is older than the index: DynamoDB keeps such items, and leaves them out of the new index.
pub(crate) fn index_mismatch(name: &str, wanted: Option<&IndexMismatch>) -> Error {
    let index = match wanted {
        Some(found) => format!(
            "index {} does not accept its value of `{}`",
            found.index, found.attribute
        ),
        None => "an index does not accept the item".to_owned(),
    };
    Error::rejected(format!(
        "cannot write {name}: {index}; remove that index from the destination's table, and add it again when the \
         initial snapshot is complete; DynamoDB skips such items when it builds an index on an existing table"
    ))
}

/// Finds the first item in `actions` that a table index refuses, and returns its position. DynamoDB's error does not
/// name that item. `wanted` says which attribute and type the index requires.
pub(crate) fn refused(
    actions: &[TransactWriteItem],
    table: &str,
    wanted: &IndexMismatch,
) -> Option<usize> {
    let is_refused = |value: &AttributeValue| {
        let (kind, empty) = match value {
            AttributeValue::S(text) => ("S", text.is_empty()),
            AttributeValue::N(_) => ("N", false),
            AttributeValue::B(bytes) => ("B", bytes.as_ref().is_empty()),
            _ => ("", false),
        };
        wanted.kind.as_ref().map_or(empty, |wanted| wanted != kind)
    };
    actions.iter().position(|action| {
        let put = action.put().filter(|put| put.table_name() == table);
        put.and_then(|put| put.item().get(&wanted.attribute))
            .is_some_and(is_refused)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use driftless_core::model::{BackendItem, ChangeBatch, SourceTable};

    use super::*;
    use crate::table_definition::DynamoTableDefinition;
    use crate::teleport_item::from_item;

    const NOW: UnixMicros = 1_775_044_800_000_000;

    fn row(expires: Option<UnixMicros>, value: &[u8]) -> Vec<u8> {
        let expires = expires.map(|at| i128::from(at) * 1_000);
        let mut out = Vec::new();
        from_item(
            &BackendItem {
                value: value.to_vec(),
                expires,
                revision: vec![],
            },
            0,
            &mut out,
        )
        .unwrap();
        out
    }

    fn changes(table: &Arc<SourceTable>, rows: &[(ChangeOp, &[u8], Vec<u8>)]) -> ChangeSelection {
        let mut batch = ChangeBatch::unpooled();
        let table = batch.table(table);
        for (op, key, body) in rows {
            batch.push(*op, false, table, key, body, 0);
        }
        ChangeSelection::of(&Arc::new(batch))
    }

    fn coalesced(rows: &[(ChangeOp, &str, Vec<u8>)]) -> Result<Vec<String>> {
        let rows: Vec<_> = rows
            .iter()
            .map(|(op, key, body)| (*op, key.as_bytes(), body.clone()))
            .collect();
        let coalesced =
            CoalescedItemChanges::of(&changes(&Arc::default(), &rows), DataLayout::Cluster, NOW)?;
        let path = |item: &ItemAttributes| item["FullPath"].as_s().unwrap().clone();
        let say = |(_, action): &(String, ItemWriteAction)| match action {
            ItemWriteAction::Delete(key) => format!("{} goes", path(key)),
            ItemWriteAction::Put(item) => {
                let value = item["Value"].as_b().unwrap().as_ref().to_vec();
                format!("{} is {}", path(item), String::from_utf8(value).unwrap())
            }
        };
        Ok(coalesced.items.iter().map(say).collect())
    }

    #[test]
    fn last_change_of_each_item_wins() {
        let all = [
            (ChangeOp::Put, "/a", row(None, b"1")),
            (ChangeOp::Put, "/b", row(None, b"1")),
            (ChangeOp::Delete, "/a", vec![]),
            (ChangeOp::Put, "/b", row(Some(NOW + 1), b"2")),
            (ChangeOp::Put, "/past", row(Some(NOW), b"x")),
        ];
        assert_eq!(
            coalesced(&all).unwrap(),
            ["teleport/a goes", "teleport/b is 2", "teleport/past goes"]
        );
        assert!(coalesced(&[(ChangeOp::Patch, "/a", vec![])]).is_err());
    }

    #[test]
    fn only_puts_after_a_clear_are_written() {
        let all = [
            (ChangeOp::Put, "/old", row(None, b"1")),
            (ChangeOp::Clear, "", vec![]),
            (ChangeOp::Put, "/a", row(None, b"2")),
            (ChangeOp::Delete, "/b", vec![]),
        ];
        assert_eq!(coalesced(&all).unwrap(), ["teleport/a is 2"]);
    }

    #[test]
    fn too_large_item_is_refused_without_showing_its_secret() {
        let most = LARGEST - 200;
        assert!(
            coalesced(&[(
                ChangeOp::Put,
                "/tokens/static/planted",
                row(None, &vec![b'x'; most])
            )])
            .is_ok()
        );
        let said = coalesced(&[(
            ChangeOp::Put,
            "/tokens/static/planted",
            row(None, &vec![b'x'; LARGEST]),
        )])
        .unwrap_err();
        assert_eq!(said.kind(), driftless_core::error::ErrorKind::Rejected);
        let said = said.to_string();
        assert!(
            said.contains("/tokens/… #") && said.contains("401 KiB") && !said.contains("planted"),
            "{said}"
        );
    }

    #[test]
    fn item_refused_by_an_index_is_found_by_its_attribute() {
        let item = |value: AttributeValue| {
            put("t", ItemAttributes::from([("g".to_owned(), value)])).unwrap()
        };
        let text = AttributeValue::S("x".into());
        let number = AttributeValue::N("1".into());
        let elsewhere = put(
            "ours",
            ItemAttributes::from([("g".to_owned(), number.clone())]),
        )
        .unwrap();
        let all = [
            elsewhere,
            item(text),
            item(number),
            item(AttributeValue::S(String::new())),
        ];
        let wanted = |kind: Option<&str>| IndexMismatch {
            index: "by-g".into(),
            attribute: "g".into(),
            kind: kind.map(str::to_owned),
        };
        assert_eq!(refused(&all, "t", &wanted(Some("S"))), Some(2));
        assert_eq!(refused(&all, "t", &wanted(None)), Some(3));
        assert_eq!(refused(&all[..2], "t", &wanted(None)), None);
        let said = index_mismatch("item #1", Some(&wanted(None)));
        assert_eq!(said.kind(), driftless_core::error::ErrorKind::Rejected);
        assert!(
            said.to_string()
                .contains("item #1: index by-g does not accept its value of `g`"),
            "{said}"
        );
    }

    #[test]
    fn expired_raw_item_is_written_with_every_attribute() {
        let shape = DynamoTableDefinition::teleport(None);
        let keys = DynamoKeyCodec::raw(&shape);
        let table = Arc::new(SourceTable {
            name: String::new(),
            shape: shape.encode().unwrap(),
        });
        let key = keys
            .key(&DynamoKeyCodec::Teleport.attributes(b"/k").unwrap())
            .unwrap()
            .unwrap();
        let changes = changes(&table, &[(ChangeOp::Put, &key, row(Some(1), b"v"))]);
        let coalesced = CoalescedItemChanges::of(&changes, DataLayout::Raw, NOW).unwrap();
        let (_, ItemWriteAction::Put(item)) = &coalesced.items[0] else {
            panic!("{coalesced:?}")
        };
        let mut names: Vec<_> = item.keys().collect();
        names.sort();
        assert_eq!(
            names,
            ["Expires", "FullPath", "HashKey", "Timestamp", "Value"]
        );
    }
}
