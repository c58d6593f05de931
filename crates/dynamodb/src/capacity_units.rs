//! Computes how many write units an item takes, and whether DynamoDB accepts it at all. Pure.
//!
//! A transaction takes two write units for each KiB of an item, rounded up.
//! <https://docs.aws.amazon.com/amazondynamodb/latest/developerguide/transaction-apis.html>

use aws_sdk_dynamodb::types::TransactWriteItem;
use driftless_core::error::Result;

use crate::key_codec::{
    DynamoKeyCodec, {self},
};
use crate::row_body;
use crate::transaction_builder::LARGEST;

/// Returns the size in bytes of the DynamoDB item that stores a Teleport row; `None` if DynamoDB cannot store `key`.
pub(crate) fn size(key: &[u8], bytes: &[u8]) -> Result<Option<usize>> {
    let Ok(mut item) = DynamoKeyCodec::Teleport.attributes(key) else {
        return Ok(None);
    };
    item.extend(row_body::decode(bytes)?);
    Ok(Some(
        item.iter()
            .map(|(name, value)| row_body::size(name, value))
            .sum(),
    ))
}

/// Whether a row of any backend is certain to fit into an item. A quick check: a body of up to half the size limit
/// always fits, because the conversion adds far less than that.
pub(crate) fn surely_fits(key: &[u8], body: &[u8]) -> bool {
    body.len() <= LARGEST / 2 && key_codec::can_store(key)
}

/// Whether DynamoDB accepts an item of `size` bytes.
pub(crate) fn fits(size: usize) -> bool {
    size <= LARGEST
}

/// Returns the write units for an item of `size` bytes.
pub(crate) fn of_item(size: u64) -> u64 {
    2 * size.div_ceil(1 << 10).max(1)
}

/// Returns the write units that a transaction takes from `table`, if the items that it replaces are no larger.
pub(crate) fn of_actions(actions: &[TransactWriteItem], table: &str) -> u64 {
    let puts = actions
        .iter()
        .filter_map(|action| action.put())
        .filter(|put| put.table_name == table);
    let sizes = puts.map(|put| {
        put.item
            .iter()
            .map(|(name, value)| row_body::size(name, value) as u64)
            .sum()
    });
    sizes
        .chain(
            actions
                .iter()
                .filter_map(|action| action.delete())
                .map(|_| 0),
        )
        .map(of_item)
        .sum()
}

/// Returns the write units for `items` items with `bytes` bytes together, as if all were equally large.
pub(crate) fn of_items(items: u64, bytes: u64) -> u64 {
    bytes
        .checked_div(items)
        .map_or(0, |one| items.saturating_mul(of_item(one)))
}

#[cfg(test)]
mod tests {
    use driftless_core::model::BackendItem;

    use super::*;
    use crate::teleport_item::from_item;

    #[test]
    fn each_started_kib_takes_two_units() {
        assert_eq!(
            [of_item(1), of_item(1024), of_item(1025), of_item(0)],
            [2, 2, 4, 2]
        );
        assert_eq!([of_items(10, 10_241), of_items(0, 0)], [20, 0]);
    }

    #[test]
    fn row_size_is_counted_as_dynamodb_does() {
        let mut bytes = Vec::new();
        let item = BackendItem {
            value: vec![7; 100],
            expires: None,
            revision: b"12".to_vec(),
        };
        from_item(&item, 1_775_044_800_000_000, &mut bytes).unwrap();
        // HashKey teleport, FullPath teleport/k, Value, Revision, Timestamp with a number of eight significant digits.
        let wanted = (7 + 8) + (8 + 10) + (5 + 100) + (8 + 2) + (9 + 5);
        assert_eq!(size(b"/k", &bytes).unwrap(), Some(wanted));
        assert_eq!(size(b"\xff", &bytes).unwrap(), None);
        assert!(fits(LARGEST) && !fits(LARGEST + 1));
    }

    #[test]
    fn quick_size_check_never_accepts_a_too_large_row() {
        let sized = |key: &[u8], value: usize| {
            let mut bytes = Vec::new();
            let item = BackendItem {
                value: vec![7; value],
                expires: Some(1),
                revision: vec![b'7'; 36],
            };
            from_item(&item, 0, &mut bytes).unwrap();
            (
                surely_fits(key, &bytes),
                size(key, &bytes).unwrap().is_some_and(fits),
            )
        };
        let longest = [b'/'; 1016];
        assert_eq!(sized(&longest, LARGEST / 2 - 200), (true, true));
        assert_eq!(sized(&longest, LARGEST / 2), (false, true));
        assert_eq!(sized(&[b'/'; 1017], 1), (false, false));
        assert_eq!(sized(b"\xff", 1), (false, false));
    }
}
