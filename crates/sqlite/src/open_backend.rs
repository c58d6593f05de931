//! Opens a SQLite backend.

use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use driftless_core::endpoint::{BackendInspector, OpenedSink, OpenedSource};
use driftless_core::error::{ErrorKind, Result};
use driftless_core::model::{CheckFinding, Checkpoint};
use driftless_core::polling_source;
use driftless_core::row_store::RowStore;
use driftless_core::source::BoxedFuture;

use crate::file_reader::{SqliteFileReader, blocking};
use crate::path_check::locate;
use crate::polled_source;
use crate::{
    SqliteOptions, SqlitePipelineSide, SqliteSink, SqliteSource, SqliteStore, preflight_checks,
};

/// Opens the backend in `options.path` as a source: by its log, or with `events_off` by passes.
///
/// # Errors
/// Config if the path cannot hold a backend.
pub fn open_source(options: &SqliteOptions) -> Result<OpenedSource> {
    let place = place(options);
    let store =
        Arc::new(SqliteStore::open(options, SqlitePipelineSide::Source)?) as Arc<dyn RowStore>;
    let inspector = Arc::new(SqliteInspector {
        options: options.clone(),
        role: SqlitePipelineSide::Source,
    });
    let endpoint = if options.events_off {
        let source = Arc::new(polled_source::passes(
            place.clone(),
            options,
            Arc::clone(&store),
        ));
        OpenedSource::new(
            place.clone(),
            source,
            polling_source::observed(place, store),
        )
    } else {
        OpenedSource::new(place, Arc::new(SqliteSource::open(options)?), store)
    };
    Ok(OpenedSource {
        inspector,
        ..endpoint
    })
}

pub(crate) fn sink(options: &SqliteOptions) -> Result<OpenedSink> {
    let store = Arc::new(SqliteStore::open(options, SqlitePipelineSide::Sink)?);
    let inspector = Arc::new(SqliteInspector {
        options: options.clone(),
        role: SqlitePipelineSide::Sink,
    });
    let sink = Arc::new(SqliteSink::open(options)?);
    Ok(OpenedSink {
        inspector,
        control: Some(Arc::<SqliteSink>::clone(&sink)),
        ..OpenedSink::new(place(options), sink, store)
    })
}

fn place(options: &SqliteOptions) -> String {
    format!("sqlite {}", options.file().display())
}

/// The SQLite-specific operations of an endpoint, for one file.
struct SqliteInspector {
    options: SqliteOptions,
    role: SqlitePipelineSide,
}

impl SqliteInspector {
    fn reader(&self) -> SqliteFileReader {
        SqliteFileReader::new(&self.options.file(), self.options.busy_timeout, false)
    }
}

impl BackendInspector for SqliteInspector {
    /// Returns the device and inode number of the file. All links to the file share them.
    fn identity(&self) -> BoxedFuture<'_, Option<String>> {
        let identity = locate(&self.options, self.role).map(|_| {
            let metadata = std::fs::metadata(self.options.file()).ok();
            metadata.map(|metadata| format!("sqlite {}/{}", metadata.dev(), metadata.ino()))
        });
        Box::pin(async { identity })
    }

    fn rollback<'a>(
        &'a self,
        _: Option<&'a str>,
        reached: &'a Checkpoint,
    ) -> BoxedFuture<'a, Option<String>> {
        let reader = self.reader();
        let reached = reached.clone();
        Box::pin(blocking(move || {
            Ok(crate::source::rollback(&reader, &reached)?.map(str::to_owned))
        }))
    }

    fn commit_counter(&self) -> BoxedFuture<'_, Option<u64>> {
        let reader = self.reader();
        Box::pin(blocking(move || {
            Ok(Some(reader.signature()?.counter().into()))
        }))
    }

    fn damage(&self) -> BoxedFuture<'_, Option<String>> {
        let reader = self.reader();
        Box::pin(blocking(move || {
            match preflight_checks::is_damaged(&reader) {
                Ok(false) => Ok(None),
                Err(error) if error.kind() != ErrorKind::Corrupt => Err(error),
                Ok(true) | Err(_) => Ok(Some("its file fails `pragma integrity_check`".to_owned())),
            }
        }))
    }

    fn findings(&self) -> BoxedFuture<'_, Vec<CheckFinding>> {
        // This blocks while it reads a local file, but only for a moment, and the command has nothing else to do.
        Box::pin(async {
            Ok(match self.role {
                SqlitePipelineSide::Source => preflight_checks::source(&self.options),
                SqlitePipelineSide::Sink => preflight_checks::sink(&self.options),
            })
        })
    }
}
