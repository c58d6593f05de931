//! Reads the current items of one table, for copies and comparisons.
//!
//! *Teleport*: all items have the same partition key, so a parallel scan would put them all into one segment. Instead,
//! this module divides the sort keys into ranges, and queries each range in the order of keys.
//!
//! *Raw*: ranges are segments of a parallel scan. DynamoDB decides the order of the rows. A row's position consists of
//! its ordinal in the scan and its key. A scan can continue from that key. Positions of two scans cannot be compared.
//!
//! Each page begins right after the last key of the page before. All pages are strongly consistent, but they do not
//! show the table at one moment.

use std::sync::Arc;
use std::time::Duration;

use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangePositionScheme, DataLayout, Position, SourceTable};
use driftless_core::row_store::{RowStore, ScanRange, between, bounds};
use driftless_core::source::BoxedFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::connect::DynamoTableClient;
use crate::key_codec::{
    DynamoKeyCodec, {self},
};
use crate::options::DynamoPipelineSide;
use crate::read_items::DynamoItemReader;
use crate::row_body::ItemAttributes;
use crate::table_definition::{DynamoTableDefinition, PATH};
use crate::{create_tables, describe_table};

/// LIMIT: the most ranges into which a table is divided, even if the caller wants more.
const MAX_RANGES: usize = 1024;
/// LIMIT: how long a destination in Teleport's layout is taken to exist, for its ranges. A read of them notices if it
/// is gone.
const JUST_SEEN: Duration = Duration::from_secs(1);
/// Digits of a row's ordinal in a scan position.
const DIGITS: usize = 16;

/// Reads the items of one table.
pub struct DynamoStore {
    reader: DynamoItemReader,
    described: Mutex<CachedTableDescription>,
}

/// What a store remembers of its table.
#[derive(Default)]
struct CachedTableDescription {
    /// The table as it was last described. A change of capacity alone does not replace the description, because auto
    /// scaling changes the capacity all the time.
    table: Option<Arc<SourceTable>>,
    /// When a destination in Teleport's layout was last described.
    seen: Option<Instant>,
}

impl CachedTableDescription {
    /// Returns the table, if it was seen within [`JUST_SEEN`].
    fn just_seen(&self) -> Option<Arc<SourceTable>> {
        self.seen.filter(|at| at.elapsed() < JUST_SEEN)?;
        self.table.clone()
    }
}

impl DynamoStore {
    /// Creates the store. Connects to nothing yet.
    pub fn new(access: &DynamoTableClient) -> Self {
        Self {
            reader: DynamoItemReader::new(access),
            described: Mutex::default(),
        }
    }

    fn layout(&self) -> DataLayout {
        self.reader.access.options().layout
    }

    /// Returns the table, if it exists. Requests only its description.
    async fn table(&self) -> Result<Option<Arc<SourceTable>>> {
        let access = &self.reader.access;
        self.described.lock().seen = None;
        let Some(found) = describe_table::by_role(access).await? else {
            return Ok(None);
        };
        match self.layout() {
            DataLayout::Cluster => {
                refuse_unless_teleport(access.table(), &found)?;
                let mut described = self.described.lock();
                described.seen =
                    (access.options().role == DynamoPipelineSide::Sink).then(Instant::now);
                // The description of a table in Teleport's layout is always the same.
                Ok(Some(Arc::clone(described.table.get_or_insert_default())))
            }
            DataLayout::Raw => {
                let expiry = describe_table::expiry(access).await?;
                self.described(&DynamoTableDefinition {
                    expiry,
                    ..found.shape
                })
                .map(Some)
            }
        }
    }

    fn described(&self, shape: &DynamoTableDefinition) -> Result<Arc<SourceTable>> {
        let mut described = self.described.lock();
        if let Some(table) = &described.table
            && DynamoTableDefinition::decode(&table.shape)?.equals_ignoring_capacity(shape)
        {
            return Ok(Arc::clone(table));
        }
        let table = Arc::new(SourceTable {
            name: String::new(),
            shape: shape.encode()?,
        });
        described.table = Some(Arc::clone(&table));
        Ok(table)
    }

    async fn cut(&self, count: usize) -> Result<Vec<ScanRange>> {
        let just_seen = self.described.lock().just_seen();
        let table = match just_seen {
            Some(table) => Some(table),
            None => self.table().await?,
        };
        let Some(table) = table else {
            return Ok(Vec::new());
        };

        let count = count.clamp(1, MAX_RANGES);
        if self.layout() == DataLayout::Raw {
            let name = |segment: usize| format!("segment/{segment}/{count}");
            return Ok((0..count)
                .map(|segment| ScanRange {
                    name: name(segment),
                    table: Arc::clone(&table),
                })
                .collect());
        }
        let paths = self.reader.cuts(count).await?;
        let keys = paths
            .iter()
            .filter_map(|path| path.strip_prefix(key_codec::TELEPORT))
            .map(str::as_bytes);
        let ends: Vec<&[u8]> = [&b""[..]]
            .into_iter()
            .chain(keys)
            .chain([&b""[..]])
            .collect();
        let range = |pair: &[&[u8]]| ScanRange {
            name: between(pair[0], pair[1]),
            table: Arc::clone(&table),
        };
        Ok(ends.windows(2).map(range).collect())
    }

    async fn fill(
        &self,
        range: &ScanRange,
        after: &Position,
        mut batch: ChangeBatch,
        fill_bytes: usize,
    ) -> Result<ChangeBatch> {
        let after = after
            .boundary()
            .ok_or_else(|| Error::bug("cannot scan a range that was read to its end"))?;
        let last = match self.layout() {
            DataLayout::Cluster => self.fill_keys(range, after, &mut batch, fill_bytes).await?,
            DataLayout::Raw => {
                self.fill_segment(range, after, &mut batch, fill_bytes)
                    .await?
            }
        };
        batch.resume_at(last);
        Ok(batch)
    }

    async fn fill_keys(
        &self,
        range: &ScanRange,
        after: &[u8],
        batch: &mut ChangeBatch,
        fill_bytes: usize,
    ) -> Result<Position> {
        let index = batch.table(&range.table);
        let (from, to) = bounds(&range.name)
            .and_then(|(from, to)| key_codec::between(&from, &to))
            .ok_or_else(mismatch)?;
        let (start_after, _) = key_codec::between(after, b"").ok_or_else(mismatch)?;
        // If `after` is empty or before the range, the scan starts at the beginning of the range.
        let mut start_after =
            Some(start_after).filter(|start_after| !after.is_empty() && *start_after >= from);
        if start_after
            .as_ref()
            .is_some_and(|start_after| *start_after >= to)
        {
            return Ok(Position::End);
        }
        loop {
            let wanted = fill_bytes.saturating_sub(batch.bytes());
            let (items, more) = self
                .reader
                .query(&from, &to, start_after.as_deref(), wanted)
                .await?;
            let mut last = None;
            for item in &items {
                let path = item.get(PATH).and_then(|path| path.as_s().ok());
                // A query includes its upper bound, but a range does not.
                if path.is_some_and(|path| *path >= to) {
                    return Ok(Position::End);
                }
                if let Some(key) =
                    self.reader
                        .push(&DynamoKeyCodec::Teleport, item, batch, index, |_| None)?
                {
                    last = Some(key);
                }
                start_after = path.cloned();
            }
            if more.is_none() {
                return Ok(Position::End);
            }
            if let Some(last) = last.filter(|_| is_full(batch, fill_bytes)) {
                return Ok(Position::at(last));
            }
        }
    }

    async fn fill_segment(
        &self,
        range: &ScanRange,
        after: &[u8],
        batch: &mut ChangeBatch,
        fill_bytes: usize,
    ) -> Result<Position> {
        let index = batch.table(&range.table);
        batch.steps = ChangePositionScheme::Cursor;
        let (segment, of) = segment_of(&range.name).ok_or_else(mismatch)?;
        let keys = DynamoKeyCodec::of(DataLayout::Raw, &range.table)?;
        let (mut number, mut start_after) = match parse_cursor(after)? {
            Some((number, key)) => (number, Some(keys.attributes(key)?)),
            None => (0, None),
        };
        loop {
            let wanted = fill_bytes.saturating_sub(batch.bytes());
            let (items, more) = self
                .reader
                .scan(segment, of, start_after.take(), wanted)
                .await?;
            let mut last = None;
            for item in &items {
                number += 1;
                self.reader.push(&keys, item, batch, index, |key| {
                    let cursor = cursor(number, key);
                    last = Some(cursor.clone());
                    Some(cursor)
                })?;
            }
            let Some(more) = more else {
                return Ok(Position::End);
            };
            if let Some(last) = last.filter(|_| is_full(batch, fill_bytes)) {
                return Ok(Position::at(last));
            }
            start_after = Some(more);
        }
    }

    async fn items(&self, keys: &DynamoKeyCodec, wanted: &[&[u8]]) -> Result<Vec<ItemAttributes>> {
        let (mut found, left) = match keys {
            DynamoKeyCodec::Teleport => self.reader.by_range(wanted).await?,
            DynamoKeyCodec::Raw(..) => (Vec::new(), wanted.to_vec()),
        };
        found.extend(self.reader.items(keys, &left).await?);
        Ok(found)
    }

    async fn find(
        &self,
        table: &Arc<SourceTable>,
        wanted: &[&[u8]],
        mut batch: ChangeBatch,
    ) -> Result<ChangeBatch> {
        let keys = DynamoKeyCodec::of(self.layout(), table)?;
        let items = match self.items(&keys, wanted).await {
            // A table that was not created yet holds nothing.
            Err(_)
                if self.reader.access.options().role == DynamoPipelineSide::Sink
                    && self.table().await?.is_none() =>
            {
                Vec::new()
            }
            // If the table was replaced by one with another key, `find_data_table` returns an error that says so.
            Err(error) if self.layout() == DataLayout::Raw => {
                create_tables::find_data_table(
                    &self.reader.access,
                    &DynamoTableDefinition::decode(&table.shape)?,
                )
                .await?;
                return Err(error);
            }
            found => found?,
        };
        let index = batch.table(table);
        for item in &items {
            self.reader.push(&keys, item, &mut batch, index, |_| None)?;
        }
        Ok(batch)
    }
}

/// Whether `batch` holds at least three quarters of `fill_bytes`. Filling the rest is not worth another request.
fn is_full(batch: &ChangeBatch, fill_bytes: usize) -> bool {
    batch.bytes() >= fill_bytes / 4 * 3
}

impl RowStore for DynamoStore {
    fn begin(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async {
            let options = self.reader.access.options();
            if options.role == DynamoPipelineSide::Sink || options.layout == DataLayout::Raw {
                return Ok(());
            }
            self.table().await?;
            if self.reader.has_teleport_items().await? {
                return Ok(());
            }
            Err(Error::config(format!(
                "cannot copy table {}: it holds no Teleport items; set `table_name` to the table in Teleport's own \
                 configuration",
                options.table
            )))
        })
    }

    fn tables(&self) -> BoxedFuture<'_, Vec<Arc<SourceTable>>> {
        Box::pin(async { Ok(self.table().await?.into_iter().collect()) })
    }

    fn ranges(&self, count: usize) -> BoxedFuture<'_, Vec<ScanRange>> {
        Box::pin(self.cut(count))
    }

    fn range<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ScanRange> {
        Box::pin(async move {
            let known = match self.layout() {
                DataLayout::Cluster => bounds(name).is_some(),
                DataLayout::Raw => segment_of(name).is_some(),
            };
            // Teleport's layout never changes, and its readers ask for a dozen ranges in a row.
            let described = self.described.lock().table.clone();
            let table = match (self.layout(), described) {
                (DataLayout::Cluster, Some(table)) => Some(table),
                _ => self.table().await?,
            };
            let table = table.filter(|_| known).ok_or_else(mismatch)?;
            Ok(ScanRange {
                name: name.to_owned(),
                table,
            })
        })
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

    fn has_stable_positions(&self) -> bool {
        self.layout() == DataLayout::Cluster
    }

    fn get<'a>(
        &'a self,
        table: &'a Arc<SourceTable>,
        keys: &'a [&'a [u8]],
        batch: ChangeBatch,
    ) -> BoxedFuture<'a, ChangeBatch> {
        Box::pin(self.find(table, keys, batch))
    }
}

/// Fails unless the table `name` has Teleport's layout. `found` is its description.
pub(crate) fn refuse_unless_teleport(
    name: &str,
    found: &describe_table::DynamoTableDescription,
) -> Result<()> {
    if found.has_legacy_layout {
        return Err(Error::config(format!(
            "cannot open table {name}: it has Teleport's layout from before 2018, which Teleport itself now refuses; \
             convert the table by starting the newest Teleport version that can still migrate it"
        )));
    }
    if !found
        .shape
        .has_key_of(&DynamoTableDefinition::teleport(None))
    {
        return Err(Error::config(format!(
            "cannot open table {name}: its key is {}, but a Teleport table's key is {}; to copy any other table, set \
             `layout: raw`",
            found.shape.key(),
            DynamoTableDefinition::teleport(None).key()
        )));
    }
    Ok(())
}

fn segment_of(name: &str) -> Option<(i32, i32)> {
    let (segment, of) = name.strip_prefix("segment/")?.split_once('/')?;
    let segment = segment.parse().ok()?;
    let of = of.parse().ok()?;
    (0..of).contains(&segment).then_some((segment, of))
}

fn cursor(number: u64, key: &[u8]) -> Vec<u8> {
    [format!("{number:0DIGITS$}").as_bytes(), key].concat()
}

/// Splits the position of a raw table's scan into the row's number and its key; `None` at the start.
fn parse_cursor(cursor: &[u8]) -> Result<Option<(u64, &[u8])>> {
    if cursor.is_empty() {
        return Ok(None);
    }
    let (number, key) = cursor.split_at_checked(DIGITS).ok_or_else(mismatch)?;
    let number = std::str::from_utf8(number)
        .ok()
        .and_then(|number| number.parse().ok())
        .ok_or_else(mismatch)?;
    Ok(Some((number, key)))
}

fn mismatch() -> Error {
    // The error does not quote the checkpoint, because it contains keys.
    Error::corrupt("cannot continue a copy: its checkpoint does not match the table")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_cursors_are_ordered_and_reversible() {
        let all = [
            cursor(1, b"S\0\0\0\x01z"),
            cursor(2, b"S\0\0\0\x01a"),
            cursor(10, b"S\0\0\0\x01b"),
        ];
        assert!(all.is_sorted());
        assert_eq!(
            parse_cursor(&all[2]).unwrap(),
            Some((10, &b"S\0\0\0\x01b"[..]))
        );
        assert_eq!(parse_cursor(b"").unwrap(), None);
        for broken in [&b"1"[..], b"0000000000planted"] {
            assert!(parse_cursor(broken).is_err());
        }
    }

    #[test]
    fn only_segment_names_are_parsed() {
        assert_eq!(segment_of("segment/3/16"), Some((3, 16)));
        for broken in [
            "",
            "segment",
            "segment/16/16",
            "segment/-1/4",
            "segment/0/0",
            "2f..30",
            "segment/1",
        ] {
            assert_eq!(segment_of(broken), None, "{broken}");
        }
    }
}
