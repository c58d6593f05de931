//! Reads the current rows of a collection, in the order of their keys.
//!
//! The ids of items do not sort like their keys, so a scan sorts by the field `key`. Teleport has stored that as bytes,
//! as a string and as an array, and Firestore sorts each type apart. So a scan merges three queries, as Teleport does.

use std::collections::BTreeSet;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangeOp, Position, SourceTable, UnixMicros};
use driftless_core::row_store::{RowStore, ScanRange, between, bounds};
use driftless_core::source::BoxedFuture;
use futures_util::future::try_join_all;

use crate::api::structured_query::field_filter::Operator;
use crate::api::value::ValueType::{
    self, ArrayValue, BytesValue, IntegerValue, ReferenceValue, StringValue,
};
use crate::api::{self, Document, Value};
use crate::connect::{FirestoreCollectionClient, QueryDocumentStream};
use crate::query_builder::{FirestoreQuery, NAME};
use crate::{row_body, running_listener};

/// LIMIT: documents of one query. A scan expects 1 KiB each, and pays also for those that its page has no room for.
const PAGE: (usize, usize) = (8, 2_000);

type KeyAndBody = (Vec<u8>, Vec<u8>);

pub(crate) struct FirestoreStore {
    client: FirestoreCollectionClient,
    table: Arc<SourceTable>,
}

impl FirestoreStore {
    pub(crate) fn new(client: &FirestoreCollectionClient) -> Self {
        Self {
            client: client.clone(),
            table: Arc::default(),
        }
    }

    /// Returns queries that find at least the keys from `from` to `to`. An empty bound is none.
    fn queries(&self, from: &[u8], to: &[u8], limit: i32) -> Vec<FirestoreQuery> {
        let options = self.client.options();
        let within = |field, from: Option<ValueType>, to: Option<ValueType>| {
            let bounds = from
                .map(|key| (Operator::GreaterThanOrEqual, key))
                .into_iter()
                .chain(to.map(|key| (Operator::LessThan, key)));
            bounds.fold(
                FirestoreQuery::of(&options.collection),
                |query, (operator, key)| query.filter(field, operator, key),
            )
        };
        let to = Some(to).filter(|to| !to.is_empty());
        let from_text = from.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        let to_text = to.and_then(|to| str::from_utf8(to).ok());
        if options.is_audit {
            let name = |id: &str| {
                (!id.is_empty() && !id.contains('/')).then(|| ReferenceValue(self.client.name(id)))
            };
            return vec![
                within(NAME, name(from_text), to_text.and_then(name)).page(&[NAME], limit),
            ];
        }
        let array = |key: &[u8]| {
            let values = key
                .iter()
                .map(|byte| Value {
                    value_type: Some(IntegerValue((*byte).into())),
                })
                .collect();
            ArrayValue(api::ArrayValue { values })
        };
        let types = [
            (BytesValue(from.into()), to.map(|to| BytesValue(to.into()))),
            (
                StringValue(from_text.into()),
                to_text.map(|to| StringValue(to.into())),
            ),
            (array(from), to.map(array)),
        ];
        types
            .map(|(from, to)| {
                within(row_body::KEY, Some(from), to).page(&[row_body::KEY, NAME], limit)
            })
            .into()
    }

    async fn fill(
        &self,
        range: &ScanRange,
        after: &Position,
        mut batch: ChangeBatch,
        fill_bytes: usize,
    ) -> Result<ChangeBatch> {
        let ((from, to), after) = bounds(&range.name)
            .zip(after.boundary())
            .ok_or_else(unknown_range)?;
        let limit = (fill_bytes >> 10).clamp(PAGE.0, PAGE.1) as i32;
        let queries = self.queries(after.max(&from), &to, limit).into_iter();
        let mut scans =
            try_join_all(queries.map(|query| PaginatedQueryScan::begin(&self.client, query)))
                .await?;
        let table = batch.table(&range.table);
        let mut last = after.to_vec();
        while let Some(scan) = scans
            .iter_mut()
            .filter(|scan| scan.row.is_some())
            .min_by(|one, other| one.row.cmp(&other.row))
            && let Some((key, body)) = scan
                .row
                .take()
                .filter(|(key, _)| to.is_empty() || *key < to)
        {
            if key > last && key >= from {
                batch.push(ChangeOp::Put, false, table, &key, &body, 0);
                last = key;
            }
            if !batch.is_empty() && (batch.bytes() >= fill_bytes || scan.is_at_limit()) {
                batch.resume_at(Position::at(last));
                return Ok(batch);
            }
            scan.advance().await?;
        }
        batch.resume_at(Position::End);
        Ok(batch)
    }
}

/// The rows of one query, which is repeated past its limit.
struct PaginatedQueryScan<'a> {
    client: &'a FirestoreCollectionClient,
    query: FirestoreQuery,
    documents: QueryDocumentStream,
    /// How many of `documents` were taken, and the values by which the last one sorts.
    taken: i32,
    cursor: Vec<Value>,
    /// The next row; `None` at the end.
    row: Option<KeyAndBody>,
}

impl<'a> PaginatedQueryScan<'a> {
    async fn begin(client: &'a FirestoreCollectionClient, query: FirestoreQuery) -> Result<Self> {
        let documents = client.query(query.clone(), None).await?;
        let mut scan = Self {
            client,
            query,
            documents,
            taken: 0,
            cursor: Vec::new(),
            row: None,
        };
        scan.advance().await?;
        Ok(scan)
    }

    fn is_at_limit(&self) -> bool {
        Some(self.taken) == self.query.0.limit
    }

    async fn advance(&mut self) -> Result<()> {
        while self.row.is_none() {
            if self.is_at_limit() {
                self.documents = self
                    .client
                    .query(self.query.clone().after(self.cursor.clone()), None)
                    .await?;
                self.taken = 0;
            }
            let Some(document) = self.documents.next().await? else {
                break;
            };
            self.taken += 1;
            if self.is_at_limit() {
                let key = document
                    .fields
                    .get(row_body::KEY)
                    .filter(|_| !self.client.options().is_audit)
                    .cloned();
                self.cursor = key
                    .into_iter()
                    .chain([Value {
                        value_type: Some(ReferenceValue(document.name.clone())),
                    }])
                    .collect();
            }
            self.row = row(self.client, document, self.documents.read_time)?;
        }
        Ok(())
    }
}

/// Converts a document that was read `at` this time, and tells the listeners that it may be copied.
fn row(
    client: &FirestoreCollectionClient,
    document: Document,
    at: Option<UnixMicros>,
) -> Result<Option<KeyAndBody>> {
    running_listener::note_read(
        client.options(),
        &document,
        at.ok_or_else(|| client.incomplete())?,
    );
    Ok(client.options().contents().row(document))
}

fn unknown_range() -> Error {
    Error::corrupt("cannot scan a collection: the checkpoint names an unknown range")
}

impl RowStore for FirestoreStore {
    /// An empty collection is the same as none. So this only asks whether the database answers.
    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        Box::pin(async {
            self.client
                .now()
                .await
                .map(|_| vec![Arc::clone(&self.table)])
        })
    }

    /// The ids of events are random UUIDs, so their first digit divides them evenly. State is small.
    fn ranges(&self, count: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        let count = if self.client.options().is_audit {
            count.clamp(1, 16)
        } else {
            1
        };
        let cut = |part: usize| {
            if part.is_multiple_of(count) {
                String::new()
            } else {
                format!("{:x}", part * 16 / count)
            }
        };
        let range = |part| ScanRange {
            name: between(cut(part).as_bytes(), cut(part + 1).as_bytes()),
            table: Arc::clone(&self.table),
        };
        Box::pin(std::future::ready(Ok((0..count).map(range).collect())))
    }

    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange> {
        let range = bounds(name).map(|_| ScanRange {
            name: name.to_owned(),
            table: Arc::clone(&self.table),
        });
        Box::pin(async { range.ok_or_else(unknown_range) })
    }

    fn scan<'a>(
        &'a self,
        range: &'a ScanRange,
        after: &'a Position,
        batch: ChangeBatch,
        fill_bytes: usize,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(self.fill(range, after, batch, fill_bytes))
    }

    fn get<'a>(
        &'a self,
        table: &'a Arc<SourceTable>,
        keys: &'a [&'a [u8]],
        mut batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        let ids: BTreeSet<String> = keys
            .iter()
            .filter_map(|key| self.client.options().contents().id(key))
            .collect();
        let names: Vec<String> = ids.iter().map(|id| self.client.name(id)).collect();
        Box::pin(async move {
            let table = batch.table(table);
            for names in names.chunks(PAGE.1) {
                let (documents, at) = self.client.get(names.to_vec(), None).await?;
                for document in documents {
                    if let Some((key, body)) = row(&self.client, document, at)? {
                        batch.push(ChangeOp::Put, false, table, &key, &body, 0);
                    }
                }
            }
            Ok(batch)
        })
    }
}
