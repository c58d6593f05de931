//! Opens a backup as a history.

use std::sync::Arc;

use driftless_backup::{
    BackupOriginPipeline, DownloadedJournal, RestoreWindow, RestoreWindowTolerance,
};
use driftless_core::convert::column_reader::ColumnReader;
use driftless_core::endpoint::{
    BackendRegistration, EndpointSettings, OpenedSink, OpenedSource, PipelineOptions,
};
use driftless_core::error::{Error, Result};
use driftless_core::model::{DataLayout, DatasetKind};
use driftless_core::telemetry::wait_registry::waiting;
use driftless_lifecycle::TimelineId;

use crate::config::BackupConfig;
use crate::pipeline::source_readers::ReadOnlyJournal;
use crate::registry::BackendRegistry;

/// Downloads a period of a backup; see [`driftless_backup::BackupRepository::download`].
pub(crate) async fn download(
    backup: &BackupConfig,
    timeline: Option<TimelineId>,
    window: RestoreWindow,
    fit: RestoreWindowTolerance,
) -> Result<Arc<DownloadedJournal>> {
    let repository = backup.open()?;
    let what = format!("the backup in {}", backup.location);
    waiting(what, Box::pin(repository.download(timeline, window, fit)))
        .await
        .map(Arc::new)
}

impl From<Arc<DownloadedJournal>> for ReadOnlyJournal {
    fn from(download: Arc<DownloadedJournal>) -> Self {
        let DownloadedJournal {
            folder,
            disk,
            keys,
            last,
            ..
        } = &*download;
        let name = last.origin.pipeline.clone();
        let folder = folder.path().to_owned();
        Self {
            name,
            pipelines: Vec::new(),
            folder,
            disk: Arc::clone(disk),
            keys: keys.clone(),
            download: Some(download),
        }
    }
}

/// Returns the source whose rows a backup has: the `configured` one, if that is of the same kind.
///
/// # Errors
/// Config, if this build lacks its backend.
pub(crate) fn source(
    origin: &BackupOriginPipeline,
    configured: Option<&Arc<dyn EndpointSettings>>,
) -> Result<Arc<dyn EndpointSettings>> {
    let BackupOriginPipeline {
        backend, dataset, ..
    } = origin;
    if let Some(same) =
        configured.filter(|src| src.backend().0 == backend && src.dataset() == *dataset)
    {
        return Ok(Arc::clone(same));
    }
    let unknown = || {
        Error::config(format!(
            "cannot read the backup: this build lacks its backend, {backend}"
        ))
    };
    Ok(Arc::new(BackedUpSource {
        registration: BackendRegistry::default()
            .find(backend)
            .ok_or_else(unknown)?,
        dataset: *dataset,
    }))
}

/// Returns a source with the encoding of `src`, and no address: a history may go back to where it came from.
pub(crate) fn encoding_of(src: &dyn EndpointSettings) -> Arc<dyn EndpointSettings> {
    Arc::new(BackedUpSource {
        registration: src.registration(),
        dataset: src.dataset(),
    })
}

/// A source that is known only by its backup: it has an encoding, and no address.
#[derive(Debug)]
struct BackedUpSource {
    registration: &'static BackendRegistration,
    dataset: DatasetKind,
}

const NO_ADDRESS: &str =
    "cannot open the source of the backup: it is of another type than `src`; use `restore`";

impl EndpointSettings for BackedUpSource {
    fn registration(&self) -> &'static BackendRegistration {
        self.registration
    }

    fn layout(&self) -> DataLayout {
        self.dataset.layout()
    }

    fn is_audit(&self) -> bool {
        self.dataset == DatasetKind::Audit
    }

    fn columns(&self) -> Option<Arc<dyn ColumnReader>> {
        crate::registry::columns(self.registration)
    }

    fn equals(&self, _: &dyn EndpointSettings) -> bool {
        false
    }

    fn same_store(&self, _: &dyn EndpointSettings) -> Option<&'static str> {
        None
    }

    fn open_source(&self, _: &PipelineOptions<'_>) -> Result<OpenedSource> {
        Err(Error::config(NO_ADDRESS))
    }

    fn open_sink(&self, _: &PipelineOptions<'_>) -> Result<OpenedSink> {
        Err(Error::config(NO_ADDRESS))
    }
}
