//! The scratch audit table of `drill --real-backend`, on the server of the replica's audit events.

use std::sync::Arc;
use std::time::Instant;

use driftless_core::endpoint::ScratchStore;
use driftless_core::error::{Error, Result};
use driftless_core::page_reader::any_row;
use driftless_teleport::init::default_log_of;
use tokio_util::sync::CancellationToken;
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;

use super::scratch_backend::DrillScratchBackend;
use super::{LOCK_TIMEOUT, POLL, stopped};
use crate::config::{Config, PipelineConfig, generated_destination};
use crate::pipeline::clone_once::copy;
use crate::pipeline::live_status::LiveStatus;
use crate::pipeline::scratch_folder::ScratchFolder;

/// The place for such a table.
pub(super) struct ScratchAuditSpace {
    pub backend: DrillScratchBackend,
    /// The keys with which the standby uses the real table.
    standby: serde_json::Value,
}

/// An empty audit table, which driftless has created as it creates the replica's.
pub(super) struct ScratchAuditTable {
    pub store: ScratchStore,
    filling: Config,
}

impl ScratchAuditSpace {
    /// Returns the place beside the first audit table of the standby that a pipeline fills.
    pub(super) fn find(config: &Config, folder: &ScratchFolder) -> Result<Option<Self>> {
        let audit = config.pipelines.iter().filter(|one| one.is_audit());
        for pipeline in audit.filter(|one| !one.is_reversed()) {
            let standby = config
                .standby
                .servers
                .storage(true, pipeline.dst.backend().0);
            if !standby.is_null()
                && let Some(space) = config.open_sink(pipeline)?.scratch
            {
                let backend = DrillScratchBackend::new(space, &folder.dir.join("audit"));
                return Ok(Some(Self { backend, standby }));
            }
        }
        Ok(None)
    }

    /// Creates the table, by copying an empty log into it.
    pub(super) async fn create(
        &self,
        config: &Config,
        folder: &ScratchFolder,
        stop: CancellationToken,
    ) -> Result<ScratchAuditTable> {
        let store = self.backend.create(&self.standby).await?;
        let no_events = folder.dir.join("no-events");
        std::fs::create_dir_all(no_events.join("log")).map_err(|error| {
            Error::transient("cannot create a folder for the drill").because(error)
        })?;
        let source = generated_destination(&default_log_of(&no_events), config.timing)?;
        let pipeline =
            PipelineConfig::new(self.backend.name(), source, Arc::clone(&store.settings));
        let status = LiveStatus::new(&pipeline.name);
        let filling = Config {
            state_dir: folder.dir.join("state"),
            ..Config::new([pipeline])
        };

        let copying = Box::pin(copy(&filling, &filling.pipelines[0], status, stop));
        copying
            .with_subscriber(NoSubscriber::default())
            .await?
            .ok_or_else(stopped)?;
        Ok(ScratchAuditTable { store, filling })
    }
}

impl ScratchAuditTable {
    /// Waits for the first event. Returns the problem if none comes.
    pub(super) async fn until_written(&self) -> Result<Option<String>> {
        let table = self.filling.open_sink(&self.filling.pipelines[0])?.store;
        let begun = Instant::now();
        while begun.elapsed() < LOCK_TIMEOUT {
            if any_row(&*table, |_| Ok(true)).await? {
                return Ok(None);
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(Some(
            "the auth server has written no audit event to its table".to_owned(),
        ))
    }
}
