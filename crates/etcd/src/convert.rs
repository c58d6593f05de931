//! Converts the bodies of etcd rows. A body holds a Teleport item or a raw value. A key's expiry time can be a few
//! seconds later than the true end of its lease, because etcd reports the remaining time in whole seconds. driftless
//! does not copy revisions: each cluster assigns its own.

use std::borrow::Cow;

use driftless_core::convert::{Bodies, Codec, Converter, Largest, LeftOut, Verdict};
use driftless_core::error::{Error, Result};
use driftless_core::model::{Item, Layout, Micros, Row};

use crate::body::{
    Body, {self},
};
use crate::limits::stored;

/// Reads and writes Teleport's items as bodies of etcd rows. The field is the cluster's size limit for an item.
#[derive(Default)]
pub(crate) struct Etcd(pub(crate) Largest);

impl Codec for Etcd {
    fn item(&self, row: Row<'_>) -> Result<Item> {
        body::to_item(row.body)
    }

    fn encode(&self, _: Row<'_>, item: &Item, _: Micros, out: &mut Vec<u8>) -> Result<()> {
        body::from_item(item, out);
        Ok(())
    }

    fn expired(&self, row: Row<'_>, now: Micros) -> Result<bool> {
        Body::decode(row.body).map(|body| body.expired(now))
    }

    fn same(&self, source: Row<'_>, sink: Row<'_>) -> Result<bool> {
        body::same(source.body, sink.body)
    }

    fn fill(&self, _: Row<'_>, _: Row<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Err(no_patches())
    }

    fn unit(&self) -> i128 {
        1_000
    }

    fn slack(&self) -> i128 {
        body::SLACK
    }

    fn may_leave_out(&self, _: Row<'_>) -> bool {
        true
    }

    fn left_out(&self, key: &[u8], item: &Item) -> Result<Option<LeftOut>> {
        Ok(
            match stored(Layout::Cluster, key, &item.value) > self.0.get() {
                _ if item.value.is_empty() => Some(LeftOut::Empty),
                true => Some(LeftOut::TooLarge),
                false => None,
            },
        )
    }

    fn expiry_lag(&self, row: Row<'_>) -> Result<i128> {
        Body::decode(row.body).map(|body| body::renewal_slack(body.granted))
    }

    fn holds_revision(&self, _: &[u8]) -> bool {
        false
    }
}

impl Bodies for Etcd {
    fn expires(&self, row: Row<'_>) -> Result<Option<bool>> {
        Body::decode(row.body).map(|body| Some(body.expires.is_some()))
    }

    fn value<'a>(&self, row: Row<'a>) -> Result<Option<Cow<'a, [u8]>>> {
        Body::decode(row.body).map(|body| Some(Cow::Borrowed(body.value)))
    }

    fn rewrite(
        &self,
        row: Row<'_>,
        _: Option<&[u8]>,
        value: Option<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Result<bool> {
        // The body does not contain the key, so a new key does not change it.
        value.map_or(Ok(false), |value| {
            body::with_value(row.body, value, out).map(|()| true)
        })
    }
}

/// Copies raw etcd keys unchanged, with their expiry. The field is the cluster's size limit for an item.
pub(crate) struct Raw(pub(crate) Largest);

impl Converter for Raw {
    fn translate(&self, row: Row<'_>, now: Micros, _: &mut Vec<u8>) -> Result<Verdict> {
        if Body::decode(row.body)?.expired(now) {
            return Ok(Verdict::Delete);
        }
        Ok(self.left_out(row)?.map_or(Verdict::AsIs, Verdict::LeaveOut))
    }

    fn fill(&self, _: Row<'_>, _: Row<'_>, _: &mut Vec<u8>) -> Result<bool> {
        Err(no_patches())
    }

    fn same(&self, source: Row<'_>, sink: Row<'_>) -> Result<bool> {
        body::same(source.body, sink.body)
    }

    fn expired(&self, row: Row<'_>, from_sink: bool, now: Micros) -> Result<bool> {
        Ok(Body::decode(row.body)?.expired(now) || (!from_sink && self.left_out(row)?.is_some()))
    }

    fn left_out(&self, row: Row<'_>) -> Result<Option<LeftOut>> {
        let size = stored(Layout::Raw, row.key, Body::decode(row.body)?.value);
        Ok((size > self.0.get()).then_some(LeftOut::TooLarge))
    }
}

fn no_patches() -> Error {
    Error::bug("cannot complete a partial row: an etcd source must send whole rows")
}
