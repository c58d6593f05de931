//! Ships the audit events and the recordings of a cluster, beside its state. None of them delays the state.

use std::sync::Arc;

use driftless_backup::{
    AuditEventShipper, BackupContentKind, BackupOriginPipeline, BackupRepository,
    ObjectBackupShipper,
};
use driftless_core::error::Result;
use driftless_core::model::commit_time;
use driftless_core::row_store::RowStore;
use driftless_lifecycle::ReplicationDirection;
use driftless_objects::object_storage::ObjectStorage;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::config::{AnyPipeline, BackupMemberConfig, Config};
use crate::known_folder::KnownFolder;
use crate::pipeline::source_readers::{self, ReadOnlyJournal};
use crate::registry::events;
use crate::sites::replication_direction;

/// LIMIT: after so many `TaskPeriods::backup`, an hour, a shipper looks for holes. It also compares an audit log whose
/// journal has not advanced.
const SESSION_ROUNDS: u32 = 360;
/// LIMIT: `TaskPeriods::backup` between two entries of audit events, a minute. They are never pruned.
const EVENT_ROUNDS: u32 = 6;

/// Where the state is being shipped.
#[derive(Clone)]
pub(super) struct BackupShippingTarget {
    pub repository: BackupRepository,
    /// When `backup verify` last found damage.
    pub damaged: Option<Timestamp>,
    /// How often the bucket has lost a part of the state. It may have lost the members too.
    pub losses: u32,
}

/// How far a member is backed up.
#[derive(Clone, Default)]
pub(super) struct BackupMemberProgress {
    pub complete: Option<Timestamp>,
    pub error: Option<String>,
}

/// The backup of one member.
pub(super) struct BackupMemberShipper {
    pub name: String,
    pub progress: Mutex<BackupMemberProgress>,
    kind: BackupContentKind,
    source: BackupMemberSource,
    config: Config,
    /// Set if the backup is in a folder.
    folder: Option<KnownFolder>,
}

enum BackupMemberSource {
    Events(Box<AnyPipeline>, Arc<dyn RowStore>),
    Objects(Arc<dyn ObjectStorage>),
}

/// Returns the pipeline that reads the audit events of the `written` one while its cluster points in `direction`.
pub(crate) fn reader_of(
    config: &Config,
    written: &AnyPipeline,
    direction: ReplicationDirection,
) -> AnyPipeline {
    match (&written.dst, &written.leader) {
        (Some(dst), Some(_)) => replication_direction::reader_of(
            config,
            &written.clone().with_dst(Arc::clone(dst)),
            direction,
        ),
        _ => written.clone(),
    }
}

impl BackupMemberShipper {
    /// Opens the side of `member` that belongs to the source of `direction`. Connects to nothing.
    pub(super) fn open(
        config: &Config,
        member: &BackupMemberConfig,
        direction: ReplicationDirection,
        folder: Option<KnownFolder>,
    ) -> Result<Self> {
        let source = match member {
            BackupMemberConfig::Objects(sides) => {
                BackupMemberSource::Objects(driftless_objects::open(sides.at(direction.source))?)
            }
            BackupMemberConfig::Events(written) => {
                let reader = reader_of(config, written, direction);
                let store = config.open_source(&reader)?.store;
                BackupMemberSource::Events(reader.into(), store)
            }
        };
        Ok(Self {
            name: member.name().to_owned(),
            progress: Mutex::default(),
            kind: member.kind(),
            source,
            config: config.clone(),
            folder,
        })
    }

    /// Opens its part of `backup`. A shipper creates that when it connects, so the backup's disk must be mounted.
    async fn repository_in(&self, backup: &BackupRepository) -> Result<BackupRepository> {
        if let Some(folder) = &self.folder {
            folder.require_mounted().await?;
        }
        backup.member(&self.name, self.kind)
    }

    /// Ships all that the source has now. Needs no journal.
    pub(super) async fn ship_once(
        &self,
        backup: &BackupRepository,
        is_suspect: bool,
    ) -> Result<()> {
        let repository = self.repository_in(backup).await?;
        match &self.source {
            BackupMemberSource::Events(reader, store) => {
                connect(repository, reader, is_suspect)
                    .await?
                    .compare(&**store)
                    .await
            }
            BackupMemberSource::Objects(store) => {
                ObjectBackupShipper::connect(repository, is_suspect)
                    .await?
                    .ship(&**store)
                    .await
            }
        }
    }

    /// Ships to wherever `targets` says that this process ships the state.
    pub(super) async fn run(
        &self,
        mut targets: watch::Receiver<Option<BackupShippingTarget>>,
    ) -> ! {
        let period = self.config.timing.periods.backup;
        let mut healed = None;
        let mut losses = 0;
        let mut failures = 0;
        loop {
            let Some(target) = targets.borrow_and_update().clone() else {
                sleep(self.config.timing.periods.tick).await;
                continue;
            };

            if std::mem::replace(&mut losses, target.losses) != target.losses {
                *self.progress.lock() = BackupMemberProgress {
                    complete: None,
                    error: Some(
                        "the bucket has lost a part of the backup; shipping it again".into(),
                    ),
                };
            }

            let is_suspect = target.damaged > healed;
            let ended = tokio::select! {
                ended = Box::pin(self.session(&target.repository, is_suspect)) => ended,
                Ok(()) = targets.changed() => continue,
            };
            let Err(error) = ended else {
                healed = target.damaged;
                continue;
            };

            let has_failed_before = self
                .progress
                .lock()
                .error
                .replace(error.to_string())
                .is_some();
            failures = if has_failed_before { failures + 1 } else { 0 };
            // Each attempt may read all of the source.
            sleep(driftless_core::backoff::pause(
                period,
                period * SESSION_ROUNDS / 6,
                failures,
            ))
            .await;
        }
    }

    async fn session(&self, backup: &BackupRepository, is_suspect: bool) -> Result<()> {
        let periods = self.config.timing.periods;
        let repository = self.repository_in(backup).await?;
        let end = Instant::now() + periods.backup * SESSION_ROUNDS;

        let store = match &self.source {
            BackupMemberSource::Objects(store) => store,
            BackupMemberSource::Events(reader, store) => {
                return self
                    .ship_events(
                        connect(repository, reader, is_suspect).await?,
                        reader,
                        &**store,
                        end,
                    )
                    .await;
            }
        };

        let mut shipper = ObjectBackupShipper::connect(repository, is_suspect).await?;
        loop {
            let begun = Timestamp::now();
            match shipper.ship(&**store).await {
                Ok(()) => self.note_complete(begun),
                Err(error) => self.progress.lock().error = Some(error.to_string()),
            }

            // A listing takes a request for each thousand objects.
            let requests = u32::try_from(1 + shipper.count() / 1_000).unwrap_or(u32::MAX);
            let left = end.saturating_duration_since(Instant::now());
            sleep(periods.listing.saturating_mul(requests).min(left)).await;
            if Instant::now() >= end {
                return Ok(());
            }
        }
    }

    async fn ship_events(
        &self,
        mut shipper: AuditEventShipper,
        reader: &AnyPipeline,
        store: &dyn RowStore,
        end: Instant,
    ) -> Result<()> {
        let periods = self.config.timing.periods;
        let begun = Timestamp::now();
        // The journal gets a few rounds to show that it is being written.
        let mut compare_at = Some(Instant::now() + periods.backup * EVENT_ROUNDS * 3);
        loop {
            let observed = source_readers::observed(&self.config, reader)
                .complete
                .and_then(commit_time)
                .filter(|at| *at > begun);
            let mut pause = periods.tick;
            if let (Some(complete), Ok(log)) = (observed, ReadOnlyJournal::of(&self.config, reader))
            {
                shipper.follow(&log.disk, &log.keys, store).await?;
                self.note_complete(complete);
                pause = periods.backup * EVENT_ROUNDS;
            } else if compare_at.take_if(|at| *at <= Instant::now()).is_some() {
                let complete = Timestamp::now();
                shipper.compare(store).await?;
                self.note_complete(complete);
            }

            if Instant::now() >= end {
                return Ok(());
            }
            sleep(pause).await;
        }
    }

    fn note_complete(&self, complete: Timestamp) {
        *self.progress.lock() = BackupMemberProgress {
            complete: Some(complete),
            error: None,
        };
    }
}

async fn connect(
    repository: BackupRepository,
    reader: &AnyPipeline,
    is_suspect: bool,
) -> Result<AuditEventShipper> {
    let origin = BackupOriginPipeline {
        pipeline: reader.name.clone(),
        backend: reader.src.backend().to_string(),
        dataset: reader.src.dataset(),
        ..BackupOriginPipeline::default()
    };
    Box::pin(AuditEventShipper::connect(
        repository,
        origin,
        events(&*reader.src)?,
        is_suspect,
    ))
    .await
}
