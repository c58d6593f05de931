//! Converts the bodies of etcd rows. A body holds a Teleport item or a raw value. A key's expiry time can be a few
//! seconds later than the true end of its lease, because etcd reports the remaining time in whole seconds. driftless
//! does not copy revisions: each cluster assigns its own.

use std::borrow::Cow;

use driftless_core::convert::{
    ItemBodyEditor, ItemCodec, ItemSizeLimit, RowConversionResult, RowConverter, UnstorableReason,
};
use driftless_core::error::{Error, Result};
use driftless_core::model::{BackendItem, DataLayout, RowChange, UnixMicros};

use crate::row_body::{
    EtcdRowBody, {self},
};
use crate::transaction_limits::stored;

/// Reads and writes Teleport's items as bodies of etcd rows. The field is the cluster's size limit for an item.
#[derive(Default)]
pub(crate) struct EtcdItemCodec(pub(crate) ItemSizeLimit);

impl ItemCodec for EtcdItemCodec {
    fn item(&self, row: RowChange<'_>) -> Result<BackendItem> {
        row_body::to_item(row.body)
    }

    fn encode(
        &self,
        _: RowChange<'_>,
        item: &BackendItem,
        _: UnixMicros,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        row_body::from_item(item, out);
        Ok(())
    }

    fn expired(&self, row: RowChange<'_>, now: UnixMicros) -> Result<bool> {
        EtcdRowBody::decode(row.body).map(|body| body.expired(now))
    }

    fn same(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool> {
        row_body::same(source.body, sink.body)
    }

    fn fill(&self, _: RowChange<'_>, _: RowChange<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Err(no_patches())
    }

    fn unit(&self) -> i128 {
        1_000
    }

    fn slack(&self) -> i128 {
        row_body::SLACK
    }

    fn may_leave_out(&self, _: RowChange<'_>) -> bool {
        true
    }

    fn left_out(&self, key: &[u8], item: &BackendItem) -> Result<Option<UnstorableReason>> {
        Ok(
            match stored(DataLayout::Cluster, key, &item.value) > self.0.get() {
                _ if item.value.is_empty() => Some(UnstorableReason::Empty),
                true => Some(UnstorableReason::TooLarge),
                false => None,
            },
        )
    }

    fn expiry_lag(&self, row: RowChange<'_>) -> Result<i128> {
        EtcdRowBody::decode(row.body).map(|body| row_body::renewal_slack(body.granted))
    }

    fn holds_revision(&self, _: &[u8]) -> bool {
        false
    }
}

impl ItemBodyEditor for EtcdItemCodec {
    fn expires(&self, row: RowChange<'_>) -> Result<Option<bool>> {
        EtcdRowBody::decode(row.body).map(|body| Some(body.expires.is_some()))
    }

    fn value<'a>(&self, row: RowChange<'a>) -> Result<Option<Cow<'a, [u8]>>> {
        EtcdRowBody::decode(row.body).map(|body| Some(Cow::Borrowed(body.value)))
    }

    fn rewrite(
        &self,
        row: RowChange<'_>,
        _: Option<&[u8]>,
        value: Option<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Result<bool> {
        // The body does not contain the key, so a new key does not change it.
        value.map_or(Ok(false), |value| {
            row_body::with_value(row.body, value, out).map(|()| true)
        })
    }
}

/// Copies raw etcd keys unchanged, with their expiry. The field is the cluster's size limit for an item.
pub(crate) struct RawEtcdConverter(pub(crate) ItemSizeLimit);

impl RowConverter for RawEtcdConverter {
    fn translate(
        &self,
        row: RowChange<'_>,
        now: UnixMicros,
        _: &mut Vec<u8>,
    ) -> Result<RowConversionResult> {
        if EtcdRowBody::decode(row.body)?.expired(now) {
            return Ok(RowConversionResult::Delete);
        }
        Ok(self
            .left_out(row)?
            .map_or(RowConversionResult::AsIs, RowConversionResult::LeaveOut))
    }

    fn fill(&self, _: RowChange<'_>, _: RowChange<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Err(no_patches())
    }

    fn same(&self, source: RowChange<'_>, sink: RowChange<'_>) -> Result<bool> {
        row_body::same(source.body, sink.body)
    }

    fn expired(&self, row: RowChange<'_>, from_sink: bool, now: UnixMicros) -> Result<bool> {
        Ok(EtcdRowBody::decode(row.body)?.expired(now)
            || (!from_sink && self.left_out(row)?.is_some()))
    }

    fn left_out(&self, row: RowChange<'_>) -> Result<Option<UnstorableReason>> {
        let size = stored(
            DataLayout::Raw,
            row.key,
            EtcdRowBody::decode(row.body)?.value,
        );
        Ok((size > self.0.get()).then_some(UnstorableReason::TooLarge))
    }
}

fn no_patches() -> Error {
    Error::bug("cannot complete a partial row: an etcd source must send whole rows")
}
