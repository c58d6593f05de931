//! Opens a SQLite backend.

use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use driftless_core::endpoint::{Endpoint, Extension, Side};
use driftless_core::error::Result;
use driftless_core::model::{Finding, Layout};
use driftless_core::sink::Sink;
use driftless_core::source::{Fut, Source};
use driftless_core::store::Store;

use crate::open::locate;
use crate::{BACKEND, Options, Role, SqliteSink, SqliteSource, SqliteStore, check};

pub(crate) fn open(options: &Options, side: Side) -> Result<Endpoint> {
    let role = if side == Side::Source { Role::Source } else { Role::Sink };
    let store: Option<Arc<dyn Store>> = Some(Arc::new(SqliteStore::open(options, role)?));
    let (source, sink) = match side {
        Side::Source => (Some(Arc::new(SqliteSource::open(options)?) as Arc<dyn Source>), None),
        Side::Sink => (None, Some(Arc::new(SqliteSink::open(options)?) as Arc<dyn Sink>)),
    };
    let place = format!("sqlite {}", options.file().display());
    let extension = Arc::new(SqliteSide { options: options.clone(), role });
    Ok(Endpoint {
        backend: BACKEND,
        layout: Layout::Teleport,
        source,
        sink,
        followed: store.clone(),
        store,
        place,
        extension,
    })
}

/// The SQLite-specific operations of an endpoint, for one file.
struct SqliteSide {
    options: Options,
    role: Role,
}

impl Extension for SqliteSide {
    /// Returns the device and inode number of the file. All links to the file share them.
    fn identity(&self) -> Fut<'_, Option<String>> {
        let identity = locate(&self.options, self.role).map(|_| {
            let metadata = std::fs::metadata(self.options.file()).ok();
            metadata.map(|metadata| format!("sqlite {}/{}", metadata.dev(), metadata.ino()))
        });
        Box::pin(async { identity })
    }

    fn findings(&self) -> Fut<'_, Vec<Finding>> {
        // This blocks while it reads a local file, but only for a moment, and the command has nothing else to do.
        Box::pin(async {
            Ok(match self.role {
                Role::Source => check::source(&self.options),
                Role::Sink => check::sink(&self.options),
            })
        })
    }
}
