//! Downloads a period of a backup into a temporary journal. Every object is checked before a caller sees any of it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::failpoint;
use driftless_core::model::{
    ChangeBatch, ChangePositionScheme, Checkpoint, PartitionId, Position, UnixMicros,
};
use driftless_journal::relay::{CapturePause, blocking};
use driftless_journal::{
    Compression, JournalDisk, JournalEncryptionKey, JournalEventRecord, JournalKeyring,
    JournalOptions, JournalWriter, LocalJournalDisk, SnapshotTableCoverage, TableDifferences,
};
use driftless_lifecycle::TimelineId;
use driftless_objects::object_storage::ListedObject;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use jiff::{SignedDuration, Timestamp};
use tempfile::TempDir;

use crate::age_encryption::{BackupKeyring, hash};
use crate::backup_repository::{
    BackupLogObject, BackupObjectHeader, BackupRepository, OBJECTS, SnapshotParts, before, unusable,
};
use crate::download_plan::{BackupDownloadPlan, BackupLogCatalog, RestoreWindow};
use crate::json_lines::BackupLineDecoder;
use crate::manifest_format::{
    BackedUpFile, BackupEntryManifest, CompleteBackupSnapshot, entry_name, entry_number, part_name,
    snapshot_of,
};

/// LIMIT: how far beyond the window a reader looks for the entries of a slower writer.
const MARGIN: SignedDuration = SignedDuration::from_mins(5);

/// LIMIT: entries of one [`RestoreWindowTolerance::FirstPart`]: eleven busy hours. Each takes about 3 KiB of memory.
const PART_ENTRIES: usize = 4_000;
/// LIMIT: bytes of entries that a search keeps. It reads the others again.
const KEPT_BYTES: usize = 24 << 20;

/// How a download may differ from its window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreWindowTolerance {
    /// Not at all.
    Exact,
    /// A window from before the first snapshot begins there, and a moment between two series gets the earlier one.
    Nearest,
    /// The same, and a long window ends at [`DownloadedJournal::cut`].
    FirstPart,
}

/// A period of a backup as a journal in the folder for temporary files. Its key is only in memory.
pub struct DownloadedJournal {
    /// Holds the journal until it is dropped.
    pub folder: TempDir,
    /// The journal.
    pub disk: Arc<dyn JournalDisk>,
    /// Its key.
    pub keys: JournalKeyring,
    /// The time of its snapshot.
    pub earliest: Timestamp,
    /// The last entry in it.
    pub last: BackupEntryManifest,
    /// The pauses of its capture.
    pub pauses: Vec<CapturePause>,
    /// Where it ends, if it has only the first part of its window.
    pub cut: Option<Timestamp>,
    /// When another series continues the window after `last`.
    pub continues: Option<Timestamp>,
    /// How the next snapshot's tables differ, if that one follows the window within minutes.
    pub next_tables: TableDifferences,
    /// The files as they were at the end of the window.
    pub files: BTreeMap<PathBuf, BackedUpFile>,
}

impl DownloadedJournal {
    /// Returns the time up to which it has every change.
    pub fn complete(&self) -> Option<Timestamp> {
        // A snapshot may be newer than the writer's last look at the source.
        Some(self.last.complete?.max(self.earliest))
    }
}

/// Searches the log backwards, from snapshot to snapshot.
pub(crate) struct BackupLogSearch<'r> {
    repository: &'r BackupRepository,
    window: RestoreWindow,
    fit: RestoreWindowTolerance,
    cut: Option<Timestamp>,
    /// How many more bytes `headers` may keep.
    room: usize,
    pub(crate) id: String,
    pub(crate) parts: SnapshotParts,
    pub(crate) catalog: BackupLogCatalog,
    headers: BTreeMap<u64, BackupObjectHeader>,
    /// The hash of each entry, as it was read or as a later entry names it.
    hashes: BTreeMap<u64, String>,
    unreadable: Vec<ListedObject>,
    /// The log is read from this number on.
    start: u64,
}

impl<'r> BackupLogSearch<'r> {
    pub(crate) async fn new(
        repository: &'r BackupRepository,
        window: RestoreWindow,
    ) -> Result<Self> {
        let parts = repository.parts().await?;
        let id = repository
            .id(&parts)
            .await?
            .ok_or_else(|| repository.empty())?;
        let (catalog, headers, hashes) = Default::default();
        Ok(Self {
            repository,
            window,
            fit: RestoreWindowTolerance::Exact,
            cut: None,
            room: KEPT_BYTES,
            id,
            parts,
            catalog,
            headers,
            hashes,
            unreadable: Vec::new(),
            start: u64::MAX,
        })
    }

    /// Reads as much of the log as the best plan needs.
    pub(crate) async fn read(&mut self) -> Result<()> {
        let mut hints: Vec<_> = self
            .parts
            .keys()
            .filter_map(|name| snapshot_of(name))
            .collect();
        hints.sort_by_key(|(number, time)| (*time, *number));
        // The oldest one stays, so that an error can name its exact time.
        hints.truncate(
            hints
                .partition_point(|(_, time)| self.window.since.is_none_or(|since| *time <= since))
                .max(1),
        );
        // A snapshot from the future may be an old one, and all entries since would have to be read.
        let now = Timestamp::now();
        if self.window.since.is_none() {
            hints.sort_by_key(|(_, time)| *time <= now);
        }
        while let Some((number, second)) = hints.pop() {
            // Only an older snapshot helps with a damaged one, and with one that is still being written.
            let is_settled = |(_, snapshot): (_, &CompleteBackupSnapshot)| {
                snapshot.start.number >= self.start
                    && !self.catalog.damaged_snapshots.contains(&snapshot.name)
            };
            let has_all = self.catalog.within(self.window).all(is_settled);
            let may_go_further = |plan: &BackupDownloadPlan<'_>| {
                let end = plan.last.end().unwrap_or(plan.snapshot.time);
                // Names have whole seconds, so they do not say which of two writers had the later snapshot.
                let may_be_newer = end.as_second() <= second.as_second();
                // An entry that is not read yet may prove any time up to when it was written.
                let oldest = self.catalog.entries.values().next();
                let may_be_outrun = oldest.is_some_and(|oldest| end < oldest.written);

                Some(end) < self.window.until && (may_be_newer || may_be_outrun)
            };
            let is_done = match self.catalog.plan(self.window) {
                Some(plan) if may_go_further(&plan) => false,
                Some(plan) => {
                    let first = self.catalog.first_to_prove(self.window);
                    let is_best = first.is_none_or(|series| series == plan.last.series);
                    (is_best && !plan.falls_short) || has_all
                }
                None => has_all && self.has_passed_fork(),
            };
            if is_done {
                break;
            }
            if number < self.start {
                self.read_from(number).await?;
            }
        }
        Ok(())
    }

    /// Lists the parts of the planned snapshot again, if some are missing. The log is read after the parts are listed, so
    /// a writer may have completed that snapshot in between.
    async fn list_new_parts(&mut self) -> Result<()> {
        let Some(BackupDownloadPlan { snapshot, .. }) = self.catalog.plan(self.window) else {
            return Ok(());
        };
        if (0..snapshot.parts).all(|index| self.part(snapshot, index).is_some()) {
            return Ok(());
        }

        let listed = self.repository.parts().await?.remove_entry(&snapshot.name);
        self.parts.extend(listed);
        Ok(())
    }

    /// Whether the log is read back to before the wanted timeline began.
    fn has_passed_fork(&self) -> bool {
        let oldest = self.catalog.entries.values().next();
        oldest
            .zip(self.catalog.timeline)
            .is_some_and(|(oldest, timeline)| !oldest.knows(timeline))
    }

    /// Returns a snapshot that was begun after the last entry that is left. It proves that the log was longer.
    pub(crate) async fn orphan(&self) -> Result<Option<&str>> {
        let is_needed = |last: &&BackupEntryManifest| self.window.ends_after(last);
        let Some(last) = self.catalog.entries.values().next_back().filter(is_needed) else {
            return Ok(None);
        };
        for (name, parts) in &self.parts {
            if snapshot_of(name).is_some_and(|(number, time)| {
                number > last.number + 1 && time.as_second() >= last.written.as_second()
            }) && self
                .repository
                .header_unless_denied(&mut parts[0].clone())
                .await?
                .is_some()
            {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    async fn read_from(&mut self, number: u64) -> Result<()> {
        let after = before(number);
        let end = std::mem::replace(&mut self.start, number);
        let id = self.id.clone();
        let mut log = self
            .repository
            .entries(Some(&id), self.repository.log_until(&after, end));
        while let Some(logged) = log.try_next().await? {
            let (entry, mut header, hash) = match logged {
                BackupLogObject::Entry(entry, header, hash) => (*entry, *header, hash),
                BackupLogObject::Foreign(what) => {
                    tracing::warn!("ignoring an object: {what}");
                    continue;
                }
                BackupLogObject::Unreadable(object) => {
                    self.unreadable.push(object);
                    continue;
                }
            };
            self.catalog
                .damaged
                .extend(hash.is_none().then_some(entry.number));
            for (number, hash) in hash
                .map(|hash| (entry.number, hash))
                .into_iter()
                .chain(entry.previous.clone())
            {
                let differs = self
                    .hashes
                    .insert(number, hash.clone())
                    .is_some_and(|known| known != hash);
                self.catalog.damaged.extend(differs.then_some(number));
            }
            self.cut_if_long(&entry);
            let beyond = entry
                .complete
                .zip(self.window.until)
                .map(|(complete, until)| complete.duration_since(until));
            let is_done =
                entry.resume.is_some() && beyond > Some(MARGIN) && !self.was_clock_ahead(&entry);
            header.keep_within(&mut self.room);
            self.headers.insert(entry.number, header);
            self.catalog.entries.insert(entry.number, entry);
            if is_done {
                break;
            }
        }
        Ok(())
    }

    /// Whether `entry` has a later time than the present, or than a snapshot that follows it. Then later entries may
    /// still have changes of the window.
    fn was_clock_ahead(&self, entry: &BackupEntryManifest) -> bool {
        let later = self
            .parts
            .keys()
            .filter_map(|name| snapshot_of(name))
            .filter(|(number, _)| *number > entry.number)
            .map(|(_, time)| time);
        let limit = later.fold(Timestamp::now(), Timestamp::min);
        entry.written.duration_since(limit) > MARGIN
    }

    /// Ends the window with `entry`, if enough is read for one part.
    fn cut_if_long(&mut self, entry: &BackupEntryManifest) {
        let is_within = entry.complete > self.window.since
            && self.window.ends_after(entry)
            && self
                .catalog
                .timeline
                .is_none_or(|id| id == entry.timeline());
        if self.fit == RestoreWindowTolerance::FirstPart
            && self.cut.is_none()
            && self.catalog.entries.len() >= PART_ENTRIES
            && is_within
        {
            self.cut = entry.complete;
            self.window.until = entry.complete;
        }
    }

    /// Returns the plan for the whole window, or an error that names what the backup does prove.
    async fn plan(&self) -> Result<BackupDownloadPlan<'_>> {
        let last = self.catalog.entries.values().next_back();
        let is_end_needed = last.is_some_and(|last| self.window.ends_after(last));
        let is_end_unreadable = self
            .unreadable
            .iter()
            .any(|object| entry_number(&object.name) == last.map(|last| last.number + 1));
        let has_end = self.orphan().await?.is_none() && !(is_end_needed && is_end_unreadable);
        let error = match (self.catalog.plan(self.window), self.earliest()) {
            (Some(plan), _) if !plan.falls_short && has_end => {
                match self
                    .catalog
                    .gap(&plan, self.window)
                    .filter(|_| self.fit == RestoreWindowTolerance::Exact)
                {
                    None => return Ok(plan),
                    Some([from, to]) => Error::config(format!(
                        "it has nothing between {from} and {to}; give one of these times"
                    )),
                }
            }
            (Some(BackupDownloadPlan { last, snapshot, .. }), _) => {
                let proven = last
                    .complete
                    .map_or(snapshot.time, |complete| complete.max(snapshot.time));
                Error::corrupt("objects are missing or damaged")
                    .with_remedy("See which", "driftless backup verify")
                    .with_remedy(
                        "For the last moment before that, add",
                        format!("--at {proven}"),
                    )
            }
            (None, Some(earliest)) if self.window.since.is_some_and(|since| since < earliest) => {
                Error::config(format!(
                    "that time is out of range; on its timeline, the backup begins at {earliest}"
                ))
            }
            (None, _)
                if self
                    .catalog
                    .within(RestoreWindow::default())
                    .next()
                    .is_none()
                    && self
                        .catalog
                        .entries
                        .values()
                        .any(|entry| entry.snapshot.is_some()) =>
            {
                Error::config("it has no snapshot of that timeline up to then")
                    .with_remedy("List the snapshots", "driftless backup ls")
            }
            (None, _) => Error::corrupt("it has no whole snapshot")
                .with_remedy("See more", "driftless backup verify"),
        };

        let parts = self
            .catalog
            .damaged_snapshots
            .iter()
            .filter_map(|name| self.parts.get(name))
            .flatten();
        let unreadable = self
            .unreadable
            .iter()
            .chain(parts)
            .find(|object| object.obstacle.is_some());
        let horizon = self.repository.horizon().await?.map(|horizon| horizon.time);
        let error = match (unreadable, horizon) {
            (_, Some(horizon)) if self.window.since.is_some_and(|since| since < horizon) => {
                Error::config(format!(
                    "that time was pruned; the backup keeps what follows {horizon}"
                ))
            }
            (Some(object), _) => error.about(unusable(object)),
            (None, _) => error,
        };
        Err(error.during(format!("read the backup in {}", self.repository.settings)))
    }

    fn earliest(&self) -> Option<Timestamp> {
        let listed = self
            .catalog
            .within(RestoreWindow::default())
            .filter(|(_, one)| self.parts.contains_key(&one.name));
        listed.map(|(_, snapshot)| snapshot.time).min()
    }

    /// Returns the listed part `index` of a snapshot.
    pub(crate) fn part(
        &self,
        snapshot: &CompleteBackupSnapshot,
        index: usize,
    ) -> Option<ListedObject> {
        let all = self.parts.get(&snapshot.name)?;
        let name = part_name(&snapshot.name, index);
        all.binary_search_by(|object| object.name.cmp(&name))
            .ok()
            .map(|found| all[found].clone())
    }

    async fn pages(
        &self,
        snapshot: &CompleteBackupSnapshot,
        index: usize,
    ) -> Result<Option<Vec<ChangeBatch>>> {
        let Some(mut object) = self.part(snapshot, index) else {
            return Ok(None);
        };
        let Some(header) = self.repository.header_unless_denied(&mut object).await? else {
            return Ok(None);
        };
        self.repository
            .read(&header, |keys, all| {
                Some(
                    BackupLineDecoder::default()
                        .decode(&keys.open(all)?)
                        .ok()?
                        .0,
                )
            })
            .await
    }

    async fn lines(&self, number: u64) -> Result<Vec<u8>> {
        let checked = self.hashes[&number].clone();
        let open =
            move |keys: &BackupKeyring, all: &[u8]| keys.open(all).filter(|_| hash(all) == checked);
        let lines = self.repository.read(&self.headers[&number], open).await?;
        lines.ok_or_else(|| {
            Error::transient(format!(
                "cannot read {}: it has just changed",
                entry_name(number)
            ))
        })
    }

    /// Writes the journal of `plan`. Returns `None` if its snapshot is damaged.
    async fn download(
        &self,
        BackupDownloadPlan {
            snapshot,
            entries,
            last,
            ..
        }: &BackupDownloadPlan<'_>,
    ) -> Result<Option<DownloadedJournal>> {
        let mut now = snapshot.time.as_microsecond();
        let consistent = entries
            .iter()
            .find(|entry| entry.snapshot.as_ref() == Some(snapshot))
            .unwrap_or(last)
            .number;
        let (mut download, writer) = begin(last, consistent, snapshot.time)?;
        writer.append_note(
            &JournalEventRecord::Covers(SnapshotTableCoverage::from(snapshot.tables.clone())),
            now,
        )?;
        let mut parts = stream::iter(0..snapshot.parts)
            .map(|index| self.pages(snapshot, index))
            .buffered(OBJECTS);
        while let Some(part) = parts.try_next().await? {
            let Some(pages) = part else { return Ok(None) };
            append(&writer, pages, Some(consistent), now).await?;
        }
        let mut decoder = BackupLineDecoder::default();
        let mut offset = snapshot.start.offset;
        let mut all = stream::iter(0..entries.len())
            .map(|index| self.lines(entries[index].number))
            .buffered(OBJECTS);
        for entry in entries {
            download.pauses.extend(&entry.pauses);
            let lines = all.try_next().await?.unwrap_or_default();
            let (batches, files) =
                decoder.decode(lines.get(std::mem::take(&mut offset)..).unwrap_or_default())?;
            now = entry
                .latest
                .map_or(now, |latest| latest.max(snapshot.time).as_microsecond());
            append(&writer, batches, None, now).await?;
            if entry.number == consistent {
                let mut whole = decoder.closed.clone();
                let (partition, position) = snapshot_position(consistent);
                whole.advance(&partition, &position);
                writer.end_snapshot(consistent, &whole, true, snapshot.time.as_microsecond())?;
            }
            if entry.number <= consistent
                || self.window.until.is_none_or(|until| entry.written <= until)
            {
                download
                    .files
                    .extend(files.into_iter().map(|file| (file.path.clone(), file)));
            }
        }
        blocking("download the backup", move || writer.close()).await?;
        let later = self
            .catalog
            .within(RestoreWindow {
                since: self.window.until,
                until: None,
            })
            // An earlier entry with a later time has come from a clock that was ahead.
            .filter(|(entry, later)| entry.number > last.number || later.time <= last.written)
            .map(|(_, later)| later.time);
        download.cut = self.cut;
        download.continues = later.filter(|time| Some(*time) > last.complete).min();
        let later = self
            .catalog
            .within(RestoreWindow::default())
            .map(|(_, one)| one)
            .filter(|one| one.time > snapshot.time);
        download.next_tables = later
            .min_by_key(|one| one.time)
            .map(|one| one.tables.clone())
            .unwrap_or_default();
        Ok(Some(download))
    }
}

impl BackupRepository {
    /// Downloads the series of `timeline`, or of any, that goes furthest into `window`.
    ///
    /// # Errors
    /// Corrupt, if objects within the window are missing or damaged; the error names the last moment before them.
    /// Config, if the window is out of range, or the backup is for other keys. Those of the bucket and of the disk.
    pub async fn download(
        &self,
        timeline: Option<TimelineId>,
        window: RestoreWindow,
        fit: RestoreWindowTolerance,
    ) -> Result<DownloadedJournal> {
        let mut search = BackupLogSearch::new(self, window).await?;
        search.catalog.timeline = timeline;
        search.fit = fit;
        failpoint::reach("backup-parts-listed");
        loop {
            search.read().await?;
            search.list_new_parts().await?;
            if fit != RestoreWindowTolerance::Exact {
                search.window.since = window.since.and(window.since.max(search.earliest()));
            }
            let plan = search.plan().await?;
            if let Some(download) = Box::pin(search.download(&plan)).await? {
                return Ok(download);
            }
            let snapshot = plan.snapshot.name.clone();
            tracing::warn!(
                snapshot,
                "a part of this snapshot is missing or damaged; trying an older one"
            );
            search.catalog.damaged_snapshots.insert(snapshot);
        }
    }
}

/// Returns the position of a snapshot: the `number` of the entry that completes it. The changes after it have the
/// partitions of their source.
fn snapshot_position(number: u64) -> (PartitionId, Position) {
    (PartitionId::new("entry"), Position::at(number.to_string()))
}

/// Creates a journal, and begins its snapshot. That has the number `id` of its entry, so that an interrupted restore
/// never continues with another one.
fn begin(
    last: &BackupEntryManifest,
    id: u64,
    earliest: Timestamp,
) -> Result<(DownloadedJournal, JournalWriter)> {
    let now = earliest.as_microsecond();
    let failed = |error| {
        Error::config("cannot download the backup; set TMPDIR to a folder with room").because(error)
    };
    let folder = TempDir::with_prefix("driftless-").map_err(failed)?;
    let disk: Arc<dyn JournalDisk> =
        Arc::new(LocalJournalDisk::temporary(&folder.path().join("journal"))?);
    let keys = JournalKeyring::new(JournalEncryptionKey::parse(
        driftless_journal::generate_key()?.reveal(),
    )?);
    // To compress the rows again would make a restore a quarter slower.
    let (writer, _) = JournalWriter::open(
        Arc::clone(&disk),
        JournalOptions {
            keys: keys.clone(),
            pack: Compression::Never,
            ..JournalOptions::new(&last.origin.backend)
        },
    )?;
    let mut first = ChangeBatch::unpooled();
    let (partition, position) = snapshot_position(id);
    first.begin(&partition, position.clone(), ChangePositionScheme::Ordinal);
    first.resume_at(position);
    writer.append(&first, now)?;
    writer.append_note(
        &JournalEventRecord::Began {
            snapshot: id,
            at: now,
            head: Checkpoint::default(),
        },
        now,
    )?;
    Ok((
        DownloadedJournal {
            folder,
            disk,
            keys,
            earliest,
            last: last.clone(),
            cut: None,
            continues: None,
            pauses: Vec::new(),
            next_tables: TableDifferences::default(),
            files: BTreeMap::new(),
        },
        writer,
    ))
}

/// Appends changes, or the pages of `snapshot`. The same backup always gives the same frames: the position of an
/// interrupted restore names one.
async fn append(
    writer: &JournalWriter,
    batches: Vec<ChangeBatch>,
    snapshot: Option<u64>,
    now: UnixMicros,
) -> Result<()> {
    let writer = writer.clone();
    blocking("download the backup", move || {
        for mut batch in batches {
            let frame = match snapshot {
                Some(snapshot) => {
                    batch.resume_at(Position::End);
                    writer.append_page(snapshot, &batch, now)?
                }
                None => writer.append(&batch, now)?,
            };
            // Keep the write buffer small.
            if frame > writer.durable() + 8 || batch.bytes() > 1 << 20 {
                writer.commit()?;
            }
        }
        Ok(())
    })
    .await
}
