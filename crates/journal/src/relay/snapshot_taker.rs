//! Keeps a recent snapshot of the source in the journal. A restore begins with a snapshot and applies later changes.
//!
//! The snapshotter reads the source's head (its newest position), scans the rows in pages, and reads the head again.
//! Invariant: applying the changes between the two heads to the pages gives the state at the second head. So before
//! the scan, the source's store must show every change that the journal held at the snapshot's start. Also, no patch
//! between the heads may change a row's key. Such a patch takes values from the row under the old key, and the pages
//! may have an older or newer version of that row.
//!
//! If the store can be frozen, all pages are from one moment, and the snapshot is consistent at the head right after
//! that moment. But a table that is emptied later looks empty even in that frozen view. So an emptied table can force a
//! running snapshot to start over. A changed key or a changed list of tables can do the same.
//!
//! A snapshot holds one page at a time in memory, and reads no faster than the journal writes. It takes less than half
//! of the disk's free room. If a snapshot fails, the capture continues.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crossbeam_channel::Sender;
use driftless_core::batch_pool::BatchPool;
use driftless_core::convert::ItemCodec;
use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{
    ChangeBatch, ChangePositionScheme, Checkpoint, PartitionId, Position, SourceTable, UnixMicros,
};
use driftless_core::row_store::RowStore;
use driftless_core::source::Source;
use driftless_core::timing_settings::went_back;
use tokio::sync::{mpsc, oneshot};

use super::RelaySettings;
use super::excluded_tables::ExcludedTables;
use super::journal_appender::{AppendRequest, SnapshotStep};
use super::shared_capture_state::SharedCaptureState;
use super::snapshot_roll_up::{self, SnapshotRollUp};
use crate::JournalSnapshot;
use crate::journal_records::SNAPSHOTS_MAX;
use crate::{
    JournalDisk, JournalKeyring, JournalReadOutcome, JournalReader, SnapshotTableCoverage,
    TableDifferences, snapshots,
};

/// LIMIT: the size of a page in bytes. A large page would delay the changes that share its fsync, so a page is just
/// large enough for efficient reading.
const PAGE_BYTES: usize = 256 << 10;
/// LIMIT: if a page takes this long, the source is far away, and the next page has this many bytes.
const FAR: (Duration, usize) = (Duration::from_millis(20), 2 << 20);
/// LIMIT: shortest and longest pause after a snapshot that failed.
const PAUSE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(3600));
/// LIMIT: attempts in a row to take a snapshot. If changes at the source invalidate all of them, the snapshotter backs
/// off.
const ATTEMPTS: u32 = 5;
/// LIMIT: longest pause between two checks whether a snapshot is due. It is short because the system clock may jump.
const LOOK_EVERY: Duration = Duration::from_secs(60);

/// LIMIT: a roll-up is due after this many changes, and after twice as many as the last snapshot has rows.
const ROLL_UP_CHANGES: u64 = 20_000;
/// LIMIT: looks for which a due roll-up waits for the end of a backlog: a minute.
const ROLL_UP_PATIENCE: u32 = 6;
/// LIMIT: a roll-up may use a third of the relay's memory, within these bytes.
const ROLL_UP_ROOM: (usize, usize) = (1 << 20, 32 << 20);
/// LIMIT: roll-ups that may come sooner than their pace allows.
const ROLL_UP_BURST: UnixMicros = 100;

/// Settings of the journal's snapshots.
pub struct SnapshotSettings {
    /// The source's store, from which a snapshot reads the rows.
    pub store: Arc<dyn RowStore>,
    /// How old the newest snapshot may become.
    pub every: Duration,
    /// Says which keys a useful snapshot has. One without any never replaces one that has some.
    pub is_vital: Option<fn(&[u8]) -> bool>,
}

/// Settings of a cluster's roll-ups.
pub(super) struct RollUpSettings {
    codec: Arc<dyn ItemCodec>,
    look_every: Duration,
    /// The least average time between two. At that pace, the journal remembers all that it retains.
    pace: UnixMicros,
    /// See [`SnapshotRollUp::room`].
    room: usize,
}

impl RollUpSettings {
    pub(super) fn new(codec: Arc<dyn ItemCodec>, settings: &RelaySettings) -> Self {
        Self {
            codec,
            look_every: settings.periods.backup,
            room: (settings.memory / 3).clamp(ROLL_UP_ROOM.0, ROLL_UP_ROOM.1),
            pace: settings.retention.age / (SNAPSHOTS_MAX as UnixMicros - 3 * ROLL_UP_BURST),
        }
    }
}

/// Takes snapshots while a capture runs.
pub(super) struct SnapshotTaker {
    pub(super) name: String,
    pub(super) source: Arc<dyn Source>,
    pub(super) store: Arc<dyn RowStore>,
    pub(super) every: UnixMicros,
    /// How often the tables are compared with those of the newest snapshot.
    pub(super) tables_every: Duration,
    pub(super) roll_ups: Option<RollUpSettings>,
    pub(super) is_vital: Option<fn(&[u8]) -> bool>,
    pub(super) disk: Arc<dyn JournalDisk>,
    pub(super) keys: JournalKeyring,
    pub(super) hub: Arc<SharedCaptureState>,
    pub(super) requests: Sender<AppendRequest>,
    pub(super) left_out: Arc<ExcludedTables>,
    pub(super) now: fn() -> UnixMicros,
}

/// Size of a snapshot so far.
#[derive(Clone, Copy, Default)]
struct SnapshotSize {
    rows: u64,
    bytes: u64,
    has_vital: bool,
}

impl SnapshotSize {
    fn add(&mut self, page: &ChangeBatch, is_vital: Option<fn(&[u8]) -> bool>) {
        self.rows += page.len() as u64;
        self.bytes += page.bytes() as u64;
        self.has_vital = self.has_vital
            || is_vital.is_some_and(|is_vital| page.rows().any(|row| is_vital(row.key)));
    }
}

/// The result of reading the pages of a snapshot.
enum SnapshotReadOutcome {
    /// All pages are in the journal. The snapshot is consistent at this head.
    Whole(Checkpoint),
    /// A change at the source has invalidated the pages. The text says which change. The next attempt may succeed.
    Invalid(&'static str),
}

/// The next comparison of the source's tables with those of the newest snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TableComparisonSchedule {
    /// The first of a capture. If a table was dropped before that, the source could not decode its last changes.
    First,
    /// The journal has all rows of a dropped table, so a snapshot would only have less.
    Later,
    /// The store cannot tell.
    Never,
}

impl SnapshotTaker {
    /// Takes snapshots until the capture ends.
    pub(super) async fn run(self) {
        tokio::select! {
            biased;
            () = self.hub.wait_for_end() => {}
            () = self.keep_fresh() => {}
            () = self.warn_if_stale() => {}
        }
    }

    /// Takes a snapshot whenever the newest one is too old, or lacks a migration.
    async fn keep_fresh(&self) {
        // `needs` is the expected size of the next snapshot, which begins only when there is that much room.
        let mut failures = 0;
        let mut needs = 0;
        let mut look = if self.left_out.is_allowed {
            TableComparisonSchedule::First
        } else {
            TableComparisonSchedule::Never
        };
        let mut rows = 0;
        let mut scanned_at = self.scanned_at().await;
        let mut next_roll_up = 0;
        loop {
            // The store shows tables whose changes the journal is about to get again.
            if !self.left_out.due(&*self.source).is_empty() {
                tokio::time::sleep(PAUSE.0).await;
                continue;
            }

            let due = self.due(scanned_at);
            let mut taken = SnapshotSize::default();
            let attempt = match &self.roll_ups {
                _ if due.is_zero() => self.attempt(&mut taken, needs).await,
                Some(
                    settings @ RollUpSettings {
                        look_every, pace, ..
                    },
                ) => {
                    self.wait_for_lull(due.min(*look_every)).await;
                    let now = (self.now)();
                    next_roll_up = next_roll_up.clamp(now - ROLL_UP_BURST * pace, now + pace);
                    let outgrown = self.hub.outgrown_snapshot(ROLL_UP_CHANGES.max(2 * rows));
                    let Some((base, scanned_at)) =
                        outgrown.zip(scanned_at).filter(|_| next_roll_up <= now)
                    else {
                        continue;
                    };

                    next_roll_up += pace;
                    let begin = SnapshotStep::BeginRollUp(needs, scanned_at);
                    match self.roll_up(begin, base, settings, &mut taken).await {
                        Err(error) => {
                            tracing::info!(source = self.name, %error, "scanning the source instead");
                            self.attempt(&mut taken, needs).await
                        }
                        done => done,
                    }
                }
                None if self
                    .wait_for_migration(due.min(LOOK_EVERY), &mut look)
                    .await =>
                {
                    self.attempt(&mut taken, needs).await
                }
                None => continue,
            };

            match attempt {
                Ok(()) => {
                    failures = 0;
                    needs = taken.bytes;
                    rows = taken.rows;
                    scanned_at = self.scanned_at().await;
                }
                Err(error) => {
                    needs = needs.max(taken.bytes);
                    let pause = (PAUSE.0 * 2_u32.saturating_pow(failures)).min(PAUSE.1);
                    failures = (failures + 1).min(16);
                    tracing::warn!(
                        source = self.name,
                        %error,
                        ?pause,
                        "could not take a snapshot for the journal; retrying after a pause"
                    );
                    tokio::time::sleep(pause).await;
                }
            }
        }
    }

    /// Waits for one `look`, and for more while a backlog arrives. A roll-up would slow the replica that catches up, and
    /// be outgrown at once.
    async fn wait_for_lull(&self, look: Duration) {
        for _ in 0..ROLL_UP_PATIENCE {
            let before = self.hub.changes();
            tokio::time::sleep(look).await;
            if self.hub.changes().saturating_sub(before) < 2 * ROLL_UP_CHANGES {
                return;
            }
        }
    }

    /// Waits for at most `limit`. Returns whether a migration has outdated the newest snapshot.
    async fn wait_for_migration(
        &self,
        limit: Duration,
        look: &mut TableComparisonSchedule,
    ) -> bool {
        if *look == TableComparisonSchedule::Never {
            tokio::time::sleep(limit).await;
            return false;
        }
        tokio::time::sleep(limit.min(self.tables_every)).await;
        // The capture reports a source that does not answer.
        let Ok(tables) = self.store.tables().await else {
            return false;
        };
        let has_stamps = tables
            .iter()
            .all(|table| table.is_pseudo() || self.store.stamp(table).is_some());
        let is_first = std::mem::replace(
            look,
            if has_stamps {
                TableComparisonSchedule::Later
            } else {
                TableComparisonSchedule::Never
            },
        ) == TableComparisonSchedule::First;
        let TableDifferences {
            altered, dropped, ..
        } = self.coverage(&tables).await.differences;
        (!altered.is_empty() || is_first && !dropped.is_empty())
            && self.left_out.due(&*self.source).is_empty()
    }

    /// Describes a snapshot of `tables`, which the store has just listed.
    async fn coverage(&self, tables: &[Arc<SourceTable>]) -> SnapshotTableCoverage {
        let stamps = tables
            .iter()
            .filter_map(|table| Some((table.name.clone(), self.store.stamp(table)?)))
            .collect();
        let disk = Arc::clone(&self.disk);
        let keys = self.keys.clone();
        let known = self.hub.snapshot();
        let newest = super::blocking("read the newest snapshot", move || {
            // The hub knows none from before a gap.
            let newest = if known.is_some() {
                known
            } else {
                snapshots(&disk, &keys)?.pop()
            };
            newest
                .map(|newest| SnapshotTableCoverage::read(&disk, &keys, &newest))
                .transpose()
        });
        // A snapshot that cannot be read covers nothing.
        SnapshotTableCoverage::new(
            stamps,
            self.source.unfollowed(),
            &newest.await.ok().flatten().unwrap_or_default(),
        )
    }

    /// Warns once if two `snapshot_every` intervals pass without a new snapshot.
    async fn warn_if_stale(&self) {
        let begun = (self.now)();
        let mut warned = false;
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let last = self
                .hub
                .snapshot()
                .map_or(begun, |snapshot| snapshot.ended_at);
            let stale = (self.now)().saturating_sub(last) > self.every.saturating_mul(2);
            if stale && !warned {
                tracing::warn!(
                    source = self.name,
                    "the journal has had no new snapshot for two `snapshot_every` intervals; you can still restore any \
                     moment since the last snapshot, but the restore takes longer"
                );
            }
            warned = stale;
        }
    }

    /// Returns when the source was last scanned for the newest snapshot, if there is one.
    async fn scanned_at(&self) -> Option<UnixMicros> {
        let newest = self.hub.snapshot()?;
        if self.roll_ups.is_none() {
            return Some(newest.ended_at);
        }

        let disk = Arc::clone(&self.disk);
        let keys = self.keys.clone();
        super::blocking("read the newest snapshot", move || {
            snapshot_roll_up::scanned_at(disk, keys, newest)
        })
        .await
        .ok()
    }

    /// Returns the time until the next scan is due.
    fn due(&self, scanned_at: Option<UnixMicros>) -> Duration {
        let now = (self.now)();
        // The age of a snapshot from the future is unknown.
        let scanned_at =
            scanned_at.filter(|at| self.hub.snapshot().is_some() && !went_back(*at, now));
        let left = scanned_at.map_or(0, |at| at.saturating_add(self.every).saturating_sub(now));
        Duration::from_micros(left.max(0).unsigned_abs())
    }

    /// Writes a roll-up of `base`. If it fails, the next snapshot gives it up.
    async fn roll_up(
        &self,
        begin: SnapshotStep,
        base: JournalSnapshot,
        settings: &RollUpSettings,
        taken: &mut SnapshotSize,
    ) -> Result<()> {
        let id = self.write_step(begin).await?;
        let roll_up = SnapshotRollUp {
            disk: Arc::clone(&self.disk),
            keys: self.keys.clone(),
            codec: Arc::clone(&settings.codec),
            room: settings.room,
            base,
            id,
        };

        let (sender, mut pages) = mpsc::channel(1);
        let reading = super::blocking("roll up the journal", move || {
            roll_up.pages(|page| {
                sender
                    .blocking_send(page)
                    .map_err(|_| Error::transient("the roll-up was given up"))
            })
        });
        let writing = async {
            while let Some(page) = pages.recv().await {
                taken.add(&page, self.is_vital);
                self.write_step(SnapshotStep::Page(id, page)).await?;
                driftless_core::failpoint::reach("journal-snapshot-page");
            }
            Ok(())
        };
        tokio::try_join!(reading, writing)?;
        self.refuse_wiped(taken).await?;

        // The pages may have the first part of a transaction.
        let head = self.source.head().await?;
        self.hub.reach(&head).await?;
        self.write_step(SnapshotStep::End(id, head, true)).await?;
        tracing::info!(
            source = self.name,
            rows = taken.rows,
            "rolled up the journal"
        );
        Ok(())
    }

    async fn refuse_wiped(&self, taken: &SnapshotSize) -> Result<()> {
        let is_wiped = !taken.has_vital && self.newest_has_vital().await.unwrap_or(false);
        // ORDERING: the flag publishes no other data.
        self.hub.is_source_wiped.store(is_wiped, Ordering::Relaxed);
        if !is_wiped {
            return Ok(());
        }
        Err(Error::config(
            "cannot take a snapshot: the source has lost its authorities; the journal keeps \
             the last snapshot with them",
        ))
    }

    async fn attempt(&self, taken: &mut SnapshotSize, needs: u64) -> Result<()> {
        let mut why = "";
        for _ in 0..ATTEMPTS {
            let begun = Instant::now();
            *taken = SnapshotSize::default();
            match self.take(taken, needs).await? {
                SnapshotReadOutcome::Whole(_) => {
                    let SnapshotSize { rows, bytes, .. } = *taken;
                    let source = &self.name;
                    tracing::info!(source, rows, bytes, took = ?begun.elapsed(), "the journal has a new snapshot");
                    return Ok(());
                }
                SnapshotReadOutcome::Invalid(what) => why = what,
            }
            tracing::info!(
                source = self.name,
                why,
                "restarting a snapshot for the journal"
            );
        }
        Err(Error::transient(format!(
            "cannot take a snapshot: {ATTEMPTS} attempts failed; last cause: {why}"
        )))
    }

    async fn take(&self, taken: &mut SnapshotSize, needs: u64) -> Result<SnapshotReadOutcome> {
        let head = self.source.head().await?;
        self.hub.set_tracking(true);
        let snapshot = self.write_step(SnapshotStep::Begin(head, needs)).await?;
        let read = match self.read(snapshot, taken).await {
            Err(error) if error.kind() == ErrorKind::StageLost => Ok(SnapshotReadOutcome::Invalid(
                "a table was emptied or altered before driftless had read it",
            )),
            read => read,
        };
        self.hub.set_tracking(false);
        match &read {
            Ok(SnapshotReadOutcome::Whole(head)) => {
                self.write_step(SnapshotStep::End(snapshot, head.clone(), true))
                    .await?
            }
            // If this step cannot be written, the unfinished snapshot does no harm.
            _ => self
                .write_step(SnapshotStep::End(snapshot, Checkpoint::default(), false))
                .await
                .unwrap_or(snapshot),
        };
        read
    }

    /// Reads all tables and sends their pages to the journal. Returns the head at which the snapshot is consistent,
    /// after the journal has reached that head.
    async fn read(&self, snapshot: u64, taken: &mut SnapshotSize) -> Result<SnapshotReadOutcome> {
        const MOVED: &str = "the keys of some rows changed during the snapshot";
        // Make the store show everything up to this head. That includes all that the journal held when the snapshot
        // began.
        self.source.head().await?;
        self.store.visible().await?;
        let tables = self.store.tables().await?;
        if self.left_out.is_allowed {
            let coverage = self.coverage(&tables).await;
            if coverage != SnapshotTableCoverage::default() {
                self.write_step(SnapshotStep::Cover(coverage)).await?;
            }
        }
        let frozen = self.store.frozen().await?;
        let mut moment = None;
        if frozen.is_some() {
            let head = self.source.head().await?;
            self.hub.reach(&head).await?;
            if self.hub.moved.get() {
                return Ok(SnapshotReadOutcome::Invalid(MOVED));
            }
            moment = Some(head);
        }
        self.pages(frozen.as_deref().unwrap_or(&*self.store), snapshot, taken)
            .await?;
        // End the view as soon as possible: until then, the server cannot clean up old rows.
        drop(frozen);
        self.refuse_wiped(taken).await?;
        if self.store.tables().await? != tables {
            return Ok(SnapshotReadOutcome::Invalid(
                "tables changed while driftless read them",
            ));
        }
        let head = self.source.head().await?;
        self.hub.reach(&head).await?;
        Ok(match moment {
            Some(_) if self.hub.cleared.get() => {
                SnapshotReadOutcome::Invalid("a table was emptied while driftless read it")
            }
            Some(moment) => SnapshotReadOutcome::Whole(moment),
            None if self.hub.moved.get() => SnapshotReadOutcome::Invalid(MOVED),
            None => SnapshotReadOutcome::Whole(head),
        })
    }

    async fn newest_has_vital(&self) -> Result<bool> {
        let (disk, keys, Some(is_vital)) =
            (Arc::clone(&self.disk), self.keys.clone(), self.is_vital)
        else {
            return Ok(false);
        };
        super::blocking("read the newest snapshot", move || {
            let Some(newest) = snapshots(&disk, &keys)?.pop() else {
                return Ok(false);
            };
            let mut found = false;
            JournalReader::at_sequence(disk, keys, newest.began)?.skip_until(
                newest.ended,
                |fetched, page| {
                    found = *fetched == JournalReadOutcome::Page(newest.id)
                        && page.rows().any(|row| is_vital(row.key));
                    found
                },
            )?;
            Ok(found)
        })
        .await
    }

    async fn pages(
        &self,
        store: &dyn RowStore,
        snapshot: u64,
        taken: &mut SnapshotSize,
    ) -> Result<()> {
        let pool = BatchPool::new(1, PAGE_BYTES);
        let mut fill = PAGE_BYTES;
        for range in store.ranges(1).await? {
            let partition = PartitionId::new(format!("!snapshot/{snapshot}/{}", range.name));
            let mut after = Position::Start;
            while after != Position::End {
                let mut batch = pool.take().await;
                batch.begin(&partition, after.clone(), ChangePositionScheme::Key);
                let asked = Instant::now();
                let mut batch = store.scan(&range, &after, batch, fill).await?;
                fill = if asked.elapsed() >= FAR.0 {
                    FAR.1
                } else {
                    PAGE_BYTES
                };
                // Name a table even if it has no rows, so that a restore creates it.
                batch.table(&range.table);
                after = batch.upto().clone();
                if !range.table.is_pseudo() {
                    taken.add(&batch, self.is_vital);
                }
                self.write_step(SnapshotStep::Page(snapshot, batch)).await?;
                driftless_core::failpoint::reach("journal-snapshot-page");
            }
        }
        Ok(())
    }

    async fn write_step(&self, step: SnapshotStep) -> Result<u64> {
        let gone = || Error::transient("cannot take a snapshot: the journal's writer has stopped");
        let (answer, answered) = oneshot::channel();
        self.requests
            .send(AppendRequest::Step(step, answer))
            .map_err(|_| gone())?;
        answered.await.map_err(|_| gone())?
    }
}
