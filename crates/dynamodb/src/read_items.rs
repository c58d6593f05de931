//! Reads a table's items: pages by query or by scan, and single items by key. They are read with strong consistency,
//! within the table's rate limit.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};

use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::operation::query::builders::QueryFluentBuilder;
use aws_sdk_dynamodb::types::{ConsumedCapacity, KeysAndAttributes, ReturnConsumedCapacity};
use driftless_core::backoff::jitter;
use driftless_core::error::{Error, Result};
use driftless_core::model::{ChangeBatch, ChangeOp};
use futures_util::future::try_join_all;
use tokio::time::sleep;

use crate::checkpoint_records::s;
use crate::connect::DynamoTableClient;
use crate::key_codec::{
    DynamoKeyCodec, PATH_END, TELEPORT, {self},
};
use crate::range_split::{
    KeyProbeQuery, {self},
};
use crate::row_body::{
    ItemAttributes, {self},
};
use crate::server_clock::local_time;
use crate::stream::reader_limit::AuthServerExpiries;
use crate::table_definition::{HASH, PATH};
use crate::teleport_item::{EXPIRES, VALUE};

/// LIMIT: keys in one request, set by DynamoDB.
const AT_ONCE: usize = 100;
/// LIMIT: the target size, in bytes, of the answers to the lookups in flight. The reader limits the number of keys
/// to fit this size. DynamoDB itself allows answers of up to 16 MiB.
const ANSWER: usize = 2 << 20;
/// LIMIT: lookups in flight. Under a rate limit, they ask for at most the keys of half a second.
const LOOKUPS: usize = 5;
/// LIMIT: how often to ask again for items that an answer left out.
const TRIES: u32 = 40;

/// LIMIT: the fewest keys for which [`DynamoItemReader::by_range`] queries a range instead of single keys.
const MANY: usize = 16;
/// LIMIT: [`DynamoItemReader::by_range`] queries a range only if the mean item is smaller than this many bytes. A lookup by
/// key costs a whole read unit (4 KiB) even for a small item, so a query of small items is cheaper.
const SMALL: usize = 2 << 10;
/// LIMIT: how many items a range query may read for each requested item that it finds. Above this ratio,
/// [`DynamoItemReader::by_range`] stops, and the remaining keys are looked up directly.
const SPARSE: usize = 4;

/// The items of a page, and the key after which the next page starts. The last page has no such key.
pub(crate) type ItemPage = (Vec<ItemAttributes>, Option<ItemAttributes>);

pub(crate) struct DynamoItemReader {
    pub access: DynamoTableClient,
    /// The estimated size of a large row, in bytes.
    large: AtomicUsize,
    /// The estimated size of an ordinary row, in bytes.
    mean: AtomicUsize,
}

impl DynamoItemReader {
    /// Creates a reader of a table. Sends no request.
    pub(crate) fn new(access: &DynamoTableClient) -> Self {
        Self {
            access: access.clone(),
            large: AtomicUsize::new(1 << 10),
            mean: AtomicUsize::new(1 << 10),
        }
    }

    /// Reads a page of Teleport's items, in the order of their sort keys. Covers the sort keys from `from` to `to`,
    /// both included. If `after` is set, resumes after that key. The page has about `bytes` bytes.
    pub(crate) async fn query(
        &self,
        from: &str,
        to: &str,
        after: Option<&str>,
        bytes: usize,
    ) -> Result<ItemPage> {
        let start = after.map(|path| {
            HashMap::from([(HASH.to_owned(), s(TELEPORT)), (PATH.to_owned(), s(path))])
        });
        self.access.reads().wait().await;
        let limit = self.at_once(bytes);
        let query = |client: Client| {
            let request = self.between(&client, from, to).consistent_read(true);
            request
                .set_exclusive_start_key(start.clone())
                .limit(limit)
                .send()
        };
        let answer = self.access.send("read items", query).await?;
        self.access
            .reads()
            .consumed(units(answer.consumed_capacity.as_ref()));
        Ok((answer.items.unwrap_or_default(), answer.last_evaluated_key))
    }

    /// Reads the auth servers whose heartbeats are valid. That takes a read unit, and does not queue behind scans.
    pub(crate) async fn servers(&self) -> Result<AuthServerExpiries> {
        let bounds = self
            .access
            .options()
            .heartbeat_prefix
            .and_then(|prefix| key_codec::between(prefix, b""));
        let Some((from, _)) = bounds else {
            return Ok(AuthServerExpiries::new());
        };
        let to = format!("{from}{}", char::MAX);
        let query = |client: Client| {
            self.between(&client, &from, &to)
                .consistent_read(true)
                .send()
        };
        let answer = self
            .access
            .send("read the heartbeats of the auth servers", query)
            .await?;
        let server = |item: &ItemAttributes| {
            Some((
                item.get(PATH)?.as_s().ok()?.clone(),
                item.get(EXPIRES)?.as_n().ok()?.parse().ok()?,
            ))
        };
        Ok(answer
            .items()
            .iter()
            .filter_map(server)
            .filter(|(_, until)| *until > local_time())
            .collect())
    }

    /// Returns the key of the lock that an auth server takes first when it starts (Teleport's `lib/auth/init.go`).
    pub(crate) async fn start_lock(&self) -> Result<Option<String>> {
        let name = format!("{TELEPORT}/cluster_configuration/name");
        let answer = self
            .access
            .send("read the cluster's name", |client| {
                self.between(&client, &name, &name).send()
            })
            .await?;
        Ok(answer.items().first().and_then(|item| {
            let resource: serde_json::Value =
                serde_json::from_slice(item.get(VALUE)?.as_b().ok()?.as_ref()).ok()?;
            Some(format!(
                ".locks/{}",
                resource["spec"]["cluster_name"].as_str()?
            ))
        }))
    }

    /// Whether the table has any of Teleport's items.
    pub(crate) async fn has_teleport_items(&self) -> Result<bool> {
        Ok(!self
            .paths(TELEPORT, PATH_END, KeyProbeQuery::First(1))
            .await?
            .is_empty())
    }

    /// Reads the first or the last sort keys from `from` (included) to `to` (excluded). Reads with eventual
    /// consistency, which takes half as many read units.
    async fn paths(&self, from: &str, to: &str, wanted: KeyProbeQuery) -> Result<Vec<String>> {
        self.access.reads().wait().await;
        let limit = match wanted {
            KeyProbeQuery::First(most) => i32::try_from(most).unwrap_or(i32::MAX),
            // Two, because the query includes the upper bound, which is not part of the range.
            KeyProbeQuery::Last => 2,
        };
        let query = |client: Client| {
            let request = self.between(&client, from, to).projection_expression(PATH);
            request
                .scan_index_forward(wanted != KeyProbeQuery::Last)
                .limit(limit)
                .send()
        };
        let answer = self.access.send("read keys", query).await?;
        self.access
            .reads()
            .consumed(units(answer.consumed_capacity.as_ref()));
        let path =
            |item: &ItemAttributes| item.get(PATH).and_then(|path| path.as_s().ok()).cloned();
        let mut paths: Vec<String> = answer
            .items()
            .iter()
            .filter_map(path)
            .filter(|path| path.as_str() < to)
            .collect();
        if wanted == KeyProbeQuery::Last {
            paths.truncate(1);
        }
        Ok(paths)
    }

    /// Reads a page of one segment of the table, after the key `after`. The table is divided into `of` segments. The
    /// page has about `bytes` bytes.
    pub(crate) async fn scan(
        &self,
        segment: i32,
        of: i32,
        after: Option<ItemAttributes>,
        bytes: usize,
    ) -> Result<ItemPage> {
        self.access.reads().wait().await;
        let limit = self.at_once(bytes);
        let scan = |client: Client| {
            client
                .scan()
                .table_name(self.access.table())
                .segment(segment)
                .total_segments(of)
                .consistent_read(true)
                .set_exclusive_start_key(after.clone())
                .limit(limit)
                .return_consumed_capacity(ReturnConsumedCapacity::Total)
                .send()
        };
        let answer = self.access.send("read items", scan).await?;
        self.access
            .reads()
            .consumed(units(answer.consumed_capacity.as_ref()));
        Ok((answer.items.unwrap_or_default(), answer.last_evaluated_key))
    }

    /// Reads the items with the keys `wanted` by a range query. For small items whose keys are close together, that is
    /// far cheaper and faster than a lookup of each key. Stops early if the range holds too many other items. Returns
    /// the items found, and the keys that the caller must still look up.
    pub(crate) async fn by_range<'k>(
        &self,
        wanted: &[&'k [u8]],
    ) -> Result<(Vec<ItemAttributes>, Vec<&'k [u8]>)> {
        let mut found = Vec::new();
        let mut left: BTreeSet<&[u8]> = wanted.iter().copied().collect();
        while left.len() >= MANY && self.mean() < SMALL {
            let ends = left.first().zip(left.last());
            let Some((from, to)) = ends.and_then(|(first, last)| key_codec::between(first, last))
            else {
                break;
            };
            let (items, more) = self
                .query(&from, &to, None, left.len() * SPARSE * self.mean())
                .await?;
            let read = items.len();
            let before = found.len();
            for item in items {
                if DynamoKeyCodec::Teleport
                    .key(&item)?
                    .is_some_and(|key| left.contains(&*key))
                {
                    found.push(item);
                }
            }
            let Some(more) = more else {
                return Ok((found, Vec::new()));
            };
            let passed = DynamoKeyCodec::Teleport.key(&more)?.unwrap_or_default();
            left.retain(|key| **key > *passed);
            if (found.len() - before) * SPARSE < read {
                break;
            }
        }
        Ok((found, left.into_iter().collect()))
    }

    /// Reads the items with the keys `wanted`, in any order. Leaves out keys that do not exist.
    pub(crate) async fn items(
        &self,
        keys: &DynamoKeyCodec,
        wanted: &[&[u8]],
    ) -> Result<Vec<ItemAttributes>> {
        let mut found = Vec::new();
        // A key that the table cannot hold does not exist, so it is left out.
        let distinct: BTreeSet<&[u8]> = wanted.iter().copied().collect();
        let mut left: Vec<ItemAttributes> = distinct
            .into_iter()
            .filter_map(|key| keys.attributes(key).ok())
            .collect();
        let mut tries = TRIES;
        while !left.is_empty() {
            let most = self
                .access
                .reads()
                .units()
                .map_or(usize::MAX, |units| (units as usize / 2).max(AT_ONCE));
            let count = (ANSWER / self.large())
                .clamp(1, most.min(LOOKUPS * AT_ONCE))
                .min(left.len());
            let now = left.split_off(left.len() - count);
            let mut unread = Vec::new();
            for (items, keys) in
                try_join_all(now.chunks(AT_ONCE).map(|keys| self.batch(keys.to_vec()))).await?
            {
                found.extend(items);
                unread.extend(keys);
            }
            if !unread.is_empty() {
                tries -= 1;
                if tries == 0 {
                    return Err(Error::transient(
                        "cannot read items by key: DynamoDB keeps leaving keys unprocessed",
                    ));
                }
                self.access.reads().throttled();
                sleep(jitter(std::time::Duration::from_millis(20))).await;
                left.extend(unread);
            }
        }
        Ok(found)
    }

    /// Returns the items found, and the keys that DynamoDB has left unprocessed.
    async fn batch(
        &self,
        now: Vec<ItemAttributes>,
    ) -> Result<(Vec<ItemAttributes>, Vec<ItemAttributes>)> {
        const ATTEMPT: &str = "read items by key";
        self.access.reads().wait().await;
        let request = KeysAndAttributes::builder()
            .set_keys(Some(now))
            .consistent_read(true)
            .build();
        let request = request
            .map_err(|_| Error::bug(format!("cannot {ATTEMPT}: the request has no keys")))?;
        let get = |client: Client| {
            let get = client
                .batch_get_item()
                .request_items(self.access.table(), request.clone());
            get.return_consumed_capacity(ReturnConsumedCapacity::Total)
                .send()
        };
        let mut answer = self.access.send(ATTEMPT, get).await?;
        self.access.reads().consumed(
            answer
                .consumed_capacity()
                .iter()
                .map(|part| units(Some(part)))
                .sum(),
        );
        let items = answer
            .responses
            .take()
            .and_then(|mut tables| tables.remove(self.access.table()));
        let unread = answer
            .unprocessed_keys
            .and_then(|mut tables| tables.remove(self.access.table()));
        Ok((
            items.unwrap_or_default(),
            unread.map(|keys| keys.keys).unwrap_or_default(),
        ))
    }

    /// Appends an item to `batch` and returns its key. If another program wrote the item into Teleport's table, leaves
    /// it out and returns `None`. The callback `cursor` maps the item's key to its position in a scan. It must return
    /// `None` for a lookup, and for a scan that resumes by key.
    pub(crate) fn push(
        &self,
        keys: &DynamoKeyCodec,
        item: &ItemAttributes,
        batch: &mut ChangeBatch,
        table: u16,
        cursor: impl FnOnce(&[u8]) -> Option<Vec<u8>>,
    ) -> Result<Option<Vec<u8>>> {
        let Some(key) = keys.key(item)? else {
            return Ok(None);
        };
        let mut bytes = Vec::new();
        row_body::encode(item, &keys.names(), &mut bytes)?;
        match cursor(&key) {
            Some(cursor) => batch.push_scanned(table, &key, &bytes, &cursor),
            None => batch.push(ChangeOp::Put, false, table, &key, &bytes, 0),
        }
        let size = key.len() + bytes.len() + 64;
        let large = self.large();
        let mean = self.mean();
        // ORDERING: Relaxed: these estimates guard nothing. `large` rises at once and falls slowly.
        self.large
            .store(size.max((large * 15 + size) / 16), Ordering::Relaxed);
        // ORDERING: Relaxed, as above.
        self.mean
            .store((mean * 63 + size).div_ceil(64), Ordering::Relaxed);
        Ok(Some(key))
    }

    fn large(&self) -> usize {
        // ORDERING: Relaxed, see `push`.
        self.large.load(Ordering::Relaxed).max(1)
    }

    fn mean(&self) -> usize {
        // ORDERING: Relaxed, see `push`.
        self.mean.load(Ordering::Relaxed).max(1)
    }

    /// Estimates how many items fit into `bytes` bytes. If they turn out larger, the service ends the page at 1 MB.
    fn at_once(&self, bytes: usize) -> i32 {
        i32::try_from((bytes / self.mean()).clamp(1, 10_000)).unwrap_or(1)
    }

    /// Divides all of Teleport's items into parts. Returns the sort keys at the boundaries, see [`range_split::cuts`].
    pub(crate) async fn cuts(&self, parts: usize) -> Result<Vec<String>> {
        let ask = |from: String, to: String, wanted: KeyProbeQuery| async move {
            self.paths(&from, &to, wanted).await
        };
        range_split::cuts(TELEPORT, PATH_END, parts, ask).await
    }

    /// Begins a query for Teleport's sort keys from `from` to `to`, both included.
    fn between(&self, client: &Client, from: &str, to: &str) -> QueryFluentBuilder {
        client
            .query()
            .table_name(self.access.table())
            .key_condition_expression("HashKey = :hash AND FullPath BETWEEN :from AND :to")
            .expression_attribute_values(":hash", s(TELEPORT))
            .expression_attribute_values(":from", s(from))
            .expression_attribute_values(":to", s(to))
            .return_consumed_capacity(ReturnConsumedCapacity::Total)
    }
}

fn units(taken: Option<&ConsumedCapacity>) -> f64 {
    taken
        .and_then(ConsumedCapacity::capacity_units)
        .unwrap_or(0.0)
}
