//! Reads the configuration keys of a SQLite backend.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use driftless_core::endpoint::{
    BackendRegistration, EndpointSettings, OpenedSink, OpenedSource, PipelineOptions, PipelineSide,
    SourceCharacteristics, settings_of,
};
use driftless_core::error::Result;
use driftless_core::model::{DataLayout, DatasetKind};
use driftless_core::yaml::ConfigSection;
use serde_json::Value;

use crate::{JournalMode, SqliteOptions, SynchronousMode, open_backend};

pub(crate) fn read(
    keys: ConfigSection<'_>,
    side: PipelineSide,
    dataset: DatasetKind,
) -> Result<Arc<dyn EndpointSettings>> {
    // driftless ignores these: they control Teleport's own poller and cache.
    keys.accept(&["buffer_size", "poll_stream_period", "mirror"]);
    let path = keys.required(
        "path",
        "the directory that holds sqlite.db, such as /var/lib/teleport/backend",
    )?;
    let mut options = SqliteOptions::new(path);
    options.timing = keys.context.timing;
    options.sync = keys
        .choice("sync", &SynchronousMode::ALL)?
        .unwrap_or_default();
    // At a source, ignore this key: Teleport chooses the journal mode of its file.
    options.journal = keys
        .choice("journal", &JournalMode::ALL)?
        .filter(|_| side == PipelineSide::Sink);
    // The unit is milliseconds, as in Teleport's configuration.
    let timeout = keys
        .number("busy_timeout", 0, 3_600_000)?
        .map(|millis| Duration::from_millis(millis.unsigned_abs()));
    options.busy_timeout = timeout.unwrap_or(options.busy_timeout);
    options.events_off = keys.boolean("events_off")?.unwrap_or(false);
    if dataset.layout() == DataLayout::Raw {
        return Err(keys.wrong(
            "layout",
            "must be teleport for a SQLite file; the value raw is for PostgreSQL, etcd and DynamoDB",
        ));
    }
    keys.finish()?;
    Ok(Arc::new(options))
}

impl EndpointSettings for SqliteOptions {
    fn registration(&self) -> &'static BackendRegistration {
        &crate::REGISTRATION
    }

    fn layout(&self) -> DataLayout {
        DataLayout::Cluster
    }

    fn equals(&self, other: &dyn EndpointSettings) -> bool {
        settings_of(other) == Some(self)
    }

    fn same_store(&self, other: &dyn EndpointSettings) -> Option<&'static str> {
        let other = settings_of::<Self>(other)?;
        (canonical(&self.path) == canonical(&other.path)).then_some("SQLite file")
    }

    fn traits(&self) -> SourceCharacteristics {
        SourceCharacteristics {
            forgets: true,
            merges_backlog: true,
            ..SourceCharacteristics::default()
        }
    }

    fn storage(&self) -> Vec<(&'static str, Value)> {
        vec![("path", self.path.display().to_string().into())]
    }

    fn open_source(&self, _: &PipelineOptions<'_>) -> Result<OpenedSource> {
        open_backend::open_source(self)
    }

    fn open_sink(&self, _: &PipelineOptions<'_>) -> Result<OpenedSink> {
        open_backend::sink(self)
    }
}

/// Returns the path with links resolved, as far as the path exists.
fn canonical(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    for ancestor in absolute.ancestors() {
        if let Ok(resolved) = ancestor.canonicalize() {
            let rest = absolute.strip_prefix(ancestor).unwrap_or(Path::new(""));
            // `join` with an empty rest would add a slash to the path.
            return if rest.as_os_str().is_empty() {
                resolved
            } else {
                resolved.join(rest)
            };
        }
    }
    absolute
}
