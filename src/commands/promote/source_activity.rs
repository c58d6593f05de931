//! Finds out whether something still writes to a source, by asking the running process or by reading it twice.
//!
//! Its head cannot tell: a server moves that for other databases too, and for rows that expire. And a dry run must not
//! open its stream. Of a large source, this reads a sample; the promotion itself also watches the stream.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Instant;

use driftless_core::error::Result;
use driftless_core::model::{DatasetKind, Position};
use driftless_core::page_reader::PageReader;
use driftless_core::row_store::ScanRange;
use driftless_teleport::filter::item_classes::{self, ItemClass};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::pipeline::control_socket::{self, ControlRequest};
use crate::pipeline::open_pipeline::OpenPipeline;

/// LIMIT: rows in a sample. Each takes about 40 bytes.
const ROWS: usize = 200_000;
/// LIMIT: bytes of a page, and tables that are read at once.
const PAGE_BYTES: usize = 1 << 20;
const AT_ONCE: usize = 4;

/// What has happened at a source while it was watched.
pub(super) enum SourceActivity {
    Quiet,
    /// Nothing has changed in this number of rows, and the source has more.
    QuietSample(usize),
    /// With the number of changed rows of each table or class.
    Changed(String),
}

/// The beginning of a range, in the order of a scan.
#[derive(Default)]
struct KeyRangeSample {
    rows: Vec<RowDigest>,
    pages: usize,
    is_whole: bool,
}

struct RowDigest {
    key: u64,
    value: u64,
    expires: bool,
    class: Option<ItemClass>,
}

/// Watches the source of `route` for [`driftless_core::timing_settings::TaskPeriods::quiet`].
pub(super) async fn watch(route: &OpenPipeline) -> Result<SourceActivity> {
    // The sample ends between two pages: a read that is dropped costs its connection.
    let needless = CancellationToken::new();
    let mut sampling = Box::pin(read_twice(route, &needless));
    tokio::select! {
        activity = &mut sampling => return activity,
        true = is_stream_quiet(route) => needless.cancel(),
    }
    sampling.await
}

/// Asks the running process. A raw source has changes that its stream does not show at once.
pub(super) async fn is_stream_quiet(route: &OpenPipeline) -> bool {
    if route.pipeline.src.dataset() == DatasetKind::Raw
        || route.source.topic.is_some()
        || route.local.sides() != route.sides()
    {
        return false;
    }
    let patience = route.timing.periods.quiet + route.timing.limits.status;
    let answer = control_socket::ask(&route.local, ControlRequest::Quiet, patience).await;
    matches!(answer, Ok(Some(Value::Bool(true))))
}

/// `needless` is cancelled once the source is known to be quiet.
async fn read_twice(route: &OpenPipeline, needless: &CancellationToken) -> Result<SourceActivity> {
    let quiet = route.timing.periods.quiet;
    let ranges = route.source.followed.ranges(1).await?;
    let deadline = Instant::now() + quiet;
    let share = ROWS / ranges.len().max(1);
    let first: Vec<_> = ranges
        .iter()
        .map(|range| {
            read(route, range, move |sample| {
                sample.rows.len() >= share || Instant::now() > deadline || needless.is_cancelled()
            })
        })
        .collect();
    let before: Vec<KeyRangeSample> = stream::iter(first).buffered(AT_ONCE).try_collect().await?;
    if tokio::time::timeout(quiet, needless.cancelled())
        .await
        .is_ok()
    {
        return Ok(SourceActivity::Quiet);
    }
    let second: Vec<_> = ranges
        .iter()
        .zip(&before)
        .map(|(range, known)| read(route, range, move |sample| sample.pages > known.pages))
        .collect();
    let after: Vec<KeyRangeSample> = stream::iter(second).buffered(AT_ONCE).try_collect().await?;
    let mut counts = BTreeMap::<&str, usize>::new();
    for (range, (before, after)) in ranges.iter().zip(before.iter().zip(&after)) {
        let table = if range.table.name.is_empty() {
            "other keys"
        } else {
            range.table.name.trim_start_matches('!')
        };
        changes(before, after).for_each(|row| {
            *counts
                .entry(row.class.map_or(table, |class| class.name()))
                .or_default() += 1
        });
    }
    let counts: Vec<_> = counts
        .iter()
        .map(|(what, count)| format!("{what} ({count})"))
        .collect();
    Ok(
        match (
            counts.is_empty(),
            before.iter().all(|sample| sample.is_whole),
        ) {
            (false, _) => SourceActivity::Changed(format!(
                "{} changed within {} s",
                counts.join(", "),
                quiet.as_secs_f64()
            )),
            (true, true) => SourceActivity::Quiet,
            (true, false) => {
                SourceActivity::QuietSample(before.iter().map(|sample| sample.rows.len()).sum())
            }
        },
    )
}

/// Reads at least one page of `range`, and goes on until the sample `is_enough`.
async fn read(
    route: &OpenPipeline,
    range: &ScanRange,
    is_enough: impl Fn(&KeyRangeSample) -> bool,
) -> Result<KeyRangeSample> {
    let mut pages = PageReader::new(&*route.source.followed, range, PAGE_BYTES);
    let mut sample = KeyRangeSample::default();
    let hash = |bytes: &[u8]| BuildHasherDefault::<DefaultHasher>::new().hash_one(bytes);
    while let Some(page) = pages.next().await? {
        for row in page.rows() {
            let expires = route.converter.expires(row, false)?;
            // An expiry that comes from a lease differs with each read.
            let (value, class) = match route.is_cluster() {
                true => (
                    hash(&route.codecs()?[0].value(row)?.unwrap_or_default()),
                    item_classes::of(row.key).map(|known| known.class),
                ),
                false => (hash(if expires { &[] } else { row.body }), None),
            };
            sample.rows.push(RowDigest {
                key: hash(row.key),
                value,
                expires,
                class,
            });
        }
        sample.pages += 1;
        sample.is_whole = *page.upto() == Position::End;
        if is_enough(&sample) {
            break;
        }
    }
    Ok(sample)
}

/// Returns the rows that were added, changed or deleted, within the part that both samples cover. Pure.
fn changes<'s>(
    before: &'s KeyRangeSample,
    after: &'s KeyRangeSample,
) -> impl Iterator<Item = &'s RowDigest> {
    let values = |sample: &KeyRangeSample| {
        sample
            .rows
            .iter()
            .map(|row| (row.key, row.value))
            .collect::<HashMap<_, _>>()
    };
    let old = values(before);
    let new = values(after);
    let covered = |sample: &'s KeyRangeSample, other: &KeyRangeSample, keys: &HashMap<u64, u64>| {
        let last = sample
            .rows
            .iter()
            .rposition(|row| other.is_whole || keys.contains_key(&row.key));
        &sample.rows[..last.map_or(0, |last| last + 1)]
    };
    let written = covered(after, before, &old)
        .iter()
        .filter(move |row| old.get(&row.key) != Some(&row.value));
    written.chain(
        covered(before, after, &new)
            .iter()
            .filter(move |row| !row.expires && !new.contains_key(&row.key)),
    )
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn expiry_and_the_end_of_a_sample_are_no_writes() {
        // A capital letter is another value, a digit expires, and `+` says that more rows follow.
        let sample = |text: &str| {
            let row = |byte: u8| RowDigest {
                key: byte.to_ascii_lowercase().into(),
                value: byte.into(),
                expires: byte.is_ascii_digit(),
                class: None,
            };
            KeyRangeSample {
                rows: text.trim_end_matches('+').bytes().map(row).collect(),
                pages: 1,
                is_whole: !text.ends_with('+'),
            }
        };
        for (before, after, count) in [
            ("ab", "ab", 0),
            ("a1", "a", 0),
            ("1ab+", "abc+", 0),
            ("abc+", "ab+", 0),
            ("ab", "aBc", 2),
            ("ab", "a", 1),
            ("a", "a1", 1),
            ("ac+", "abcd+", 1),
        ] {
            assert_eq!(
                changes(&sample(before), &sample(after)).count(),
                count,
                "{before} {after}"
            );
        }
    }
}
