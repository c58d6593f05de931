//! Backs up audit events: a chain of entries that only add. No change or delete at the source reaches it.
//!
//! A year of events is too much for a daily snapshot. So each entry has a digest of the events of each week so far. A
//! writer that cannot continue a journal compares these with the source, and ships only the weeks that differ. An event
//! may thus be there several times, and its first version counts.

use std::collections::BTreeMap;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use driftless_core::convert::AuditEventCodec;
use driftless_core::error::Result;
use driftless_core::model::{ChangeBatch, ChangeOp, RowChange};
use driftless_core::page_reader::{PageReader, each_row};
use driftless_core::row_store::RowStore;
use driftless_journal::pitr::EmptyStore;
use driftless_journal::relay::blocking;
use driftless_journal::{
    JournalDisk, JournalEventRecord, JournalKeyring, JournalReadOutcome, JournalReader,
};
use futures_util::TryStreamExt as _;
use jiff::Timestamp;

use crate::age_encryption::BackupKeyring;
use crate::backup_inspection::BackupVerifyReport;
use crate::backup_repository::{BackupLogObject, BackupRepository, unusable};
use crate::backup_uploader::BackupUploader;
use crate::json_lines::{BackupLineDecoder, BackupLineEncoder};
use crate::manifest_format::{
    BackupEntryManifest, BackupOriginPipeline, OBJECT_BYTES, ShipperResumeState,
    SnapshotReplayStart, entry_name,
};

const WEEK_SECONDS: i64 = 7 * 86_400;
/// LIMIT: entries after which an empty snapshot spares the next writer the listing of all before.
const LANDMARK_EVERY: u64 = 1_000;

/// Ships the events of one audit log. Drop it after an error: a new one continues where the bucket says.
pub struct AuditEventShipper {
    uploader: BackupUploader,
    events: Arc<dyn AuditEventCodec>,
    /// The next entry.
    entry: BackupEntryManifest,
    /// Set while the series has every event before its place.
    reader: Option<JournalReader>,
}

impl AuditEventShipper {
    /// Continues the last series of a member, unless that has a hole or is for other recipients. With `is_suspect`,
    /// also checks the hash of each entry.
    ///
    /// # Errors
    /// Config, if the backup is for other keys. Those of the bucket.
    pub async fn connect(
        repository: BackupRepository,
        origin: BackupOriginPipeline,
        events: Arc<dyn AuditEventCodec>,
        is_suspect: bool,
    ) -> Result<Self> {
        let recipients = repository.keys.digest();
        let mut uploader = BackupUploader::new(repository.clone(), origin, None);
        let last = uploader.connect().await?.into_iter().next();

        let mut entry = uploader.new_series();
        if let Some(last) = last
            && last
                .resume
                .as_ref()
                .is_some_and(|resume| resume.recipients == recipients)
            && repository
                .has_entries(last.number - last.index, last.number)
                .await?
            && (!is_suspect
                || repository
                    .verify_events(Some(Timestamp::MAX))
                    .await?
                    .damage
                    .is_empty())
        {
            entry = BackupEntryManifest {
                index: last.index + 1,
                ..last
            };
        }
        entry.resume.get_or_insert_default().recipients = recipients;
        Ok(Self {
            uploader,
            events,
            entry,
            reader: None,
        })
    }

    /// Ships the new events of a journal that is being written. Where that has a gap, compares with `source`.
    ///
    /// # Errors
    /// Those of the journal, the source and the bucket.
    pub async fn follow(
        &mut self,
        disk: &Arc<dyn JournalDisk>,
        keys: &JournalKeyring,
        source: &dyn RowStore,
    ) -> Result<()> {
        let through = JournalReader::settled(&**disk);
        let mut reader = self.reader.take();
        if reader.is_none() {
            let resume = self.entry.resume.clone();
            let journal = (Arc::clone(disk), keys.clone());
            reader = blocking("read the journal", move || {
                Ok(resume.and_then(|resume| resume.reader(&journal.0, &journal.1)))
            })
            .await?;
        }

        while let Some(mut open) = reader.take() {
            let (open, changes) = blocking("read the journal", move || {
                let changes = read_frames(&mut open, through);
                Ok((open, changes))
            })
            .await?;
            let Some(changes) = changes else { break };
            if changes.is_empty() {
                self.reader = Some(open);
                return Ok(());
            }

            let mut encoder = BackupLineEncoder::default();
            changes
                .iter()
                .flat_map(ChangeBatch::rows)
                .for_each(|row| self.add(row, &mut encoder));
            self.note_place(&open);
            if !encoder.lines.is_empty() {
                self.append(encoder).await?;
            }
            reader = Some(open);
        }

        let journal = (Arc::clone(disk), keys.clone());
        let end = blocking("read the journal", move || {
            let mut reader = JournalReader::at_sequence(journal.0, journal.1, through)?;
            reader.skip_until(through, |_, _| false)?;
            Ok(reader)
        })
        .await?;
        self.compare(source).await?;
        self.note_place(&end);
        self.append(BackupLineEncoder::default()).await?;
        self.reader = Some(end);
        Ok(())
    }

    /// Ships the weeks of which `source` has other events than the series. Reads all of it, twice if there are any.
    ///
    /// # Errors
    /// Those of the source and the bucket.
    pub async fn compare(&mut self, source: &dyn RowStore) -> Result<()> {
        source.begin().await?;
        source.visible().await?;

        if !self.entry.weeks.is_empty() {
            let mut found = BTreeMap::new();
            each_row(source, |row| {
                count(&mut found, fingerprint(&*self.events, row))
            })
            .await?;
            self.entry
                .weeks
                .retain(|week, digest| found.get(week) == Some(digest));
            if found == self.entry.weeks {
                return Ok(());
            }
        }

        let equal = self.entry.weeks.clone();
        let mut encoder = BackupLineEncoder::default();
        for range in source.ranges(1).await? {
            let mut pages = PageReader::new(source, &range, OBJECT_BYTES / 4);
            while let Some(page) = pages.next().await? {
                for row in page.rows() {
                    if fingerprint(&*self.events, row)
                        .is_some_and(|(week, _)| !equal.contains_key(&week))
                    {
                        self.add(row, &mut encoder);
                    }
                }
                if encoder.lines.len() >= OBJECT_BYTES {
                    self.append(std::mem::take(&mut encoder)).await?;
                }
            }
        }
        self.append(encoder).await
    }

    fn add(&mut self, row: RowChange<'_>, encoder: &mut BackupLineEncoder) {
        let event = fingerprint(&*self.events, row);
        if event.is_some() {
            count(&mut self.entry.weeks, event);
            encoder.row(row, None);
        }
    }

    fn note_place(&mut self, reader: &JournalReader) {
        let ShipperResumeState { frame, salt, .. } = self.entry.resume.get_or_insert_default();
        *frame = reader.sequence();
        *salt = hex::encode(reader.salt());
    }

    async fn append(&mut self, encoder: BackupLineEncoder) -> Result<()> {
        let number = self.uploader.next_number();
        // A new recipient finds its first entry by it, too.
        if self.entry.index.is_multiple_of(LANDMARK_EVERY) {
            let start = SnapshotReplayStart {
                number,
                index: self.entry.index,
                offset: 0,
            };
            Box::pin(self.uploader.snapshot(&EmptyStore, start, Timestamp::now())).await?;
        }

        Box::pin(self.uploader.append(self.entry.clone(), encoder.lines)).await?;
        self.entry.index += 1;
        Ok(())
    }
}

/// Returns the changes of the next whole frames; none at the frame `through`, and `None` at a gap or at damage.
fn read_frames(reader: &mut JournalReader, through: u64) -> Option<Vec<ChangeBatch>> {
    let mut changes = Vec::new();
    let mut bytes = 0;
    loop {
        let last = if bytes < OBJECT_BYTES {
            through
        } else {
            reader.sequence()
        };
        let mut batch = ChangeBatch::unpooled();
        match reader.next(&mut batch, OBJECT_BYTES, last).ok()? {
            JournalReadOutcome::Run if !batch.is_empty() => {
                bytes += batch.bytes();
                changes.push(batch);
            }
            JournalReadOutcome::Note(JournalEventRecord::Gap { .. }) => return None,
            JournalReadOutcome::End | JournalReadOutcome::Torn(_) => return Some(changes),
            JournalReadOutcome::Run | JournalReadOutcome::Page(_) | JournalReadOutcome::Note(_) => {
            }
        }
    }
}

/// Returns the week and the hash of the event that `row` adds. Both are the same in every backend.
///
/// LIMIT: weeks that are 256 apart share a digest, so that a manifest holds them all.
fn fingerprint(events: &dyn AuditEventCodec, row: RowChange<'_>) -> Option<(u8, u32)> {
    if row.op != ChangeOp::Put || row.table.name != events.table().name {
        return None;
    }

    let event = events.decode(row);
    let second = event
        .as_ref()
        .map_or(0, |event| event.time.div_euclid(1_000_000));
    let name = event.as_ref().map_or(row.key, |event| event.id.as_bytes());
    let hash = digest(&SHA256, &[name, &second.to_be_bytes()].concat());
    Some((
        second.div_euclid(WEEK_SECONDS) as u8,
        u32::from_be_bytes(*hash.as_ref().first_chunk()?),
    ))
}

fn count(weeks: &mut BTreeMap<u8, u32>, event: Option<(u8, u32)>) {
    if let Some((week, hash)) = event {
        let digest = weeks.entry(week).or_default();
        *digest = digest.wrapping_add(hash);
    }
}

/// Reads the events of a member in their order.
pub struct AuditBackupReader<'r> {
    repository: &'r BackupRepository,
    log: futures_util::stream::BoxStream<'r, Result<BackupLogObject>>,
    /// The number and the hash of the last entry that was read.
    last: Option<(u64, String)>,
    /// Damage before a series that began by this time is only a warning.
    since: Option<Timestamp>,
    report: BackupVerifyReport,
}

impl AuditBackupReader<'_> {
    /// Returns the backend and the rows of the next undamaged entry. Without an identity, it has no rows.
    ///
    /// # Errors
    /// Those of the bucket.
    pub async fn next(&mut self) -> Result<Option<(BackupOriginPipeline, Vec<ChangeBatch>)>> {
        while let Some(logged) = self.log.try_next().await? {
            let BackupVerifyReport {
                damage,
                warnings,
                entries,
                ..
            } = &mut self.report;
            let (entry, header, hash) = match logged {
                BackupLogObject::Entry(entry, header, Some(hash)) => (entry, header, hash),
                BackupLogObject::Entry(_, header, None) => {
                    damage.push(format!("{} is damaged", header.object.name));
                    continue;
                }
                BackupLogObject::Unreadable(object) => {
                    damage.push(unusable(&object));
                    continue;
                }
                BackupLogObject::Foreign(what) => {
                    warnings.push(what);
                    continue;
                }
            };

            if let Some((number, _)) = &entry.previous
                && entry.previous != self.last
            {
                damage.push(format!("{} is missing or unreadable", entry_name(*number)));
            }
            // A new series has only what the source still had.
            if entry.index == 0 && Some(entry.written) <= self.since {
                warnings.append(damage);
            }
            *entries += 1;
            self.last = Some((entry.number, hash));

            let mut rows = Vec::new();
            if self.report.decrypted {
                let lines = self.repository.read(&header, BackupKeyring::open).await?;
                (rows, _) = BackupLineDecoder::default().decode(&lines.unwrap_or_default())?;
            }
            return Ok(Some((entry.origin, rows)));
        }
        Ok(None)
    }

    /// Returns what was wrong with the entries.
    pub fn finish(mut self) -> BackupVerifyReport {
        if self.report.entries == 0 {
            self.report.damage.push("it has no entry".to_owned());
        }
        self.report
    }
}

impl BackupRepository {
    /// Opens a member that holds audit events.
    pub fn events(&self) -> AuditBackupReader<'_> {
        AuditBackupReader {
            repository: self,
            log: self.entries(None, self.log("")),
            last: None,
            since: None,
            report: BackupVerifyReport {
                decrypted: self.keys.can_read(),
                ..BackupVerifyReport::default()
            },
        }
    }

    pub(crate) async fn verify_events(
        &self,
        since: Option<Timestamp>,
    ) -> Result<BackupVerifyReport> {
        let mut reader = AuditBackupReader {
            since,
            ..self.events()
        };
        while reader.next().await?.is_some() {}
        Ok(reader.finish())
    }
}
