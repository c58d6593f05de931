//! Ships a journal to its backup. It only reads the journal's files, so no capture and no destination waits for it.
//!
//! Invariant: the entries of a series hold consecutive frames. After any error, the bucket says where to continue.

use std::collections::HashSet;
use std::sync::Arc;

use driftless_core::error::{Error, ErrorKind, Result};
use driftless_core::model::{ChangeBatch, commit_time};
use driftless_core::page_reader::any_row;
use driftless_journal::pitr::SnapshotStore;
use driftless_journal::relay::{CapturePause, JournalRelay, blocking};
use driftless_journal::{
    JournalDisk, JournalEventRecord, JournalItemReader, JournalKeyring, JournalReadOutcome,
    JournalReader, JournalSnapshot, SnapshotTableCoverage, snapshots,
};
use jiff::Timestamp;

use crate::backup_uploader::BackupUploader;
use crate::heartbeat_backup::MergedSet;
use crate::json_lines::BackupLineEncoder;
use crate::manifest_format::{
    BackedUpBrakeState, BackedUpFile, BackupEntryManifest, CompleteBackupSnapshot,
    LastDurableChange, OBJECT_BYTES, ShipperResumeState, SnapshotReplayStart,
};

/// LIMIT: rounds without a proof after which an empty entry shows a reader that nothing has happened.
const IDLE_ROUNDS: u32 = 3;
/// LIMIT: rounds after which the writer checks that the bucket still has what a restore needs: a minute.
const CHECK_ROUNDS: u32 = 6;

/// LIMIT: rounds between two objects with heartbeats: two minutes.
const HEARTBEAT_ROUNDS: u32 = 12;
/// LIMIT: rounds after which it also looks for holes before the newest snapshot: an hour.
const SURVEY_ROUNDS: u32 = 360;
/// LIMIT: entries after which a series gets a roll-up: two busy hours. From 100 ms away, a restore reads them in 3 s.
const ROLL_UP_ENTRIES: u64 = 720;
/// LIMIT: a large snapshot is shipped again only after one entry for so many of its bytes.
const ROLL_UP_BYTES: u64 = 16 << 10;

/// What one round ships.
pub struct ShippingRoundInput<'a> {
    /// The last frame that the brake has judged. By default, the journal's last one.
    pub through: Option<u64>,
    /// A time up to which these frames have every change.
    pub complete: Option<Timestamp>,
    /// The pauses of the capture.
    pub pauses: &'a [CapturePause],
    /// The cluster's files. Only those that have changed are shipped.
    pub files: &'a [BackedUpFile],
}

/// A period of which a restore can prove every moment.
#[derive(Clone, Copy)]
pub struct BackedUpPeriod {
    /// Its first moment.
    pub earliest: Timestamp,
    /// Its last one.
    pub complete: Timestamp,
}

/// Ships one journal.
pub struct JournalShipper {
    /// Writes its objects.
    pub uploader: BackupUploader,
    relay: Arc<JournalRelay>,
    session: Option<Box<JournalShippingSession>>,
    /// A frame that could not be read. A new series begins with the next snapshot after it.
    damaged: Option<u64>,
    /// Whether the next session must not continue a series.
    begins_anew: bool,
    /// Whether the bucket has had a series of this process that can be restored.
    was_restorable: bool,
    losses: u32,
}

struct JournalShippingSession {
    reader: JournalReader,
    /// The next entry, as far as it is known.
    entry: BackupEntryManifest,
    resume: ShipperResumeState,
    /// The files that this session has shipped.
    files: Vec<BackedUpFile>,
    rounds: u32,
    /// The round from which on a proof is worth an entry of its own.
    proof_due: u32,
    /// The round in which the next heartbeats are written.
    heartbeats_due: u32,
}

impl JournalShipper {
    /// Creates the shipper of the journal that `relay` writes. It ships nothing before that has begun.
    pub fn new(uploader: BackupUploader, relay: Arc<JournalRelay>) -> Self {
        Self {
            uploader,
            relay,
            session: None,
            damaged: None,
            begins_anew: false,
            was_restorable: false,
            losses: 0,
        }
    }

    /// Ships what the journal has got since the last round. `brake` updates what the brake has decided. Returns `None`
    /// while it waits for a snapshot. Cancel-safe.
    ///
    /// # Errors
    /// Config, if the backup holds another cluster or is for other keys. Those of the journal and of the bucket.
    pub async fn ship(
        &mut self,
        ShippingRoundInput {
            through,
            complete,
            pauses,
            files,
        }: ShippingRoundInput<'_>,
        mut brake: impl FnMut(&mut BackedUpBrakeState),
    ) -> Result<Option<BackedUpPeriod>> {
        let mut open = self.session.take();
        if let Some(session) = &mut open
            && session.rounds.is_multiple_of(CHECK_ROUNDS)
            && !self
                .uploader
                .repository
                .is_restorable(
                    session.entry.snapshot.as_ref(),
                    self.uploader.next_number() - 1,
                )
                .await?
        {
            tracing::error!(
                "someone has removed or archived a part of the backup; shipping it again"
            );
            self.losses += 1;
            open = None;
        }
        if self.uploader.was_declared().await? {
            self.was_restorable = false;
            open = None;
        }
        let session = match open {
            None => Box::pin(self.connect()).await?,
            open => open,
        };
        let Some(mut session) = session else {
            return Ok(None);
        };
        let through = through.unwrap_or_else(|| JournalReader::settled(&**session.reader.disk()));
        loop {
            if std::mem::take(&mut session.resume.is_at_gap) {
                session.entry = self.uploader.new_series();
                session.resume.start = None;
                session.resume.is_in_transaction = false;
            }
            let items = self.uploader.items.clone();
            let number = self.uploader.next_number();
            let chunk;
            (chunk, session) = blocking("read the journal", move || {
                Ok((session.read(items, number, through), session))
            })
            .await?;
            let BackupEntryFrames {
                mut encoder,
                snapshot,
                is_last,
            } = chunk.inspect_err(|_| self.damaged = Some(session.reader.needs()))?;
            let hold = session.entry.brake.hold.clone();
            let shipped_until = session.entry.complete;
            session.entry.latest = encoder.latest;
            let heartbeats = std::mem::take(&mut encoder.heartbeats);
            self.uploader
                .heartbeats
                .lock()
                .merge(heartbeats, MergedSet::Other);
            if let Some((snapshot, start)) = snapshot {
                Box::pin(self.snapshot(&mut session, snapshot, start)).await?;
            }
            let JournalShippingSession {
                entry,
                resume,
                files: shipped,
                rounds,
                proof_due,
                heartbeats_due,
                ..
            } = &mut *session;
            files
                .iter()
                .filter(|file| snapshot.is_some() || !shipped.contains(file))
                .for_each(|file| encoder.file(file));
            files.clone_into(shipped);
            brake(&mut entry.brake);
            if let Some((change, earliest)) = resume.last_change.as_mut().zip(entry.earliest)
                && entry.brake.hold.is_none()
                && !resume.is_in_transaction
            {
                change.time = change.time.max(earliest);
                entry.last_change = Some(change.clone());
            }
            let proven = complete.filter(|_| is_last && entry.snapshot.is_some());

            let is_news =
                !encoder.lines.is_empty() || snapshot.is_some() || entry.brake.hold != hold;
            let is_useful = entry.snapshot.is_some() || resume.start.is_some();
            if is_useful && (is_news || (proven.is_some() && *rounds >= *proof_due)) {
                let is_new = |pause: &&CapturePause| commit_time(pause.until) > shipped_until;
                entry.pauses = pauses.iter().filter(is_new).copied().collect();
                if proven.is_some() {
                    entry.complete = proven.max(entry.earliest.min(Some(Timestamp::now())));
                    *proof_due = *rounds + IDLE_ROUNDS;
                }
                entry.resume = Some(resume.clone());
                Box::pin(self.uploader.append(entry.clone(), encoder.lines)).await?;
                entry.index += 1;
                self.begins_anew = false;
            }
            if is_last {
                if entry.snapshot.is_some()
                    && needs_snapshot(entry)
                    && resume.start.is_none()
                    && !resume.is_refused
                {
                    self.relay.request_roll_up();
                }
                if rounds.is_multiple_of(CHECK_ROUNDS) {
                    Box::pin(self.update_earliest(entry, *rounds)).await?;
                }

                if entry.snapshot.is_some() && *rounds >= *heartbeats_due {
                    *heartbeats_due = *rounds + HEARTBEAT_ROUNDS;
                    Box::pin(self.uploader.write_heartbeats()).await;
                }
                *rounds += 1;
                self.was_restorable |= entry.snapshot.is_some();
                let session = self.session.insert(session);
                return if session.resume.is_refused {
                    Err(self.uploader.refusal())
                } else {
                    let period = session.entry.earliest.zip(session.entry.complete);
                    Ok(period.map(|(earliest, complete)| BackedUpPeriod { earliest, complete }))
                };
            }
        }
    }

    /// Moves the beginning of the series past what was pruned, has expired or is missing.
    async fn update_earliest(
        &mut self,
        entry: &mut BackupEntryManifest,
        rounds: u32,
    ) -> Result<()> {
        let newest = entry.snapshot.as_ref();
        let Some((earliest, newest)) = entry
            .earliest
            .zip(newest)
            .filter(|(earliest, newest)| *earliest < newest.time)
        else {
            return Ok(());
        };

        let repository = &self.uploader.repository;
        let mut since = repository.horizon().await?.map(|horizon| horizon.time);
        if rounds.is_multiple_of(SURVEY_ROUNDS) {
            since = since.max(Some(repository.unbroken_since(earliest, newest).await?));
        }
        entry.earliest = since
            .map(|since| since.clamp(earliest, newest.time))
            .or(entry.earliest);
        Ok(())
    }

    /// Makes the next round ship a snapshot and all changes since, because the earlier objects may be damaged.
    pub fn begin_anew(&mut self) {
        self.session = None;
        self.begins_anew = true;
    }

    /// Makes the next round ask the bucket where to continue.
    pub fn reconnect(&mut self) {
        self.session = None;
    }

    /// Returns how often it has found that the bucket has lost a part of what was shipped.
    pub fn losses(&self) -> u32 {
        self.losses
    }

    /// Whether the newest snapshot should hold a cluster, and has no item at all.
    pub fn is_empty(&self) -> bool {
        let snapshot = self
            .session
            .as_ref()
            .and_then(|session| session.entry.snapshot.as_ref());
        self.uploader.items.is_some() && snapshot.is_some_and(|snapshot| snapshot.items == 0)
    }

    /// Continues this journal's series, or else begins one with its newest snapshot. `None` if it has no snapshot.
    async fn connect(&mut self) -> Result<Option<Box<JournalShippingSession>>> {
        let Some(journal) = self.relay.journal() else {
            return Ok(None);
        };
        let (disk, keys) = journal.clone();
        let newest = blocking("read the journal", move || {
            Ok(snapshots(&disk, &keys)?.pop())
        })
        .await?;
        let Some(JournalSnapshot { began, .. }) = newest else {
            return Ok(None);
        };
        let mut ends = self.uploader.connect().await?;
        let skips_damage = self.damaged.take().is_some_and(|frame| frame < began);
        if skips_damage || self.begins_anew {
            self.was_restorable = false;
            ends.clear();
        }

        let mut seen = HashSet::new();
        let mut recent = Vec::new();
        for entry in ends {
            if seen.insert(entry.series.clone())
                && entry.resume.is_some()
                && self
                    .uploader
                    .repository
                    .is_restorable(entry.snapshot.as_ref(), entry.number)
                    .await?
            {
                recent.push(entry);
            }
        }

        if recent.is_empty() && std::mem::take(&mut self.was_restorable) {
            self.losses += 1;
        }

        let (disk, keys) = journal;
        let first = self.uploader.new_series();
        let recipients = self.uploader.repository.keys.digest();
        blocking("read the journal", move || {
            let continued = recent.into_iter().find_map(|mut last| {
                let resume = last
                    .resume
                    .take()
                    .filter(|resume| resume.recipients == recipients)?;
                let reader = resume.reader(&disk, &keys)?;
                let entry = BackupEntryManifest {
                    index: last.index + 1,
                    brake: first.brake.clone(),
                    ..last
                };
                Some((reader, entry, resume))
            });
            let (reader, entry, resume) = match continued {
                Some(continued) => continued,
                None => (
                    JournalReader::at_sequence(disk, keys, began)?,
                    first,
                    ShipperResumeState {
                        recipients,
                        ..ShipperResumeState::default()
                    },
                ),
            };
            Ok(Some(Box::new(JournalShippingSession {
                reader,
                entry,
                resume,
                files: Vec::new(),
                rounds: 0,
                proof_due: 0,
                heartbeats_due: 0,
            })))
        })
        .await
    }

    /// Ships a snapshot of the journal, and names it in the next entry.
    async fn snapshot(
        &mut self,
        session: &mut JournalShippingSession,
        snapshot: JournalSnapshot,
        start: SnapshotReplayStart,
    ) -> Result<()> {
        let disk = Arc::clone(session.reader.disk());
        let keys = session.reader.keys().clone();
        let pages = blocking("read the journal", move || {
            Ok((
                SnapshotStore::open(&disk, &keys, snapshot, &[])?,
                SnapshotTableCoverage::read(&disk, &keys, &snapshot)?,
            ))
        })
        .await;
        if pages.as_ref().is_err_and(|error| {
            matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::PositionLost)
        }) {
            self.damaged = Some(snapshot.began);
        }
        let (pages, coverage) = pages?;
        let uploader = &self.uploader;
        let mut cluster = None;
        any_row(&pages, |row| {
            cluster = uploader.cluster_in(row);
            Ok(cluster.is_some() || uploader.identity_key().is_none())
        })
        .await?;
        let JournalShippingSession { entry, resume, .. } = session;
        resume.is_refused = !uploader.takes(&cluster);
        if !resume.is_refused {
            let time = commit_time(snapshot.ended_at).max(entry.latest);
            let time = time
                .ok_or_else(|| Error::corrupt("cannot read the journal: a snapshot has no time"))?;
            let declared = uploader.next_origin().declared;
            let earliest = declared
                .filter(|declared| *declared <= Timestamp::now())
                .map_or(time, |declared| declared.max(time));
            entry.snapshot = Some(CompleteBackupSnapshot {
                tables: coverage.differences,
                ..uploader.snapshot(&pages, start, earliest).await?
            });
            entry.cluster = cluster;
            entry.earliest.get_or_insert(earliest);
            entry.complete.get_or_insert(time);
        }
        Ok(())
    }
}

/// Moves `last_change` on to the last one in `batch` that is not of a node's presence.
fn note_last_change(
    last_change: &mut LastDurableChange,
    batch: &ChangeBatch,
    items: &JournalItemReader,
) {
    let counts = |index: &usize| !(items.is_presence)(batch.row(*index).key);
    if let Some(index) = (0..batch.len()).rfind(counts)
        && let Some(time) = commit_time(batch.row(index).at)
    {
        last_change.advance(time, &batch.partition, &batch.position(index));
    }
}

/// Whether a restore would read too many entries to get to `entry`.
fn needs_snapshot(entry: &BackupEntryManifest) -> bool {
    entry.snapshot.as_ref().is_none_or(|snapshot| {
        entry.index - snapshot.start.index >= ROLL_UP_ENTRIES.max(snapshot.bytes / ROLL_UP_BYTES)
    })
}

impl ShipperResumeState {
    /// Returns a reader of the next frame, if this is the journal that was shipped. Blocks on the disk.
    pub(crate) fn reader(
        &self,
        disk: &Arc<dyn JournalDisk>,
        keys: &JournalKeyring,
    ) -> Option<JournalReader> {
        let mut reader =
            JournalReader::at_sequence(Arc::clone(disk), keys.clone(), self.frame).ok()?;
        reader.skip_until(self.frame, |_, _| false).ok()?;
        (reader.sequence() == self.frame && hex::encode(reader.salt()) == self.salt)
            .then_some(reader)
    }
}

/// The frames of one entry.
struct BackupEntryFrames {
    encoder: BackupLineEncoder,
    /// A snapshot that has ended in the last frame.
    snapshot: Option<(JournalSnapshot, SnapshotReplayStart)>,
    is_last: bool,
}

impl JournalShippingSession {
    /// Reads whole frames up to `through`, for an entry that will have at least this `number`.
    fn read(
        &mut self,
        items: Option<JournalItemReader>,
        number: u64,
        through: u64,
    ) -> Result<BackupEntryFrames> {
        let Self {
            reader,
            resume,
            entry,
            ..
        } = self;
        let mut encoder = BackupLineEncoder::new(items.clone());
        let mut snapshot = None;
        let mut batch = ChangeBatch::unpooled();
        while snapshot.is_none() && !resume.is_at_gap && encoder.lines.len() < OBJECT_BYTES {
            let frame = reader.needs();
            loop {
                batch.clear();
                match reader.next(&mut batch, OBJECT_BYTES, frame.min(through))? {
                    JournalReadOutcome::Run => {
                        encoder.changes(&batch, &mut resume.is_in_transaction);
                        if let Some((last_change, items)) =
                            resume.last_change.as_mut().zip(items.as_ref())
                        {
                            note_last_change(last_change, &batch, items);
                        }
                    }
                    JournalReadOutcome::Note(JournalEventRecord::Began { .. }) => {
                        resume.start = Some(SnapshotReplayStart {
                            number,
                            index: entry.index,
                            offset: encoder.restart(),
                        });
                    }
                    // Most roll-ups sum up heartbeats, which a backup does not have.
                    JournalReadOutcome::Note(JournalEventRecord::RolledUp { .. })
                        if !needs_snapshot(entry) =>
                    {
                        resume.start = None
                    }
                    JournalReadOutcome::Note(JournalEventRecord::Ended {
                        whole, at, head, ..
                    }) => {
                        snapshot = reader
                            .last_whole_snapshot()
                            .zip(resume.start.take())
                            .filter(|_| whole);
                        if snapshot.is_some() && entry.snapshot.is_none() && items.is_some() {
                            let previous = entry.last_change.as_ref();
                            resume.last_change = commit_time(at).map(|time| {
                                LastDurableChange::of_snapshot(
                                    previous,
                                    time,
                                    reader.reached(),
                                    &head,
                                )
                            });
                        }
                    }
                    JournalReadOutcome::Note(JournalEventRecord::Gap { .. }) => {
                        resume.is_at_gap = true
                    }
                    JournalReadOutcome::Note(_) | JournalReadOutcome::Page(_) => {}
                    JournalReadOutcome::End | JournalReadOutcome::Torn(_) => break,
                }
            }
            if reader.sequence() < frame {
                return Ok(BackupEntryFrames {
                    encoder,
                    snapshot,
                    is_last: true,
                });
            }
            resume.frame = frame;
            resume.salt = hex::encode(reader.salt());
        }
        Ok(BackupEntryFrames {
            encoder,
            snapshot,
            is_last: false,
        })
    }
}
