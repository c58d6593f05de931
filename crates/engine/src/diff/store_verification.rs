//! Proves that two stores are equal while both may change. Only reads, in constant memory.
//!
//! Scans both stores at the same time and merges their pages. A key whose rows do not match is a *suspect*.
//!
//! A *check* of a suspect reads the source's row, requests the source's head, and waits until the sink has all changes
//! up to that head. It then reads the row from both sides, and compares them if the source's row has not changed. A key
//! counts as different only if two consecutive checks find the same difference. One check is not enough: a row that
//! changes back and forth can look unchanged.
//!
//! A key that changes during every check is *unsettled*, not different. If no process copies changes to the sink, the
//! first check decides, and the verdict says so (`live: false`).

use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use driftless_core::append_only_policy::AppendOnlyPolicy;
use driftless_core::convert::RowConverter;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{
    Checkpoint, PipelineId, RowChange, SourceTable, UnixMicros, UnverifiedData,
};
use driftless_core::page_reader::PageReader;
use driftless_core::row_store::{RowStore, ScanRange};
use driftless_core::sink::Sink;
use driftless_core::source::BoxedFuture;
use driftless_core::telemetry::wait_registry::WaitGuard;
use foldhash::fast::FixedState;
use futures_util::future::try_join_all;
use tokio::sync::{Semaphore, mpsc};

use crate::clock::Clock;
use crate::diff::key_lookup::KeyLookup;
use crate::diff::merge_join::{self, MergeJoinFinishedPage, MergeJoinInputPage};
use crate::diff::replica_only_events;
use crate::diff::row_comparison::{self, RowDifference};
use crate::replication_mode::ReplicationMode;
use crate::session_plan;

/// LIMIT: how many times to check a key that keeps changing. A key that changes every time is counted as unsettled.
const CHECKS_MAX: u32 = 10;

/// LIMIT: how long a check pauses before it compares the values of SQL sequences. These values reach the copy late,
/// because the tail reads them only every two seconds. Only the first four checks pause.
const SEQUENCE_PAUSE: Duration = Duration::from_secs(1);

/// LIMIT: bytes of a page. Each scan has two pages in memory: one is compared while the next is read.
const PAGE_BYTES: usize = 1 << 20;
/// LIMIT: the memory divided by this is the most for a page. Sixteen are held, and others are in the drivers' buffers.
const PAGE_SHARE: usize = 64;

/// LIMIT: a cluster's keys are split into this many parts, which are compared in parallel. That shortens a failover.
const PARTS: usize = 4;
/// LIMIT: bytes of a pipeline's memory for each part that is compared at a time. Beside its pages, each of the two scans
/// has a connection, and on SQLite a thread. Four parts took 13 MiB there (P7).
const PART_MEMORY: usize = 6 << 20;

/// LIMIT: bytes of a key that separates two parts. Every store accepts a printable key of this length as a bound.
const BOUND_BYTES: usize = 256;

/// The two sides of a comparison.
pub struct ComparedStores {
    /// The pipeline that copies the source into the sink. Its frontier shows which changes the sink has.
    pub pipeline: PipelineId,
    /// Whether rows that only the sink has are differences.
    pub mode: ReplicationMode,
    /// Whether each side is one table in the order of its keys, so that parts of it can be compared in parallel.
    pub is_key_value: bool,
    /// The pipeline's memory in bytes, which limits the size of a page, and the parts that are compared at a time.
    pub memory: usize,
    /// Asks for the source's head.
    pub head: Box<dyn Fn() -> BoxedFuture<'static, Checkpoint> + Send + Sync>,
    /// The source's current rows.
    pub source_store: Arc<dyn RowStore>,
    /// The sink. The comparison reads the pipeline's frontier from it.
    pub sink: Arc<dyn Sink>,
    /// The sink's current rows.
    pub sink_store: Arc<dyn RowStore>,
    /// Set if the source is a log whose events the sink must keep.
    pub append_only: Option<Arc<dyn AppendOnlyPolicy>>,
    /// Converts between the two backends.
    pub converter: Arc<dyn RowConverter>,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// How long the frontier may stand still before the comparison assumes that no process advances it.
    pub patience: Duration,
    /// Whether a process runs the pipeline, so that the frontier should advance.
    pub live: bool,
}

/// The result of a comparison.
#[derive(Clone, Debug, Default)]
pub struct ComparisonResult {
    /// Whether a process advanced the frontier during the comparison.
    pub live: bool,
    /// Rows of the source that were compared.
    pub compared: u64,
    /// Rows that the sink lacks.
    pub missing: u64,
    /// Rows that only the sink has.
    pub extra: u64,
    /// Rows that differ.
    pub different: u64,
    /// Audit events that the replica keeps although the source lacks them. They are no difference.
    pub kept_removed: u64,
    /// Audit events that the replica keeps although the source has another version. They are no difference.
    pub kept_changed: u64,
    /// Rows that changed during every check, so that they could not be compared.
    pub unsettled: u64,
    /// Rows of the source that are left out because the sink cannot hold them.
    pub left_out: u64,
    /// The source's head when the comparison ended.
    pub head: Checkpoint,
    /// Tables that were not compared because the source refuses access to them.
    pub refused: Vec<UnverifiedData>,
    /// Some of the differing keys, with their tables.
    pub samples: Vec<(String, Vec<u8>, RowDifference)>,
}

impl ComparisonResult {
    /// Returns the number of rows that are missing, extra or different.
    pub fn differences(&self) -> u64 {
        self.missing + self.extra + self.different
    }

    /// Merges `part`, the verdict on some of the rows, into this verdict. Keeps at most `show` differing keys.
    fn add(&mut self, part: Self, show: usize) {
        self.live &= part.live;
        self.compared += part.compared;
        self.missing += part.missing;
        self.extra += part.extra;
        self.different += part.different;
        self.kept_removed += part.kept_removed;
        self.kept_changed += part.kept_changed;
        self.unsettled += part.unsettled;
        self.left_out += part.left_out;
        self.samples.extend(part.samples);
        self.samples.truncate(show);
    }

    fn count_difference(
        &mut self,
        table: &str,
        key: &[u8],
        difference: RowDifference,
        show: usize,
    ) {
        match difference {
            RowDifference::Missing => self.missing += 1,
            RowDifference::Extra => self.extra += 1,
            RowDifference::Different => self.different += 1,
        }
        if self.samples.len() < show {
            self.samples
                .push((table.to_owned(), key.to_vec(), difference));
        }
    }
}

/// Compares all rows of both sides. `show` is the number of differing keys to name.
///
/// # Errors
/// When a side cannot be read. If the source refuses access to one table, the others are still compared.
pub async fn verify(sides: &ComparedStores, show: usize) -> Result<ComparisonResult> {
    let mut verdict = ComparisonResult {
        live: sides.live,
        ..ComparisonResult::default()
    };
    let ranges = sides.source_store.ranges(1).await?;
    let mut sink_ranges = sides.mode.swept_ranges(&*sides.sink_store, 1).await?;
    if let Some(log) = sides.append_only.as_ref().filter(|log| log.has_same_keys()) {
        sink_ranges = sides.sink_store.ranges(1).await?;
        sink_ranges.retain(|range| log.covers(&range.table));
    }
    let mut refused = Vec::new();
    for range in &ranges {
        let of_sink = sink_ranges
            .iter()
            .position(|of_sink| of_sink.table.name == range.table.name);
        let of_sink = of_sink.map(|index| sink_ranges.remove(index));
        let parts = parts(sides, range, of_sink).await?;
        let live = verdict.live;
        let turns = Semaphore::new((sides.memory / PART_MEMORY).clamp(1, PARTS));
        let in_turn = parts.iter().map(|part| async {
            let _turn = turns.acquire().await;
            compare_part(sides, &range.table, part, show, live).await
        });
        match try_join_all(in_turn).await {
            Err(error) if error.kind() == ErrorKind::Refused => {
                refused.push((&range.table.name, error))
            }
            compared => compared?
                .into_iter()
                .for_each(|part| verdict.add(part, show)),
        }
    }
    if refused.len() == ranges.len()
        && let Some((_, error)) = refused.pop()
    {
        return Err(error);
    }
    // The sink may divide a table into more ranges than the source does.
    let tables = if sink_ranges.is_empty() {
        Vec::new()
    } else {
        sides.source_store.tables().await?
    };
    for range in sink_ranges
        .into_iter()
        .filter(|range| refused.iter().all(|(name, _)| **name != range.table.name))
    {
        if let Some(table) = tables.iter().find(|table| table.name == range.table.name) {
            verdict.add(
                compare_part(sides, table, &[None, Some(range)], show, verdict.live).await?,
                show,
            );
        }
    }
    if let Some(log) = sides
        .append_only
        .as_deref()
        .filter(|log| !log.has_same_keys())
    {
        let counting = replica_only_events::count(
            log,
            &*sides.source_store,
            &*sides.sink_store,
            sides.clock.agreed().earliest,
        );
        verdict.kept_removed += Box::pin(counting).await?;
    }
    let unseen = |(name, error): (&String, Error)| UnverifiedData {
        is_requested: true,
        ..UnverifiedData::new(format!("table {name} was not compared: {error}"), "")
    };
    verdict.refused = refused.into_iter().map(unseen).collect();
    verdict.head = (sides.head)().await?;
    Ok(verdict)
}

/// A range of the source and a range of the sink, which should have the same keys.
type RangePair = [Option<ScanRange>; 2];

/// If the stores are key-value stores, splits both ranges at the same keys. Otherwise returns them as one part.
async fn parts(
    sides: &ComparedStores,
    of_source: &ScanRange,
    of_sink: Option<ScanRange>,
) -> Result<Vec<RangePair>> {
    let undivided = vec![[Some(of_source.clone()), of_sink.clone()]];
    let Some(of_sink) = of_sink.filter(|_| sides.is_key_value) else {
        return Ok(undivided);
    };
    let cuts = sides
        .source_store
        .ranges(PARTS)
        .await?
        .into_iter()
        .filter_map(|part| of_source.start_of(&part));
    let cuts = cuts.filter(|cut| {
        (1..=BOUND_BYTES).contains(&cut.len()) && cut.iter().all(u8::is_ascii_graphic)
    });
    let bounds: Vec<Vec<u8>> = [Vec::new()]
        .into_iter()
        .chain(cuts)
        .chain([Vec::new()])
        .collect();
    let mut parts = Vec::new();
    for pair in bounds.windows(2) {
        let of = async |store: &dyn RowStore, whole: &ScanRange| {
            store.range(&whole.part(&pair[0], &pair[1])?).await.ok()
        };
        let part = [
            of(&*sides.source_store, of_source).await,
            of(&*sides.sink_store, &of_sink).await,
        ];
        if part.contains(&None) {
            // A topic has only one range.
            return Ok(undivided);
        }
        parts.push(part);
    }
    Ok(parts)
}

/// Compares all rows of a part. `table` is the source's table. `live` says whether a process advances the frontier.
async fn compare_part(
    sides: &ComparedStores,
    table: &Arc<SourceTable>,
    part: &RangePair,
    show: usize,
    live: bool,
) -> Result<ComparisonResult> {
    let fill = PAGE_BYTES.min(sides.memory / PAGE_SHARE);
    let (source_scan, mut sources) = scan(sides.source_store.as_ref(), part[0].as_ref(), fill);
    let (sink_scan, mut sinks) = scan(sides.sink_store.as_ref(), part[1].as_ref(), fill);
    let compared = async {
        let mut verdict = ComparisonResult {
            live,
            ..ComparisonResult::default()
        };
        let mut source = sources.recv().await;
        let mut sink = sinks.recv().await;
        while let Some(finished) = merge_join::step(
            &mut source,
            &mut sink,
            sides.converter.as_ref(),
            sides.clock.agreed().expired_until,
        )? {
            match finished {
                MergeJoinFinishedPage::Source(page) => {
                    if !table.is_pseudo() {
                        verdict.compared += page.rows.len() as u64;
                        for row in page.rows.rows() {
                            verdict.left_out += u64::from(sides.converter.left_out(row)?.is_some());
                        }
                    }
                    recheck(
                        sides,
                        table,
                        suspects_of_source(sides, table, page).await?,
                        show,
                        &mut verdict,
                    )
                    .await?;
                    source = sources.recv().await;
                }
                MergeJoinFinishedPage::Sink(page) => {
                    recheck(
                        sides,
                        table,
                        suspects_of_sink(sides, table, page).await?,
                        show,
                        &mut verdict,
                    )
                    .await?;
                    sink = sinks.recv().await;
                }
            }
        }
        Ok(verdict)
    };
    // Keep polling both scans while the comparison waits. Otherwise a store's connection could stay blocked by a
    // half-read answer.
    tokio::try_join!(source_scan, sink_scan, compared).map(|((), (), verdict)| verdict)
}

/// Returns a future that reads a range one page ahead of the comparison, and the receiver of these pages.
fn scan<'a>(
    store: &'a dyn RowStore,
    range: Option<&'a ScanRange>,
    fill: usize,
) -> (BoxedFuture<'a, ()>, mpsc::Receiver<MergeJoinInputPage>) {
    let (sender, receiver) = mpsc::channel(1);
    let scanned = async move {
        let Some(range) = range else { return Ok(()) };
        let mut pages = PageReader::new(store, range, fill);
        while let Ok(room) = sender.reserve().await
            && let Some(rows) = pages.next().await?
        {
            room.send(MergeJoinInputPage::new(rows));
        }
        Ok(())
    };
    (Box::pin(scanned), receiver)
}

/// Returns the keys in a source page whose rows may differ. If the merge has not paired a row, looks it up in the sink.
async fn suspects_of_source(
    sides: &ComparedStores,
    table: &Arc<SourceTable>,
    page: MergeJoinInputPage,
) -> Result<Vec<PossiblyDifferentKey>> {
    let (unpaired, keys) = page.unpaired();
    let mut suspects = page.differing.clone();
    let mut others = KeyLookup::new(sides.sink_store.as_ref(), table, keys);
    while let Some((asked, held)) = others.next().await? {
        let asked: Vec<usize> = asked.into_iter().map(|index| unpaired[index]).collect();
        let found = row_comparison::against_sink(
            &page.rows,
            &asked,
            &held,
            sides.converter.as_ref(),
            sides.clock.agreed().expired_until,
        )?;
        // Skip extra rows: the scan of the sink finds them, and they must not count twice.
        suspects.extend(
            found
                .into_iter()
                .filter(|(_, found)| *found != RowDifference::Extra)
                .map(|(index, _)| index),
        );
    }
    Ok(suspects
        .into_iter()
        .map(|index| PossiblyDifferentKey::new(page.rows.key(index)))
        .collect())
}

/// Returns the keys in a sink page that the source may lack. If the merge has not paired a row, looks it up in the
/// source.
async fn suspects_of_sink(
    sides: &ComparedStores,
    table: &Arc<SourceTable>,
    page: MergeJoinInputPage,
) -> Result<Vec<PossiblyDifferentKey>> {
    let (unpaired, keys) = page.unpaired();
    let mut suspects = Vec::new();
    let mut others = KeyLookup::new(sides.source_store.as_ref(), table, keys);
    while let Some((asked, held)) = others.next().await? {
        let asked: Vec<usize> = asked.into_iter().map(|index| unpaired[index]).collect();
        let found = row_comparison::extras(
            &page.rows,
            &asked,
            &held,
            sides.converter.as_ref(),
            sides.clock.agreed().expired_until,
        )?;
        // An expired row counts as absent on both sides.
        let extras = found.into_iter().filter(|(_, expired)| !expired);
        suspects.extend(extras.map(|(index, _)| PossiblyDifferentKey::new(page.rows.key(index))));
    }
    Ok(suspects)
}

/// A key whose rows may differ between the two sides.
struct PossiblyDifferentKey {
    key: Vec<u8>,
    /// Hash of the source's body, read before the check waits for the copy to catch up.
    before: Option<BodyHash>,
    /// Hashes of the bodies of both sides, if the last check found them different.
    differed: Option<[Option<BodyHash>; 2]>,
}

/// The hash of a row's body, kept instead of the body to save memory. A collision costs at most one more check.
type BodyHash = u64;

const HASHER: FixedState = FixedState::with_seed(0x0076_6572_6966_7900);

fn body(row: Option<RowChange<'_>>) -> Option<BodyHash> {
    row.map(|row| HASHER.hash_one(row.body))
}

impl PossiblyDifferentKey {
    fn new(key: &[u8]) -> Self {
        Self {
            key: key.to_vec(),
            before: None,
            differed: None,
        }
    }
}

fn keys(suspects: &[PossiblyDifferentKey]) -> Vec<&[u8]> {
    suspects
        .iter()
        .map(|suspect| suspect.key.as_slice())
        .collect()
}

/// Checks the keys in `suspects` until each is equal, different, or has changed during every check.
async fn recheck(
    sides: &ComparedStores,
    table: &Arc<SourceTable>,
    mut suspects: Vec<PossiblyDifferentKey>,
    show: usize,
    verdict: &mut ComparisonResult,
) -> Result<()> {
    for turn in 1..=CHECKS_MAX {
        if suspects.is_empty() {
            return Ok(());
        }
        hash_source_rows(sides, table, &mut suspects).await?;
        let head = (sides.head)().await?.tail();
        if verdict.live {
            // If the source does not know its head, the sink's progress cannot be measured.
            verdict.live = !head.is_empty() && frontier_passes(sides, &head).await?;
        }
        // The values of sequences arrive a little later than the changes.
        let waits = verdict.live && table.is_pseudo() && turn < CHECKS_MAX / 2;
        if waits {
            sides.clock.sleep(SEQUENCE_PAUSE).await;
        }
        suspects = check_once(sides, table, suspects, (!waits).then_some(show), verdict).await?;
    }
    verdict.unsettled += suspects.len() as u64;
    Ok(())
}

/// Reads each suspect's row from the source, and stores the hash of the row's body in [`PossiblyDifferentKey::before`].
async fn hash_source_rows(
    sides: &ComparedStores,
    table: &Arc<SourceTable>,
    suspects: &mut [PossiblyDifferentKey],
) -> Result<()> {
    let mut found = vec![None; suspects.len()];
    let mut source = KeyLookup::new(sides.source_store.as_ref(), table, keys(suspects));
    while let Some((asked, rows)) = source.next().await? {
        let by_key = row_comparison::by_key(&rows);
        for index in asked {
            found[index] = body(
                by_key
                    .get(suspects[index].key.as_slice())
                    .map(|&at| rows.row(at)),
            );
        }
    }
    suspects
        .iter_mut()
        .zip(found)
        .for_each(|(suspect, found)| suspect.before = found);
    Ok(())
}

/// Compares the keys in `suspects` once, and returns the keys that need another check. With `show: Some(n)`, counts
/// each confirmed difference in `verdict`, and keeps at most n keys as samples. With `show: None`, counts nothing and
/// returns the differing keys for another check, too.
async fn check_once(
    sides: &ComparedStores,
    table: &Arc<SourceTable>,
    suspects: Vec<PossiblyDifferentKey>,
    show: Option<usize>,
    verdict: &mut ComparisonResult,
) -> Result<Vec<PossiblyDifferentKey>> {
    let mut again = Vec::new();
    let mut sink = KeyLookup::new(sides.sink_store.as_ref(), table, keys(&suspects));
    while let Some((asked, held)) = sink.next().await? {
        let there = row_comparison::by_key(&held);
        let mut source = KeyLookup::new(
            sides.source_store.as_ref(),
            table,
            asked.iter().map(|&at| &*suspects[at].key).collect(),
        );
        while let Some((among, rows)) = source.next().await? {
            let here = row_comparison::by_key(&rows);
            for suspect in among.into_iter().map(|index| &suspects[asked[index]]) {
                let key = suspect.key.as_slice();
                let both = [
                    here.get(key).map(|&at| rows.row(at)),
                    there.get(key).map(|&at| held.row(at)),
                ];
                let log = sides.append_only.as_deref().filter(|log| log.covers(table));
                let is_protected = || {
                    log.zip(both[1]).is_some_and(|(log, event)| {
                        log.protects(table, event, sides.clock.agreed().earliest)
                    })
                };
                match judge_key(
                    sides.converter.as_ref(),
                    sides.clock.agreed().expired_until,
                    suspect,
                    both,
                    verdict.live,
                )? {
                    KeyComparisonOutcome::Equal => {}
                    KeyComparisonOutcome::Unclear(differed) => again.push(PossiblyDifferentKey {
                        differed,
                        ..PossiblyDifferentKey::new(key)
                    }),
                    KeyComparisonOutcome::Differs(RowDifference::Extra) if log.is_some() => {
                        verdict.kept_removed += 1
                    }
                    KeyComparisonOutcome::Differs(RowDifference::Different) if is_protected() => {
                        verdict.kept_changed += 1
                    }
                    KeyComparisonOutcome::Differs(difference) => match show {
                        Some(show) => verdict.count_difference(&table.name, key, difference, show),
                        None => again.push(PossiblyDifferentKey {
                            differed: suspect.differed,
                            ..PossiblyDifferentKey::new(key)
                        }),
                    },
                }
            }
        }
    }
    Ok(again)
}

/// The result of one check of a key.
enum KeyComparisonOutcome {
    Equal,
    Differs(RowDifference),
    /// The key needs another check: its source row has changed, or the previous check did not find the same difference.
    Unclear(Option<[Option<BodyHash>; 2]>),
}

/// Judges a key by its current rows in source and sink. If no process advances the frontier (`live` is false), one
/// check decides.
fn judge_key(
    converter: &dyn RowConverter,
    now: UnixMicros,
    suspect: &PossiblyDifferentKey,
    [new, held]: [Option<RowChange<'_>>; 2],
    live: bool,
) -> Result<KeyComparisonOutcome> {
    if live && suspect.before != body(new) {
        return Ok(KeyComparisonOutcome::Unclear(None));
    }
    let bodies = [body(new), body(held)];
    let new = match new {
        Some(row) if !converter.expired(row, false, now)? => Some(row),
        _ => None,
    };
    let held = match held {
        Some(row) if !converter.expired(row, true, now)? => Some(row),
        _ => None,
    };
    let difference = match (new, held) {
        (None, None) => return Ok(KeyComparisonOutcome::Equal),
        (Some(_), None) => RowDifference::Missing,
        (None, Some(_)) => RowDifference::Extra,
        (Some(row), Some(held)) if converter.same(row, held)? => {
            return Ok(KeyComparisonOutcome::Equal);
        }
        (Some(_), Some(_)) => RowDifference::Different,
    };
    let again = Some(bodies);
    Ok(if live && suspect.differed != again {
        KeyComparisonOutcome::Unclear(again)
    } else {
        KeyComparisonOutcome::Differs(difference)
    })
}

/// Waits until the frontier covers `head`. Returns false if the frontier stands still for longer than
/// [`ComparedStores::patience`].
async fn frontier_passes(sides: &ComparedStores, head: &Checkpoint) -> Result<bool> {
    let mut seen = Checkpoint::default();
    let mut still_since = sides.clock.now();
    let _waits = WaitGuard::on("the running driftless process to copy the latest changes");
    loop {
        let Some(record) = sides.sink.inspect(&sides.pipeline).await? else {
            return Ok(false);
        };
        let frontier = record.frontier();
        if frontier.covers(head) {
            return Ok(true);
        }
        // A resync replaces the partitions of `head`, so the frontier would move for ever without covering it.
        let generation = |frontier| session_plan::generation(std::slice::from_ref(frontier));
        if !seen.is_empty() && generation(&seen) != generation(&frontier) {
            return Err(Error::transient(
                "cannot compare both sides: a resync has begun; try again when it is done",
            ));
        }
        let now = sides.clock.now();
        if frontier != seen {
            seen = frontier;
            still_since = now;
        } else if now.saturating_sub(still_since) > sides.patience {
            return Ok(false);
        }
        sides.clock.sleep(Duration::from_millis(20)).await;
    }
}

#[cfg(test)]
mod tests {
    use driftless_core::model::{ChangeBatch, ChangeOp};
    use driftless_testkit::memory;

    use super::*;

    #[test]
    fn single_difference_of_a_changing_row_does_not_count() {
        let mut rows = ChangeBatch::unpooled();
        let table = rows.table(&Arc::default());
        for body in [b"one", b"two"] {
            rows.push(ChangeOp::Put, false, table, b"k", body, 0);
        }
        let one = Some(rows.row(0));
        let two = Some(rows.row(1));
        let converter = memory::converter();
        let check_once = |before, differed, both, live| {
            let suspect = PossiblyDifferentKey {
                before: body(before),
                differed,
                ..PossiblyDifferentKey::new(b"k")
            };
            judge_key(&*converter, 0, &suspect, both, live).unwrap()
        };
        // The source had `two` in between, and the sink has received it.
        let KeyComparisonOutcome::Unclear(Some(seen)) = check_once(one, None, [one, two], true)
        else {
            panic!("a single comparison decides nothing")
        };
        assert!(matches!(
            check_once(two, Some(seen), [two, two], true),
            KeyComparisonOutcome::Equal
        ));
        assert!(matches!(
            check_once(two, Some(seen), [one, two], true),
            KeyComparisonOutcome::Unclear(None)
        ));
        assert!(
            matches!(
                check_once(two, Some(seen), [two, one], true),
                KeyComparisonOutcome::Unclear(Some(_))
            ),
            "the row differs in another way than before"
        );
        assert!(matches!(
            check_once(one, Some(seen), [one, two], true),
            KeyComparisonOutcome::Differs(RowDifference::Different)
        ));
        assert!(
            matches!(
                check_once(one, None, [one, None], false),
                KeyComparisonOutcome::Differs(RowDifference::Missing)
            ),
            "no process runs, so one comparison is enough"
        );
    }
}
