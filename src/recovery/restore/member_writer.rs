//! Restores the audit events and the recordings of a backup. Both only add what their destination lacks, so auth
//! servers may run there meanwhile, and the command may be repeated.

use std::collections::BTreeMap;
use std::sync::Arc;

use driftless_backup::{BackupContentKind, BackupRepository, BackupVerifyReport};
use driftless_core::convert::AuditEventCodec;
use driftless_core::endpoint::{EndpointSettings, OpenedSink};
use driftless_core::error::Result;
use driftless_core::model::{
    ChangeBatch, ChangeOp, LaneClaim, OwnerId, PipelineId, RowChange, StoredPipelineSettings,
};
use driftless_core::server_clocks::AgreedTime;
use driftless_objects::config_keys::ObjectEndpointSettings as ObjectSettings;
use serde::Serialize;

use crate::config::{Config, PipelineConfig};
use crate::pipeline::lane_writer::LaneWriter;
use crate::pitr::backup_history;
use crate::pitr::history_writer;
use crate::registry::events;
use crate::sites::site_records::release;

/// LIMIT: events that are looked up at a time.
const LOOKUPS: usize = 1_000;

/// Where a member is restored.
pub(crate) enum MemberRestoreTarget {
    Events(Arc<dyn EndpointSettings>),
    Objects(Box<ObjectSettings>),
}

/// What a restore has made of the audit events or the recordings of one pipeline. Field names are stable: scripts read them.
#[derive(Clone, Debug, Serialize)]
pub struct MemberRestoreReport {
    /// The name of its pipeline.
    pub name: String,
    /// How many events or objects the destination lacked, and has now.
    pub added: u64,
    /// A sentence for each thing that it still lacks.
    pub missing: Vec<String>,
    /// A sentence for each foreign object.
    pub warnings: Vec<String>,
}

impl MemberRestoreTarget {
    /// Returns its address, for messages.
    pub(crate) fn place(&self, config: &Config) -> Result<String> {
        match self {
            Self::Objects(settings) => Ok(settings.to_string()),
            Self::Events(dst) => Ok(open_log(config, "audit", dst)?.place),
        }
    }

    /// Adds the member `name` of `backup` to this destination. A damaged object does not stop the others.
    pub(crate) async fn restore(
        &self,
        config: &Config,
        backup: &BackupRepository,
        name: &str,
    ) -> Result<MemberRestoreReport> {
        let (
            added,
            BackupVerifyReport {
                damage, warnings, ..
            },
        ) = match self {
            Self::Events(dst) => {
                restore_events(
                    config,
                    &backup.member(name, BackupContentKind::Events)?,
                    name,
                    dst,
                )
                .await?
            }
            Self::Objects(to) => {
                let member = backup.member(name, BackupContentKind::Objects(to.layout))?;
                let report = member
                    .restore_objects(&*driftless_objects::open(to)?, to.layout)
                    .await?;
                (report.entries, report)
            }
        };
        Ok(MemberRestoreReport {
            name: name.to_owned(),
            added,
            missing: damage,
            warnings,
        })
    }
}

pub(super) fn open_log(
    config: &Config,
    name: &str,
    dst: &Arc<dyn EndpointSettings>,
) -> Result<OpenedSink> {
    config.open_sink(&PipelineConfig::new(
        name,
        backup_history::encoding_of(&**dst),
        Arc::clone(dst),
    ))
}

async fn restore_events(
    config: &Config,
    member: &BackupRepository,
    name: &str,
    dst: &Arc<dyn EndpointSettings>,
) -> Result<(u64, BackupVerifyReport)> {
    let mut log =
        AuditEventWriter::open(config, &history_writer::name(name, "restore"), dst).await?;
    let mut reader = member.events();
    while let Some((origin, batches)) = reader.next().await? {
        let source = backup_history::source(&origin, None)?;
        let decoder = events(&*source)?;
        for row in batches.iter().flat_map(ChangeBatch::rows) {
            log.add(row, &*decoder, source.backend() == dst.backend());
            if log.pending.len() >= LOOKUPS || log.pending_bytes > config.memory_of_one() / 8 {
                log.flush().await?;
            }
        }
    }
    log.flush().await?;

    let AuditEventWriter {
        endpoint,
        claim,
        lane,
        added,
        unstorable,
        ..
    } = log;
    drop(lane);
    release(&endpoint, &claim.pipeline, &claim.owner, None).await?;

    let mut report = reader.finish();
    if unstorable > 0 {
        report.damage.push(format!(
            "{} cannot hold {unstorable} of the events",
            endpoint.place
        ));
    }
    Ok((added, report))
}

/// Adds events to an audit log. The first version of each stays.
struct AuditEventWriter {
    endpoint: OpenedSink,
    encoder: Arc<dyn AuditEventCodec>,
    claim: LaneClaim,
    lane: LaneWriter,
    /// Bodies by their keys, in the log's encoding.
    pending: BTreeMap<Vec<u8>, Vec<u8>>,
    pending_bytes: usize,
    added: u64,
    unstorable: u64,
}

impl AuditEventWriter {
    async fn open(config: &Config, name: &str, dst: &Arc<dyn EndpointSettings>) -> Result<Self> {
        let encoder = events(&**dst)?;
        let tables = [Arc::clone(encoder.table())];
        let mut endpoint = open_log(config, name, dst)?;
        endpoint.limit_to_tables(&tables)?;
        if let Some(database) = &endpoint.database {
            database.create().await?;
        }

        let claim = LaneClaim {
            pipeline: PipelineId::new(name),
            lane: 0,
            owner: OwnerId("restore".into()),
            scope: StoredPipelineSettings {
                layout: "audit events of a backup".to_owned(),
                extent: String::new(),
                lanes: 1,
                history: None,
            },
            seen_epoch: None,
            seen_commit: None,
            foreign: true,
        };
        release(&endpoint, &claim.pipeline, &claim.owner, None).await?;
        let lane = LaneWriter::claim(&*endpoint.sink, &claim).await?;
        endpoint.sink.prepare(&tables, false).await?;
        endpoint.sink.settle(&tables).await?;

        Ok(Self {
            endpoint,
            encoder,
            claim,
            lane,
            pending: BTreeMap::new(),
            pending_bytes: 0,
            added: 0,
            unstorable: 0,
        })
    }

    fn add(&mut self, row: RowChange<'_>, decoder: &dyn AuditEventCodec, is_same_backend: bool) {
        let event = decoder.decode(row);
        if event
            .as_ref()
            .and_then(|event| event.expires)
            .is_some_and(|at| at <= AgreedTime::now().expired_until)
        {
            return;
        }

        let (key, body) = match event.map(|event| self.encoder.encode(&event)) {
            // Teleport's own key must stay, or a log that still has the event would get it twice.
            Some(Ok((key, _))) if is_same_backend && key != row.key => {
                (row.key.to_vec(), row.body.to_vec())
            }
            Some(Ok(converted)) => converted,
            _ => return self.unstorable += 1,
        };
        self.pending_bytes += body.len();
        self.pending.entry(key).or_insert(body);
    }

    async fn flush(&mut self) -> Result<()> {
        let mut pending = std::mem::take(&mut self.pending);
        self.pending_bytes = 0;

        let keys: Vec<_> = pending.keys().map(Vec::as_slice).collect();
        let present = self
            .endpoint
            .store
            .get(self.encoder.table(), &keys, ChangeBatch::unpooled())
            .await?;
        for row in present.rows() {
            pending.remove(row.key);
        }

        let mut rows = ChangeBatch::unpooled();
        let table = rows.table(self.encoder.table());
        for (key, body) in &pending {
            rows.push(ChangeOp::Put, true, table, key, body, 0);
        }
        self.lane.put(&rows).await?;
        self.added += pending.len() as u64;
        Ok(())
    }
}
