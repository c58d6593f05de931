//! Opens a backup as a history, and finds the moment that a restore chooses by default.

use std::sync::Arc;

use driftless_core::endpoint::{
    PipelineOptions, Registration, Settings, SinkEndpoint, SourceEndpoint,
};
use driftless_core::error::{Error, Result};
use driftless_core::model::{Dataset, Hold, Layout};
use driftless_core::telemetry::waits::waiting;
use driftless_engine::brake::Threshold;
use driftless_journal::backup::{BrakeState, Download, Origin, Window};
use driftless_lifecycle::TimelineId;
use jiff::Timestamp;

use super::judge::first_hold;
use crate::config::Backup;
use crate::pipeline::shared::Log;
use crate::registry::Registry;

/// Downloads a period of a backup; see [`driftless_journal::backup::Repository::download`].
pub(crate) async fn download(
    backup: &Backup,
    timeline: Option<TimelineId>,
    window: Window,
    may_begin_later: bool,
) -> Result<Arc<Download>> {
    let (repository, what) = (backup.open()?, format!("the backup in {}", backup.location));
    waiting(
        what,
        Box::pin(repository.download(timeline, window, may_begin_later)),
    )
    .await
    .map(Arc::new)
}

/// Downloads the end of a `timeline`, whose last entry has this `brake`. If its last changes are a disaster that no
/// operator has accepted, downloads the time before, and also returns the hold.
pub(crate) async fn download_good(
    backup: &Backup,
    timeline: Option<TimelineId>,
    brake: BrakeState,
) -> Result<(Arc<Download>, Option<Hold>)> {
    let until = brake.hold.as_ref().and_then(|hold| hold.before);
    let since = brake
        .hold
        .as_ref()
        .map(|hold| until.or(brake.accepted).unwrap_or(hold.since));
    let download = download(backup, timeline, Window { since, until }, until.is_none()).await?;
    let origin = &download.last.origin;
    let (None, Some((percent, min_items))) = (until, origin.threshold) else {
        return Ok((download, brake.hold));
    };
    // The pipeline has not judged the changes after `accepted`: it had ended, or its replica was away.
    let (source, threshold) = (source(origin, None)?, Threshold { percent, min_items });
    // The snapshot may be among them. Only the time before it shows what it lacks.
    let snapshot = download
        .last
        .snapshot
        .as_ref()
        .map(|snapshot| snapshot.time);
    let accepted = brake.accepted.filter(|accepted| Some(*accepted) < snapshot);
    let earlier = earlier(backup, timeline, accepted)
        .await
        .unwrap_or_else(|| Arc::clone(&download));
    let later = accepted
        .and(earlier.continues)
        .map(|_| Arc::clone(&download).into());
    let judged = first_hold(
        Arc::clone(&earlier).into(),
        later,
        source,
        threshold,
        brake.accepted,
    )
    .await?;
    let is_earlier = judged.as_ref().is_some_and(|hold| hold.before < snapshot);
    Ok((
        if is_earlier { earlier } else { download },
        judged.or(brake.hold),
    ))
}

/// Downloads the series that has the time `accepted`. Without it, the newest snapshot is still better than nothing.
async fn earlier(
    backup: &Backup,
    timeline: Option<TimelineId>,
    accepted: Option<Timestamp>,
) -> Option<Arc<Download>> {
    let found = download(
        backup,
        timeline,
        Window {
            since: Some(accepted?),
            until: None,
        },
        true,
    )
    .await;
    found.inspect_err(|error| tracing::warn!(%error, "cannot tell whether the newest snapshot follows a disaster")).ok()
}

impl From<Arc<Download>> for Log {
    fn from(download: Arc<Download>) -> Self {
        let Download {
            folder,
            disk,
            keys,
            last,
            ..
        } = &*download;
        let (name, folder) = (last.origin.pipeline.clone(), folder.path().to_owned());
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
    origin: &Origin,
    configured: Option<&Arc<dyn Settings>>,
) -> Result<Arc<dyn Settings>> {
    let Origin {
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
        registration: Registry::default().find(backend).ok_or_else(unknown)?,
        dataset: *dataset,
    }))
}

/// Returns a source with the encoding of `src`, and no address: a history may go back to where it came from.
pub(crate) fn encoding_of(src: &dyn Settings) -> Arc<dyn Settings> {
    Arc::new(BackedUpSource {
        registration: src.registration(),
        dataset: src.dataset(),
    })
}

/// A source that is known only by its backup: it has an encoding, and no address.
#[derive(Debug)]
struct BackedUpSource {
    registration: &'static Registration,
    dataset: Dataset,
}

const NO_ADDRESS: &str =
    "cannot open the source of the backup: it is of another type than `src`; use `restore`";

impl Settings for BackedUpSource {
    fn registration(&self) -> &'static Registration {
        self.registration
    }

    fn layout(&self) -> Layout {
        self.dataset.layout()
    }

    fn is_audit(&self) -> bool {
        self.dataset == Dataset::Audit
    }

    fn equals(&self, _: &dyn Settings) -> bool {
        false
    }

    fn same_store(&self, _: &dyn Settings) -> Option<&'static str> {
        None
    }

    fn open_source(&self, _: &PipelineOptions<'_>) -> Result<SourceEndpoint> {
        Err(Error::config(NO_ADDRESS))
    }

    fn open_sink(&self, _: &PipelineOptions<'_>) -> Result<SinkEndpoint> {
        Err(Error::config(NO_ADDRESS))
    }
}
