//! What the commands do with a pipeline that copies objects.
//!
//! `run.rs` keeps the copy up to date. `schedule.rs` decides when to list the objects. `announcements.rs` queues the
//! recordings that audit events have announced. `check.rs` has `check`, and `once.rs` has the other one-off commands.

pub(crate) mod announcements;
pub(crate) mod check;
pub(crate) mod once;
pub(crate) mod run;
mod schedule;

use std::sync::Arc;

use driftless_core::error::{Error, Result};
use driftless_core::telemetry::names;
use driftless_core::timing::Timing;
use driftless_engine::status::{StatusHandle, Walk};
use driftless_objects::compare::{Pair, pairs};
use driftless_objects::folder::Folder;
use driftless_objects::layout::Layout;
use driftless_objects::log::Logs;
use driftless_objects::pass::{Tally, pass};
use driftless_objects::settings::Location;
use driftless_objects::store::Object;
use driftless_objects::transfer::{Budget, Copier};
use driftless_objects::{self as objects, log};
use futures_util::TryStreamExt as _;
use futures_util::stream::{self, BoxStream};
use metrics::counter;

use crate::config::{Config, ObjectPipeline};
use crate::ops::local::Local;

/// Both sides of a pipeline that copies objects.
pub(crate) struct ObjectRoute {
    /// The pipeline's configuration.
    pub pipeline: ObjectPipeline,
    /// The pipeline's directory for local state.
    pub local: Local,
    /// The pipeline's status.
    pub status: StatusHandle,
    copier: Arc<Copier>,
    /// The audit log files of the source and the destination. `None` if the pipeline copies other objects.
    logs: Option<tokio::sync::Mutex<Logs>>,
    /// Called with the session id whenever an event in a copied audit log file announces a new recording.
    pub announce: Arc<dyn Fn(&str) + Send + Sync>,
    /// The periods, and the limits for an answer.
    pub timing: Timing,
}

impl ObjectRoute {
    /// Opens both sides. Connects to nothing.
    ///
    /// # Errors
    /// Config, if this build cannot open a side.
    pub(crate) fn open(config: &Config, pipeline: &ObjectPipeline) -> Result<Self> {
        Self::open_with(config, pipeline, StatusHandle::new(&pipeline.name))
    }

    /// Like [`ObjectRoute::open`], for a pipeline that reports to `status`.
    pub(crate) fn open_with(config: &Config, pipeline: &ObjectPipeline, status: StatusHandle) -> Result<Self> {
        let local = Local::new(&config.state_dir, &pipeline.name);
        let (layout, counted) = (pipeline.src.layout, (pipeline.name.clone(), status.clone()));
        let copier = Arc::new(Copier {
            layout,
            source: objects::open(&pipeline.src)?,
            sink: objects::open(&pipeline.dst)?,
            parallel: pipeline.parallel,
            budget: Budget::new(pipeline.memory, pipeline.max_rate),
            uploads: local.file("uploads"),
            created: Box::new(move |object: &Object| count(&counted.0, &counted.1, 1, object.size)),
            busy: Default::default(),
        });
        let timing = config.timing;
        let folder = |path| Folder::new(path, layout, timing.periods.settle);
        let logs = match (layout, &pipeline.src.location, &pipeline.dst.location) {
            (Layout::AuditLog, Location::Folder(from), Location::Folder(to)) => {
                Some(Logs::new(folder(from), folder(to)).into())
            }
            _ => None,
        };
        Ok(Self { pipeline: pipeline.clone(), local, status, copier, logs, announce: Arc::new(|_| {}), timing })
    }

    /// Returns the names of the source and the destination.
    pub(crate) fn sides(&self) -> [String; 2] {
        [self.pipeline.src.to_string(), self.pipeline.dst.to_string()]
    }

    /// Returns a text that names both sides, like [`crate::ops::route::Route::sides`].
    fn sides_text(&self) -> String {
        self.sides().join("\n") + "\n"
    }

    /// Returns whether the local state was saved for the same source and destination.
    fn has_same_sides(&self) -> bool {
        self.local.sides() == self.sides_text()
    }

    /// Checks that the source exists, and creates the destination. Discards local state that was saved for another
    /// source or destination. The caller must own the pipeline.
    async fn connect(&self) -> Result<()> {
        check::refuse_sides(self).await?;
        self.copier.sink.make().await?;
        if !self.has_same_sides() {
            self.local.forget_complete();
            self.local.save_cursor("");
            drop(std::fs::remove_dir_all(&self.copier.uploads));
            self.local.save_sides(&self.sides_text());
        }
        Ok(())
    }

    /// Copies the missing objects whose names sort after `tally.done`; see [`pass`].
    async fn pass(&self, tally: &mut Tally, progress: &(dyn Fn(&Tally) + Sync)) -> Result<()> {
        let is_full = tally.done.is_empty();
        let appended = |lines: &[u8]| {
            let events = lines.iter().filter(|byte| **byte == b'\n').count();
            count(&self.pipeline.name, &self.status, events as u64, lines.len() as u64);
            log::announced(lines).iter().for_each(|session| (self.announce)(session));
        };
        let progress = |tally: &Tally| {
            let walk = Walk { rows: tally.listed.objects, bytes: tally.listed.bytes, ..Walk::default() };
            self.status.update(|status| status.walk = walk);
            progress(tally);
        };
        match &self.logs {
            Some(logs) => logs.lock().await.pass(tally, &appended).await?,
            None => pass(&self.copier, "", tally, &progress).await?,
        }
        if is_full { self.refuse_emptied(tally).await } else { Ok(()) }
    }

    /// Fails if a full listing has found nothing at the source, although the copy holds objects. Teleport removes no
    /// objects, so the source's URI is probably wrong, or its disk is not mounted.
    async fn refuse_emptied(&self, tally: &Tally) -> Result<()> {
        let (sink, source) = (&self.copier.sink, &self.pipeline.src);
        let is_empty = tally.listed.objects == 0 && source.layout != Layout::Raw;
        if is_empty && sink.exists().await? && sink.list("", "").try_next().await?.is_some() {
            let what =
                "it is empty, but the replica holds objects; check `uri` and `layout`, and whether it is mounted";
            return Err(Error::refused(format!("cannot copy from {source}: {what}")));
        }
        Ok(())
    }

    /// Returns a stream of the source's objects with their copies. The destination need not exist.
    async fn pairs(&self) -> Result<BoxStream<'_, Result<Pair>>> {
        let Copier { layout, source, sink, .. } = &*self.copier;
        let copies = if sink.exists().await? { sink.list("", "") } else { Box::pin(stream::empty()) };
        Ok(pairs(*layout, source.list("", ""), copies))
    }

    /// Returns warnings about objects that were left out of the copy, or that were rewritten at the source.
    fn warnings(&self, tally: &Tally) -> Vec<String> {
        let rewritten = match self.logs {
            Some(_) => "log files have diverged from their copies, so each is now copied to a file ending in `.fork-N`",
            None => "objects have later versions at the source, which may be forged; only the oldest is copied",
        };
        let left_out = "objects are left out, because they are archived, are links, or have unusable names";
        let all = [(&tally.left_out, left_out), (&tally.rewritten, rewritten)];
        let named = all.iter().filter(|(count, _)| count.objects > 0);
        named.map(|(count, what)| format!("{} {what}: {}", count.objects, count.examples())).collect()
    }
}

/// Counts objects, or lines of a log, that have arrived in the destination.
fn count(id: &str, status: &StatusHandle, changes: u64, bytes: u64) {
    status.update(|status| status.changes += changes);
    counter!(names::CHANGES, "pipeline" => id.to_owned()).increment(changes);
    counter!(names::BYTES, "pipeline" => id.to_owned()).increment(bytes);
}

/// Returns a sentence that names the objects that differ, and says what to do. Returns `None` if none differ.
fn difference(tally: &Tally) -> Option<String> {
    let (count, examples) = (tally.different.objects, tally.different.examples());
    (count > 0).then(|| {
        format!(
            "{count} objects differ from their copies, and driftless never replaces a copy: {examples}; if a copy is \
             wrong, move it and all its versions elsewhere, and run `driftless verify --repair`"
        )
    })
}
