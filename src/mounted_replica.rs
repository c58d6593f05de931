//! Makes a replica in a folder unreachable while its disk is not mounted. Otherwise it would look empty, and be copied
//! again onto the disk below.

use std::path::PathBuf;
use std::sync::Arc;

use driftless_core::control_record::ControlRecordStore;
use driftless_core::endpoint::{EndpointSettings, OpenedSink};
use driftless_core::model::{
    CheckFinding, LaneClaim, LaneRecord, PipelineId, PipelineRecord, SourceTable,
};
use driftless_core::row_store::RowStore;
use driftless_core::sink::{CommitLimits, Sink, SinkWriter};
use driftless_core::source::BoxedFuture;

use crate::known_folder::{FolderContents, KnownFolder};
use crate::state_dir::StateDir;

/// A sink or its control record, behind the check of their folder.
struct MountedReplica<T: ?Sized> {
    inner: Arc<T>,
    folder: KnownFolder,
}

/// Adds the check to `opened`, if `dst` is a folder. `local` belongs to the pipeline that writes there.
pub(crate) fn require_mount(opened: &mut OpenedSink, dst: &dyn EndpointSettings, local: StateDir) {
    let Some((path, marker)) = folder_and_marker(dst) else {
        return;
    };

    let folder = KnownFolder::new(&path, FolderContents::Rows(marker), local);
    if let Some(control) = &mut opened.control {
        *control = Arc::new(MountedReplica {
            inner: Arc::clone(control),
            folder: folder.clone(),
        });
    }
    opened.sink = Arc::new(MountedReplica {
        inner: Arc::clone(&opened.sink),
        folder,
    });
}

fn folder_and_marker(dst: &dyn EndpointSettings) -> Option<(PathBuf, &'static str)> {
    #[cfg(feature = "files")]
    if let Some(log) =
        driftless_core::endpoint::settings_of::<driftless_files::LogFolderOptions>(dst)
    {
        return Some((log.path.clone(), ".driftless.json"));
    }

    let (_, path) = dst.storage().into_iter().find(|(key, _)| *key == "path")?;
    let path = PathBuf::from(path.as_str()?);
    (dst.backend().0 == "sqlite").then_some((path, "sqlite.db"))
}

impl Sink for MountedReplica<dyn Sink> {
    fn inspect<'a>(&'a self, pipeline: &'a PipelineId) -> BoxedFuture<'a, Option<PipelineRecord>> {
        Box::pin(async move {
            self.folder.require_mounted().await?;
            self.inner.inspect(pipeline).await
        })
    }

    fn claim<'a>(
        &'a self,
        claim: &'a LaneClaim,
    ) -> BoxedFuture<'a, (LaneRecord, Box<dyn SinkWriter>)> {
        Box::pin(async move {
            self.folder.require_mounted().await?;
            let claimed = self.inner.claim(claim).await?;
            if claim.scope.history.is_none() {
                self.folder.remember().await?;
            }
            Ok(claimed)
        })
    }

    fn limits(&self) -> CommitLimits {
        self.inner.limits()
    }

    fn throttling(&self) -> Option<String> {
        self.inner.throttling()
    }

    fn attach_source(&self, source: &Arc<dyn RowStore>) {
        self.inner.attach_source(source);
    }

    fn keepalive<'a>(
        &'a self,
        pipeline: &'a PipelineId,
        lane: u16,
        epoch: u64,
    ) -> BoxedFuture<'a, ()> {
        self.inner.keepalive(pipeline, lane, epoch)
    }

    fn prepare<'a>(&'a self, tables: &'a [Arc<SourceTable>], load: bool) -> BoxedFuture<'a, ()> {
        self.inner.prepare(tables, load)
    }

    fn refit<'a>(&'a self, tables: &'a [Arc<SourceTable>]) -> BoxedFuture<'a, ()> {
        self.inner.refit(tables)
    }

    fn preflight<'a>(
        &'a self,
        claim: &'a LaneClaim,
        tables: &'a [Arc<SourceTable>],
        load: bool,
    ) -> BoxedFuture<'a, Vec<CheckFinding>> {
        self.inner.preflight(claim, tables, load)
    }

    fn lost<'a>(&'a self, tables: &'a [Arc<SourceTable>]) -> BoxedFuture<'a, Vec<String>> {
        self.inner.lost(tables)
    }

    fn settle<'a>(&'a self, tables: &'a [Arc<SourceTable>]) -> BoxedFuture<'a, ()> {
        self.inner.settle(tables)
    }

    fn forget<'a>(
        &'a self,
        pipeline: &'a PipelineId,
        seen: &'a PipelineRecord,
    ) -> BoxedFuture<'a, ()> {
        self.inner.forget(pipeline, seen)
    }
}

impl ControlRecordStore for MountedReplica<dyn ControlRecordStore> {
    fn load(&self) -> BoxedFuture<'_, Option<String>> {
        Box::pin(async move {
            self.folder.require_mounted().await?;
            self.inner.load().await
        })
    }

    fn swap<'a>(&'a self, seen: Option<&'a str>, new: &'a str) -> BoxedFuture<'a, bool> {
        Box::pin(async move {
            self.folder.require_mounted().await?;
            self.inner.swap(seen, new).await
        })
    }

    fn check_writable(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async move {
            self.folder.require_mounted().await?;
            self.inner.check_writable().await
        })
    }
}
