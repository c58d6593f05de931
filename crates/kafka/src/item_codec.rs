//! Reads and writes Teleport's items in the bodies of a topic. Expiries have nanoseconds, and a revision can be any
//! bytes.
//!
//! A body is a *prefix* followed by the item's value. The prefix holds expiry and revision in bincode's standard
//! encoding.

use std::borrow::Cow;

use driftless_core::convert::{ItemBodyEditor, ItemCodec};
use driftless_core::error::{Error, Result};
use driftless_core::model::{BackendItem, RowChange, UnixMicros};

/// The expiry and the revision of an item.
type ItemMetadataPrefix<'a> = (Option<i128>, &'a [u8]);

/// Returns the prefix of `body`, and its length in bytes.
pub(crate) fn prefix(body: &[u8]) -> Result<(ItemMetadataPrefix<'_>, usize)> {
    let read = bincode::borrow_decode_from_slice(body, bincode::config::standard());
    read.map_err(|_| Error::corrupt("cannot read an item of the topic: it is damaged"))
}

/// Decodes the item in `body`.
pub(crate) fn item(body: &[u8]) -> Result<BackendItem> {
    let ((expires, revision), length) = prefix(body)?;
    Ok(BackendItem {
        value: body[length..].to_vec(),
        expires,
        revision: revision.to_vec(),
    })
}

pub(crate) struct KafkaItemCodec;

impl ItemBodyEditor for KafkaItemCodec {
    fn expires(&self, row: RowChange<'_>) -> Result<Option<bool>> {
        Ok(Some(prefix(row.body)?.0.0.is_some()))
    }

    fn value<'a>(&self, row: RowChange<'a>) -> Result<Option<Cow<'a, [u8]>>> {
        Ok(Some(Cow::Borrowed(&row.body[prefix(row.body)?.1..])))
    }

    fn rewrite(
        &self,
        row: RowChange<'_>,
        _: Option<&[u8]>,
        value: Option<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Result<bool> {
        // The body does not contain the key, so a new key does not change the body.
        let Some(value) = value else { return Ok(false) };
        out.extend_from_slice(&row.body[..prefix(row.body)?.1]);
        out.extend_from_slice(value);
        Ok(true)
    }
}

impl ItemCodec for KafkaItemCodec {
    fn item(&self, row: RowChange<'_>) -> Result<BackendItem> {
        item(row.body)
    }

    fn encode(
        &self,
        _: RowChange<'_>,
        item: &BackendItem,
        _: UnixMicros,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        let prefix: ItemMetadataPrefix<'_> = (item.expires, &item.revision);
        let written = bincode::encode_into_std_write(prefix, out, bincode::config::standard());
        written.map_err(|_| Error::bug("cannot encode an item for the topic"))?;
        out.extend_from_slice(&item.value);
        Ok(())
    }

    fn expired(&self, row: RowChange<'_>, now: UnixMicros) -> Result<bool> {
        Ok(BackendItem {
            expires: prefix(row.body)?.0.0,
            ..BackendItem::default()
        }
        .expired(now))
    }

    fn same(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool> {
        Ok(source.body == sink.body)
    }

    fn fill(&self, _: RowChange<'_>, _: RowChange<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Err(Error::bug(
            "cannot complete a partial row: a topic holds only whole rows",
        ))
    }

    fn unit(&self) -> i128 {
        1
    }

    fn holds_revision(&self, _: &[u8]) -> bool {
        true
    }

    fn is_sliced(&self) -> bool {
        true
    }
}
